"""The order in which the application received the messages of different key ranges."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter

TRIM_TURNS = 256
"""A range drops its old turns whenever it has had this many more."""

Moment = tuple[int, int]


class Turns(list[tuple[int, int]]):
    """The number and first offset of each of a range's turns.

    A turn is a run of messages without one from another range of the segment in between.
    """

    def trim(self, acknowledged: int, *, keep: int) -> None:
        """Drop the turns that ended before the `acknowledged` position, and all but the last `keep`."""
        finished = bisect_left(self, acknowledged, key=itemgetter(1)) - 1
        del self[: max(0, finished, len(self) - keep)]

    def between(self, first: int, last: int) -> Turns:
        """Return a copy of the turns that had the offsets from `first` to `last`."""
        start = max(0, bisect_right(self, first, key=itemgetter(1)) - 1)
        return Turns(self[start : bisect_right(self, last, key=itemgetter(1))])

    def find(self, offset: int) -> int:
        """Return the number of the turn that had a message, or -1 if it is forgotten."""
        index = bisect_right(self, offset, key=itemgetter(1))
        return self[index - 1][0] if index else -1

    def find_consumed(self, turn: int, position: int, consumed: int) -> int:
        """Return how far the range was consumed when a turn in its segment had reached `position`."""
        index = bisect_right(self, turn, key=itemgetter(0))
        if not index:
            return 0
        if self[index - 1][0] == turn:  # The parts of a divided range share its turns.
            return position
        return self[index][1] if index < len(self) else consumed
