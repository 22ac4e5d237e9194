"""Decode message values with the schemas that their topics store."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from scalable.client.admin.client import Admin
from scalable.client.names import resolve_topic
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema, parse_type
from scalable.wire.schemas import Decode, build_decoder

MAX_CACHED_SCHEMAS = 1_000


class SchemaDecoder:
    """Decodes Avro, JSON, native Protobuf, string and numeric values. It is thread-safe.

    Avro and Protobuf need the client's `schemas` extra. The first value of each schema version
    makes a blocking request. Use a new decoder if a topic is deleted and created again.

    Args:
        admin: Reads the schemas. Its role needs any permission on the topics.

    Example:
        ```python
        decoder = SchemaDecoder(admin)
        message = consumer.receive()
        order = decoder.decode(message.topic, message.value, message.schema_version)
        ```
    """

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._decoders = lru_cache(MAX_CACHED_SCHEMAS)(self._load)

    def decode(self, topic: TopicName | str, value: bytes | None, schema_version: int | None = None) -> Any:
        """Return a value as Python objects. A record or a Protobuf message becomes a dict.

        Args:
            topic: The topic that the value was read from.
            value: The payload. A null value stays None.
            schema_version: The version that the producer used. For None, the decoder uses the version that
                was the latest when it first needed one.

        Raises:
            SchemaNotFound: The topic has no schema, or not this version.
            ValueUndecodable: The value does not match the schema, or the schema's type is not supported.
        """
        return None if value is None else self._decoders(resolve_topic(topic), schema_version)(value)

    def _load(self, topic: TopicName, version: int | None) -> Decode:
        found = self._admin.get_schema(topic, version)
        return build_decoder(Schema(parse_type(found["type"]), found["data"].encode()))
