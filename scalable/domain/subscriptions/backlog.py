"""Arithmetic on a subscription's backlog: which messages come next, and which segments wait for which.

A split or merge seals segments and creates their children. An ordered subscription reads a child only after
its ancestors are *drained*, which means that nothing in them is left to read. See docs/design/layout.md.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from scalable.domain.topics import Layout, Segment

WAITS_LIMIT = 20

# Backlogs
#
# In these functions, `unacknowledged` maps segment IDs to their number of unacknowledged messages.


def drained_segments(layout: Layout, unacknowledged: Mapping[int, int]) -> frozenset[int]:
    """Return the sealed segments that have no unacknowledged messages."""
    return frozenset(
        segment_id
        for segment_id, count in unacknowledged.items()
        if not count and not layout.segments[segment_id].is_active
    )


def next_messages(layout: Layout, unacknowledged: Mapping[int, int], count: int) -> dict[int, int]:
    """Return how many of the next `count` messages come from each segment, in delivery order.

    Segments that are readable at the same time contribute equally. A child contributes only after all of
    its ancestors are exhausted. A segment that is missing from `unacknowledged` is never exhausted.
    """
    # The segments of one *round* are readable at the same time. A segment's round is the highest number of
    # segments with messages on any path that leads to it.
    rounds: dict[int, dict[int, int]] = {}
    round_of_children: dict[int, int] = {}
    for segment_id, segment in sorted(layout.segments.items()):  # Parents have lower ids than their children.
        is_reachable = all(parent_id in round_of_children for parent_id in segment.parent_ids)
        if not is_reachable or segment_id not in unacknowledged:
            continue

        own_round = max((round_of_children[parent_id] for parent_id in segment.parent_ids), default=0)
        if unacknowledged[segment_id]:
            rounds.setdefault(own_round, {})[segment_id] = unacknowledged[segment_id]
            round_of_children[segment_id] = own_round + 1
        else:
            round_of_children[segment_id] = own_round

    counts: dict[int, int] = {}
    for _, amounts in sorted(rounds.items()):
        ids_by_hash = sorted(amounts, key=lambda segment_id: layout.segments[segment_id].hash_range)
        shares = even_shares({segment_id: amounts[segment_id] for segment_id in ids_by_hash}, max(0, count))
        counts |= shares
        count -= sum(shares.values())
    return counts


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
    """Return the position after the next `count` unacknowledged messages.

    `acknowledged` has ranges [first, end). From position 0, with 2 to 4 acknowledged, three messages are
    0, 1 and 5, so the result is 6.
    """
    for first, end in sorted(acknowledged):
        if end <= position:
            continue

        messages_before_run = max(0, first - position)
        if count < messages_before_run:
            break
        count -= messages_before_run
        position = end
    return position + count


# Blocking ancestors
#
# Far behind, each of N segments waits for most of the earlier ones. Listing those would take N² memory, so
# they are only summed up.


class Blockers(NamedTuple):
    """The totals of some undrained segments, and the ids of the oldest `WAITS_LIMIT`.

    `messages` includes those that are `set_aside`: unacknowledged, but passed so that other keys can go on.
    A caller that must know exactly which of a few segments are included gives each a bit of `marks`.
    """

    segments: int = 0
    oldest_ids: tuple[int, ...] = ()
    messages: int = 0
    set_aside: int = 0
    marks: int = 0


NO_BLOCKERS = Blockers()


def sum_blockers(parts: Iterable[Blockers]) -> Blockers:
    """Add up totals that have no segment in common."""
    totals = [part for part in parts if part != NO_BLOCKERS]
    if not totals:
        return NO_BLOCKERS
    if len(totals) == 1:
        return totals[0]

    segments, id_lists, messages, set_aside, marks = zip(*totals, strict=True)
    oldest_ids = tuple(sorted(segment_id for ids in id_lists for segment_id in ids)[:WAITS_LIMIT])
    # No segment occurs twice, so adding the `marks` combines their bits.
    return Blockers(sum(segments), oldest_ids, sum(messages), sum(set_aside), sum(marks))


def sum_earlier(
    segments: Iterable[Segment], own: Mapping[int, Blockers]
) -> Iterator[tuple[Segment, Blockers]]:
    """Yield each segment with the sum of `own` over its ancestors. `segments` must be in id order.

    An ancestor is an earlier segment whose hashes overlap this one's, directly or through segments between.

    The hash space is kept in *pieces*, which begin at `starts`. The hashes that a segment and its descendants
    cover are always one interval. Each piece has two sums: `covering`, of the segments whose interval covers
    the piece, and `beginning`, of those whose interval begins with it.

    Example: 0 splits into 1 and 2, which merge into 3. The pieces of 1 and 2 are both covered by 0, so adding
    their `covering` would count 0 twice. Segment 3 therefore takes the first piece's `covering` (0 and 1),
    and only the `beginning` of the other (2).
    """
    starts = [0]
    covering = [NO_BLOCKERS]
    beginning = [NO_BLOCKERS]

    def cut(start: int) -> int:
        """Make sure that a piece begins at this hash, and return the piece's index."""
        index = bisect_left(starts, start)
        if starts[index : index + 1] != [start]:
            starts.insert(index, start)
            covering.insert(index, covering[index - 1])
            beginning.insert(index, NO_BLOCKERS)
        return index

    for segment in segments:
        low = cut(segment.hash_range.start)
        high = cut(segment.hash_range.end + 1)
        earlier = sum_blockers([covering[low], *beginning[low + 1 : high]])
        yield segment, earlier

        # The segment's pieces become one, which also includes the segment itself.
        added = own.get(segment.segment_id, NO_BLOCKERS)
        del starts[low + 1 : high]
        covering[low:high] = [sum_blockers([earlier, added])]
        beginning[low:high] = [sum_blockers([*beginning[low:high], added])]


def blocking_ancestors(undrained: Iterable[Segment], own: Mapping[int, Blockers]) -> dict[int, Blockers]:
    """Return the totals of the ancestors that each segment waits for. One that waits for none is left out.

    `undrained` is in id order, and `own` has what each of them adds to the totals. A segment without an entry
    has nothing left to acknowledge, but its descendants wait for whatever it waits for. This is the rule of
    `key_ranges.find_blocked_hashes`, for whole segments.
    """
    return {
        segment.segment_id: earlier
        for segment, earlier in sum_earlier(undrained, own)
        # The partitions of a topic that was migrated from Pulsar overlap, but have no parents to wait for.
        if segment.parent_ids and earlier != NO_BLOCKERS
    }
