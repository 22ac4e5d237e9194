"""A message that cannot be decoded stays in its subscription until it is acknowledged itself."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from scalable.client import (
    JSON,
    Admin,
    DeserializationError,
    MultiTopicStreamConsumer,
    Producer,
    StreamConsumer,
    TransactionClient,
)
from tests.support.cli import command, offline_command
from tests.support.waiting import TIMEOUT_SECONDS

__all__ = ["command", "offline_command"]
pytestmark = pytest.mark.usefixtures("orders")
TOPIC = "orders"


@pytest.fixture
def orders(command: object) -> Iterator[Admin]:
    with Admin() as admin:
        admin.create_topic(TOPIC)
        send("1", "{", "3", "[", "5")
        yield admin


def send(*values: str) -> None:
    with Producer(topic=TOPIC) as producer:
        producer.send_batch([("key", value) for value in values])


def receive(consumer: Any, count: int) -> list[Any]:
    messages = []
    for _ in range(count):
        try:
            messages.append(consumer.receive(TIMEOUT_SECONDS))
        except DeserializationError as error:
            messages.append(error.message)
    return messages


def read_remaining() -> list[bytes]:
    send("end")
    with StreamConsumer(topic=TOPIC, subscription="s") as consumer:
        return list(iter(lambda: consumer.receive(TIMEOUT_SECONDS).value, b"end"))


def acknowledge_in_transaction(consumer: Any, message: Any) -> None:
    with TransactionClient() as client, client.transaction() as transaction:
        consumer.acknowledge(message, transaction=transaction)


WAYS = {
    "message": lambda consumer, message: consumer.acknowledge(message),
    "batch": lambda consumer, message: consumer.acknowledge_batch([message]),
    "all": lambda consumer, _: consumer.acknowledge_all(),
    "transaction": acknowledge_in_transaction,
}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("acknowledge", WAYS.values(), ids=WAYS)
def test_later_acknowledgement_leaves_it_out(acknowledge: Callable[[Any, Any], object]) -> None:
    with StreamConsumer(topic=TOPIC, subscription="s", serializer=JSON) as consumer:
        acknowledge(consumer, receive(consumer, 5)[-1])
    assert read_remaining() == [b"{", b"["]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("way", ["message", "transaction"])
def test_its_own_acknowledgement_covers_no_other_undecodable_message(way: str) -> None:
    with StreamConsumer(topic=TOPIC, subscription="s", serializer=JSON) as consumer:
        messages = receive(consumer, 5)
        WAYS[way](consumer, messages[3])
        WAYS[way](consumer, messages[4])
    assert read_remaining() == [b"{"]


def test_multi_topic_consumer_leaves_it_out() -> None:
    with MultiTopicStreamConsumer(namespace="public/default", subscription="s", serializer=JSON) as consumer:
        consumer.acknowledge_cumulative(receive(consumer, 5)[-1])
    assert read_remaining() == [b"{", b"["]


@pytest.mark.nightly
@pytest.mark.usefixtures("worker")
def test_it_outlasts_a_split(orders: Admin) -> None:
    with StreamConsumer(topic=TOPIC, subscription="s", serializer=JSON) as consumer:
        receive(consumer, 5)
        orders.split(TOPIC, 0)
        send("6")
        consumer.acknowledge(consumer.receive(TIMEOUT_SECONDS))
    assert read_remaining() == [b"{", b"["]
