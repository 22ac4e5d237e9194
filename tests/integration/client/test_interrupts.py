"""An exception at any line of a blocking call, as from Ctrl-C, loses nothing and leaves the client usable."""

import asyncio
import signal
from functools import partial
from itertools import count
from typing import Any

import pytest

from scalable import client
from scalable.client import JSON, Admin, CheckpointConsumer, Producer, Serializer, StreamConsumer
from scalable.domain.errors import BatchInvalid
from tests.support.client.interrupts import (
    INTERRUPTED,
    WAIT_SECONDS,
    Interrupt,
    check_calls,
    interrupt_at,
    interrupt_each_line,
    position,
)
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode

KINDS = ["Stream", "Checkpoint", "Queue", "MultiTopicStream", "MultiTopicQueue"]


def fill(node: LiveNode, topic: str, messages: int) -> None:
    with Producer(node.url, topic, node.admin_token, serializer=JSON) as producer:
        producer.send_batch([("key", number) for number in range(messages)])


def subscribe(kind: str, node: LiveNode, admin: Admin, topic: str, serializer: Serializer) -> Any:
    admin.set_properties(topic, {"test": topic})
    source: dict[str, Any] = {"topic": topic}
    if "Multi" in kind:
        source = {"namespace": "public/default", "properties": {"test": topic}}
    source["group" if "Checkpoint" in kind else "subscription"] = kind.removeprefix("Async")
    return getattr(client, f"{kind}Consumer")(
        node.url, token=node.admin_token, serializer=serializer, **source
    )


@pytest.mark.nightly
def test_interrupted_consumer_calls_lose_nothing(live_node: LiveNode, admin: Admin, topic: str) -> None:
    fill(live_node, topic, 20)
    for kind in KINDS:
        with subscribe(kind, live_node, admin, topic, JSON) as consumer:
            check_calls(consumer, 20)
        assert admin.get_subscription(topic, kind)["msgBacklog"] == 0, kind


@pytest.mark.slow
async def test_interrupted_serializer_and_cancellation_take_nothing(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    def decode(value: bytes) -> int:
        if value in interrupts:
            interrupts.remove(value)
            raise Interrupt
        return int(value)

    fill(live_node, topic, 5)
    for kind in KINDS:
        interrupts = {b"3"}
        async with subscribe(f"Async{kind}", live_node, admin, topic, Serializer(str, decode)) as consumer:
            cancelled = asyncio.create_task(consumer.receive_batch())
            await asyncio.sleep(0)
            assert cancelled.cancel()
            with pytest.raises(Interrupt):
                await consumer.receive_batch(9, WAIT_SECONDS)
            assert position(consumer) in {None, 0}
            assert [each.value for each in await consumer.receive_batch(9, WAIT_SECONDS)] == [0, 1, 2, 3, 4]


@pytest.mark.nightly
def test_slow_serializer_decodes_each_message_once(live_node: LiveNode, topic: str) -> None:
    decoded = []

    def decode(value: bytes) -> bytes:
        decoded.append(value)
        consumer.positions()  # The event loop runs, as it would during a long call.
        return value

    fill(live_node, topic, 2)
    serializer = Serializer(bytes, decode)
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token, serializer=serializer) as consumer:
        assert [each.value for each in consumer.receive_batch(9, WAIT_SECONDS)] == decoded == [b"0", b"1"]


@pytest.mark.nightly
def test_interrupted_close_can_be_repeated(live_node: LiveNode, topic: str) -> None:
    fill(live_node, topic, 5)
    consumer = CheckpointConsumer(live_node.url, topic, live_node.admin_token, group="g", name="a")
    consumer.receive(WAIT_SECONDS)
    interrupt_each_line(consumer.close)
    with CheckpointConsumer(live_node.url, topic, live_node.admin_token, group="g", name="a") as consumer:
        assert consumer.receive(WAIT_SECONDS).value in {b"0", b"1"}


@pytest.mark.slow
def test_interrupted_send_uses_its_sequence_only_if_it_is_stored(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    with Producer(live_node.url, topic, live_node.admin_token, name="p") as producer:
        for step in count():
            send = partial(producer.send, "key", str(step), sequence=step)
            if interrupt_at(step, send) is not INTERRUPTED:
                break
            try:
                send()
            except BatchInvalid:  # The interrupted call has queued the message.
                producer.flush()
        assert (producer.pending_messages, producer.pending_bytes) == (0, 0)
    assert len(stored_records(admin, topic)) == step + 1


class InterruptedFinalizer:
    def __del__(self) -> None:
        signal.default_int_handler(signal.SIGINT, None)


@pytest.mark.nightly
def test_interrupt_during_a_garbage_collection_is_not_lost(live_node: LiveNode, topic: str) -> None:
    garbage = [InterruptedFinalizer()]

    def decode(value: bytes) -> Any:
        garbage.clear()
        return JSON.decode(value)

    fill(live_node, topic, 3)
    serializer = Serializer(JSON.encode, decode)
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token, serializer=serializer) as consumer:
        with pytest.raises(KeyboardInterrupt):
            consumer.receive(WAIT_SECONDS)
        assert consumer.receive(WAIT_SECONDS).value == 0
