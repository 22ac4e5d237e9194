"""Read JSON Lines, JSON documents and the items of JSON arrays."""

import io
import json
import re
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, count
from typing import Any, NoReturn

import msgspec

from scalable.domain.strict_json import NestedTooDeep
from scalable.wire.files.content import CHUNK_BYTES
from scalable.wire.files.lines import BLANKS, Lines, Text
from scalable.wire.files.messages import BadInput, InputMessage, Remedy, Unit
from scalable.wire.records.batch import Record

MAX_KEY_DEPTH = 4
MAX_TOKEN_CHARACTERS = 16
"""A cut within a number, a literal or an escape misleads the parser at most this far before the cut."""
_NOT_BLANK = re.compile(r"[^ \t\r\n]")
_MISSING = object()

type Document = tuple[int, Unit, bytes, Any]
"""A number and its unit, the JSON text, and the parsed value."""


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")


# Numbers stay text, so that a numeric key is exactly what the file says.
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=_refuse_constant)


def is_json(text: str) -> bool:
    """Return whether the text is one complete document, without the memory that parsing it would take."""
    try:
        msgspec.json.decode(text.encode(errors="replace"), type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return False
    return True


def read_json_lines(text: Text, lines: Lines) -> Iterator[Document]:
    for number, line in lines:
        if source := line.strip(BLANKS):
            yield number, "line", text.check(number, source), _parse(number, source)


def read_json(text: Text, number: int, first_line: str, *, checks_first: bool) -> Iterator[Document]:
    """Yield each item of an array, or else the one document.

    Many tools write JSON Lines to a .json file, so more text after a complete first line means that format.
    An oversized `first_line` is only the start of that line.
    """
    is_array = first_line.lstrip(BLANKS).startswith("[")
    if len(first_line) > text.max_record_bytes:
        if not is_array:
            raise text.refuse_length(number)
    elif is_json(first_line):
        lines = text.read_lines()
        if second := next((entry for entry in lines if entry[1].strip(BLANKS)), None):
            yield from read_json_lines(text, chain([(number, first_line), second], lines))
            return

    if is_array:
        start = first_line + text.read(text.max_record_bytes) if checks_first else first_line
        is_whole = checks_first and len(start) <= text.max_record_bytes
        if is_whole and not is_json(start):
            deque(
                _ArrayReader(text, number, start).read_items(), maxlen=0
            )  # This raises the error with its place.
        yield from _ArrayReader(text, number, start).read_items()
    else:
        source = _join(text, number, first_line).strip(BLANKS)
        yield number, "line", text.check(number, source), _parse(number, source)


def _join(text: Text, number: int, first_line: str) -> str:
    joined = io.StringIO(newline="")
    size = joined.write(first_line)
    while part := text.read(CHUNK_BYTES):
        size += joined.write(part)
        if size > text.max_record_bytes:
            raise BadInput(
                number,
                f"begins a JSON document of more than {text.max_record_bytes:,} bytes. "
                "Convert it to an array or to JSON Lines",
            )
    return joined.getvalue()


def _parse(number: int, source: str) -> Any:
    try:
        return _DECODER.decode(source)
    except json.JSONDecodeError as error:
        problem = f"is not valid JSON: {error.msg} (column {error.colno})"
        raise BadInput(number + error.lineno - 1, problem) from error
    except (ValueError, RecursionError) as error:
        raise BadInput(number, _describe(error)) from error


def _describe(error: Exception) -> str:
    return f"is not valid JSON: {NestedTooDeep() if isinstance(error, RecursionError) else error}"


class _ArrayReader:
    """Reads an array of any size through a window that holds at least one item."""

    def __init__(self, text: Text, number: int, start: str) -> None:
        self._text = text
        self._window = start
        self._position = start.index("[") + 1
        # The line and the column at which the window starts.
        self._line = number
        self._column = 1

    def read_items(self) -> Iterator[Document]:
        if self._peek() != "]":
            for number in count(1):
                yield self._read_item(number)
                if self._peek() != ",":
                    break
                self._position += 1

        if self._peek() != "]":
            raise self._refuse(self._position, "Expecting ',' or ']'")
        self._position += 1
        if self._peek():
            raise self._refuse(self._position, "Extra data")

    def _peek(self) -> str:
        """Skip blanks, and return the next character. It is empty at the end of the file."""
        while not (found := _NOT_BLANK.search(self._window, self._position)):
            self._position = len(self._window)
            if not self._extend():
                return ""
        self._position = found.start()
        return found.group()

    def _read_item(self, number: int) -> Document:
        self._peek()
        value, end = self._parse_item(number)
        source = self._window[self._position : end]

        try:
            # This removes the indentation. Encoding the parsed item again could change its numbers.
            data = msgspec.json.format(source.encode(), indent=-1)
        except UnicodeEncodeError as error:
            raise self._text.refuse(self._locate(self._position + error.start)[0]) from error
        except (msgspec.DecodeError, RecursionError) as error:
            raise BadInput(number, _describe(error), "item") from error

        self._position = end
        return number, "item", data, value

    def _parse_item(self, number: int) -> tuple[Any, int]:
        """Return the value and its end. A result near the window's end is tried again with more text."""
        while True:
            safe_end = len(self._window) - MAX_TOKEN_CHARACTERS
            try:
                value, end = _DECODER.raw_decode(self._window, self._position)
            except json.JSONDecodeError as error:
                may_be_cut = error.pos >= safe_end or error.msg.startswith("Unterminated string")
                if not (may_be_cut and self._extend_item(number)):
                    raise self._refuse(error.pos, error.msg) from error
            except (ValueError, RecursionError) as error:
                raise BadInput(number, _describe(error), "item") from error
            else:
                self._check_size(number, end)
                if end < safe_end or not self._extend():
                    return value, end

    def _extend_item(self, number: int) -> bool:
        self._check_size(number, len(self._window))
        return self._extend()

    def _check_size(self, number: int, end: int) -> None:
        if end - self._position > self._text.max_record_bytes:
            raise BadInput(number, f"is longer than {self._text.max_record_bytes:,} bytes", "item")

    def _extend(self) -> bool:
        """Drop what was read, and double the rest, so that all attempts at an item take linear time."""
        more = self._text.read(max(CHUNK_BYTES, len(self._window) - self._position))
        if more:
            self._line, self._column = self._locate(self._position)
            self._window = self._window[self._position :] + more
            self._position = 0
        return bool(more)

    def _locate(self, position: int) -> tuple[int, int]:
        line_ends = self._window.count("\n", 0, position)
        if not line_ends:
            return self._line, self._column + position
        return self._line + line_ends, position - self._window.rindex("\n", 0, position)

    def _refuse(self, position: int, reason: str) -> BadInput:
        line, column = self._locate(position)
        return BadInput(line, f"is not valid JSON: {reason} (column {column})")


# Keys


def to_messages(documents: Iterable[Document], key_field: str | None) -> Iterator[InputMessage]:
    """Each document is a value, which is sent unchanged."""
    for number, unit, data, value in documents:
        key = None if key_field is None else _find_key(number, unit, value, key_field)
        yield InputMessage(number, Record(key, data), unit)


def list_key_fields(value: object, path: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the dotted paths of a document's fields that can be a key."""
    if isinstance(value, dict):
        if len(path) < MAX_KEY_DEPTH:
            for name, child in value.items():
                yield from list_key_fields(child, (*path, name))
    elif path and not isinstance(value, list):
        yield ".".join(path).encode(errors="replace").decode()


def _find_key(number: int, unit: Unit, document: Any, fields: str) -> str | None:
    """Take the first field that the document has. A deleted row has `before.id`, but no `after.id`."""
    problem = f"has no field {fields!r}"
    for field in (*fields.split(","), fields):  # A name can itself have a comma.
        key = _find_field(document, field)
        if isinstance(key, dict | list):
            problem = f"has an object or array in the key field {field!r}"
        elif isinstance(key, str) and not key.isascii() and not _is_unicode(key):
            problem = f"has half of a surrogate pair in the key field {field!r}"
        elif key is not _MISSING:
            return key if key is None or isinstance(key, str) else json.dumps(key)
    raise BadInput(number, problem, unit, remedy=Remedy.KEY_FIELD)


def _find_field(value: Any, field: str) -> Any:
    """Follow a dotted path. A top-level field whose name contains the dots takes precedence."""
    if isinstance(value, dict) and field in value:
        return value[field]

    for name in field.split("."):
        if not isinstance(value, dict) or name not in value:
            return _MISSING
        value = value[name]
    return value


def _is_unicode(text: str) -> bool:
    return text.encode(errors="replace").decode() == text
