"""Remember the order in which the application received the messages of a segment's key ranges.

A cumulative acknowledgement covers what the application received earlier from the same segment. If one range
has the whole segment, those are the lower offsets. But a consumer can own several ranges of a segment, and
takes messages from each of their buffers in rotation. Offsets then do not tell what was earlier.

A *turn* is a run of messages from one range, without a message from another range of the segment in between.
The receive queue numbers all turns in one sequence, and each range records its own turns in `Turns`. A
*moment* is a turn's number and a position in that turn. Moments compare in the order of receiving.

Invariants:

* A range's turns ascend by number and by start position. Each turn lasts until the start of the next.
* The parts of a divided range share its past turns, and so do the messages that are held from it.
* Only the oldest turns are forgotten. An acknowledgement may then cover too little, but never too much.

Example: the application receives offsets 1 and 4 from range A, then 0 and 2 from range B, and then 7 from A.

    Turn    Range    Start    Offsets
    0       A        0        1 4
    1       B        0        0 2
    2       A        5        7

Acknowledging 0 names the moment (turn 1, position 1). A had then been consumed up to 5, where its next turn
starts. The acknowledgement thus covers 1 and 4, but not 7. Acknowledging 4 names the moment (turn 0, position
5). B had had no turn by then, so neither 0 nor 2 is covered.
"""

from bisect import bisect_left, bisect_right
from operator import itemgetter

TRIM_TURNS = 256
"""A range drops its old turns whenever it has had this many more."""
FORGOTTEN_TURN = -1
"""Stands for a turn that was dropped. It precedes all others, so it covers nothing in other ranges."""

# These are plain tuples because a turn can be as short as one message, and named tuples are slower to create.
Turn = tuple[int, int]
"""A turn's number, and the range's `consumed` position at the start of the turn."""
Moment = tuple[int, int]
"""A turn's number, and the position after one of that turn's messages."""

_number_of = itemgetter(0)
_start_of = itemgetter(1)


class Turns(list[Turn]):
    """The turns of one range, oldest first."""

    def trim(self, acknowledged: int, *, keep: int) -> None:
        """Drop the turns that ended before the `acknowledged` position, and all but the last `keep`."""
        # The last turn that starts before the position may reach beyond it.
        finished_count = bisect_left(self, acknowledged, key=_start_of) - 1
        excess_count = len(self) - keep
        del self[: max(0, finished_count, excess_count)]

    def between(self, first_offset: int, last_offset: int) -> Turns:
        """Return a copy of the turns in which the application received these offsets and those in between."""
        first_index = max(0, bisect_right(self, first_offset, key=_start_of) - 1)
        end_index = bisect_right(self, last_offset, key=_start_of)
        return Turns(self[first_index:end_index])

    def find_moment(self, offset: int) -> Moment:
        """Return the moment at which the application received one of this range's messages."""
        started_count = bisect_right(self, offset, key=_start_of)
        if started_count == 0:
            return FORGOTTEN_TURN, offset + 1

        number, _ = self[started_count - 1]
        return number, offset + 1

    def find_consumed(self, moment: Moment, *, consumed_now: int) -> int:
        """Return the position up to which the application had received this range's messages at a moment.

        Args:
            moment: When the application received a message of any range of the same segment.
            consumed_now: This range's current position, at which its latest turn ends.
        """
        moment_turn, moment_position = moment
        started_count = bisect_right(self, moment_turn, key=_number_of)
        if started_count == 0:  # The range had had no turn yet, or those turns are forgotten.
            return 0

        # If the moment lies in one of this range's own turns, its position applies here too. The message was
        # this range's, or that of a range from which this one was divided or held.
        last_started_turn, _ = self[started_count - 1]
        if last_started_turn == moment_turn:
            return moment_position

        # Otherwise, this range was between two turns, and stood where it later continued or still stands.
        if started_count < len(self):
            _, next_start = self[started_count]
            return next_start
        return consumed_now
