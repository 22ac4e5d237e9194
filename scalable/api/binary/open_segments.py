"""Choose the segments that a V5 stream consumer should have open. Performs no I/O.

If the client loses a segment, or its mode changes, it stops reading it and applies no further assignment
until the application has acknowledged what it has. The application may need more messages for that, so the
client learns of a change only when it has nothing left. See docs/design/pulsar-consumers.md.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.services.subscriptions.earlier_reads import EarlierRead
from scalable.wire.frames import AssignedSegment, Released


class OpenSegment(NamedTuple):
    segment_id: int
    start: int
    end: int
    is_shared: bool

    def follows(self, other: "OpenSegment") -> bool:
        return other.segment_id < self.segment_id and other.start <= self.end and self.start <= other.end


class OpenSegments:
    """Starts with what the client may still have open from an earlier connection."""

    def __init__(self, earlier: Iterable[EarlierRead] = ()) -> None:
        self.by_id: dict[int, OpenSegment] = {}
        self._owned: dict[tuple[int, int], OpenSegment] = {}
        """By segment id and generation, in the mode in which that generation began."""
        for segment, generation, is_shared in earlier:
            key, hashes = segment.segment_id, segment.hash_range
            self.by_id[key] = OpenSegment(key, hashes.start, hashes.end, is_shared)
            self._owned[key, generation] = self.by_id[key]

    def update(self, assigned: Sequence[AssignedSegment]) -> list[Released]:
        """Follow the controller's assignment. Return the ranges that must be released."""
        before, self._owned = self._owned, {}
        wanted, releases = dict[int, OpenSegment](), list[Released]()
        for each in assigned:
            key, generation = each.segment_id, each.generation
            segment = OpenSegment(key, each.start, each.end, each.hashes != ALL_HASHES)
            first = self._owned[key, generation] = before.get((key, generation), segment)
            if each.releasing or first != segment:
                releases.append(Released(segment_id=key, generation=generation, hashes=each.hashes))
            else:
                wanted[key] = segment
        kept = {each.segment_id for each in releases} | self._find_waiting()
        self.by_id = wanted | {key: self.by_id[key] for key in self.by_id.keys() & kept}
        return releases

    def _find_waiting(self) -> set[int]:
        """Return the open segments that wait for an owned one again, as after a seek."""
        lost, waiting = self.by_id.keys() - {key for key, _ in self._owned}, list[OpenSegment]()
        for each in sorted(self.by_id[key] for key in lost):
            if any(map(each.follows, [*self._owned.values(), *waiting])):
                waiting.append(each)
        return {each.segment_id for each in waiting}
