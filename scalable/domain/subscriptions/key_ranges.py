"""Key ranges, the parts of segments that consumers own. See docs/design/ordered-delivery.md.

The hash of a message's key has two halves. The *segment hash* chooses the segment, whose `hash_range` is an
interval of those. The *bucket hash* (`hash16`) chooses the key range within the segment.

A range of a sealed segment is *drained* when nothing in it is left to read. Until then, its bucket hashes are
*blocked* in the segment's descendants, which keeps each key in order.

The parameters named `key` and `keys` are key ranges, except in `message_hash`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Container, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from scalable.domain.keyspace import MAX_HASH, bucket_hash, key_hash
from scalable.domain.ranges import Range, Ranges, clip_ranges, merge_ranges
from scalable.domain.topics import Layout

Hashes = tuple[int, int]
"""The first and the last bucket hash of a key range."""

ALL_HASHES: Hashes = (0, MAX_HASH)
MAX_DIVISIONS = 1_024
"""How many more key ranges than segments a subscription can have."""


def message_hash(key: str | None, offset: int) -> int:
    """Return the bucket hash that decides a message's key range. A keyless message uses its offset."""
    return bucket_hash(key_hash(str(offset) if key is None else key))


class KeyRange(NamedTuple):
    """The unit of assignment: the messages of a segment whose bucket hashes are within `hashes`."""

    segment_id: int
    hashes: Hashes = ALL_HASHES

    @property
    def is_whole(self) -> bool:
        return self.hashes == ALL_HASHES

    @property
    def size(self) -> int:
        """The number of hashes."""
        return self.hashes[1] - self.hashes[0] + 1

    @property
    def span(self) -> Range:
        """The hashes as a half-open range."""
        return self.hashes[0], self.hashes[1] + 1

    def has_hash(self, hash16: int) -> bool:
        return self.hashes[0] <= hash16 <= self.hashes[1]

    def contains(self, part: KeyRange) -> bool:
        return (
            part.segment_id == self.segment_id
            and self.hashes[0] <= part.hashes[0] <= part.hashes[1] <= self.hashes[1]
        )

    def overlaps(self, other: KeyRange) -> bool:
        return (
            other.segment_id == self.segment_id
            and self.hashes[0] <= other.hashes[1]
            and other.hashes[0] <= self.hashes[1]
        )

    def clip(self, other: KeyRange) -> KeyRange:
        """Return the part of this range whose hashes are also in `other`, which can be in any segment.

        The two must have some hashes in common.
        """
        first_hash = max(self.hashes[0], other.hashes[0])
        last_hash = min(self.hashes[1], other.hashes[1])
        return KeyRange(self.segment_id, (first_hash, last_hash))

    def divide(self, starts: Iterable[int]) -> list[KeyRange]:
        """Cut the range so that a new part begins at each of `starts`. Starts outside it are ignored."""
        edges = sorted({*self.span, *filter(self.has_hash, starts)})
        return [KeyRange(self.segment_id, (first, end - 1)) for first, end in pairwise(edges)]

    def isolate(self, hashes: Iterable[int]) -> list[KeyRange]:
        """Cut the range so that each of these hashes is a part by itself."""
        return self.divide(edge for hash16 in hashes for edge in (hash16, hash16 + 1))


def by_segment(keys: Iterable[KeyRange]) -> dict[int, list[KeyRange]]:
    """Group ranges by segment id. The segments and their ranges are sorted."""
    groups: dict[int, list[KeyRange]] = {}
    for key_range in sorted(keys):
        groups.setdefault(key_range.segment_id, []).append(key_range)
    return groups


def find_overlapping(keys: Sequence[KeyRange], key: KeyRange) -> Sequence[KeyRange]:
    """Return the ranges in `keys` that overlap `key`. `keys` must be sorted and disjoint."""
    segment_id, (first, last) = key
    # From the first range that ends at or after `first`, to the last range that begins at or before `last`.
    low = bisect_left(keys, (segment_id, first), key=lambda other: (other.segment_id, other.hashes[1]))
    high = bisect_right(keys, (segment_id, last), key=lambda other: (other.segment_id, other.hashes[0]))
    return keys[low:high]


def find_runs(keys: Iterable[KeyRange]) -> dict[KeyRange, list[KeyRange]]:
    """Return the runs of two or more adjacent ranges, by the range that joins them."""
    runs = {}
    for segment_id, parts in by_segment(keys).items():
        for first, end in merge_ranges(part.span for part in parts):
            joined = KeyRange(segment_id, (first, end - 1))
            if joined not in parts:  # Otherwise the run is a single range.
                runs[joined] = list(filter(joined.contains, parts))
    return runs


def count_spare_divisions(keys: Collection[KeyRange]) -> int:
    """Return how many ranges a subscription can add to these."""
    segment_count = len({key_range.segment_id for key_range in keys})
    division_count = len(keys) - segment_count
    return max(0, MAX_DIVISIONS - division_count)


def find_blocked_hashes(
    layout: Layout, undrained: Iterable[KeyRange], finished: Container[KeyRange] = ()
) -> dict[int, Ranges]:
    """Return the bucket hashes that must wait for an ancestor, for each segment with an undrained range.

    An earlier segment with an overlapping hash range is an ancestor, so the layout can lack the drained
    segments between the two. A `finished` range is about to drain, and blocks only if it must wait itself.

    Example: segment 0 has split into 1 and 2, and only the upper half of its bucket hashes is drained. The
    result has nothing for segment 0, and the lower half for both children.
    """
    # Go through the segments from the oldest on, with a map of what the earlier ones block: the segment
    # hashes from `edges[i]` up to the next edge wait for the bucket hashes in `waiting[i]`.
    edges = [0]
    waiting: list[Ranges] = [()]

    blocked_hashes: dict[int, Ranges] = {}
    for segment_id, ranges in by_segment(undrained).items():  # Parents have lower ids than their children.
        segment = layout.segments[segment_id]
        start, end = segment.hash_range.start, segment.hash_range.end + 1
        overlapping = waiting[bisect_right(edges, start) - 1 : bisect_left(edges, end)]
        earlier_spans = merge_ranges(span for spans in overlapping for span in spans)

        # The partitions of a topic that was migrated from Pulsar overlap, but have no parents to wait for.
        blocked_spans = earlier_spans if segment.parent_ids else ()
        blocked_hashes[segment_id] = blocked_spans

        blocking_spans = [
            key_range.span
            for key_range in ranges
            if key_range not in finished or clip_ranges(blocked_spans, *key_range.span)
        ]
        if blocking_spans:
            # The segment's hashes become one interval. The hashes after it go on waiting for what they did.
            low, high = bisect_left(edges, start), bisect_right(edges, end)
            waiting_after_end = waiting[high - 1]
            edges[low:high] = [start, end]
            waiting[low:high] = [merge_ranges([*earlier_spans, *blocking_spans]), waiting_after_end]

    return blocked_hashes


def find_readable(
    layout: Layout, undrained: Collection[KeyRange], finished: Container[KeyRange] = ()
) -> list[KeyRange]:
    """Return the undrained ranges that wait for no ancestor, in the order of their segments' hashes."""
    blocked_hashes = find_blocked_hashes(layout, undrained, finished)
    readable = (
        key_range
        for key_range in undrained
        if not clip_ranges(blocked_hashes[key_range.segment_id], *key_range.span)
    )
    return sorted(
        readable, key=lambda key_range: (layout.segments[key_range.segment_id].hash_range, key_range)
    )
