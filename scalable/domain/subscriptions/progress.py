"""Describe what a subscription has acknowledged in a form that does not depend on a layout.

A message has the same origin stream, source offset and hash on every installation. Progress gives each hash
of a stream a position, and covers the messages below it. See docs/design/replicated-subscriptions.md.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise
from operator import itemgetter
from typing import NamedTuple

from scalable.domain.keyspace import FULL_RANGE, MAX_HASH, HashRange
from scalable.domain.topics.layout import Layout

Step = tuple[int, int]


@dataclass(frozen=True, slots=True)
class HashPositions:
    """The first unacknowledged source offset for each hash of one origin stream.

    Each step is (first hash, position) and lasts until the next one. Raises ValueError for invalid steps.
    """

    steps: tuple[Step, ...] = ((0, 0),)

    def __post_init__(self) -> None:
        starts = [*(start for start, _ in self.steps), MAX_HASH + 1]
        if starts[0] != 0 or any(low >= high for low, high in pairwise(starts)):
            raise ValueError(f"the hashes of a stream must start at 0 and ascend to at most {MAX_HASH}")

    @classmethod
    def within(cls, hash_range: HashRange, position: int) -> HashPositions:
        """Cover the messages below `position` in one hash range."""
        steps = {0: 0, hash_range.start: position, hash_range.end + 1: 0}
        return _coalesce(step for step in steps.items() if step[0] <= MAX_HASH)

    def at(self, hash16: int) -> int:
        return self.steps[self._index(hash16)][1]

    def bounds(self, hash_min: int, hash_max: int) -> tuple[int, int]:
        """Return the lowest and highest position in an inclusive range of hashes."""
        positions = [step[1] for step in self.steps[self._index(hash_min) : self._index(hash_max) + 1]]
        return min(positions), max(positions)

    def merge(self, other: HashPositions) -> HashPositions:
        """Return the higher position for each hash."""
        starts = sorted({start for start, _ in self.steps + other.steps})
        return _coalesce((start, max(self.at(start), other.at(start))) for start in starts)

    def limit(self, max_position: int) -> HashPositions:
        return _coalesce((start, min(position, max_position)) for start, position in self.steps)

    def _index(self, hash16: int) -> int:
        return bisect_right(self.steps, hash16, key=itemgetter(0)) - 1


def _coalesce(steps: Iterable[Step]) -> HashPositions:
    return HashPositions(tuple(next(group) for _, group in groupby(steps, key=itemgetter(1))))


NOTHING = HashPositions()
Progress = Mapping[str, HashPositions]
"""Positions by origin stream."""


def find_advances(known: Progress, reported: Progress) -> dict[str, HashPositions]:
    """Return the merged positions of the streams that `reported` moves forward."""
    merged = {stream: known.get(stream, NOTHING).merge(positions) for stream, positions in reported.items()}
    return {
        stream: positions for stream, positions in merged.items() if positions != known.get(stream, NOTHING)
    }


# From progress to offsets


class SourceBatch(NamedTuple):
    """A stored batch, its origin stream, and the source offsets of its first and last message."""

    segment_id: int
    base_offset: int
    end_offset: int
    stream: str
    first_source: int
    last_source: int
    hash_min: int
    hash_max: int
    aborted: bool = False


Identify = Callable[[SourceBatch], Sequence[tuple[int, int]]]
"""Returns the (hash, source offset) of each message of a batch, or nothing if the batch is unreadable."""


def find_uncovered(progress: Progress, batch: SourceBatch, identify: Identify) -> list[range]:
    """Return the offsets that still need a delivery. `identify` is called only if the bounds cannot tell."""
    lowest, highest = progress.get(batch.stream, NOTHING).bounds(batch.hash_min, batch.hash_max)
    if batch.aborted or batch.last_source < lowest:
        return []
    if batch.first_source >= highest or not (messages := identify(batch)):
        return [range(batch.base_offset, batch.end_offset)]
    position_at, runs, end = progress[batch.stream].at, [], batch.base_offset
    for is_covered, group in groupby(source < position_at(hash16) for hash16, source in messages):
        first, end = end, end + len(list(group))
        if not is_covered:
            runs.append(range(first, end))
    return runs


def pass_covered(
    progress: Progress, position: int, batches: Iterable[SourceBatch], identify: Identify
) -> int:
    """Move a position through a segment's consecutive batches, up to the first uncovered message."""
    for batch in batches:
        for run in find_uncovered(progress, batch, identify):
            if run.stop > position:
                return max(position, run.start)
        position = batch.end_offset
    return position


# From offsets to progress


@dataclass(frozen=True, slots=True)
class SegmentScan:
    """How much of a subscription's cursor in one segment has been turned into progress.

    Attributes:
        offset: The messages below it need no further scan.
        unreported: The position that the scan found for each stream, until it is safe to report.
        replay_end: A seek has asked for the messages below this offset, so progress does not apply to them.
    """

    offset: int = 0
    unreported: Mapping[str, int] = field(default_factory=dict)
    replay_end: int = 0

    def advance(self, position: int, batches: Iterable[SourceBatch], identify: Identify) -> SegmentScan:
        """Scan up to `position`, given at least the last batch of each stream that starts below it."""
        offset, unreported = position, dict(self.unreported)
        for batch in batches:
            count = position - batch.base_offset
            if batch.end_offset <= position:
                reached = batch.last_source + 1
            elif batch.last_source - batch.first_source < batch.end_offset - batch.base_offset:
                reached = batch.first_source + count  # The source offsets are consecutive.
            elif messages := identify(batch):
                reached = messages[count - 1][1] + 1
            else:  # Use a lower bound, and leave the last message to the next scan.
                reached, offset = batch.first_source + count, position - 1
            unreported[batch.stream] = max(reached, unreported.get(batch.stream, 0))
        return replace(self, offset=offset, unreported=unreported)


def report_scans(
    layout: Layout, scans: Mapping[int, SegmentScan], drained: Collection[int], local: Callable[[int], str]
) -> tuple[dict[str, HashPositions], dict[int, SegmentScan]]:
    """Return the progress that the scans prove, and the scans without it. `local` names a segment's stream.

    A replicated stream may have earlier messages in any ancestor, so it waits until all of them are drained.
    """
    progress: dict[str, HashPositions] = {}
    remaining: dict[int, SegmentScan] = {}
    unfinished: set[int] = set()
    for segment_id, segment in sorted(layout.segments.items()):  # Parents have lower ids than their children.
        is_blocked = not unfinished.isdisjoint(segment.parent_ids)
        if is_blocked or segment_id not in drained:
            unfinished.add(segment_id)
        scan, waiting = scans.get(segment_id, SegmentScan()), {}
        for stream, position in scan.unreported.items():
            if stream == local(segment_id):
                progress[stream] = HashPositions.within(FULL_RANGE, position)
            elif is_blocked:
                waiting[stream] = position
            else:
                positions = HashPositions.within(segment.hash_range, position)
                progress[stream] = positions.merge(progress.get(stream, NOTHING))
        remaining[segment_id] = replace(scan, unreported=waiting)
    return progress, remaining
