"""A consumer's read position and permits in one key range. It performs no I/O: the dispatcher does that.

A reader's `offset` only moves forward. It moves past a message in one of these ways:

* The message is *taken*, which delivers it and costs a permit.
* It belongs to another key range, or was acknowledged or pending when the reader started. The consumer sees
  that from the next delivery, or from a `Skipped` frame.
* It belongs to an aborted transaction, or is not meant for this subscription. Both count as *aborted*, and
  the consumer is told their number.
* It was trimmed from the log, or skipped by an operator.

A reader is *ready* when it has permits and may have something to read. It is *stale* if the log may have
changed in a way that the tail cache has not seen, such as a seal or an append on another node. A stale reader
must ask the database before it uses the cache again.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from sys import maxsize

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.ranges import Ranges, clip_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.node import shared_reads
from scalable.node.selection import Selection, select
from scalable.node.shared_reads import Place
from scalable.services.subscriptions.lifecycle import ReadPosition
from scalable.storage.types import LogBounds, ReadResult, StoredBatch
from scalable.wire.frames import (
    Attach,
    Delivery,
)

SHARED_OFFSETS = 4_096
"""How much of a page is hashed for all readers. Each of them needs a frame for its part, however small."""
MAX_READ_FACTOR = 16
"""Beyond that, a narrow key range reads up to this many messages for each that it may deliver."""


class SegmentReader:
    """Tracks one attachment, and calls `on_ready` whenever it may have something to deliver.

    It calls `on_passed` when it has moved past appended messages of other key ranges, without a round.

    Each record costs one permit. Batches are delivered whole, so permits can go negative by less than a
    batch.
    """

    def __init__(
        self,
        attach: Attach,
        on_ready: Callable[["SegmentReader"], None],
        on_passed: Callable[["SegmentReader"], None],
    ) -> None:
        self.key = KeyRange(attach.segment_id, attach.hashes)
        self.is_whole = self.key.is_whole
        self.generation = attach.generation
        self.permits = 0
        self._on_ready = on_ready
        self._on_passed = on_passed

        self.active = False
        """True from the ownership check until the reader is detached or has reached the end."""
        self.is_idle = True
        """False from `on_ready` until the end of the reader's round. Only the dispatcher then moves it."""

        # The position
        self.requested_offset = attach.position
        """Where the consumer wants to start. The ownership check returns the actual start."""
        self.offset = 0
        """The next offset to read."""
        self.reported_offset = 0
        """The offset that the consumer knows this reader has reached."""
        self.aborted_count = 0
        """The number of aborted offsets just below `offset` that are not yet reported to the consumer."""
        self.found_offset = -1
        """The base offset of the last batch in which the tail cache found a record of this key range."""

        # The messages to leave out
        self._acknowledged: Ranges = ()
        """The offsets ahead that were acknowledged or pending when the reader started."""
        self.known_until = maxsize
        """The offset up to which `_acknowledged` is complete. The reader must start again there."""
        self.skipped_end = 0
        """An operator has acknowledged all messages below this offset."""

        # What the reader knows of the log
        self.end_offset = 0
        self._pinned_at: int | None = None
        """The offset at which an open transaction stops all readers of the log, if any."""
        self._terminated = False
        self.stale = True
        """Whether the log may have changed in a way that only the database knows."""
        self.informed_at = next(shared_reads.ticks)
        """When the reader last learned the bounds of the log, or that they have changed."""

    @property
    def place(self) -> Place:
        return self.key.segment_id, self.offset

    @property
    def at_end(self) -> bool:
        return self._terminated and self.offset >= self.end_offset

    @property
    def is_caught_up(self) -> bool:
        """Whether the reader must wait for an append, or for the end of a transaction."""
        return self.offset >= self._stable_offset

    @property
    def _stable_offset(self) -> int:
        return self.end_offset if self._pinned_at is None else self._pinned_at

    @property
    def wanted_offsets(self) -> int:
        """How many offsets to read in order to use the permits.

        A range with a quarter of the hashes expects to find one of its messages in four offsets.
        """
        offsets_per_message = KEYSPACE_SIZE // self.key.size
        max_offsets = max(self.permits * MAX_READ_FACTOR, SHARED_OFFSETS)
        return min(self.permits * offsets_per_message, max_offsets)

    def start(self, start: ReadPosition) -> None:
        self.active = True
        self._acknowledged = start.acknowledged
        self.known_until = start.known_until
        self.offset = self.reported_offset = start.position
        self.check_ready()

    def grant(self, permits: int) -> None:
        self.permits += permits
        self.check_ready()

    def on_appended(self, first_offset: int, end_offset: int, hashes: Sequence[int] | None) -> None:
        """Note an append. If its sorted `hashes` all miss this range, a reader at the tail just passes it."""
        self.end_offset = max(self.end_offset, end_offset)

        may_pass = self.is_idle and self.active and self.offset == first_offset and not self._terminated
        if hashes and may_pass:
            first_hash, last_hash = self.key.hashes
            all_miss_range = hashes[-1] < first_hash or hashes[bisect_left(hashes, first_hash)] > last_hash
            if all_miss_range:
                self.offset = end_offset
                self._on_passed(self)
                return

        self.check_ready()

    def on_changed(self) -> None:
        self.mark_stale()
        self.check_ready()

    def mark_stale(self) -> None:
        """Make the next round ask the database. A shared read that has already started is too old."""
        self.stale = True
        self.informed_at = next(shared_reads.ticks)

    def on_polled(self, bounds: LogBounds) -> None:
        """Catch up with a trim, an append or a seal whose notification this reader has not seen."""
        if (
            bounds.start_offset > self.offset
            or bounds.stable_offset > self._stable_offset
            or bounds.terminated != self._terminated
        ):
            self.on_changed()

    def on_page(self, page: ReadResult) -> None:
        """Record the bounds of the log, and move past any trimmed or aborted messages."""
        self.pass_invisible(page)

        self.informed_at = next(shared_reads.ticks)
        self._pinned_at = page.stable_offset if page.stable_offset < page.end_offset else None
        self.end_offset = max(self.end_offset, page.end_offset)
        self._terminated = page.terminated

    def on_shared_page(self, page: ReadResult, started_at: int) -> None:
        """Like `on_page`, for another session's read. Its bounds may be older than what this reader knows."""
        if self.informed_at < started_at:
            self.stale = False
            self.on_page(page)
        else:
            self.pass_invisible(page)

    def pass_invisible(self, page: ReadResult) -> None:
        """Move to a page's first batch. The offsets on the way count as aborted, unless they are trimmed."""
        if self.offset < page.start_offset:
            self.move_to(page.start_offset)
        self.pass_as_aborted(page.batches[0].base_offset if page.batches else page.next_offset)

    def pass_as_aborted(self, end_offset: int) -> None:
        if end_offset > self.offset:
            self.aborted_count += end_offset - self.offset
            self.offset = end_offset

    def move_to(self, offset: int) -> None:
        self.offset = offset
        self.aborted_count = 0

    def check_ready(self) -> None:
        if self.active and self.permits > 0 and (self.stale or not self.is_caught_up):
            self.is_idle = False
            self._on_ready(self)

    def pass_acknowledged(self) -> None:
        """Move past acknowledged offsets without reading them, and forget those that are behind."""
        reached_count = bisect_right(self._acknowledged, (self.offset, maxsize))
        if reached_count:
            _, acknowledged_end = self._acknowledged[reached_count - 1]
            self.offset = max(self.offset, acknowledged_end)
            self._acknowledged = self._acknowledged[reached_count:]

    def must_select(self, batch: StoredBatch) -> bool:
        """Return whether a batch may have records to leave out. If not, it is sent without being decoded."""
        # A replica's filter may have cut away the record that was found, and left one of another range.
        is_own_record = batch.count == 1 and batch.base_offset == self.found_offset and not batch.is_cut
        if not (self.is_whole or is_own_record):
            return True

        end_offset = batch.base_offset + batch.count
        return bool(self._acknowledged and clip_ranges(self._acknowledged, self.offset, end_offset))

    def select(self, batch: StoredBatch) -> Selection | None:
        """Return the records of a batch that this reader must deliver. Raises KeysHidden.

        Return None for a corrupt batch. It is delivered whole, so that the consumer reports the error.
        """
        try:
            return select(batch, self.key.hashes, first_offset=self.offset, acknowledged=self._acknowledged)
        except BatchInvalid:
            return None

    def take(self, batch: StoredBatch, selection: Selection | None) -> tuple[Delivery, int] | None:
        """Move past the next batch. Return its delivery and record count, unless it has none to deliver.

        Without a `selection`, the batch is delivered as it is stored.
        """
        payload, positions, scanned_count = selection or (batch.payload, (), batch.count)
        # The delivery starts at the aborted offsets before the batch, which reports them to the consumer.
        first_offset = self.offset - self.aborted_count

        self.offset = batch.base_offset + scanned_count
        self.aborted_count = 0
        if selection is not None and not payload:
            return None

        # If the reader has started within a whole batch, the consumer skips the first records.
        record_count = len(positions) or min(batch.count, self.offset - first_offset)
        self.permits -= record_count
        self.reported_offset = self.offset

        delivery = Delivery(
            segment_id=self.key.segment_id,
            generation=self.generation,
            base_offset=batch.base_offset,
            first_offset=first_offset,
            batch=payload,
            hashes=self.key.hashes,
            positions=positions,
            stored_count=scanned_count,
            timestamp_us=batch.timestamp_us,
            stored_batch=batch.payload if positions and self.is_whole else b"",
            is_cut=batch.is_cut,
        )
        return delivery, record_count
