"""A mergeable, fixed-size sketch of the most frequent keys.

This is the Misra-Gries summary (1982), merged as in Agarwal et al., "Mergeable Summaries" (2012). A key's
true frequency is between `count` and `count + error`. A key that is not in the sketch has a count of 0.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from scalable.domain.keyspace import key_hash

CAPACITY = 64
MAX_KEY_LENGTH = 100
_PREFIX = 80


@dataclass(slots=True)
class HotKeys:
    """Approximate counts for at most `capacity` keys, out of `seen` observations."""

    capacity: int = CAPACITY
    seen: int = 0
    error: int = 0
    counts: dict[str, int] = field(default_factory=dict)

    def add(self, keys: Iterable[str]) -> None:
        counts = Counter(keys)
        self.merge(counts, seen=counts.total(), error=0)

    def merge(self, counts: Mapping[str, int], *, seen: int, error: int) -> None:
        """Merge the contents of another sketch into this one."""
        for key, count in counts.items():
            self.counts[key] = self.counts.get(key, 0) + count
        self.seen += seen
        self.error += error
        self._shrink(self.capacity)

    def top(self, limit: int) -> HotKeys:
        """Return a copy that has at most `limit` keys."""
        sketch = HotKeys(self.capacity, self.seen, self.error, dict(self.counts))
        sketch._shrink(limit)
        return sketch

    def _shrink(self, limit: int) -> None:
        """Keep at most `limit` keys by subtracting the highest evicted count from all counts."""
        if len(self.counts) <= limit:
            return
        decrement = sorted(self.counts.values(), reverse=True)[limit]
        self.counts = {key: count - decrement for key, count in self.counts.items() if count > decrement}
        self.error += decrement


def abbreviate_key(key: str) -> str:
    """Shorten a long key to a prefix and its hash."""
    return key if len(key) <= MAX_KEY_LENGTH else f"{key[:_PREFIX]}…{key_hash(key):08x}"
