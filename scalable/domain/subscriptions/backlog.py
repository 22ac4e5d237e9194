"""A subscription's backlog."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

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
