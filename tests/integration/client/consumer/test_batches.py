"""Receiving and acknowledging batches."""

from typing import Any

import pytest

from scalable.client import (
    JSON,
    Admin,
    ConnectionLost,
    DeserializationError,
    MultiTopicStreamConsumer,
    Producer,
    QueueConsumer,
    Serializer,
    StreamConsumer,
)
from tests.support.processes import LiveNode

TIMEOUT_SECONDS = 60


def publish(node: LiveNode, topic: str, *values: str) -> None:
    with Producer(node.url, topic, node.admin_token) as producer:
        for value in values:
            producer.submit("key", value)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", [StreamConsumer, QueueConsumer])
def test_acknowledged_batches_are_not_redelivered(live_node: LiveNode, topic: str, kind: Any) -> None:
    publish(live_node, topic, *map(str, range(50)))
    values: list[int] = []
    with kind(live_node.url, topic, "s", live_node.admin_token, prefetch_messages=20) as consumer:
        with pytest.raises(ValueError, match="max_messages"):
            consumer.receive_batch(0)
        while len(values) < 50:
            messages = consumer.receive_batch(7, TIMEOUT_SECONDS)
            assert 1 <= len(messages) <= 7
            values += [int(message.value) for message in messages]
            consumer.acknowledge_batch(reversed(messages))
        with pytest.raises(TimeoutError):
            consumer.receive_batch(timeout_seconds=0)
        consumer.flush(TIMEOUT_SECONDS)
    assert values == list(range(50))
    publish(live_node, topic, "new")
    with kind(live_node.url, topic, "s", live_node.admin_token) as consumer:
        assert [message.value for message in consumer.receive_batch(9, TIMEOUT_SECONDS)] == [b"new"]


def test_undecodable_message_loses_no_neighbours(live_node: LiveNode, topic: str) -> None:
    publish(live_node, topic, "1", "{", "3")
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token, serializer=JSON) as consumer:
        assert [message.value for message in consumer.receive_batch(9, TIMEOUT_SECONDS)] == [1]
        with pytest.raises(DeserializationError):
            consumer.receive_batch(9, TIMEOUT_SECONDS)
        assert [message.value for message in consumer.receive_batch(9, TIMEOUT_SECONDS)] == [3]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("multi_topic", [False, True])
def test_positions_exclude_an_undecodable_message_until_it_is_reported(
    live_node: LiveNode, admin: Admin, multi_topic: bool
) -> None:
    url, token, topic = live_node.url, live_node.admin_token, f"undecodable-{int(multi_topic)}"
    admin.create_topic(topic, properties={"test": topic})
    with Producer(url, topic, token) as producer:
        producer.send_batch([("key", value) for value in ("1", "2", "{", "4")])

    def subscribe() -> Any:
        if multi_topic:
            return MultiTopicStreamConsumer(
                url, "public/default", "s", token, serializer=JSON, properties={"test": topic}
            )
        return StreamConsumer(url, topic, "s", token, serializer=JSON)

    values: list[int] = []
    with subscribe() as consumer:
        while len(values) < 2:
            values += [message.value for message in consumer.receive_batch(9, TIMEOUT_SECONDS)]
        consumer.acknowledge_all()
        consumer.flush(TIMEOUT_SECONDS)
    assert values == [1, 2]
    with subscribe() as consumer, pytest.raises(DeserializationError):
        consumer.receive(TIMEOUT_SECONDS)


@pytest.mark.nightly
def test_consumer_can_be_closed_in_the_middle_of_a_call(live_node: LiveNode, topic: str) -> None:
    """The serializer stands in for a signal handler."""
    publish(live_node, topic, "1", "2")
    closing: Serializer = Serializer(bytes, lambda _: consumer.close())
    consumer: StreamConsumer = StreamConsumer(
        live_node.url, topic, "s", live_node.admin_token, serializer=closing
    )
    with pytest.raises(ConnectionLost):
        consumer.receive_batch(9, TIMEOUT_SECONDS)
