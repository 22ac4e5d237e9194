"""Filter, diff and hash the topic lists that namespace watches send.

A list records each topic's incarnation, so a diff detects a topic that was deleted and recreated.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import crc32c

TopicIncarnations = Mapping[str, int]
"""Incarnations by full topic name (`topic://tenant/namespace/name`)."""


@dataclass(frozen=True, slots=True)
class Difference:
    """The changes between two topic lists. Apply `removed` before `added`."""

    removed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.removed or self.added)


def difference(before: TopicIncarnations, after: TopicIncarnations) -> Difference:
    """Return the changes sorted by name. A recreated topic is both removed and added."""
    return Difference(
        removed=tuple(sorted(name for name, incarnation in before.items() if after.get(name) != incarnation)),
        added=tuple(sorted(name for name, incarnation in after.items() if before.get(name) != incarnation)),
    )


def matches(properties: Mapping[str, str], filters: Mapping[str, str]) -> bool:
    """Return whether `properties` contains every key and value in `filters`."""
    return all(properties.get(key) == value for key, value in filters.items())


def hash_topic_list(names: Iterable[str]) -> str:
    """Hash full topic names in the same way as Pulsar's TopicList.

    The names are sorted by UTF-16 code unit, joined with commas and encoded as UTF-8. The result is their
    CRC-32C in little-endian byte order, as eight lowercase hex digits.
    """
    ordered = sorted(names, key=_utf16_order)
    return crc32c.crc32c(",".join(ordered).encode()).to_bytes(4, "little").hex()


def _utf16_order(name: str) -> bytes:
    return name.encode("utf-16-be")
