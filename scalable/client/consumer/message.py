"""The messages that consumers return."""

from collections.abc import Mapping
from typing import Any

import msgspec

from scalable.client.producer.batches import MessageId
from scalable.domain.names import TopicName


class BaseMessage(msgspec.Struct, frozen=True, gc=False):
    """The fields that the messages of all consumers share."""

    topic: TopicName
    key: str | None
    value: Any
    message_id: MessageId
    published_at_ms: int
    event_time_ms: int
    properties: Mapping[str, str]


class Message(BaseMessage, frozen=True):
    """A message received by a stream, key-shared or checkpoint consumer.

    Attributes:
        topic: The topic that the message was read from.
        key: The routing key, or `None`.
        value: The payload as bytes, or as decoded by the consumer's serializer. `None` for a null value.
        message_id: The segment and offset of the message.
        published_at_ms: The publish time, as Unix time in milliseconds.
        event_time_ms: The event time set by the producer, as Unix time in milliseconds; 0 if unset.
        properties: The properties set by the producer, as a read-only dict.
        generation: The assignment generation. The message can be acknowledged only while it is current.
        bucket: The entry bucket, on a key-shared subscription.
    """

    generation: int
    bucket: int = 0
