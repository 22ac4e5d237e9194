"""A subscription's backlog."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import NamedTuple

from scalable.domain.topics import Layout, Segment

WAITS_LIMIT = 20

# Backlogs
#
# In these functions, `unacknowledged` maps segment IDs to their number of unacknowledged messages.


def drained_segments(layout: Layout, unacknowledged: Mapping[int, int]) -> frozenset[int]:
    """Return the sealed segments that have no unacknowledged messages."""
    return frozenset(
        key for key, count in unacknowledged.items() if not count and not layout.segments[key].is_active
    )


def next_messages(layout: Layout, unacknowledged: Mapping[int, int], count: int) -> dict[int, int]:
    """Return how many of the next `count` messages come from each segment, in delivery order.

    Segments that are readable at the same time contribute equally. A child contributes only after all of
    its ancestors are exhausted.
    """
    generations: dict[float, dict[int, int]] = defaultdict(dict)
    drained_in: dict[int, float] = {}
    for key, segment in sorted(layout.segments.items()):  # Parents have lower ids than their children.
        generation = max((drained_in[parent] for parent in segment.parent_ids), default=0)
        drained_in[key] = generation + bool(unacknowledged[key]) if key in unacknowledged else math.inf
        if unacknowledged.get(key) and generation < math.inf:
            generations[generation][key] = unacknowledged[key]
    # A segment's round is the highest number of segments with messages on any path that leads to it.
    rounds: dict[float, dict[int, int]] = {}
    next_round: dict[int, float] = {}
    for key, segment in sorted(layout.segments.items()):
        number = max((next_round[parent_id] for parent_id in segment.parent_ids), default=0)
        next_round[key] = number + bool(unacknowledged[key]) if key in unacknowledged else inf
        if unacknowledged.get(key) and number < inf:
            rounds.setdefault(number, {})[key] = unacknowledged[key]
    taken: dict[int, int] = {}
    for _, amounts in sorted(rounds.items()):
        by_hash = sorted(amounts, key=lambda key: layout.segments[key].hash_range)
        shares = even_shares({key: amounts[key] for key in by_hash}, max(0, count))
        taken |= shares
        count -= sum(shares.values())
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


# Blocking ancestors
#
# Far behind, each of N segments waits for most of the earlier ones. Listing those would take N² memory, so
# they are only summed up.


class Blockers(NamedTuple):
    """The totals of some undrained segments, and the ids of the oldest `WAITS_LIMIT`.

    `messages` includes those that are `set_aside`. A caller that must know exactly which of a few segments
    are included gives each a bit of `marks`.
    """

    segments: int = 0
    oldest_ids: tuple[int, ...] = ()
    messages: int = 0
    set_aside: int = 0
    marks: int = 0


NO_BLOCKERS = Blockers()


def sum_blockers(parts: Iterable[Blockers]) -> Blockers:
    """Add up totals that have no segment in common."""
    found = [each for each in parts if each != NO_BLOCKERS]
    if len(found) <= 1:
        return found[0] if found else NO_BLOCKERS
    segments, ids, messages, set_aside, marks = zip(*found, strict=True)
    oldest_ids = tuple(sorted(key for keys in ids for key in keys)[:WAITS_LIMIT])
    return Blockers(sum(segments), oldest_ids, sum(messages), sum(set_aside), sum(marks))


def sum_earlier(
    segments: Iterable[Segment], own: Mapping[int, Blockers]
) -> Iterator[tuple[Segment, Blockers]]:
    """Yield each segment with the sum of `own` over the earlier ones that lead to it through overlaps.

    What a segment leads to always covers one range of hashes. So each piece of the hash space keeps two sums:
    of the segments that cover it, and of those whose range begins with it. Adding the first piece's
    `covering` to the other pieces' `beginning` counts each segment once.
    """
    starts, covering, beginning = [0], [NO_BLOCKERS], [NO_BLOCKERS]

    def cut(start: int) -> int:
        index = bisect_left(starts, start)
        if starts[index : index + 1] != [start]:
            starts.insert(index, start)
            covering.insert(index, covering[index - 1])
            beginning.insert(index, NO_BLOCKERS)
        return index

    for segment in segments:
        low, high = cut(segment.hash_range.start), cut(segment.hash_range.end + 1)
        earlier = sum_blockers([covering[low], *beginning[low + 1 : high]])
        yield segment, earlier

        # The segment's pieces become one, which also includes the segment itself.
        added = own.get(segment.segment_id, NO_BLOCKERS)
        del starts[low + 1 : high]
        covering[low:high] = [sum_blockers([earlier, added])]
        beginning[low:high] = [sum_blockers([*beginning[low:high], added])]


def blocking_ancestors(undrained: Iterable[Segment], own: Mapping[int, Blockers]) -> dict[int, Blockers]:
    """Sum up what each blocked segment waits for, by the rule of `find_blocked_hashes`.

    `undrained` is in id order. Those without an entry in `own` have nothing left to acknowledge, but their
    descendants wait for whatever they wait for.
    """
    return {
        segment.segment_id: earlier
        for segment, earlier in sum_earlier(undrained, own)
        if segment.parent_ids and earlier != NO_BLOCKERS  # Migrated partitions overlap, but do not wait.
    }
