"""Read an uploaded file, encode its values, and check that every message can be stored.

This runs in a `LimitedProcess`, so it must not import Django. The file and the schemas stay in the parent.
"""

import io
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from scalable.domain.errors import ValueUnencodable
from scalable.domain.schemas import Schema
from scalable.services.messages.decoder import MAX_CACHED_SCHEMAS, NOT_ENCODED, DecodedValue, ValueDecoder
from scalable.utils.limited_process import extend_call
from scalable.wire import rest
from scalable.wire.files.content import read_content
from scalable.wire.files.messages import BadInput, ExpandsTooFar, InputMessage, Remedy
from scalable.wire.files.reader import FileFormat, FileReader, ReadOptions
from scalable.wire.records.batch import MAX_TEXT_BYTES, Record, find_oversized_text
from scalable.wire.schemas.values import build_encoder

CHUNK_MESSAGES = 2_000
CHUNK_BYTES = 512 * 1024
MAX_CHARACTER_BYTES = 4
FIRST_MESSAGES = 5
MAX_SHOWN_CHARACTERS = 1_000


class CheckRequest(NamedTuple):
    """With `requires_version`, the topic refuses bytes that name no schema version."""

    file_name: str
    options: ReadOptions
    first_line: int
    max_message_bytes: int
    requires_version: bool


class CheckedMessage(msgspec.Struct, array_like=True, gc=False):
    """`schema_id` is that of `SchemaPlan`, because the topic may not have the schema yet."""

    line: int
    record: Record
    deliver_at_ms: int
    schema_id: int | None
    size_bytes: int


class Chunk(NamedTuple):
    """The next messages, for `unpack`."""

    packed: bytes
    messages: int
    size_bytes: int


class Summary(NamedTuple):
    """Follows the last chunk."""

    format: rest.UploadFormat
    delimiter: str | None
    decimal_mark: str | None
    key_fields: list[str]
    first_messages: list[rest.UploadedMessage]
    last_message: rest.UploadedMessage


class Refusal(NamedTuple):
    """A `BadInput`, in a form that can be pickled."""

    problem: str
    line: int | None
    remedy: str | None
    suggestion: str | None
    is_too_large: bool


class _ParentFile:
    def __init__(self, ask: Callable[..., Any]) -> None:
        self._ask = ask
        self._offset = 0
        self._fetched = io.BytesIO()

    def read(self, size_bytes: int) -> bytes:
        extend_call()
        if data := self._fetched.read(size_bytes):
            return data

        block: bytes = self._ask("read", self._offset, CHUNK_BYTES)
        self._offset += len(block)
        self._fetched = io.BytesIO(block)
        return self._fetched.read(size_bytes)

    def seekable(self) -> bool:
        return True

    def seek(self, position: int) -> int:
        self._offset = position
        self._fetched = io.BytesIO()
        return position

    def tell(self) -> int:
        return self._offset - len(self._fetched.getvalue()) + self._fetched.tell()


class FileChecker:
    """Each call returns the next result. `ask` calls one of the parent's functions by name."""

    def __init__(self, request: CheckRequest, ask: Callable[..., Any]) -> None:
        self._request = request
        self._ask = ask
        self._results = self._check_file()
        self._content_bytes = 0
        self._noted_bytes = 0

        self._find_schema = lru_cache(MAX_CACHED_SCHEMAS)(lambda version: ask("find_schema", version))
        self._get_encoder = lru_cache(MAX_CACHED_SCHEMAS)(
            lambda version: build_encoder(self._find_schema(version)[1])
        )
        self._shown_schema: Schema | DecodedValue = NOT_ENCODED
        self._decode = ValueDecoder(lambda _: self._shown_schema)

    def __call__(self) -> Chunk | Summary | Refusal:
        try:
            return next(self._results)
        except BadInput as error:
            problem = str(error).encode(errors="replace").decode()
            return Refusal(
                problem, error.line, error.remedy, error.suggestion, isinstance(error, ExpandsTooFar)
            )

    def _check_file(self) -> Iterator[Chunk | Summary]:
        # Only decompress at first. Parsing a file up to the limit would take a hundred times as long.
        options = self._request.options
        self._content_bytes = sum(map(len, read_content(_ParentFile(self._ask), max_bytes=options.max_bytes)))

        reader = FileReader(_ParentFile(self._ask), self._request.file_name, options, on_read=self._note_read)
        first_messages: list[rest.UploadedMessage] = []
        chunk: list[CheckedMessage] = []
        chunk_bytes = 0
        checked: CheckedMessage | None = None

        for message in reader:
            if message.schema_source is not None:  # It also applies to the later lines.
                self._add_source(message)
            if message.line < self._request.first_line:
                continue
            if checked is None:
                _check_options(reader.format, options)

            checked = self._check(message)
            if len(first_messages) < FIRST_MESSAGES:
                first_messages.append(self._describe(checked, message.schema_version))

            chunk.append(checked)
            chunk_bytes += checked.size_bytes
            if len(chunk) == CHUNK_MESSAGES or chunk_bytes >= CHUNK_BYTES:
                yield _pack(chunk, chunk_bytes)
                chunk, chunk_bytes = [], 0

        if checked is None:
            raise BadInput(None, "has no messages to send")
        if chunk:
            yield _pack(chunk, chunk_bytes)
        file_format: rest.UploadFormat = reader.format.value
        last_message = self._describe(checked, message.schema_version)
        yield Summary(
            file_format,
            reader.delimiter,
            reader.decimal_mark,
            reader.key_fields,
            first_messages,
            last_message,
        )

    def _describe(self, checked: CheckedMessage, version: int | None) -> rest.UploadedMessage:
        """Decode the stored bytes again, so that the user sees what a consumer gets."""
        key, value = checked.record.key, checked.record.value
        text: str | None = None
        if value is not None:
            extend_call()
            self._shown_schema = NOT_ENCODED if checked.schema_id is None else self._find_schema(version)[1]
            text = self._decode(checked.record, (checked.schema_id, None)).text
            with suppress(UnicodeDecodeError):
                text = value.decode() if text is None else text

        return {
            "line": checked.line,
            "key": key and key[:MAX_SHOWN_CHARACTERS],
            "value": text and text[:MAX_SHOWN_CHARACTERS],
            "binary": text is None and value is not None,
        }

    def _note_read(self, read_bytes: int) -> None:
        """A spreadsheet can end with a million empty rows, which complete no chunk."""
        if read_bytes - self._noted_bytes >= CHUNK_BYTES:
            self._noted_bytes = read_bytes
            extend_call()
            self._ask("note_progress", read_bytes / self._content_bytes)

    def _add_source(self, message: InputMessage) -> None:
        if problem := self._ask("add_source", message.schema_source, message.schema_version):
            raise _refuse(message, problem)
        self._find_schema.cache_clear()
        self._get_encoder.cache_clear()

    def _check(self, message: InputMessage) -> CheckedMessage:
        record, schema_id = self._encode(message)

        size_bytes = len(record.value or b"")
        if record.properties:
            size_bytes += sum(len(text.encode()) for pair in record.properties.items() for text in pair)
        if size_bytes > (limit_bytes := self._request.max_message_bytes):
            raise _refuse(message, f"has {size_bytes:,} bytes, but a message can have {limit_bytes:,}")

        key_length = len(record.key or "")
        may_be_oversized = record.properties or key_length > MAX_TEXT_BYTES // MAX_CHARACTER_BYTES
        if may_be_oversized and (problem := find_oversized_text([(record.key, record.properties)])):
            raise _refuse(message, f"cannot be stored: {problem}")

        size_bytes += key_length
        return CheckedMessage(message.line, record, message.deliver_at_ms, schema_id, size_bytes)

    def _encode(self, message: InputMessage) -> tuple[Record, int | None]:
        """Return the record to store, and the id of its schema."""
        record, version = message.record, message.schema_version
        needs_encoding = record.value is not None and not message.is_encoded

        if version is None and not (needs_encoding and self._request.options.schema):
            if record.value is not None and self._request.requires_version:
                raise _refuse(message, "needs a schemaVersion, because the topic's schema versions differ")
            return record, None

        found: tuple[int, Schema] | str = self._find_schema(version)
        if isinstance(found, str):
            raise _refuse(message, f"needs schema version {version}: {found}")

        schema_id, _ = found
        try:
            return (self._get_encoder(version)(record) if needs_encoding else record), schema_id
        except ValueUnencodable as error:
            raise _refuse(message, f"does not match the topic's schema: {error.problem}") from error


def _check_options(file_format: FileFormat, options: ReadOptions) -> None:
    """The reader would ignore the option, and the messages would lack the keys that the user expects."""
    if options.key_field and file_format in {FileFormat.LINES, FileFormat.MESSAGES}:
        raise BadInput(None, f"is read as {file_format}, which have no key field", remedy=Remedy.FORMAT)
    if options.has_table_options and file_format is not FileFormat.CSV:
        raise BadInput(
            None, f"is read as {file_format}, not as a table", remedy=Remedy.FORMAT, suggestion="csv"
        )


def _refuse(message: InputMessage, problem: str) -> BadInput:
    return BadInput(message.line, problem, message.unit)


def _pack(messages: list[CheckedMessage], size_bytes: int) -> Chunk:
    # Each row of a table repeats the header, so the messages can be many times as large as the file.
    return Chunk(zstd.compress(msgspec.msgpack.encode(messages), 1), len(messages), size_bytes)


def unpack(packed: bytes) -> list[CheckedMessage]:
    return msgspec.msgpack.decode(zstd.decompress(packed), type=list[CheckedMessage])
