"""Track which messages of a key range are unacknowledged, and what the server has yet to learn about that.

A key range has only some of its segment's messages. Offsets between those messages count as acknowledged as
soon as the range passes them.

* The *frontier* is the offset up to which all is acknowledged, apart from the overtaken messages.
* A message is *overtaken* if it is unacknowledged, but lies below the frontier.
* The *position* is the first unacknowledged offset. The server's cursor follows the position.
* A *run* is an interval of offsets, [first, end). Its type is `Range`, which is not a key range.
* A *key id* is the hash of a message's key. It is needed only to divide a range or to make a message pending
  (docs/design/ordered-delivery.md), so old key ids may be *forgotten* to save memory.

Example: the range has offsets 0, 2, 3 and 5, and the application acknowledges only 3. The `frontier` moves to
4, and 0 and 2 are `overtaken`. The `position` stays at 0, so the server is also sent the runs [1, 2) and [3,
4). The first of them belongs to another range, and only fills the gap.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import takewhile

from scalable.domain.ranges import Range, Ranges, clip_ranges, merge_ranges, subtract_ranges

Entry = tuple[int, int | None]
"""A message's offset and key id. The id is None if it is forgotten, or if the message is encrypted."""
Hasher = Callable[[], Sequence[int | None]]
"""Computes the key ids of a batch's messages, in the order of their offsets."""

BATCH_WEIGHT = 16
"""Remembering a batch takes about as much memory as this many keys."""


class _Batch:
    """The offsets of a delivered batch. Its key ids are computed when they are first needed."""

    __slots__ = ("_key_ids", "offsets")

    def __init__(self, offsets: Sequence[int], key_ids: Hasher | Sequence[int | None]) -> None:
        self.offsets = offsets
        self._key_ids = key_ids

    def between(self, start: int, end: int) -> Iterator[Entry]:
        """Yield the batch's messages with offsets in [start, end)."""
        for index in range(bisect_left(self.offsets, start), bisect_left(self.offsets, end)):
            if callable(self._key_ids):
                self._key_ids = self._key_ids()
            yield self.offsets[index], self._key_ids[index]


class Ledger:
    """Every offset below `frontier` is acknowledged, except those in `overtaken`. No later message is.

    A cumulative acknowledgement therefore only moves the frontier. The messages beyond it are kept by batch,
    and their keys are hashed on demand.
    """

    def __init__(self, position: int) -> None:
        self.frontier = position
        self.overtaken: OrderedDict[int, int | None] = OrderedDict()
        """The key ids of the unacknowledged messages below the frontier, by ascending offset."""
        self.durable = position
        """The position that the server has confirmed."""

        self._batches: deque[_Batch] = deque()
        self._weight = 0
        """The memory that `_batches` takes, measured in keys."""
        self._forgotten = array("q")
        """The runs of messages whose batches were dropped to save memory: [first, end, first, end, ...]."""

        self._sent_position = self._sent_frontier = position
        """The `position` and the `frontier` at the last `take_unsent`."""
        self._unsent: list[Range] = []
        """Acknowledged runs below the sent frontier that the server must still be told of."""
        self._in_flight: Ranges = ()
        """The runs beyond the sent position that were sent, and that the server has not confirmed."""

    # Messages

    def add(self, offsets: Sequence[int], key_ids: Hasher | Sequence[int | None]) -> None:
        """Record a delivered batch. Its offsets must be higher than those of all earlier batches."""
        self._batches.append(_Batch(offsets, key_ids))
        self._weight += len(offsets) + BATCH_WEIGHT

    def truncate(self, end: int) -> None:
        """Remove the messages from `end` on, because the range has dropped them and will fetch them again."""
        while self._batches and self._batches[-1].offsets[-1] >= end:
            batch = self._batches[-1]
            kept_count = bisect_left(batch.offsets, end)
            self._weight -= len(batch.offsets) - kept_count
            batch.offsets = batch.offsets[:kept_count]

            if not batch.offsets:
                self._batches.pop()
                self._weight -= BATCH_WEIGHT

    def forget_keys(self, *, keep: int, before: int) -> None:
        """Forget the keys of the oldest batches until about `keep` keys remain. Their offsets stay known.

        Only batches that end before the offset `before` are affected. Their offsets move to `_forgotten`.
        """
        self._drop_passed()

        while self._weight > keep and self._batches[0].offsets[-1] < before:
            offsets = self._pop_batch().offsets
            # An unfiltered batch has a `range` of offsets, which is one run. A filtered batch has a list with
            # gaps, so each offset is treated as a run of one. The slice below has the start of each run.
            run_length = len(offsets) if isinstance(offsets, range) else 1
            for first in offsets[::run_length]:
                extends_last_run = self._forgotten and self._forgotten[-1] == first
                if extends_last_run:
                    self._forgotten[-1] += run_length
                else:
                    self._forgotten.extend((first, first + run_length))

    def _pop_batch(self) -> _Batch:
        self._weight -= len(self._batches[0].offsets) + BATCH_WEIGHT
        return self._batches.popleft()

    def _drop_passed(self) -> None:
        """Free the forgotten runs and the batches that lie before the frontier."""
        if self._forgotten:
            passed_count = self._find_forgotten_run(self.frontier)
            # Cutting the array copies the rest, so wait until at least half of it can go.
            if 2 * passed_count >= len(self._forgotten):
                del self._forgotten[:passed_count]

        while self._batches and self._batches[0].offsets[-1] < self.frontier:
            self._pop_batch()

    def _find_forgotten_run(self, offset: int) -> int:
        """Return the index in `_forgotten` of the first run that ends after an offset."""
        # The search lands on an odd index if the offset is inside a run. Round down to that run's start.
        return bisect_right(self._forgotten, offset) // 2 * 2

    def _forgotten_from(self, start: int) -> Iterator[int]:
        """Yield the offsets of the forgotten runs from `start` on."""
        bounds = self._forgotten
        for index in range(self._find_forgotten_run(start), len(bounds), 2):
            first, end = bounds[index : index + 2]
            yield from range(max(start, first), end)

    def ahead(self, end: int, start: int = 0) -> Iterator[Entry]:
        """Yield the messages in [start, end) that are at or beyond the frontier, by ascending offset."""
        start = max(start, self.frontier)
        # The forgotten messages are older than all remaining batches.
        if self._forgotten:
            for offset in takewhile(end.__gt__, self._forgotten_from(start)):
                yield offset, None

        for batch in self._batches:
            if batch.offsets[0] >= end:
                return
            yield from batch.between(start, end)

    def unfinished(self, end: int, start: int = 0) -> Iterator[Entry]:
        """Yield the unacknowledged messages in [start, end), by ascending offset."""
        for entry in self.overtaken.items():
            offset, _ = entry
            if offset >= end:
                return
            if offset >= start:
                yield entry

        yield from self.ahead(end, start)

    # Acknowledgements

    @property
    def position(self) -> int:
        """The first unacknowledged offset."""
        return next(iter(self.overtaken), self.frontier)

    def pass_gap(self, fetched: int) -> None:
        """Move the frontier over offsets at which this range has no message.

        The frontier stops at the next message. If there is none, the frontier moves to `fetched`, the offset
        up to which the node has sent everything.
        """
        self._drop_passed()

        if self._forgotten:
            self.frontier = next(self._forgotten_from(self.frontier))
        elif self._batches:
            offsets = self._batches[0].offsets
            self.frontier = offsets[bisect_left(offsets, self.frontier)]
        else:
            self.frontier = max(self.frontier, fetched)

    def overtake(self, end: int) -> None:
        """Move the frontier to `end` without acknowledging a message."""
        if end > self.frontier:
            self._drop_passed()
            self.overtaken.update(self.ahead(end))
            self.frontier = end

    def acknowledge_one(self, offset: int) -> None:
        """Acknowledge a message. Unacknowledged ones before it become `overtaken`."""
        if offset >= self.frontier:
            self.overtake(offset)
            self.frontier = offset + 1
        elif offset in self.overtaken:
            del self.overtaken[offset]
            # `_find_unsent` detects new acknowledgements only from the sent frontier on.
            if offset < self._sent_frontier:
                self._unsent.append((offset, offset + 1))

    def acknowledge_except(self, end: int, spared: Collection[int]) -> None:
        """Acknowledge the messages before `end`. Those at the `spared` offsets become `overtaken`."""
        for offset in sorted(offset for offset in spared if self.frontier <= offset < end):
            self.frontier = offset
            self.overtake(offset + 1)
        self.frontier = max(self.frontier, end)

        for offset in self.overtaken.keys() - spared:
            if offset < end:
                self.acknowledge_one(offset)

    def acknowledge_overtaken(self, end: int) -> None:
        """Acknowledge the overtaken messages before `end`."""
        for offset in list(takewhile(end.__gt__, self.overtaken)):
            self.acknowledge_one(offset)

    # The server

    @property
    def is_confirmed(self) -> bool:
        """Whether the server has confirmed every acknowledgement, including the runs beyond `position`."""
        if self.durable >= self.frontier:
            return True
        return self.durable >= self.position and not (self._in_flight or self._find_unsent())

    def _find_unsent(self) -> Ranges:
        """Return the newly acknowledged runs beyond `position`, which lie between overtaken messages.

        All offsets that the frontier has passed since the last `take_unsent` are newly acknowledged, except
        for the overtaken ones among them.
        """
        if not self.overtaken:
            return ()

        newly_passed = self._sent_frontier, self.frontier
        newly_overtaken = takewhile(self._sent_frontier.__le__, reversed(self.overtaken))
        gaps = merge_ranges((offset, offset + 1) for offset in newly_overtaken)
        ranges = subtract_ranges([*self._unsent, newly_passed], gaps)
        return clip_ranges(ranges, self.position, self.frontier)

    def take_unsent(self) -> Ranges | None:
        """Return the acknowledged runs to send along with `position`, and count both as sent.

        The result is empty if only the position has moved, and None if there is nothing to send.
        """
        ranges = self._find_unsent()
        self._unsent = []
        self._sent_frontier = self.frontier

        if ranges:
            self._in_flight = merge_ranges(self._in_flight + ranges)
        elif self.position <= self._sent_position:
            return None

        self._sent_position = self.position
        return ranges

    def confirm(self, position: int, ranges: Iterable[Range] = ()) -> None:
        """Record that the server has stored everything before `position`, and these runs."""
        self.durable = max(self.durable, position)
        self._sent_position = max(self._sent_position, position)
        if self._in_flight:
            self._in_flight = subtract_ranges(self._in_flight, merge_ranges([(0, position), *ranges]))

    def resend(self) -> None:
        """Make the next `take_unsent` repeat the acknowledgements that the server has not confirmed."""
        self._unsent += self._in_flight
        self._sent_position = self.durable
        self._in_flight = ()

    def resend_all(self) -> None:
        """Make the next `take_unsent` repeat all acknowledgements, even the confirmed ones."""
        self._sent_position = self._sent_frontier = 0
