"""Register schemas, and decode message values with those that their topics store."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from scalable.client.admin.client import Admin
from scalable.client.interrupts import raise_if_interrupted
from scalable.client.names import resolve_topic
from scalable.client.nodes import ServiceAddress
from scalable.domain.errors import SchemaHistoryExists, SchemaNotFound, ValueUndecodable
from scalable.domain.names import TopicName
from scalable.domain.schemas import MAX_VERSIONS, Schema
from scalable.wire.records.batch import Record
from scalable.wire.rest.schemas import SchemaHistory
from scalable.wire.schemas.values import build_decoder, format_definition, read_schema

MAX_CACHED_SCHEMAS = 1_000


class SchemaDecoder:
    """Decodes Avro, JSON, native Protobuf, key-value, string and numeric values, as they were written.

    It is thread-safe. An application that knows its schema uses `Serializer.avro` or `Serializer.protobuf`.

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

    def decode(
        self,
        topic: TopicName | str,
        value: bytes | None,
        schema_version: int | None,
        *,
        key: str | None = None,
        properties: Mapping[str, str] | None = None,
    ) -> Any:
        """Return a value as Python objects. A record or a Protobuf message becomes a dict.

        Args:
            topic: The topic that the value was read from.
            value: The payload. A null value stays None.
            schema_version: The message's version. None means that the topic had no schema yet, so its
                first one applies.
            key: The message's key, which holds a part of a `KEY_VALUE` pair with the encoding `SEPARATED`.
            properties: The message's properties, which tell how that key is encoded.

        Raises:
            SchemaNotFound: The topic has no schema, or not this version.
            ValueUndecodable: The value does not match the schema, or the schema's type is not supported.
        """
        if value is None:
            return None

        try:
            decode_record = self._decoders(resolve_topic(topic), schema_version)
            return decode_record(Record(key, value, properties=properties or {}))
        except ValueUndecodable as error:
            raise_if_interrupted(error)
            raise

    def _load(self, topic: TopicName, version: int | None) -> Callable[[Record], Any]:
        return build_decoder(fetch_schema(self._admin, topic, version))


def fetch_schema(admin: Admin, topic: TopicName, version: int | None) -> Schema:
    """Return the schema of a delivered message. Raises SchemaNotFound."""
    if version is not None:
        return read_schema(admin.get_schema(topic, version))

    # The message was written before the topic had a schema, so the first version applies.
    first_versions = admin.list_schemas(topic, limit=1)
    if not first_versions:
        raise SchemaNotFound(topic=str(topic), wanted="schema")
    return read_schema(first_versions[0])


def register_schema(
    address: ServiceAddress, topic: TopicName | str, schema: Schema, *, deleted: bool = False
) -> int:
    """Return a schema's version in a topic. See `Admin.register_schema`."""
    with Admin(address.urls, address.token) as admin:
        return admin.register_schema(
            topic, schema.type.name, format_definition(schema), properties=schema.properties, deleted=deleted
        )


def copy_schema(admin: Admin, source: TopicName, version: int, target: TopicName) -> int:
    """Return the target's number for a version of the source's schema, and add the schema as an import does.

    Raises TopicNotFound, SchemaNotFound, SchemaIncompatible or SchemaLimitExceeded.
    """
    schema = fetch_schema(admin, source, version)
    if source == target:
        return version

    target_versions = admin.get_schema_history(target)["versions"]
    if not target_versions:
        if copy_history(admin, target, admin.get_schema_history(source)):
            return version
        target_versions = admin.get_schema_history(target)["versions"]

    for target_version in reversed(target_versions):
        if read_schema(target_version) == schema:
            return target_version["version"]
    return register_copied_schema(admin, target, schema)


def copy_history(admin: Admin, topic: TopicName, history: SchemaHistory) -> bool:
    """Import a schema history into a topic, and return whether that was possible.

    It is not if the topic has a history already, or if pruned versions have made this one too long.
    """
    if len(history["versions"]) <= MAX_VERSIONS:
        with suppress(SchemaHistoryExists):
            admin.import_schema_history(topic, history)
            return True
    return False


def register_copied_schema(admin: Admin, topic: TopicName, schema: Schema) -> int:
    """Add a copied schema as a deleted version.

    As the latest version, it would also apply to the bytes that the topic's own producers send.
    """
    arguments = topic, schema.type.name, format_definition(schema)
    # An incompatible schema is registered normally, so that the server refuses it with a reason.
    is_compatible = admin.check_schema(*arguments, properties=schema.properties)
    return admin.register_schema(*arguments, properties=schema.properties, deleted=is_compatible)
