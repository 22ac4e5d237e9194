"""Decode message values that are compressed with gzip or encoded with their topic's schemas."""

import zlib
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import astuple
from time import thread_time
from typing import NamedTuple

import msgspec

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import InvalidName, SchemaNotFound, TopicNotFound, ValueUndecodable
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema, SchemaType
from scalable.domain.subscriptions import dead_letters
from scalable.services import schemas
from scalable.services.access import authorization
from scalable.storage.pulsar.catalog import release_connection
from scalable.wire.json_messages import MAX_PAGE_BYTES
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes
from scalable.wire.schemas import Decode, build_decoder, to_json

MAX_VALUE_BYTES = 64 * 1024
"""The largest value to decode with a schema."""
MAX_UNZIPPED_BYTES = 1024 * 1024
GZIP_MAGIC = b"\x1f\x8b\x08"
MAX_DECODERS = 32
PAGE_CPU_SECONDS = 1.0


class DecodedValue(NamedTuple):
    """A value as text, or the reason why it could not be decoded. A schema gives JSON text."""

    text: str | None = None
    problem: str | None = None


NOT_ENCODED = DecodedValue()


class ValueDecoder:
    """Decodes the values of one topic during one request. It applies no schema of an `ignored` type.

    A dead letter has a schema of its original topic, which applies if the subject may look that topic up.
    """

    def __init__(
        self, name: TopicName, subject: Subject | None, *, ignored: Collection[SchemaType] = ()
    ) -> None:
        self._name, self._subject, self._ignored = name, subject, ignored
        self._decoders: dict[tuple[str | None, int | None], Decode | DecodedValue] = {}

    def decode(self, record: Record, attributes: BatchAttributes) -> DecodedValue:
        """Decompress the value if it is gzip, and apply its schema."""
        value, schema = record.value or b"", self._find_schema(record, attributes)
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

    def _find_schema(self, record: Record, attributes: BatchAttributes) -> Decode | DecodedValue:
        version, origin = attributes.schema_version, None
        if version is None and (origin := record.properties.get(dead_letters.ORIGINAL_TOPIC)):
            version = dead_letters.original_schema_version(record.properties)
        if (origin, version) not in self._decoders:
            if len(self._decoders) >= MAX_DECODERS:
                self._decoders.clear()
            self._decoders[origin, version] = self._build_decoder(origin, version)
        return self._decoders[origin, version]

    def _build_decoder(self, origin: str | None, version: int | None) -> Decode | DecodedValue:
        try:
            schema = self._read_schema(origin, version)
            return NOT_ENCODED if schema is None or schema.type in self._ignored else build_decoder(schema)
        except (SchemaNotFound, ValueUndecodable) as error:
            has_no_schema = version is None and isinstance(error, SchemaNotFound)
            return NOT_ENCODED if has_no_schema else DecodedValue(problem=error.reason)

    def _read_schema(self, origin: str | None, version: int | None) -> Schema | None:
        try:
            if origin:
                with suppress(InvalidName, TopicNotFound):  # Any producer can name any origin.
                    if self._may_look_up(topic := TopicName.resolve(origin)):
                        return schemas.get_schema(topic=topic, version=version).schema
                return None
            return schemas.get_schema(topic=self._name, version=version).schema
        finally:
            release_connection()

    def _may_look_up(self, topic: TopicName) -> bool:
        return self._subject is not None and authorization.has_permission(
            subject=self._subject, permission=Permission.LOOKUP, scope=Scope(*astuple(topic))
        )


def _apply(schema: Decode | DecodedValue, value: bytes) -> DecodedValue:
    if isinstance(schema, DecodedValue):
        return schema
    if len(value) > MAX_VALUE_BYTES:
        return DecodedValue(problem=f"The server decodes up to {MAX_VALUE_BYTES} bytes. Use the SDK.")
    try:
        return DecodedValue(to_json(schema(value), max_bytes=MAX_PAGE_BYTES))
    except ValueUndecodable as error:
        return DecodedValue(problem=error.reason)


def decode_values(
    *, name: TopicName, subject: Subject, messages: Iterable[tuple[Record, BatchAttributes]]
) -> Iterator[DecodedValue]:
    """Decode the values of one page. The result is empty for a null, encrypted or plain value."""
    decoder = ValueDecoder(name, subject)
    deadline, remaining_bytes = thread_time() + PAGE_CPU_SECONDS, MAX_PAGE_BYTES
    for record, attributes in messages:
        if record.value is None or record.is_encrypted:
            yield NOT_ENCODED
        elif thread_time() > deadline or remaining_bytes <= 0:
            yield DecodedValue(problem="The page is too large to decode. Request fewer messages.")
        else:
            decoded = decoder.decode(record, attributes)
            remaining_bytes -= len(msgspec.json.encode(decoded.text))
            yield decoded


def _unzip(value: bytes) -> bytes:
    """Raises ValueError or zlib.error. A kilobyte can expand to a megabyte, so the output is limited."""
    stream = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
    plain = stream.decompress(value, MAX_UNZIPPED_BYTES + 1)
    if len(plain) > MAX_UNZIPPED_BYTES:
        raise ValueError(f"it expands to more than {MAX_UNZIPPED_BYTES} bytes")
    if not stream.eof or stream.unused_data:
        raise ValueError("it is not exactly one gzip stream")
    return plain
