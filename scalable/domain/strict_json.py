"""Parse untrusted JSON.

Excessive nesting raises a ValueError instead of a RecursionError. Duplicate keys can be rejected, because
parsers disagree on which value wins.
"""

import json
from typing import Any

MAX_DEPTH = 100
MAX_SHOWN_CHARACTERS = 100


class NestedTooDeep(ValueError):
    """The JSON document is nested too deeply."""

    def __init__(self) -> None:
        super().__init__("arrays and objects are nested too deeply")


def load_json(text: str | bytes | bytearray, **options: Any) -> Any:
    """Like `json.loads`, but raise NestedTooDeep instead of RecursionError."""
    try:
        return json.loads(text, **options)
    except RecursionError as error:
        raise NestedTooDeep from error


def load_shallow_json(text: str | bytes | bytearray, **options: Any) -> Any:
    """Like `load_json`, but limit nesting to MAX_DEPTH.

    Use this for values that are serialized again later, which needs more stack than parsing.
    """
    value = load_json(text, **options)

    # Descend one level at a time, because a recursive check could itself exceed the stack.
    level = [value]
    for _ in range(MAX_DEPTH):
        level = [child for parent in level for child in _children(parent)]
    if level:
        raise NestedTooDeep
    return value


def _children(value: object) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


class DuplicateKey(ValueError):
    """A JSON object contains the same key twice."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the key {name[:MAX_SHOWN_CHARACTERS]!r} appears twice in one object")


def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> None:
    """Raise DuplicateKey if a key occurs more than once."""
    names: set[str] = set()
    for name, _ in pairs:
        if name in names:
            raise DuplicateKey(name)
        names.add(name)


def unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict or raise DuplicateKey. Intended as the `object_pairs_hook` of a JSON parser."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        reject_duplicate_keys(pairs)
    return fields
