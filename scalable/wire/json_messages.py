"""The JSON form of a message, shared by the REST API and the CLI's export files."""

import base64
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from scalable.wire import rest
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes

MAX_PAGE_BYTES = 4 * 1024 * 1024
"""A response with messages ends with the one that reaches this `page_bytes`."""
MAX_BROWSED_MESSAGES = 5_000
"""With smaller pages, the requests themselves would take a third of an export's time."""
MAX_CONTROL_CHARACTERS = 1_024
"""JSON needs six bytes for each. Text with more uses Base64 if they would double its size."""
_NOT_CONTROL = bytes([*b"\b\t\n\f\r", *range(0x20, 0x100)])


EventTime = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


class _Content(msgspec.Struct, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    value: Raw = msgspec.field(default_factory=Raw)  # Parsing it would round long numbers.
    value_base64: bytes | UnsetType = UNSET
    encode: bool | None = None
    deliver_at_ms: Annotated[int, Meta(ge=0, le=253_402_300_799_999)] = 0

    @property
    def has_value(self) -> bool:
        return bool(self.value) or self.value_base64 is not UNSET

    @property
    def is_structured(self) -> bool:
        """Whether `value` is JSON other than a string or null."""
        return bytes(memoryview(self.value)[:1]) not in (b"", b'"', b"n")

    def read_value(self) -> bytes | None:
        """Raises ValueError if the value is missing, ambiguous or not valid Unicode."""
        source = bytes(self.value).decode()
        if bool(source) == (self.value_base64 is not UNSET):
            raise ValueError("a message must have either value or valueBase64")

        if self.value_base64 is not UNSET:
            return self.value_base64
        if source == "null":
            return None
        if source.startswith('"'):
            return msgspec.json.decode(source, type=str).encode()
        return source.encode()


class JsonMessage(_Content, kw_only=True):
    """A message to publish. It must have either `value` or `valueBase64`.

    A string `value` is stored as UTF-8 text, and null as a null value. Any other JSON is stored exactly as
    written, unless the topic has a binary schema, which encodes it. `encode` applies the schema to any value,
    or to none. `schemaVersion` defaults to the latest, but bytes need it if the topic's versions could decode
    them differently. QUEUE subscriptions wait until `deliverAtMs`.
    """

    key: str | None = None
    properties: dict[str, str] = {}
    event_time_ms: EventTime = 0
    schema_version: Annotated[int, Meta(ge=0)] | None = None

    def to_record(self) -> Record:
        """Raises the error of `read_value`."""
        return Record(
            self.key, self.read_value(), event_time_ms=self.event_time_ms, properties=self.properties
        )


class MessageChanges(_Content, kw_only=True):
    """The fields in which a copy differs from its original. It is delayed only if it has `deliverAtMs`.

    `value` is encoded with the original's schema and compression, and `valueBase64` is stored as it is.
    `encode` overrides either.
    """

    key: str | UnsetType | None = UNSET
    properties: dict[str, str] | UnsetType = UNSET
    event_time_ms: EventTime | UnsetType = UNSET

    def __post_init__(self) -> None:
        if self.has_value:
            self.read_value()


def labels_to_json(attributes: BatchAttributes, *, encrypted: bool) -> rest.MessageLabels:
    return {
        "producerName": attributes.producer_name or None,
        "schemaVersion": attributes.schema_version,
        "encrypted": encrypted,
    }


def value_to_json(value: bytes | None, *, max_bytes: int | None = None) -> rest.MessageValue:
    """Return a dict with the key `value` for text or null, or `valueBase64` for binary data.

    The value is truncated to `max_bytes`, without splitting a character of text.
    """
    if value is None:
        return {"value": None}

    shown = value[:max_bytes]
    if len(shown) <= MAX_CONTROL_CHARACTERS or _has_few_control_characters(shown):
        try:
            text = (
                value.decode()
            )  # The whole value must be text, although `shown` can end within a character.
        except UnicodeDecodeError:
            pass
        else:
            return {"value": text if len(shown) == len(value) else shown.decode(errors="ignore")}
    return {"valueBase64": base64.b64encode(shown).decode()}


def _has_few_control_characters(value: bytes) -> bool:
    return len(value.translate(None, _NOT_CONTROL)) <= max(MAX_CONTROL_CHARACTERS, len(value) // 5)


def page_bytes(record: Record) -> int:
    """Return the size of a record's value, plus that of its key and properties in JSON."""
    return len(record.value or b"") + len(msgspec.json.encode([record.key, dict(record.properties)]))
