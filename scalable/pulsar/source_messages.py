"""Convert Pulsar's messages to records."""

from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.conf import settings

from scalable.domain.errors import SourceNotMigratable
from scalable.domain.migration import Position
from scalable.wire.records.batch import Record, find_oversized_text

ORDERING_KEY_PROPERTY = "pulsar.orderingKey"
SCHEMA_VERSION_PROPERTY = "pulsar.schemaVersion"


@dataclass(slots=True)
class SourceMessage:
    record: Record
    size_bytes: int
    published_at_ms: int
    is_batched: bool
    deliver_at_ms: int = 0


def entry_error(partition: str, position: Position, problem: str, remedy: str = "") -> SourceNotMigratable:
    return SourceNotMigratable(
        source=partition,
        problem=f"entry {position} {problem}",
        remedy=remedy or "Cancel the migration, and copy this topic with a consumer and a producer.",
    )


def convert(message: Any, partition: str, position: Position) -> SourceMessage:
    """Convert a `pulsar.Message`, or raise SourceNotMigratable."""
    if message.encryption_context() is not None:
        raise entry_error(partition, position, "is encrypted")
    try:
        properties = message.properties()
    except UnicodeDecodeError:
        raise entry_error(partition, position, "has a property that is not UTF-8") from None
    if ordering_key := _read_key(message.ordering_key):
        properties.setdefault(ORDERING_KEY_PROPERTY, ordering_key)
    if version := _read_bytes(message.schema_version):
        properties.setdefault(SCHEMA_VERSION_PROPERTY, str(int.from_bytes(version)))
    key = _read_key(message.partition_key) or ordering_key or None
    value = None if message.has_null_value() else message.data()
    size_bytes = len(value or b"") + sum(len((name + text).encode()) for name, text in properties.items())
    if size_bytes > (limit_bytes := settings.SCALABLE_MAX_MESSAGE_BYTES):
        raise entry_error(
            partition,
            position,
            f"has a message of {size_bytes} bytes, and the limit is {limit_bytes}",
            "Raise SCALABLE_MAX_MESSAGE_BYTES and resume the migration, or cancel it.",
        )
    if problem := find_oversized_text([(key, properties)]):
        raise entry_error(partition, position, f"does not fit the batch format: {problem}")
    return SourceMessage(
        Record(key, value, event_time_ms=message.event_timestamp(), properties=properties),
        size_bytes=size_bytes + len(key or ""),
        published_at_ms=message.publish_timestamp(),
        is_batched=message.message_id().batch_index() >= 0,
    )


def _read_bytes(getter: Callable[[], str]) -> bytes:
    """The client decodes binary fields as UTF-8. If that fails, the error holds the bytes."""
    try:
        return getter().encode()
    except UnicodeDecodeError as error:
        return error.object


def _read_key(getter: Callable[[], str]) -> str:
    """Encode a binary key as Base64, as Pulsar's Java client does."""
    try:
        return getter()
    except UnicodeDecodeError as error:
        return b64encode(error.object).decode()
