"""Match messages by text, JSON field or property. `browse` does the scanning (see docs/design/search.md)."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.domain.schemas import SchemaType
from scalable.services.messages.values import ValueDecoder
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes

MAX_JSON_CHARACTERS = 1024 * 1024
"""Parsed JSON can take thirty times the memory of its text."""
TEXT_SCHEMAS = frozenset({SchemaType.JSON, SchemaType.STRING})
"""Their values can be searched as they are."""
# Numbers stay text, so that long ones are not rounded.
_parse_json = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=str).decode


@dataclass(frozen=True, slots=True)
class Search:
    """Conditions on the content of a message. It must meet all of them.

    Attributes:
        text: Occurs in the key, the value or the value of a property, in any case.
        fields: Pairs of a dotted path in a JSON value and the exact text that it leads to.
        properties: Pairs of a name and an exact value.
    """

    text: str = ""
    fields: Sequence[tuple[str, str]] = ()
    properties: Sequence[tuple[str, str]] = ()

    def __bool__(self) -> bool:
        return bool(self.text or self.fields or self.properties)


class Matcher:
    """Applies a search during one request.

    `undecoded` counts the messages that did not match, but whose values it could not read completely.
    """

    def __init__(self, name: TopicName, search: Search, subject: Subject | None) -> None:
        self.undecoded = 0
        self._search = search
        self._decoder = ValueDecoder(name, subject, ignored=TEXT_SCHEMAS)
        self._text = search.text.casefold()
        # Many JSON encoders write "é" as "\u00e9".
        spellings = (search.text, search.text.lower(), search.text.title(), search.text.upper())
        self._texts = {self._text, *(json.dumps(each)[1:-1].casefold() for each in spellings)}

    def matches(self, record: Record, attributes: BatchAttributes) -> bool:
        for name, expected in self._search.properties:
            if record.properties.get(name) != expected:
                return False
        needs_text = bool(self._text) and not self._is_in_labels(record)
        if not needs_text and not self._search.fields:
            return True
        if record.value is None:
            return False
        if record.is_encrypted:
            self.undecoded += 1
            return False
        value, problem = self._decoder.decode(record, attributes)
        is_raw = value is None
        if value is None:
            value = record.value.decode(errors="replace")
        if needs_text and not any(map(value.casefold().__contains__, self._texts)):
            is_match: bool | None = False
        else:
            is_match = self._has_fields(value)
        if not is_match and (is_match is None or (is_raw and problem)):
            self.undecoded += 1
        return bool(is_match)

    def _is_in_labels(self, record: Record) -> bool:
        if not record.properties:
            return self._text in (record.key or "").casefold()
        labels = chain([record.key or ""], record.properties.values())
        return any(self._text in label.casefold() for label in labels)

    def _has_fields(self, value: str) -> bool | None:
        """Return None if the value is too large or too deeply nested to tell."""
        fields = self._search.fields
        if not fields:
            return True
        # Parsing is slow. Without escapes, a match must contain the expected text as it is.
        if "\\" not in value and not all(expected in value for _, expected in fields):
            return False
        if len(value) > MAX_JSON_CHARACTERS:
            return None
        try:
            document = _parse_json(value)
            return all(_leads_to(document, path, expected) for path, expected in fields)
        except ValueError:
            return False
        except RecursionError:
            return None


def _leads_to(node: object, path: str, expected: str) -> bool:
    """Follow a dotted path. An array matches if any of its items does."""
    if isinstance(node, list):
        return any(_leads_to(item, path, expected) for item in node)
    if not isinstance(node, dict):
        return not path and expected == (node if isinstance(node, str) else json.dumps(node))
    name, _, rest = path.partition(".")
    if rest and path in node:  # The name itself has a dot.
        return _leads_to(node[path], "", expected)
    return bool(path) and name in node and _leads_to(node[name], rest, expected)
