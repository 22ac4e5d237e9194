"""A consumer's read position and permits in one key range. It performs no I/O: the dispatcher does that.

A *key range* is the part of a segment's keys that one consumer reads, given by the first and last hash of
those keys. It is *whole* if it has all keys of the segment. A *permit* lets the reader deliver one more
message. The dispatcher serves readers in *rounds*. It gets their batches from the *tail cache*, which is this
node's memory of recent batches, or as a *page* from the database. A *pending* message is an unacknowledged
message that its range has passed, and that consumers get from the topic's leader instead. See
docs/design/ordered-delivery.md#reading.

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
"""How many offsets of a page are hashed for all readers. Each reader needs a frame for its part."""
MAX_READ_FACTOR = 16
"""Beyond SHARED_OFFSETS, a narrow key range reads at most this many offsets per permit."""


class SegmentReader:
    """Tracks one attachment, and calls `on_ready` whenever it may have something to deliver.

    It calls `on_passed` when it has moved past appended messages of other key ranges, without a round.

    Each record costs one permit. Batches are delivered whole, so permits can go negative by less than a
    batch.
    """

    def __init__(
        self,
        attach: Attach,
        on_ready: Callable[[SegmentReader], None],
        on_passed: Callable[[SegmentReader], None],
    ) -> None:
        self.key = KeyRange(attach.segment_id, attach.hashes)
        """The key range that this reader delivers."""
        self.is_whole = self.key.is_whole
        self.generation = attach.generation
        """Identifies this consumer's ownership of the range. Every frame to the consumer names it."""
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
        """The offset after the log's last message."""
        self._pinned_at: int | None = None
        """The offset at which an open transaction stops all readers of the log, if any."""
        self._terminated = False
        """Whether the segment is sealed, so that `end_offset` is final."""
        self.stale = True
        """Whether the log may have changed in a way that only the database knows."""
        self.informed_at = next(shared_reads.ticks)
        """When the reader last learned the log's bounds, or that they have changed, on a logical clock."""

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

        A range with a quarter of the hashes expects to find one of its messages in four offsets. For a very
        narrow range, that estimate would be a huge read, so it has a limit.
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
        """Note that this node has appended the offsets [first_offset, end_offset), and become ready for them.

        `hashes` are the sorted hashes of the new messages' keys, if they are known. If none is in this key
        range, an idle reader at `first_offset` moves past the messages instead, and needs no round.
        """
        self.end_offset = max(self.end_offset, end_offset)

        may_pass = self.is_idle and self.active and self.offset == first_offset and not self._terminated
        if hashes and may_pass:
            first_hash, last_hash = self.key.hashes
            # Either all hashes are below the range, or the lowest one that is not below it is above it.
            all_miss_range = hashes[-1] < first_hash or hashes[bisect_left(hashes, first_hash)] > last_hash
            if all_miss_range:
                self.offset = end_offset
                self._on_passed(self)
                return

        self.check_ready()

    def on_changed(self) -> None:
        """Note a change of the log that the tail cache has not seen, such as a seal or a trim."""
        self.mark_stale()
        self.check_ready()

    def mark_stale(self) -> None:
        """Make the next round ask the database. A shared read that has already started is too old."""
        self.stale = True
        self.informed_at = next(shared_reads.ticks)

    def on_polled(self, bounds: LogBounds) -> None:
        """Compare the log's polled bounds with those that the reader knows, in case a notification was lost.

        If they show a trim past the reader, more readable messages or a seal, the reader becomes stale.
        """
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
        # `on_appended` may have reported a later end while the page was being read.
        self.end_offset = max(self.end_offset, page.end_offset)
        self._terminated = page.terminated

    def on_shared_page(self, page: ReadResult, started_at: int) -> None:
        """Take note of a page that another session began to read at `started_at`.

        If that read began after the reader's last news of the log, it is as good as a read of the reader's
        own. Otherwise the page's bounds may be outdated, so the reader only moves to the page's first batch.
        """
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
        """Move forward to `end_offset`, and count the offsets on the way as aborted."""
        if end_offset > self.offset:
            self.aborted_count += end_offset - self.offset
            self.offset = end_offset

    def move_to(self, offset: int) -> None:
        """Move to an offset. `aborted_count` is about the offsets directly below, so it starts again."""
        self.offset = offset
        self.aborted_count = 0

    def jump_to(self, offset: int, *, has_found: bool) -> None:
        """Pass the batches of other key ranges. With `has_found`, the next one has a record of this range."""
        self.move_to(offset)
        if has_found:  # This lets `must_select` avoid decoding a batch of one record.
            self.found_offset = offset

    def check_ready(self) -> None:
        if self.active and self.permits > 0 and (self.stale or not self.is_caught_up):
            self.is_idle = False
            self._on_ready(self)

    def pass_acknowledged(self) -> None:
        """Move past acknowledged offsets without reading them, and forget those that are behind."""
        # The ranges are sorted (first, end) pairs. Count those that start at or before the reader's offset.
        reached_count = bisect_right(self._acknowledged, (self.offset, maxsize))
        if reached_count:
            _, acknowledged_end = self._acknowledged[reached_count - 1]
            self.offset = max(self.offset, acknowledged_end)
            self._acknowledged = self._acknowledged[reached_count:]

    def must_select(self, batch: StoredBatch) -> bool:
        """Return whether a batch may have records to leave out. If not, it is sent without being decoded.

        Records are left out if they belong to another key range, or are in `_acknowledged`.
        """
        # If the tail cache has found this range's key in a batch of one record, that record is this range's.
        # That does not hold for a batch that the filter of a replicated subscription has cut from a larger
        # one.
        is_own_record = batch.count == 1 and batch.base_offset == self.found_offset and not batch.is_cut
        if not (self.is_whole or is_own_record):
            return True

        end_offset = batch.base_offset + batch.count
        return bool(self._acknowledged and clip_ranges(self._acknowledged, self.offset, end_offset))

    def select(self, batch: StoredBatch, max_records: int | None = None) -> Selection | None:
        """Return the records of a batch that this reader must deliver.

        Return None for a corrupt batch. It is delivered whole, so that the consumer reports the error. Raises
        KeysHidden if the batch is encrypted and the key range is not whole.
        """
        try:
            return select(
                batch,
                self.key.hashes,
                first_offset=self.offset,
                acknowledged=self._acknowledged,
                max_records=max_records,
            )
        except BatchInvalid:
            return None

    def take(self, batch: StoredBatch, selection: Selection | None) -> tuple[Delivery, int] | None:
        """Move past the next batch and spend permits on it. Return its delivery and its record count.

        Without a `selection`, the batch is delivered as it is stored. Return None if the selection is empty.
        A selection that was too large for one delivery covers only the start of the batch, and the reader
        then stops within the batch.
        """
        # `positions` are the indexes of the selected records in the stored batch, or empty for all records.
        payload, positions, scanned_count = selection or (batch.payload, (), batch.count)
        # The delivery starts at the aborted offsets before the batch, which reports them to the consumer.
        first_offset = self.offset - self.aborted_count

        self.offset = batch.base_offset + scanned_count
        self.aborted_count = 0
        if selection is not None and not payload:
            return None

        # Without positions, all records count, unless the reader has started within the batch. The consumer
        # then skips the records below `first_offset`, so they cost no permits.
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
            # Pulsar's consumers of a whole segment need the uncut batch, which keeps the messages' ids.
            stored_batch=batch.payload if positions and self.is_whole else b"",
            is_cut=batch.is_cut,
        )
        return delivery, record_count
