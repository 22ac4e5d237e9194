"""Match messages by text, JSON field, property or reason. `browse` does the scanning.

This runs in a `LimitedProcess`, so it must not import Django (see docs/design/security.md#child-processes).
"""

import codecs
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import NamedTuple

from msgspec.structs import replace

from scalable.domain.errors import BatchInvalid
from scalable.domain.search_conditions import Condition, JsonNumber
from scalable.domain.subscriptions.failure_reasons import find_group
from scalable.services.messages.decoder import TEXT_SCHEMAS, ReadSchema, ValueDecoder, schema_key
from scalable.wire.records.batch import Record, decode_batch
from scalable.wire.records.header import BatchAttributes, decode_header

MAX_ESCAPE_DEPTH = 4
"""JSON in a string of other JSON is escaped once more."""
MAX_JSON_CHARACTERS = 1024 * 1024
"""Parsed JSON can take thirty times the memory of its text."""
# Numbers stay text, so that long ones are not rounded.
_parse_json = json.JSONDecoder(parse_int=JsonNumber, parse_float=JsonNumber, parse_constant=str).decode
_parse_string: Callable[[str], str] = json.JSONDecoder(strict=False).decode
_STRAY_BACKSLASH = re.compile(r'\\(?!u[0-9a-fA-F]{4}|["/bfnrt])')
_JSON_START = re.compile(r'[\s\[]*\{\s*"')

# The mark of UTF-32 comes first, because it begins with that of UTF-16.
_WIDE_ENCODINGS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_BINARY_CHARACTER = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Text has no control characters, apart from white space and the escape that starts a terminal's colour."""
SNIFFED_CHARACTERS = 64
"""A binary format that happens to be valid UTF-8 has its first tags and lengths among these."""


@dataclass(frozen=True, slots=True)
class Search:
    """Conditions on the content of a message. It must meet all of them.

    Attributes:
        text: Occurs in the key, the value or the value of a property, in any case.
        fields: Conditions on dotted paths in a JSON value.
        properties: Conditions on properties.
        reason: The group of a dead letter's reason.
    """

    text: str = ""
    fields: Sequence[Condition] = ()
    properties: Sequence[Condition] = ()
    reason: str = ""

    def __bool__(self) -> bool:
        return bool(self.text or self.fields or self.properties or self.reason)

    def to_json(self) -> dict[str, object]:
        """Leave out `=` and an empty reason, so that a cursor's checksum is the same in every version."""

        def shorten(conditions: Sequence[Condition]) -> list[tuple[str, ...]]:
            return [condition[:2] if condition.operator == "=" else condition for condition in conditions]

        conditions = {"fields": shorten(self.fields), "properties": shorten(self.properties)}
        reason = {"reason": self.reason} if self.reason else {}
        return {"text": self.text, **conditions, **reason}


class Matches(NamedTuple):
    """The result for one batch.

    Attributes:
        records: The matches by offset. None is a value that did not match, but could not be read completely.
        stopped_at: The last offset that was examined, if the page must end there.
    """

    records: dict[int, Record | None]
    stopped_at: int | None = None


class RecordMatcher:
    """Applies a search to the messages with `key`, or to all, during one request."""

    def __init__(self, search: Search, key: str | None, read_schema: ReadSchema) -> None:
        self._search = search
        self._key = key
        self._text = search.text.casefold()
        self._matches_without_fields = all(condition.is_met(()) for condition in search.fields)
        """Whether a value that is not JSON meets the conditions on fields, as it does with only `!=`."""
        self._has_negation = any(condition.operator == "!=" for condition in search.fields)
        self._required_texts = [condition.required_text for condition in search.fields]
        self._decode = ValueDecoder(read_schema, ignored=TEXT_SCHEMAS)

    def __call__(
        self,
        records: Sequence[Record],
        attributes: BatchAttributes,
        stored_at_ms: int,
        offsets: range,
        count: int,
        seconds: float,
        base_offset: int = 0,
    ) -> Matches:
        """Stop after `count` matches, or after the time. The first record has `base_offset`."""
        deadline = monotonic() + seconds
        matches: dict[int, Record | None] = {}
        for offset in offsets:
            record = records[offset - base_offset]
            if self._key is None or record.key == self._key:
                is_match = self._matches(record, attributes, stored_at_ms)
                if is_match:
                    matches[offset] = replace(record, properties=dict(record.properties))
                    count -= 1
                elif is_match is None:
                    matches[offset] = None

            if not count or monotonic() >= deadline:
                return Matches(matches, stopped_at=offset)
        return Matches(matches)

    def _matches(self, record: Record, attributes: BatchAttributes, stored_at_ms: int) -> bool | None:
        """Return None if there is no match in what can be read."""
        for condition in self._search.properties:
            found = record.properties.get(condition.name)
            if not condition.is_met(() if found is None else (found,)):
                return False
        if self._search.reason and find_group(record.properties) != self._search.reason:
            return False

        needs_text = bool(self._text) and not self._is_in_labels(record)
        if not needs_text and not self._search.fields:
            return True
        if record.value is None:
            return not needs_text and self._matches_without_fields
        if record.is_encrypted:
            return None

        decoded, problem = self._decode(record, schema_key(record, attributes, stored_at_ms))
        value = read_text(record.value) if decoded is None else decoded.removeprefix("\ufeff")
        if value is None or _BINARY_CHARACTER.search(value, 0, SNIFFED_CHARACTERS):
            # An unknown encoding hides the fields, but a text may still occur in it.
            legible = value or record.value.decode(errors="replace")
            return True if not self._search.fields and self._is_in(legible) else None

        is_match = False if needs_text and not self._is_in(value) else self._has_fields(value)

        is_undecodable = decoded is None and problem
        # What could not be decoded may hold a missing text, or the very value that `!=` excludes.
        return None if is_undecodable and (not is_match or self._has_negation) else is_match

    def _is_in_labels(self, record: Record) -> bool:
        return self._is_in(record.key or "") or any(map(self._is_in, record.properties.values()))

    def _is_in(self, text: str, depth: int = MAX_ESCAPE_DEPTH) -> bool:
        if self._text in text.casefold():
            return True
        if not depth or "\\" not in text:
            return False
        plain = _unescape(text)
        return plain != text and self._is_in(plain, depth - 1)

    def _has_fields(self, value: str) -> bool | None:
        """Return None if the value is JSON that is malformed, too large or too deeply nested."""
        fields = self._search.fields
        if not fields:
            return True

        # Parsing is slow. Without escapes, a match must contain the expected text as it is.
        if "\\" not in value and not all(expected in value for expected in self._required_texts):
            return False
        if len(value) > MAX_JSON_CHARACTERS:
            return None

        try:
            document = _parse_json(value)
            return all(condition.is_met(_follow(document, condition.name)) for condition in fields)
        except ValueError:
            return None if _JSON_START.match(value) else self._matches_without_fields
        except RecursionError:
            return None


class Matcher:
    """A `RecordMatcher` for stored batches."""

    def __init__(self, search: Search, key: str | None, read_schema: ReadSchema) -> None:
        self._match = RecordMatcher(search, key, read_schema)

    def __call__(
        self, batch: bytes, base_offset: int, stored_at_ms: int, offsets: range, count: int, seconds: float
    ) -> Matches | None:
        """Return None if the batch is corrupt."""
        try:
            attributes = decode_header(batch).attributes
            records = decode_batch(batch)
        except BatchInvalid:
            return None
        return self._match(records, attributes, stored_at_ms, offsets, count, seconds, base_offset)


def read_text(value: bytes) -> str | None:
    """Decode UTF-8, or the encoding that a byte order mark names. Return None for any other bytes."""
    try:
        return value.decode().removeprefix("\ufeff")
    except UnicodeDecodeError:
        encodings = [encoding for mark, encoding in _WIDE_ENCODINGS.items() if value.startswith(mark)]

    try:
        return value.decode(encodings[0]) if encodings else None
    except UnicodeDecodeError:
        return None


def _unescape(text: str) -> str:
    """Resolve JSON's escapes in any text. Parsing it as one string is much faster than a call for each."""
    text = _STRAY_BACKSLASH.sub(r"\\u005c", text.replace(r"\\", r"\u005c"))
    return _parse_string('"' + text.replace(r"\"", '"').replace('"', r"\"") + '"')


def _follow(node: object, path: str) -> Iterator[str]:
    """Yield the text that a dotted path leads to. A path through an array leads to each of its items."""
    if isinstance(node, list):
        for item in node:
            yield from _follow(item, path)
        return
    if not isinstance(node, dict):
        if not path:
            yield node if isinstance(node, str) else json.dumps(node)
        return

    name, _, rest = path.partition(".")
    if rest and path in node:  # The name itself has a dot.
        yield from _follow(node[path], "")
    elif path and name in node:
        yield from _follow(node[name], rest)
