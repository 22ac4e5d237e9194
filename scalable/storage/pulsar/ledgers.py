"""Which entries a Pulsar topic has, according to its internal stats."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

Position = tuple[int, int]
"""A ledger id and an entry id."""
Gap = tuple[Position, Position]
"""The positions from the first up to, but not including, the second."""

START: Position = (0, 0)


@dataclass(frozen=True, slots=True)
class Ledgers:
    """A snapshot of a topic.

    Attributes:
        counts: The number of entries in each ledger, by ascending id. Pulsar writes to the last ledger.
        end: The position after the last entry that was ever written.
        subscriptions: The first position that each subscription has not acknowledged.
    """

    counts: Mapping[int, int]
    end: Position
    subscriptions: Mapping[str, Position]

    @classmethod
    def parse(cls, stats: Any) -> Self:
        end_ledger_id, end_entry_id = _parse_next(stats["lastConfirmedEntry"])
        counts = {ledger["ledgerId"]: ledger["entries"] for ledger in stats["ledgers"]}
        # Pulsar reports 0 entries for the ledger that is still open.
        if end_ledger_id in counts:
            counts[end_ledger_id] = max(counts[end_ledger_id], end_entry_id)

        cursors = stats["cursors"].items()
        subscriptions = {name: _parse_next(cursor["markDeletePosition"]) for name, cursor in cursors}
        return cls(dict(sorted(counts.items())), (end_ledger_id, end_entry_id), subscriptions)

    def count_before(self, position: Position) -> int:
        """Count the entries before a position. Two positions with the same count are equivalent."""
        ledger_id, entry_id = position
        in_earlier_ledgers = sum(count for earlier_id, count in self.counts.items() if earlier_id < ledger_id)
        return in_earlier_ledgers + min(entry_id, self.counts.get(ledger_id, 0))

    def can_free_before(self, position: Position) -> bool:
        """Return whether a closed ledger ends at or before a position. Pulsar deletes only whole ledgers."""
        closed = list(self.counts.items())[:-1]
        return any(count and (ledger_id, count) <= position for ledger_id, count in closed)

    def find_gaps(self, end: Position) -> list[Gap]:
        """Return the positions before `end` at which the topic has no entry, in ascending order."""
        # A gap starts after a ledger's last entry, and ends at the first entry of the next ledger.
        starts = [START, *self.counts.items()]
        ends = [*((ledger_id, 0) for ledger_id in self.counts), end]
        gaps = [(start, min(gap_end, end)) for start, gap_end in zip(starts, ends, strict=True)]
        return [(start, gap_end) for start, gap_end in gaps if start < gap_end]


NO_LEDGERS = Ledgers({}, START, {})
"""Stands for a topic that does not exist."""


def _parse_next(position: str) -> Position:
    ledger_id, entry_id = map(int, position.split(":"))
    return ledger_id, entry_id + 1
