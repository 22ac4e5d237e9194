"""A subscription's backlog, and the consumers that it needs."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from scalable.domain.stats import LAGGING_MS
from scalable.domain.subscriptions.assignment import assignable
from scalable.domain.topics import Layout

# Backlogs
#
# In these functions, `pending` maps segment IDs to their number of unacknowledged messages.


class BlockingAncestor(NamedTuple):
    """An undrained ancestor that blocks a segment."""

    segment_id: int
    unacknowledged: int


def drained_segments(layout: Layout, pending: Mapping[int, int]) -> frozenset[int]:
    """Return the sealed segments that have no pending messages."""
    return frozenset(
        key for key, count in pending.items() if not count and not layout.segments[key].is_active
    )


def next_messages(layout: Layout, pending: Mapping[int, int], count: int) -> dict[int, int]:
    """Return how many of the next `count` messages come from each segment, in delivery order.

    Segments that are readable at the same time contribute equally. A child contributes only after all of
    its ancestors are exhausted.
    """
    taken: dict[int, int] = {}
    drained = set(drained_segments(layout, pending))
    while count > 0:
        readable = {
            key: pending[key]
            for key in assignable(layout, drained)
            if pending.get(key) and key not in taken  # An exhausted active segment stays assignable.
        }
        if not readable:
            break
        shares = even_shares(readable, count)
        taken |= shares
        count -= sum(shares.values())
        drained |= readable.keys()
    return taken


def even_shares(amounts: Mapping[int, int], count: int) -> dict[int, int]:
    """Divide `count` as evenly as possible, limiting each share to its amount. Key order is preserved."""
    shares: dict[int, int] = {}
    ascending = sorted(amounts, key=lambda key: amounts[key])
    for index, key in enumerate(ascending):
        # Go from smallest to largest, so that large amounts absorb the shortfall of small ones.
        shares[key] = min(amounts[key], count // (len(ascending) - index))
        count -= shares[key]
    return {key: shares[key] for key in amounts if shares[key]}


def blocking_ancestors(layout: Layout, drained: Collection[int]) -> dict[int, frozenset[int]]:
    """Map each blocked segment to its undrained ancestors."""
    finished = {key for key in drained if key in layout.segments and not layout.segments[key].is_active}
    blockers: dict[int, frozenset[int]] = {}
    for segment_id in sorted(layout.segments):
        parents = [key for key in layout.segments[segment_id].parent_ids if key in layout.segments]
        undrained = frozenset(parents) - finished
        blockers[segment_id] = undrained.union(*(blockers[key] for key in parents))
    return {segment_id: ancestors for segment_id, ancestors in blockers.items() if ancestors}


def position_after(position: int, acknowledged: Iterable[tuple[int, int]], count: int) -> int:
    """Return the position after the next `count` messages, not counting the `acknowledged` ranges."""
    for first, end in sorted(acknowledged):
        if end <= position:
            continue
        between = max(0, first - position)
        if count < between:
            break
        position, count = end, count - between
    return position + count


# Suggested consumers
#
# Rates are in messages per second.

CATCH_UP_SECONDS = 300
MAX_GROWTH_FACTOR = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Consumption:
    """One measurement of a subscription and its consumers."""

    consumers: int
    backlog: int
    lag_ms: int
    ack_rate: float

    @property
    def is_saturated(self) -> bool:
        """Whether the consumers work at their limit. A few stuck messages cause lag without a backlog."""
        return self.lag_ms >= LAGGING_MS and self.backlog > max(self.consumers, self.ack_rate)

    def estimate_clear_seconds(self, msg_rate_in: float) -> int | None:
        """Return when the backlog is gone at the current rates, or None if it is not shrinking."""
        surplus = self.ack_rate - msg_rate_in
        return ceil(self.backlog / surplus) if surplus > 0 else None

    def update_capacity(self, previous: float) -> float:
        """Estimate the rate that one consumer can handle. Consumers that keep up show only a lower bound."""
        if not (self.consumers and self.ack_rate):
            return previous
        observed = self.ack_rate / self.consumers
        return observed if self.is_saturated else max(previous, observed)

    def suggest_consumers(self, *, msg_rate_in: float, capacity: float, limit: int | None) -> int:
        """Return the count that handles the incoming rate and clears the backlog in five minutes.

        `capacity` is 0 if unknown. `limit` is the number of consumers that can receive messages at once.
        """
        current = max(1, self.consumers)
        demand = msg_rate_in + self.backlog / CATCH_UP_SECONDS
        needed = ceil(demand / capacity) if capacity else current
        # More consumers do not help if none is making progress.
        highest = current * MAX_GROWTH_FACTOR if self.is_saturated and self.ack_rate else current
        lowest = current if self.is_saturated else 1
        return min(max(needed, lowest), highest, limit or highest)
