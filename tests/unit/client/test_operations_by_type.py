"""Each consumer type exposes only the operations that apply to it.

The `type: ignore` comments check the same statically, because mypy reports unused ones.
"""

import pytest

from scalable.client import (
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    CheckpointConsumer,
    MultiTopicQueueConsumer,
    MultiTopicQueueMessage,
    MultiTopicStreamConsumer,
    QueueConsumer,
    QueueMessage,
    StreamConsumer,
)

NAMESPACE = "public/default"
URL, TOPIC = "http://localhost", "topic://public/default/t"


def test_queue_consumer_has_no_cumulative_ack() -> None:
    consumer = AsyncQueueConsumer(URL, TOPIC, "s", "token")
    with pytest.raises(AttributeError):
        consumer.acknowledge_all()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.acknowledge_positions({0: 1})  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.positions()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.checkpoint()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = consumer.standby  # type: ignore[attr-defined]
    assert not hasattr(QueueMessage, "generation")


def test_stream_consumer_has_no_nack_or_checkpoint() -> None:
    consumer = AsyncStreamConsumer(URL, TOPIC, "s", "token")
    with pytest.raises(AttributeError):
        consumer.negative_acknowledge(None)  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.checkpoint()  # type: ignore[attr-defined]


def test_checkpoint_consumer_has_no_acks() -> None:
    consumer = AsyncCheckpointConsumer(URL, TOPIC, "token", group="g")
    with pytest.raises(AttributeError):
        consumer.acknowledge(None)  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.acknowledge_all()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.flush()  # type: ignore[attr-defined]


def test_consumer_takes_either_topic_or_namespace() -> None:
    with pytest.raises(TypeError):
        AsyncStreamConsumer(URL, TOPIC, "s", "token", namespace=NAMESPACE)  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        AsyncStreamConsumer(URL, TOPIC, "s", "token", properties={})  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        AsyncMultiTopicStreamConsumer(URL, NAMESPACE, "s", "token", topic=TOPIC)  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        AsyncMultiTopicQueueConsumer(URL, NAMESPACE, "s", "token", topic=TOPIC)  # type: ignore[call-arg]


def test_multi_topic_stream_consumer_has_no_nack_or_checkpoint() -> None:
    consumer = AsyncMultiTopicStreamConsumer(URL, NAMESPACE, "s", "token")
    with pytest.raises(AttributeError):
        consumer.negative_acknowledge(None)  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.checkpoint()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = consumer.topic  # type: ignore[attr-defined]


def test_multi_topic_queue_consumer_has_no_cumulative_ack() -> None:
    consumer = AsyncMultiTopicQueueConsumer(URL, NAMESPACE, "s", "token")
    with pytest.raises(AttributeError):
        consumer.acknowledge_cumulative(None)  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.acknowledge_all()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        consumer.positions()  # type: ignore[attr-defined]
    assert not hasattr(MultiTopicQueueMessage, "generation")


def test_blocking_consumers_have_same_restrictions() -> None:
    with pytest.raises(AttributeError):
        _ = StreamConsumer.negative_acknowledge  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = CheckpointConsumer.acknowledge  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = QueueConsumer.checkpoint  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = MultiTopicQueueConsumer.positions  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = MultiTopicStreamConsumer.negative_acknowledge  # type: ignore[attr-defined]
