"""Identify where replicated messages come from, and track how many of them a peer has stored.

Each segment of the source topic is one origin stream. See docs/design/replication.md.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

from scalable.domain.keyspace import HashRange, key_hash
from scalable.domain.timelines import Counters, counter_offsets


class Origin(NamedTuple):
    """The segment in which a replicated message was first stored."""

    installation_id: str
    incarnation: int
    segment_id: int

    def __str__(self) -> str:
        return f"{self.installation_id}:{self.incarnation}:{self.segment_id}"

    @classmethod
    def parse(cls, text: str) -> Origin:
        """Parse the output of `str`, or raise ValueError."""
        installation_id, incarnation, segment_id = text.rsplit(":", 2)
        return cls(installation_id, int(incarnation), int(segment_id))


def keyless_hash(hash_range: HashRange, base_offset: int) -> int:
    """Choose the routing hash of a batch that has none, within the range of its source segment."""
    return hash_range.start + key_hash(str(base_offset)) % hash_range.size


@dataclass(frozen=True, slots=True)
class StreamProgress:
    """The part of a source topic that a peer has stored.

    `offsets` has the next offset of each open stream, by segment id. `finished` has the ids of the retired
    streams as sorted ranges [first, end), so its size does not grow with the topic's history.
    """

    offsets: dict[int, int] = field(default_factory=dict)
    finished: tuple[tuple[int, int], ...] = ()

    def is_finished(self, segment_id: int) -> bool:
        index = bisect_right(self.finished, segment_id, key=itemgetter(0))
        return index > 0 and segment_id < self.finished[index - 1][1]

    def advance(self, offsets: Mapping[int, int], finished: Iterable[tuple[int, int]] = ()) -> StreamProgress:
        """Move streams forward, and retire those in the `finished` ranges."""
        ranges: list[tuple[int, int]] = []
        for first, end in sorted([*self.finished, *finished]):
            if ranges and first <= ranges[-1][1]:
                ranges[-1] = ranges[-1][0], max(end, ranges[-1][1])
            elif first < end:
                ranges.append((first, end))
        result = StreamProgress({}, tuple(ranges))
        for key in self.offsets.keys() | offsets.keys():
            if not result.is_finished(key):
                result.offsets[key] = max(self.offsets.get(key, 0), offsets.get(key, 0))
        return result

    def covers(self, other: StreamProgress) -> bool:
        """Return whether this progress includes all of `other`."""
        return self.advance(other.offsets, other.finished) == self


def surviving_progress(progress: StreamProgress, kept: Counters) -> StreamProgress | None:
    """Cut a peer's progress back to what a restored source still has. Return None if nothing was lost.

    `kept` has the topic's counters at the moment of the restore. The source reuses all later offsets and
    segment ids for different messages.
    """
    offsets, finished, has_loss = {}, [], False
    for key, end_offset in counter_offsets(kept).items():
        if progress.is_finished(key) and kept[f"sealed:{key}"]:
            finished.append((key, key + 1))
        elif progress.is_finished(key) or progress.offsets.get(key, 0) > end_offset:
            offsets[key], has_loss = end_offset, True
        elif key in progress.offsets:
            offsets[key] = progress.offsets[key]
    return StreamProgress().advance(offsets, finished) if has_loss else None
