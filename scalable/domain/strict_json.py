"""JSON that somebody else wrote: however deep it nests, what cannot be read is a ValueError.

JSON objects that have a name twice: readers take one value or the other, so that nobody may guess.
"""

from __future__ import annotations

import json
from typing import Any

MAX_DEPTH = 100


class NestedTooDeep(ValueError):
    """Lists and objects are in one another more often than can be followed, or than makes sense."""

    def __init__(self) -> None:
        super().__init__("lists and objects nest too deep")


def load_json(text: str | bytes | bytearray, **reading: Any) -> Any:
    """Read JSON with these options of `json.loads`; raises ValueError, of which NestedTooDeep is one."""
    try:
        return json.loads(text, **reading)
    except RecursionError as error:
        raise NestedTooDeep from error


def load_shallow_json(text: str | bytes | bytearray, **reading: Any) -> Any:
    """Read JSON that is written, sent or shown again later on, which takes more room than reading it.

    Raises as `load_json`.
    """
    value = load_json(text, **reading)
    level = [value]
    for _ in range(MAX_DEPTH):
        level = [child for each in level for child in _children(each)]
    if level:
        raise NestedTooDeep
    return value


def _children(value: object) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


MAX_SHOWN_CHARACTERS = 100


class RepeatedName(ValueError):
    """An object has a name twice."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the name {name[:MAX_SHOWN_CHARACTERS]!r} is in one object twice")


def refuse_repeated_names(pairs: list[tuple[str, Any]]) -> None:
    """Refuse an object of these pairs that has a name twice; raises RepeatedName."""
    names: set[str] = set()
    for name, _ in pairs:
        if name in names:
            raise RepeatedName(name)
        names.add(name)


def unique_names(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Give the object of these pairs, as `object_pairs_hook` of a JSON reader; raises RepeatedName."""
    refuse_repeated_names(pairs)
    return dict(pairs)
