"""Decode the values of browsed messages with their topic's schemas."""

from collections.abc import Iterator, Sequence
from functools import cache
from time import thread_time
from typing import NamedTuple

from scalable.domain.errors import SchemaNotFound, ValueUndecodable
from scalable.domain.names import TopicName
from scalable.services import schemas
from scalable.services.messages.browse import BrowsedMessage
from scalable.storage.pulsar.catalog import release_connection
from scalable.wire.json_messages import MAX_PAGE_BYTES
from scalable.wire.schemas import Decode, build_decoder, to_json

MAX_VALUE_BYTES = 64 * 1024
PAGE_CPU_SECONDS = 1.0


class DecodedValue(NamedTuple):
    """A value as JSON text, or the reason why it could not be decoded."""

    json: str | None = None
    problem: str | None = None


def decode_values(*, name: TopicName, messages: Sequence[BrowsedMessage]) -> Iterator[DecodedValue]:
    """Decode each value. The result is empty for a null or encrypted value, or if the topic has no schema."""

    @cache
    def find_decoder(version: int | None) -> Decode | DecodedValue:
        try:
            schema = schemas.get_schema(topic=name, version=version).schema
            release_connection()
            return build_decoder(schema)
        except (SchemaNotFound, ValueUndecodable) as error:
            has_no_schema = version is None and isinstance(error, SchemaNotFound)
            return DecodedValue(problem=None if has_no_schema else error.reason)

    deadline, remaining_bytes = thread_time() + PAGE_CPU_SECONDS, MAX_PAGE_BYTES
    for message in messages:
        value = message.record.value
        if value is None or message.record.is_encrypted:
            yield DecodedValue()
        elif thread_time() > deadline or remaining_bytes <= 0:
            yield DecodedValue(problem="The page is too large to decode. Request fewer messages.")
        elif isinstance(decoder := find_decoder(message.header.attributes.schema_version), DecodedValue):
            yield decoder
        else:
            decoded = _decode(decoder, value)
            remaining_bytes -= len(decoded.json or "")
            yield decoded


def _decode(decoder: Decode, value: bytes) -> DecodedValue:
    if len(value) > MAX_VALUE_BYTES:
        return DecodedValue(problem=f"The server decodes up to {MAX_VALUE_BYTES} bytes. Use the SDK.")
    try:
        return DecodedValue(json=to_json(decoder(value), max_bytes=MAX_PAGE_BYTES))
    except ValueUndecodable as error:
        return DecodedValue(problem=error.reason)
