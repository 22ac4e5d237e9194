"""The checkpoint from before a subscription's last reset, clearing or skip.

The checkpoint does not keep retention from deleting messages, because operators clear a backlog to free
space. An undo deletes the checkpoint, so that a repeated request cannot skip the messages again.
"""

from sys import maxsize
from typing import Literal

import msgspec
from msgspec.structs import replace

from scalable.domain.segments import Segment

SeekKind = Literal["seek", "clear_backlog", "skip"]


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """One segment just before the move.

    Attributes:
        position: The oldest unacknowledged offset.
        end: The stable offset.
        stored: The number of messages between the two.
        backlog: How many of those were unacknowledged.
        skipped: How many of those the move has passed.
    """

    position: int = 0
    end: int = 0
    stored: int = 0
    backlog: int = 0
    skipped: int = 0

    def count_removed(self, *, still_stored: int) -> int:
        """Count the skipped messages that an undo cannot bring back. In doubt, the count is too high."""
        return max(0, min(self.skipped, self.stored - still_stored))

    def count_repeated(self, *, still_stored: int, added_backlog: int) -> int:
        """Count the finished messages that an undo delivers again. In doubt, the count is too high."""
        restored = self.skipped - self.count_removed(still_stored=still_stored)
        # A rewind has already put these into the backlog, and the undo cannot take them out.
        finished_before = still_stored - self.backlog
        return max(0, added_backlog - restored, finished_before)


class LastMove(msgspec.Struct, frozen=True):
    """A move that can be undone.

    Attributes:
        marks: By segment id. It leaves out the sealed segments that were fully acknowledged.
        earlier: For the skip of one message, the larger move before it, whose checkpoint must not be lost.
        is_uncovered: Whether such a skip has been undone since. An undo must then name this move's time,
            or else a repeated request would take back both.
    """

    kind: SeekKind
    moved_at_ms: int
    epoch: int
    marks: dict[int, Mark]
    earlier: LastMove | None = None
    is_uncovered: bool = False

    @property
    def is_single_skip(self) -> bool:
        return self.kind == "skip" and sum(mark.skipped for mark in self.marks.values()) == 1

    def follow(self, previous: LastMove | None) -> LastMove:
        """Return what to store for this move, given what is stored."""
        if previous is None or not self.is_single_skip:
            return self
        return replace(self, earlier=previous.earlier if previous.is_single_skip else previous)

    def uncover_earlier(self) -> LastMove | None:
        """Return what to store once this move is undone."""
        return replace(self.earlier, is_uncovered=True) if self.earlier else None

    def find_position(self, segment: Segment) -> int:
        """Return where an undo goes. The caller limits it to the offsets that are still stored."""
        if segment.segment_id in self.marks:
            return self.marks[segment.segment_id].position
        return 0 if segment.created_epoch > self.epoch else maxsize
