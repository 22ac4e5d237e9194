"""The messages that consumers return."""

from collections.abc import Mapping
from typing import Generic

import msgspec

from scalable.client.producer.batches import MessageId
from scalable.client.serializers import ValueT_co
from scalable.domain.names import TopicName
from scalable.wire.records import reserved
from scalable.wire.records.header import BatchAttributes


class BaseMessage(msgspec.Struct, Generic[ValueT_co], frozen=True, gc=False):
    """The fields that the messages of all consumers share."""

    topic: TopicName
    key: str | None
    value: ValueT_co
    message_id: MessageId
    published_at_ms: int
    event_time_ms: int
    properties: Mapping[str, str]
    attributes: BatchAttributes

    @property
    def producer_name(self) -> str | None:
        """The name of the Pulsar producer that sent the message. Other producers store none."""
        return self.attributes.producer_name or None

    @property
    def schema_version(self) -> int | None:
        """The version of the topic's schema that describes the value, or None if the topic has no schema."""
        return self.attributes.schema_version

    @property
    def encrypted(self) -> bool:
        """Whether the value is ciphertext, which only a Pulsar client with the private key can open."""
        return reserved.ENCRYPTION in self.properties


class Message(BaseMessage[ValueT_co], frozen=True):
    """A message received by a stream or checkpoint consumer.

    Attributes:
        topic: The topic that the message was read from.
        key: The routing key, or `None`.
        value: The payload as bytes, or as decoded by the consumer's serializer. `None` for a null value.
        message_id: The segment and offset of the message.
        published_at_ms: The publish time, as Unix time in milliseconds.
        event_time_ms: The event time set by the producer, as Unix time in milliseconds; 0 if unset.
        properties: The properties set by the producer, as a read-only dict.
        attributes: The source of `producer_name` and `schema_version`.
        generation: The assignment generation. The message can be acknowledged only while it is current.
    """

    generation: int
