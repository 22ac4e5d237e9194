"""The JSON form of a message, shared by the REST API and the CLI's export files."""

import base64
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from scalable.wire.records.batch import Record
from scalable.wire.rest import MessageValue


class JsonMessage(msgspec.Struct, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    """A message to publish. It must have either `value` or `valueBase64`.

    A string `value` is stored as UTF-8 text, and null as a null value. Any other JSON is stored exactly as
    written. QUEUE subscriptions delay the message until `deliverAtMs`.
    """

    key: str | None = None
    value: Raw = msgspec.field(default_factory=Raw)  # Parsing it would round long numbers.
    value_base64: bytes | UnsetType = UNSET
    properties: dict[str, str] = {}
    event_time_ms: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] = 0
    deliver_at_ms: Annotated[int, Meta(ge=0, le=253_402_300_799_999)] = 0

    def to_record(self) -> Record:
        """Raises ValueError if the value is missing, ambiguous or not valid Unicode."""
        return Record(self.key, self._decode(), event_time_ms=self.event_time_ms, properties=self.properties)

    def _decode(self) -> bytes | None:
        source = bytes(self.value).decode()
        if bool(source) == (self.value_base64 is not UNSET):
            raise ValueError("a message must have either value or valueBase64")
        if self.value_base64 is not UNSET:
            return self.value_base64
        if source == "null":
            return None
        return (msgspec.json.decode(source, type=str) if source.startswith('"') else source).encode()


def value_to_json(value: bytes | None, *, max_bytes: int | None = None) -> MessageValue:
    """Return a dict with the key `value` for text or null, or `valueBase64` for binary data.

    The value is truncated to `max_bytes`, without splitting a character of text.
    """
    if value is None:
        return {"value": None}
    try:
        value.decode()
    except UnicodeDecodeError:
        return {"valueBase64": base64.b64encode(value[:max_bytes]).decode()}
    return {"value": value[:max_bytes].decode(errors="ignore")}
