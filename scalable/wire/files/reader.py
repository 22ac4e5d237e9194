"""Choose a file's format, and read its messages."""

import csv
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import chain, islice
from pathlib import PurePosixPath

from scalable.domain.schemas import Schema
from scalable.wire.files import documents, exports
from scalable.wire.files.content import Stream, find_seekable, read_content
from scalable.wire.files.lines import BLANKS, Text, check_encoding, parse_plain
from scalable.wire.files.messages import BadInput, InputMessage, Remedy
from scalable.wire.files.numbers import DECIMAL_MARKS
from scalable.wire.files.tables import Table, Values

MAX_RECORD_BYTES = 64 * 1024 * 1024
"""Larger than the largest message, even with JSON escaping."""
MAX_KEY_FIELDS = 200
DOCUMENT_START = re.compile(r'\s*+(\[[\s\[]*+(\{\s*+)?|\{\s*+)("|\Z)')
OBJECT_START = re.compile(r'\s*+(\[\s*+)?(\{\s*+("|\Z)|\Z)')


class FileFormat(StrEnum):
    LINES = "lines"
    CSV = "csv"
    JSON = "json"
    JSON_LINES = "jsonl"
    MESSAGES = "messages"


FORMATS_BY_SUFFIX = {
    ".csv": FileFormat.CSV,
    ".tsv": FileFormat.CSV,
    ".json": FileFormat.JSON,
    ".jsonl": FileFormat.JSON_LINES,
    ".ndjson": FileFormat.JSON_LINES,
}


@dataclass(frozen=True, kw_only=True)
class ReadOptions:
    """How to read a file. Raises ValueError for an option that fits no file.

    Attributes:
        format: By default, the name's suffix decides, and an export is recognized by its content.
        encoding: The default is UTF-8, except that plain lines may then have any bytes.
        delimiter: By default, a table's header decides.
        key_field: The column or dotted JSON path of the key. JSON can have alternatives, with commas.
        key_separator: Splits a plain line into key and value.
        schema: The schema that will encode the values. A table's cells must fit its fields.
        max_bytes: The limit on the content, after gzip has expanded it.
        max_record_bytes: The limit on a line, a row or an item, and thus on memory.
        is_live: Whether the input is a pipe or a terminal, where a row must not wait for later ones.
        checks_array_first: Whether a broken JSON array gives no items, if it fits into `max_record_bytes`.
        decimal_mark: That of a table's numbers. By default, they decide.
        columns: The names of a table's columns, separated by commas. Its first row is then data.
        header: Whether a table's first row is the header, whatever it looks like. `columns` replaces it.
    """

    format: FileFormat | None = None
    encoding: str | None = None
    delimiter: str | None = None
    key_field: str | None = None
    key_separator: str | None = None
    schema: Schema | None = None
    max_bytes: int | None = None
    max_record_bytes: int = MAX_RECORD_BYTES
    is_live: bool = False
    checks_array_first: bool = False
    # The stored digest of an upload covers the `repr`, so that must stay the same for the same options.
    decimal_mark: str | None = field(default=None, repr=False)
    columns: str | None = field(default=None, repr=False)
    header: bool = field(default=False, repr=False)

    def __post_init__(self) -> None:
        if self.format is not None:
            object.__setattr__(self, "format", FileFormat(self.format))
        if self.encoding is not None:
            check_encoding(self.encoding)

        if self.delimiter == r"\t":  # A tab is hard to type.
            object.__setattr__(self, "delimiter", "\t")
        if self.delimiter is not None and (len(self.delimiter) != 1 or self.delimiter in '"\r\n'):
            raise ValueError("The delimiter must be one character other than a quote or a line break.")

        if self.decimal_mark not in {None, *DECIMAL_MARKS}:
            raise ValueError("The decimal mark must be a point or a comma.")
        if self.columns is not None:
            _split_names(self.columns)

    @property
    def has_table_options(self) -> bool:
        return bool(self.decimal_mark or self.columns or self.header)


def _split_names(columns: str) -> list[str]:
    """A name with a comma is in quotes. Raises ValueError."""
    try:
        names = [name.strip() for name in next(csv.reader([columns], skipinitialspace=True, strict=True))]
    except csv.Error:
        names = []

    if not names or not all(names) or len(set(names)) < len(names):
        raise ValueError("The columns must have different names, separated by commas.")
    return names


def find_format(name: str) -> FileFormat | None:
    """Return the format that a file's name stands for, such as CSV for `orders.csv.gz`."""
    return FORMATS_BY_SUFFIX.get(PurePosixPath(name.lower().removesuffix(".gz")).suffix)


class FileReader:
    """Iterates once over the messages of a binary stream, which it reads as they are needed.

    Iterating raises BadInput at the first bad line, after the messages before it. No schema has encoded the
    values yet. The attributes are final once the first message has come. If the stream can seek, a table may
    be read twice, so that all its numbers decide the decimal mark.

    Args:
        on_read: Called with the bytes of content so far, at least every 64 KiB. A file can have millions of
            empty lines between two messages.
    """

    def __init__(
        self, stream: Stream, name: str, options: ReadOptions, *, on_read: Callable[[int], None] | None = None
    ) -> None:
        self._options = options
        self._seekable = None if options.is_live else find_seekable(stream)
        self._start = self._seekable.tell() if self._seekable else 0
        self._chunks = read_content(stream, max_bytes=options.max_bytes, on_read=on_read)
        self._stated_format = options.format or find_format(name)
        if self._stated_format is None and options.key_separator:
            self._stated_format = FileFormat.LINES

        self.format = self._stated_format or FileFormat.LINES
        self.delimiter: str | None = None
        self._table: Table | None = None
        self.key_fields: list[str] = []
        """The columns, or the fields of the first JSON record that can be a key."""
        self._messages = self._read()

    def __iter__(self) -> Iterator[InputMessage]:
        return self._messages

    @property
    def decimal_mark(self) -> str | None:
        """That of a table whose schema has numbers, if it is known."""
        return self._table.decimal_mark if self._table else None

    def _read(self) -> Iterator[InputMessage]:
        options = self._options
        is_plain = self.format is FileFormat.LINES
        text = Text(
            self._chunks,
            options.encoding,
            max_record_bytes=options.max_record_bytes,
            splits_at_cr=not is_plain,
        )

        # An empty plain line is a message.
        number, line = text.read_line(options.max_record_bytes + 2)
        while line and not is_plain and len(line) <= options.max_record_bytes and not line.strip(BLANKS):
            number, line = text.read_line(options.max_record_bytes + 2)
        if not line:
            return

        # Only an array may be on one line of any length.
        if len(line) > options.max_record_bytes and self.format is not FileFormat.JSON:
            raise text.refuse_length(number)
        if self._stated_format is not FileFormat.LINES:
            self._recognize(number, line)

        lines = chain([(number, line)], text.read_lines())
        match self.format:
            case FileFormat.LINES:
                keeps_bytes = options.encoding is None
                yield from parse_plain(
                    text, lines, key_separator=options.key_separator, keeps_bytes=keeps_bytes
                )
            case FileFormat.CSV:
                table = self._table = self._open_table(text, lines)
                self.delimiter = table.delimiter
                self.key_fields = [name for name in table.columns if name][:MAX_KEY_FIELDS]
                yield from table.read_messages(
                    key_field=options.key_field,
                    schema=options.schema,
                    decimal_mark=options.decimal_mark,
                    read_again=self._read_table_again if self._seekable else None,
                )
            case FileFormat.JSON:
                items = documents.read_json(text, number, line, checks_first=options.checks_array_first)
                yield from self._read_documents(items)
            case FileFormat.JSON_LINES:
                yield from self._read_documents(documents.read_json_lines(text, lines))
            case FileFormat.MESSAGES:
                yield from exports.parse_message_lines(text, lines)

    def _open_table(self, text: Text, lines: Iterator[tuple[int, str]]) -> Table:
        options = self._options
        return Table(
            text,
            lines,
            delimiter=options.delimiter,
            names=None if options.columns is None else _split_names(options.columns),
            has_header=options.header,
            is_live=options.is_live,
        )

    def _read_table_again(self) -> Values:
        """Yield all rows. Afterwards, the first reading continues where it was."""
        options, stream = self._options, self._seekable
        assert stream is not None
        position = stream.tell()
        stream.seek(self._start)

        try:
            chunks = read_content(stream, max_bytes=options.max_bytes)
            text = Text(
                chunks, options.encoding, max_record_bytes=options.max_record_bytes, splits_at_cr=True
            )
            lines = chain([text.read_line(options.max_record_bytes + 2)], text.read_lines())
            yield from self._open_table(text, lines).read_values()
        finally:
            stream.seek(position)

    def _recognize(self, number: int, line: str) -> None:
        """Look for a first line that would be misread in the expected format."""
        exports.refuse_csv_export(line)
        is_json_expected = self.format not in {FileFormat.LINES, FileFormat.CSV}
        if not is_json_expected and exports.is_printed_message(line.encode(errors="replace")):
            self._switch_to_messages()
        elif self._begins_document(line):
            raise BadInput(number, "begins a JSON document", remedy=Remedy.FORMAT, suggestion=FileFormat.JSON)

    def _begins_document(self, line: str) -> bool:
        match self.format:
            case FileFormat.LINES:
                return bool(DOCUMENT_START.match(line)) and not documents.is_json(line)
            case FileFormat.CSV:
                return bool(OBJECT_START.match(line))
            case FileFormat.JSON_LINES:
                return line.strip(BLANKS) in {"[", "{"}
        return False

    def _read_documents(self, remaining: Iterator[documents.Document]) -> Iterator[InputMessage]:
        first = next(remaining, None)
        if first is None:
            return iter(())

        _, _, source, value = first
        if exports.is_printed_message(source):
            self._switch_to_messages()
            return exports.parse_message_documents(chain([first], remaining))

        self.key_fields = list(islice(documents.list_key_fields(value), MAX_KEY_FIELDS))
        return documents.to_messages(chain([first], remaining), self._options.key_field)

    def _switch_to_messages(self) -> None:
        """Copy exported messages, unless the user has asked for something else."""
        if self._options.format is not None or self._options.key_field is not None:
            problem = "has exported messages, with their own keys and properties"
            raise BadInput(None, problem, remedy=Remedy.FORMAT, suggestion=FileFormat.MESSAGES)
        self.format = FileFormat.MESSAGES
