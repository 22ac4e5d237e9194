"""Remember what a client has seen of a topic, so that the server can detect a database rollback."""

from collections import OrderedDict

from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.timelines import Counters, counter_offsets, offset_counters
from scalable.wire.frames import (
    Assignment,
    Deliveries,
    Delta,
    EndOfSegment,
    Frame,
    ProducerOpened,
    QueueDeliveries,
    Receipt,
    SendError,
    Skipped,
    Snapshot,
    Synced,
    Welcome,
)
from scalable.wire.frames.base import MAX_OBSERVED_COUNTERS, Observed


class ObservedHistory:
    """The highest counters in the frames of all of a client's connections.

    At the size limit, the counter that has been unchanged for longest is dropped. A rollback loses the most
    recent changes first.
    """

    def __init__(self) -> None:
        self.timeline = 0
        self.timeline_changed = False
        self._incarnation = 0
        self._subscription_id = 0
        self._counters: OrderedDict[str, int] = OrderedDict()

    def snapshot(self) -> Observed | None:
        """Return the value for `Hello.observed`."""
        if not (self.timeline and self._incarnation):
            return None
        return Observed(timeline=self.timeline, incarnation=self._incarnation, counters=dict(self._counters))

    def checkpoint(self) -> Checkpoint:
        """Return a checkpoint that stays valid for as long as the observed batches are not lost."""
        return Checkpoint(self._incarnation, counter_offsets(self._counters), timeline=self.timeline)

    def adopt(self, timeline: int, verified: Observed | None) -> None:
        """Move to a new connection's timeline, unless more was observed than the server has verified."""
        if timeline != self.timeline and verified == self.snapshot():
            self.timeline_changed = bool(self.timeline)
            self.timeline = timeline

    def record(self, frame: Frame | Deliveries | QueueDeliveries) -> None:
        if isinstance(frame, Welcome | ProducerOpened | Assignment | Snapshot):
            self._incarnation = self._incarnation or frame.incarnation
        if isinstance(frame, Welcome | Assignment):
            self._subscription_id = self._subscription_id or frame.subscription_id
        self._raise_counters(_counters(frame, self._subscription_id))

    def record_receipt(self, receipt: Receipt) -> None:
        self._raise_counters(offset_counters({receipt.segment_id: receipt.base_offset + 1}))

    def _raise_counters(self, counters: Counters) -> None:
        for name, value in counters.items():
            if value > self._counters.get(name, -1):
                self._counters[name] = value
                self._counters.move_to_end(name)

        while len(self._counters) > MAX_OBSERVED_COUNTERS:
            self._counters.popitem(last=False)


def _counters(frame: Frame | Deliveries | QueueDeliveries, subscription_id: int) -> Counters:
    """Return the values that a frame shows the database to have reached, by the name of their counter."""
    counters: dict[str, int] = {}
    match frame:
        case QueueDeliveries():
            # A batch is stored atomically, so its first message stands for all of them. The last batch of a
            # segment has the highest offset.
            counters = offset_counters(
                {delivery.segment_id: delivery.base_offset + 1 for delivery in frame.deliveries}
            )
            counters |= {
                f"cursor:{subscription_id}:{delivery.segment_id}": delivery.incarnation
                for delivery in frame.deliveries
            }
        case Deliveries():
            # Sorting leaves the highest offset of each segment in the dict.
            ends = sorted((batch.segment_id, batch.base_offset + 1) for batch in frame.batches)
            counters = offset_counters(dict(ends))
        case Skipped():
            counters = offset_counters({frame.segment_id: frame.position})
        case EndOfSegment() | SendError(code="segment_terminated"):
            counters = {f"sealed:{frame.segment_id}": 1}
        case Snapshot() | Delta():
            counters = {"epoch": frame.epoch, "revision": frame.revision, "term": frame.term}
        case Assignment():
            counters = offset_counters({segment.segment_id: segment.position for segment in frame.segments})
            counters |= {
                "epoch": frame.epoch,
                "term": frame.term,
                f"generation:{subscription_id}": frame.generation,
            }
        case Synced():
            counters = {f"generation:{subscription_id}": frame.response.generation}
        case Welcome() if subscription_id:
            counters = {f"generation:{subscription_id}": 0}
    return counters
