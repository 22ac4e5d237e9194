"""Decode values that are compressed with gzip or encoded with a schema.

This runs in a `LimitedProcess`, so it must not import Django (see docs/design/search.md).
"""

import zlib
from collections.abc import Callable, Collection
from functools import lru_cache
from typing import NamedTuple

# These are loaded now, so that no time limit interrupts their import.
import avro.io  # noqa: F401
import google.protobuf.descriptor_pb2
import google.protobuf.json_format  # noqa: F401

from scalable.domain.errors import ValueUndecodable
from scalable.domain.schemas import Schema, SchemaType
from scalable.domain.subscriptions import dead_letters
from scalable.utils.limited_process import LimitExceeded, run_within
from scalable.wire.json_messages import MAX_PAGE_BYTES
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes
from scalable.wire.schemas import Decode, build_decoder, to_json

MAX_VALUE_BYTES = 64 * 1024
"""The largest value to decode with a schema."""
MAX_UNZIPPED_BYTES = 1024 * 1024
GZIP_MAGIC = b"\x1f\x8b\x08"
MAX_CACHED_SCHEMAS = 32
SCHEMA_CPU_SECONDS = 0.5
VALUE_CPU_SECONDS = 1.0


class DecodedValue(NamedTuple):
    """A value as text, or the reason why it could not be decoded. A schema gives JSON text."""

    text: str | None = None
    problem: str | None = None


NOT_ENCODED = DecodedValue()
TOO_COSTLY = DecodedValue(problem="The value or its schema takes too much time or memory to decode.")

SchemaKey = tuple[str | None, int | None]
"""The original topic, if the message is a dead letter, and the version."""
ReadSchema = Callable[[SchemaKey], Schema | DecodedValue]
"""Returns a schema, or the result for all values that refer to it."""


def schema_key(record: Record, attributes: BatchAttributes) -> SchemaKey:
    if attributes.schema_version is None and (origin := record.properties.get(dead_letters.ORIGINAL_TOPIC)):
        return origin, dead_letters.original_schema_version(record.properties)
    return None, attributes.schema_version


class ValueDecoder:
    """Decodes the values of one topic during one request. It applies no schema of an `ignored` type."""

    def __init__(self, read_schema: ReadSchema, *, ignored: Collection[SchemaType] = ()) -> None:
        self._read_schema, self._ignored = read_schema, ignored
        self._get_decoder = lru_cache(MAX_CACHED_SCHEMAS)(self._build_decoder)

    def __call__(self, value: bytes, key: SchemaKey) -> DecodedValue:
        """Decompress the value if it is gzip, and apply its schema."""
        schema = self._get_decoder(key)
        if not value.startswith(GZIP_MAGIC):
            return _apply(schema, value)
        try:
            plain = _unzip(value)
        except (ValueError, zlib.error) as error:
            decoded = _apply(schema, value)  # An encoding can begin with the same bytes.
            problem = f"Cannot decompress the value: {error}."
            return decoded if decoded.text is not None else DecodedValue(problem=problem)
        if (decoded := _apply(schema, plain)).text is not None:
            return decoded
        try:
            return DecodedValue(plain.decode(), decoded.problem)
        except UnicodeDecodeError:
            return DecodedValue(problem=decoded.problem or "The value is gzip, but its content is not text.")

    def _build_decoder(self, key: SchemaKey) -> Decode | DecodedValue:
        schema = self._read_schema(key)
        if isinstance(schema, DecodedValue):
            return schema
        if schema.type in self._ignored:
            return NOT_ENCODED
        try:
            return run_within(SCHEMA_CPU_SECONDS, lambda: build_decoder(schema))
        except LimitExceeded:
            return TOO_COSTLY
        except ValueUndecodable as error:
            return DecodedValue(problem=error.reason)


def _apply(schema: Decode | DecodedValue, value: bytes) -> DecodedValue:
    if isinstance(schema, DecodedValue):
        return schema
    if len(value) > MAX_VALUE_BYTES:
        return DecodedValue(problem=f"The server decodes up to {MAX_VALUE_BYTES} bytes. Use the SDK.")
    try:
        return DecodedValue(
            run_within(VALUE_CPU_SECONDS, lambda: to_json(schema(value), max_bytes=MAX_PAGE_BYTES))
        )
    except LimitExceeded:
        return TOO_COSTLY
    except ValueUndecodable as error:
        return DecodedValue(problem=error.reason)


def _unzip(value: bytes) -> bytes:
    """Raises ValueError or zlib.error. A kilobyte can expand to a megabyte, so the output is limited."""
    stream = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
    plain = stream.decompress(value, MAX_UNZIPPED_BYTES + 1)
    if len(plain) > MAX_UNZIPPED_BYTES:
        raise ValueError(f"it expands to more than {MAX_UNZIPPED_BYTES} bytes")
    if not stream.eof or stream.unused_data:
        raise ValueError("it is not exactly one gzip stream")
    return plain
