"""Values have the type of their serializer. mypy checks this file, and fails on an unused `type: ignore`."""

from dataclasses import dataclass
from typing import Any, assert_type

import msgspec
import pytest

from scalable import client
from scalable.client import JSON, TEXT, Message, OutgoingMessage, QueueMessage, Serializer, Worker


@dataclass
class Order:
    cents: int


ORDERS = Serializer.json(Order)


def test_json_serializer_decodes_and_validates_its_type() -> None:
    assert ORDERS.decode(b'{"cents": 5}') == Order(5)
    assert ORDERS.encode(Order(5)) == b'{"cents":5}'
    with pytest.raises(msgspec.ValidationError):
        ORDERS.decode(b'{"cents": "five"}')


def check_blocking_clients() -> None:
    with client.Producer(serializer=ORDERS) as orders:
        orders.send("k", Order(5))
        orders.send("k", None)
        orders.send_batch([("k", Order(5)), OutgoingMessage("k", Order(5))])
        orders.send("k", 42)  # type: ignore[arg-type]
        orders.submit("k", b"raw")  # type: ignore[arg-type]
        orders.send_batch([("k", 42)])  # type: ignore[list-item]
        orders.submit_batch([OutgoingMessage("k", 42)])  # type: ignore[arg-type]
    client.Producer().send_batch([("k", b"bytes"), ("k", "text")])
    client.Producer().send("k", 42)  # type: ignore[arg-type]
    client.Producer(serializer=JSON).send("k", 42)

    assert_type(client.StreamConsumer().receive().value, bytes)
    assert_type(client.StreamConsumer(serializer=JSON).receive().value, Any)
    assert_type(client.StreamConsumer(serializer=TEXT).receive().value, str)
    assert_type(client.StreamConsumer(serializer=ORDERS).receive_batch(), list[Message[Order]])
    assert_type(client.CheckpointConsumer(serializer=ORDERS, group="g").receive().value, Order)
    assert_type(next(iter(client.QueueConsumer(serializer=ORDERS))), QueueMessage[Order])
    assert_type(client.MultiTopicStreamConsumer(serializer=ORDERS).receive().value, Order)
    assert_type(client.MultiTopicQueueConsumer(serializer=ORDERS).receive().value, Order)


async def check_asyncio_clients() -> None:
    async with client.AsyncProducer(serializer=ORDERS) as orders:
        await orders.send("k", Order(5))
        await orders.send("k", 42)  # type: ignore[arg-type]
        await orders.submit("k", 42)  # type: ignore[arg-type]
        await orders.send_batch([("k", 42)])  # type: ignore[list-item]
    await client.AsyncProducer().send("k", 42)  # type: ignore[arg-type]

    assert_type((await client.AsyncQueueConsumer().receive()).value, bytes)
    assert_type(await client.AsyncQueueConsumer(serializer=ORDERS).receive(), QueueMessage[Order])
    assert_type((await client.AsyncStreamConsumer(serializer=ORDERS).receive()).value, Order)
    assert_type((await client.AsyncCheckpointConsumer(serializer=ORDERS, group="g").receive()).value, Order)
    assert_type((await client.AsyncMultiTopicStreamConsumer(serializer=ORDERS).receive()).value, Order)
    assert_type((await client.AsyncMultiTopicQueueConsumer(serializer=ORDERS).receive()).value, Order)
    async with client.AsyncStreamConsumer(serializer=ORDERS) as consumer:
        async for message in consumer:
            assert_type(message, Message[Order])


def check_workers(
    orders: client.AsyncQueueConsumer[Order],
    texts: client.AsyncQueueConsumer[str],
    ordered: client.AsyncStreamConsumer[Order],
) -> None:
    def handle(message: QueueMessage[Order]) -> None: ...

    Worker(orders, handle)
    Worker(texts, handle)  # type: ignore[arg-type]
    Worker(ordered, handle)  # type: ignore[arg-type]
