"""Mask the messages of a batch, and then match them. No hidden part leaves this module.

This runs in a `LimitedProcess`, so it must not import Django (see docs/design/security.md#child-processes).
"""

import re
from collections.abc import Callable, Collection
from functools import cache, lru_cache
from time import monotonic
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw

from scalable.domain.errors import BatchInvalid
from scalable.domain.subscriptions import dead_letters
from scalable.domain.visible_fields import NOTHING, Path, VisibleFields
from scalable.services.messages.decoder import SchemaKey, schema_key
from scalable.services.messages.search import RecordMatcher, Search, read_text
from scalable.wire.json_messages import MAX_PAGE_BYTES
from scalable.wire.records.batch import Record, decode_batch
from scalable.wire.records.header import decode_header

NO_FIELDS = "{}"
MAX_CACHED_ORIGINS = 256

# The members stay unparsed, which is fast, and does not round long numbers.
_parse_container = msgspec.json.Decoder(dict[str, Raw] | list[Raw]).decode
_encode = msgspec.json.Encoder().encode
_STRING_OR_CONSTANT = re.compile(r'"(?:[^"\\]++|\\.)*+"?|(-?Infinity|NaN)', re.DOTALL)
_ESCAPE_OR_HALF_PAIR = re.compile(r"(?i)\\\\|\\ud[89ab]..\\ud[c-f]..|(\\ud[89a-f]..)")


class Masked(NamedTuple):
    """The visible parts of a message. `value` is JSON, and `key` counts only if it `has_key`."""

    has_key: bool
    key: str | None
    properties: dict[str, str]
    value: str

    @property
    def size(self) -> int:
        property_sizes = (len(name) + len(text) for name, text in self.properties.items())
        return len(self.key or "") + sum(property_sizes) + len(self.value)


class MaskedMatches(NamedTuple):
    """Like `Matches`. None is a message whose visible fields are too large to search."""

    messages: dict[int, Masked | None]
    stopped_at: int | None = None


class OriginRule(NamedTuple):
    """What the dead letters of one topic show, if they were stored at `since_ms` or later."""

    fields: VisibleFields
    since_ms: int = 0


class Projection:
    """Keeps what some paths lead to in a JSON value.

    A record or list in which nothing is visible is left out, because its presence is hidden data too.
    """

    def __init__(self, paths: Collection[Path]) -> None:
        self._is_listed = () in paths
        self._members = {
            name: Projection([path[1:] for path in paths if path[:1] == (name,)])
            for name in sorted({path[0] for path in paths if path})
        }

    def apply(self, text: str | None) -> str:
        """A value that is not a JSON record or list gives the same result as one without visible fields."""
        if text is None or not self._members:
            return NO_FIELDS

        try:
            try:
                kept = self._keep_members(text)
            except msgspec.DecodeError:
                kept = self._keep_members(_make_strict(text))
        except ValueError, RecursionError:
            return NO_FIELDS
        return _encode(kept).decode() if kept else NO_FIELDS

    def _keep(self, node: Raw) -> object:
        """Return None if nothing is visible. JSON's null stays a `Raw`."""
        if memoryview(node)[0] in b"{[":
            return self._keep_members(node) or None
        return node if self._is_listed else None

    def _keep_members(self, source: str | Raw) -> object:
        container = _parse_container(source)
        if isinstance(container, list):
            return [kept for item in container if (kept := self._keep(item)) is not None]

        record = {}
        for name, member in self._members.items():
            if name in container and (kept := member._keep(container[name])) is not None:
                record[name] = kept
        return record


def _make_strict(text: str) -> str:
    """Replace what writers produce and JSON forbids. Otherwise, a hidden NaN would hide the other fields."""
    text = _STRING_OR_CONSTANT.sub(lambda found: f'"{found[1]}"' if found[1] else found[0], text)
    return _ESCAPE_OR_HALF_PAIR.sub(lambda found: r"\ufffd" if found[1] else found[0], text)


class MaskingMatcher(RecordMatcher):
    """Applies a search to the masked messages of a topic, during one request.

    `fields` apply to a message that is no dead letter. `ask` returns the schema for a `SchemaKey`, and the
    `OriginRule` for the topic that a dead letter states, or for None if it states none.
    """

    def __init__(
        self, search: Search, key: str | None, fields: VisibleFields, ask: Callable[[Any], Any]
    ) -> None:
        super().__init__(search, key, ask)
        self._fields = fields
        self._get_rule: Callable[[object], OriginRule] = lru_cache(MAX_CACHED_ORIGINS)(ask)
        self._get_projections = cache(self._build_projections)
        self._usual_projections = self._get_projections(fields)

    @classmethod
    def build(cls, *arguments: Any) -> Callable[..., MaskedMatches | None]:
        return cls(*arguments).match_batch

    def match_batch(
        self, batch: bytes, base_offset: int, stored_at_ms: int, offsets: range, count: int, seconds: float
    ) -> MaskedMatches | None:
        """Stop after `count` matches, a page's size or the time. Return None if the batch is corrupt."""
        try:
            attributes = decode_header(batch).attributes
            records = decode_batch(batch)
        except BatchInvalid:
            return None

        deadline = monotonic() + seconds
        has_dead_letters = attributes.producer_name.startswith(dead_letters.PRODUCER_PREFIX)
        room = MAX_PAGE_BYTES
        matches: dict[int, Masked | None] = {}
        for offset in offsets:
            record = records[offset - base_offset]
            fields = self._fields
            schema: SchemaKey = (attributes.schema_version, None)
            if has_dead_letters or (record.properties and dead_letters.states_origin(record.properties)):
                rule = self._get_rule(dead_letters.original_topic(record.properties))
                fields = rule.fields if stored_at_ms >= rule.since_ms else NOTHING
                schema = schema_key(record, attributes, stored_at_ms)

            result = self._mask_and_match(record, fields, schema)
            if isinstance(result, Masked):
                matches[offset] = result
                count -= 1
                room -= result.size
            elif result is None:
                matches[offset] = None

            if not count or room <= 0 or monotonic() >= deadline:
                return MaskedMatches(matches, stopped_at=offset)
        return MaskedMatches(matches)

    def _mask_and_match(
        self, record: Record, fields: VisibleFields, schema: SchemaKey
    ) -> Masked | bool | None:
        """Return the masked message if it matches, False if it does not, and None if that is unknown."""
        key = record.key if fields.has_key else None
        if self._key is not None and key != self._key:
            return False

        for condition in self._search.properties:
            is_shown = condition.name in fields.properties and condition.name in record.properties
            if not condition.is_met([record.properties[condition.name]] if is_shown else []):
                return False

        is_usual = fields is self._fields
        shown, searched = self._usual_projections if is_usual else self._get_projections(fields)
        text = self._read_value(record, schema) if fields.paths else None
        if self._search.fields and not (has_fields := self._has_fields(searched.apply(text))):
            return has_fields

        value = shown.apply(text)
        properties = {
            name: record.properties[name]
            for name in sorted(fields.properties.intersection(record.properties))
        }
        if self._text and not any(map(self._is_in, (key or "", value, *properties.values()))):
            return False
        return Masked(fields.has_key, key, properties, value)

    def _build_projections(self, fields: VisibleFields) -> tuple[Projection, Projection]:
        """Return the projections for all visible paths, and for the few that the conditions need."""
        searched = {path for condition in self._search.fields for path in fields.find_paths(condition.name)}
        return Projection(fields.paths), Projection(searched)

    def _read_value(self, record: Record, schema: SchemaKey) -> str | None:
        if record.value is None or record.is_encrypted:
            return None

        decoded, problem = self._decode(record, schema)
        if problem:
            return None
        return read_text(record.value) if decoded is None else decoded.removeprefix("\ufeff")
