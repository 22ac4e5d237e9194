"""Decode a file's content, and split it into lines. The encoding is never guessed."""

import codecs
import io
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any

from scalable.wire.files.messages import BadInput, InputMessage, Remedy
from scalable.wire.records.batch import Record

BLANKS = " \t\r\n\f\v"
# Each byte order mark, with the encodings that read it. That of UTF-32 begins with that of UTF-16.
MARKS = {
    codecs.BOM_UTF32_LE: ("utf-32", "utf-32-le"),
    codecs.BOM_UTF32_BE: ("utf-32", "utf-32-be"),
    codecs.BOM_UTF16_LE: ("utf-16", "utf-16-le"),
    codecs.BOM_UTF16_BE: ("utf-16", "utf-16-be"),
    codecs.BOM_UTF8: ("utf-8", "utf-8-sig"),
}
# No program saves files in these, and some take quadratic time.
ESCAPE_CODECS = frozenset({"idna", "punycode", "raw-unicode-escape", "unicode-escape", "utf-7"})

type Lines = Iterable[tuple[int, str]]


def check_encoding(encoding: str) -> None:
    """Raise ValueError unless files can have this encoding."""
    try:
        "".encode(encoding)
        is_known = codecs.lookup(encoding).name not in ESCAPE_CODECS
    except LookupError, ValueError:
        is_known = False

    if not is_known:
        raise ValueError(f"{encoding[:50]!r} is not a known text encoding.")


class Text:
    """A file's text. Bytes that are not valid stay in it as escapes, until `check` finds them.

    The decoder reads ahead. With escapes, a bad byte fails its own line and not an earlier one.
    """

    def __init__(
        self, chunks: Iterator[bytes], encoding: str | None, *, max_record_bytes: int, splits_at_cr: bool
    ) -> None:
        self.max_record_bytes = max_record_bytes
        self._encoding = encoding
        self._line_count = 0

        head = next(chunks, b"")
        _check_mark(head, encoding or "utf-8")
        self._file = io.TextIOWrapper(
            io.BufferedReader(_ChunkReader(chain([head], chunks))),
            encoding or "utf-8",
            errors="surrogateescape",
            newline="" if splits_at_cr else "\n",
        )

    def read(self, size: int) -> str:
        """Return the next characters, whatever the lines are."""
        try:
            return self._file.read(size)
        except UnicodeError as error:
            raise self.refuse(None) from error

    def read_line(self, max_size: int) -> tuple[int, str]:
        """Return the next line or its start, with its number. It is empty at the end of the file."""
        try:
            line = self._file.readline(max_size)
        except UnicodeError as error:
            raise self._refuse_undecodable() from error

        self._line_count += 1
        return self._line_count, line.removeprefix("\ufeff") if self._line_count == 1 else line

    def read_lines(self) -> Iterator[tuple[int, str]]:
        """Yield the remaining lines with their ends. An oversized one is refused before its end is read."""
        max_bytes = self.max_record_bytes
        try:
            for line in iter(partial(self._file.readline, max_bytes + 1), ""):
                self._line_count += 1
                if len(line) > max_bytes:
                    raise self.refuse_length(self._line_count)
                yield self._line_count, line
        except UnicodeError as error:
            raise self._refuse_undecodable() from error

    def check(self, number: int, text: str) -> bytes:
        """Return the text as UTF-8. Raises BadInput if the file had bytes that are not valid there."""
        try:
            return text.encode()
        except UnicodeEncodeError as error:
            raise self.refuse(number + text.count("\n", 0, error.start)) from error

    def refuse(self, number: int | None, verb: str = "is") -> BadInput:
        return BadInput(number, f"{verb} not valid {self._encoding or 'UTF-8'}", remedy=Remedy.ENCODING)

    def refuse_length(self, number: int) -> BadInput:
        return BadInput(number, f"is longer than {self.max_record_bytes:,} bytes")

    def _refuse_undecodable(self) -> BadInput:
        return self.refuse(self._line_count + 1, "or a later one is")


def _check_mark(head: bytes, encoding: str) -> None:
    readers = next((names for mark, names in MARKS.items() if head.startswith(mark)), None)
    if readers and codecs.lookup(encoding).name not in readers:
        problem = f"is {readers[0].upper()} text, not {encoding.upper()}"
        raise BadInput(None, problem, remedy=Remedy.ENCODING, suggestion=readers[0])


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(rest))
        buffer[:size] = rest[:size]
        self._rest = rest[size:]
        return size


def parse_plain(
    text: Text, lines: Lines, *, key_separator: str | None, keeps_bytes: bool
) -> Iterator[InputMessage]:
    """Each line is a value. With `keeps_bytes`, it need not be text."""
    for number, line in lines:
        key = None
        value = line.removesuffix("\n").removesuffix("\r")
        if key_separator and key_separator in value:
            key, _, value = value.partition(key_separator)
            text.check(number, key)

        data = value.encode(errors="surrogateescape") if keeps_bytes else text.check(number, value)
        yield InputMessage(number, Record(key, data))
