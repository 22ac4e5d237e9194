"""A consumer's read position and permits in one segment or entry bucket. Performs no I/O."""

from collections.abc import Callable

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import HashRange
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.services.subscriptions.lifecycle import ReadPosition
from scalable.storage.base import ReadResult, StoredBatch
from scalable.wire.frames import Attach, Delivery
from scalable.wire.records.bucket_batch import slice_batch


class SegmentReader:
    """Tracks one attachment, and calls `on_ready` whenever it may have something to deliver.

    Each record costs one permit. Batches are delivered whole, so permits can go negative by less than a
    batch. An entry bucket receives only the sub-blocks that contain its records.
    """

    def __init__(self, attach: Attach, on_ready: Callable[["SegmentReader"], None]) -> None:
        self.key = BucketKey(attach.segment_id, attach.bucket)
        self.generation = attach.generation
        self.requested_offset = attach.position
        self.permits = 0
        self.bucket_range: HashRange | None = None
        self.offset = self.end_offset = 0
        self.reported_offset = 0
        """The offset that the consumer knows this reader has reached."""
        self.aborted = 0
        """The number of aborted offsets just below `offset` that are not yet reported to the consumer."""
        self.active = False
        """True from the ownership check until the reader is detached or has reached the end."""
        self.stale = True
        """Whether the log may have changed in a way that only the database knows."""
        self._pinned_at: int | None = None
        self._terminated = False
        self._on_ready = on_ready

    @property
    def at_end(self) -> bool:
        return self._terminated and self.offset >= self.end_offset

    @property
    def is_caught_up(self) -> bool:
        """Whether the reader must wait for an append, or for the end of a transaction."""
        return self.offset >= (self.end_offset if self._pinned_at is None else self._pinned_at)

    def start(self, ownership: ReadPosition) -> None:
        self.bucket_range, self.active = ownership.bucket_range, True
        self.offset = ownership.position if self.requested_offset is None else self.requested_offset
        self.reported_offset = self.offset
        self.check_ready()

    def grant(self, permits: int) -> None:
        self.permits += permits
        self.check_ready()

    def on_appended(self, end_offset: int) -> None:
        self.end_offset = max(self.end_offset, end_offset)
        self.check_ready()

    def on_changed(self) -> None:
        self.stale = True
        self.check_ready()

    def on_page(self, page: ReadResult) -> None:
        """Record the bounds of the log, and move past any trimmed or aborted messages."""
        if self.offset < page.start_offset:
            self.offset, self.aborted = page.start_offset, 0
        visible = max(self.offset, page.batches[0].base_offset if page.batches else page.next_offset)
        self.offset, self.aborted = visible, self.aborted + visible - self.offset
        self._pinned_at = page.stable_offset if page.stable_offset < page.end_offset else None
        self.end_offset, self._terminated = max(self.end_offset, page.end_offset), page.terminated

    def check_ready(self) -> None:
        if self.active and self.permits > 0 and (self.stale or not self.is_caught_up):
            self._on_ready(self)

    def take(self, batch: StoredBatch) -> tuple[Delivery, int] | None:
        """Move past the next batch. Return its delivery and record count, unless it has none to deliver."""
        first = self.offset - self.aborted
        self.offset, self.aborted = batch.base_offset + batch.count, 0
        payload, count = batch.payload, min(batch.count, self.offset - first)
        if self.bucket_range is not None:
            payload, count = _filter_batch(batch, self.bucket_range)
        if not count:
            return None
        self.permits -= count
        self.reported_offset = self.offset
        segment_id, bucket = self.key
        return Delivery(segment_id, self.generation, batch.base_offset, first, payload, bucket), count


def _filter_batch(batch: StoredBatch, bucket_range: HashRange) -> tuple[bytes, int]:
    """Return the part of a batch that belongs to a bucket, and its record count.

    A batch with a corrupt header is returned whole so that the consumer reports the error.
    """
    try:
        cut = slice_batch(batch.payload, bucket_range, base_offset=batch.base_offset)
    except BatchInvalid:
        return batch.payload, batch.count
    return (b"", 0) if cut is None else (cut.payload, cut.count)
