"""Deliver a segment or entry bucket to its consumer, subject to flow control."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic

from scalable.api.ws.core.send_window import SendWindow
from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.node.sampling.sampler import sampler
from scalable.services.messaging import streams
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.lifecycle import ReadPosition
from scalable.storage.base import ReadResult, StoredBatch
from scalable.wire.frames import (
    Acked,
    Delivery,
    EndOfSegment,
    Frame,
    Skipped,
    encode,
    encode_delivery,
)
from scalable.wire.records.bucket_batch import slice_batch

PAGE_BYTES = 1024 * 1024
PAGE_BATCHES = 64
SKIPPED_SECONDS = 1.0
"""The minimum interval between `skipped` frames for an idle entry bucket."""


@dataclass(frozen=True, slots=True)
class ReaderContext:
    """State shared by the readers of one socket. `pages` limits how many pages they hold in memory."""

    topic: TopicName
    subscription: SubscriptionRecord
    consumer: str
    pages: asyncio.Semaphore
    deliver: Callable[[str | bytes], Awaitable[None]]
    owned: Callable[[BucketKey, int], None]
    """Called with the bucket and generation after a successful ownership check."""
    session_id: str
    window: SendWindow
    delivering: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Makes the readers take turns at the window."""


class SegmentReader:
    """Reads one segment or entry bucket, starting at `position` or else at the cursor.

    Each record costs one permit. Batches are delivered whole, so permits can go negative by less than a
    batch. An entry bucket receives only the sub-blocks that contain its records.
    """

    def __init__(
        self, context: ReaderContext, *, key: BucketKey, generation: int, position: int | None = None
    ) -> None:
        self.key = key
        self.generation = generation
        self.permits = 0
        self.task: asyncio.Task[None] | None = None
        self._context = context
        self._bucket_range: HashRange | None = None
        self._start = position
        self._offset = self._reported_offset = 0
        self._reported_at = 0.0
        self._batch_messages = 1
        self._appended = asyncio.Event()
        self._permitted = asyncio.Event()

    def grant(self, permits: int) -> None:
        self.permits += permits
        if self.permits > 0:
            self._permitted.set()

    def wake(self) -> None:
        """Make the reader check for new messages or a seal."""
        self._appended.set()

    async def run(self) -> None:
        """Deliver up to the segment's end.

        Raises SegmentNotOwned, GenerationSuperseded, PositionInvalid, TopicDeleted.
        """
        await self._begin()
        while True:
            await self._wait_for_permits()
            self._appended.clear()
            async with self._context.pages:
                page = await self._read()
                await self._deliver(page)
            if self._offset >= page.next_offset:
                if page.at_end:
                    break
                if page.next_offset >= page.end_offset:
                    await self._wait_for_append()
        segment_id, bucket = self.key
        end_offset, generation = page.end_offset, self.generation
        await self._send(
            EndOfSegment(segment_id=segment_id, end_offset=end_offset, bucket=bucket, generation=generation)
        )

    async def _begin(self) -> None:
        async with self._context.pages:  # Limit the executor calls when many readers start together.
            ownership = await self._check_ownership()
        self._context.owned(self.key, self.generation)
        self._bucket_range = ownership.bucket_range
        self._offset = self._reported_offset = ownership.position if self._start is None else self._start
        if ownership.bucket_range is not None:
            segment_id, bucket = self.key
            ranges = list(ownership.acknowledged)
            await self._send(
                Acked(
                    segment_id=segment_id,
                    bucket=bucket,
                    position=ownership.position,
                    ranges=ranges,
                    generation=self.generation,
                )
            )

    async def _check_ownership(self) -> ReadPosition:
        return await node.call(
            subscriptions.verify_ownership,
            subscription=self._context.subscription,
            consumer=self._context.consumer,
            session_id=self._context.session_id,
            segment_id=self.key.segment_id,
            generation=self.generation,
            bucket=self.key.bucket,
            begin_at=self._start,
        )

    async def _wait_for_append(self) -> None:
        """Wait for an append. Meanwhile, report any offsets skipped because they belong to other buckets."""
        if self._bucket_range is not None and self._offset > self._reported_offset:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._reported_at + SKIPPED_SECONDS - monotonic()):
                    await self._appended.wait()
                    return
            self._reported_offset, self._reported_at = self._offset, monotonic()
            segment_id, bucket = self.key
            await self._send(
                Skipped(
                    segment_id=segment_id,
                    bucket=bucket,
                    position=self._offset,
                    generation=self.generation,
                )
            )
        await self._appended.wait()

    async def _wait_for_permits(self) -> None:
        while self.permits <= 0:
            self._permitted.clear()
            await self._permitted.wait()

    async def _read(self) -> ReadResult:
        return await node.call(
            streams.read,
            name=self._context.topic,
            incarnation=self._context.subscription.incarnation,
            segment_id=self.key.segment_id,
            offset=self._offset,
            max_bytes=PAGE_BYTES,
            max_batches=min(PAGE_BATCHES, self.permits // self._batch_messages + 1),
        )

    async def _deliver(self, page: ReadResult) -> None:
        """Deliver batches until the permits run out. The rest of the page is read again later."""
        for batch in page.batches:
            if self.permits <= 0:
                return
            await self._deliver_batch(batch)
        self._offset = page.next_offset

    async def _deliver_batch(self, batch: StoredBatch) -> None:
        first, end = max(self._offset, batch.base_offset), batch.base_offset + batch.count
        payload, count = batch.payload, end - first
        if self._bucket_range is not None:
            payload, count = _filter_batch(batch, self._bucket_range)
        if count:
            segment_id, bucket = self.key
            delivery = Delivery(segment_id, self.generation, batch.base_offset, first, payload, bucket)
            async with self._context.delivering:
                await self._context.window.wait_until_open()
                await self._context.deliver(encode_delivery(delivery))
                self._context.window.on_delivery(payload)
            self.permits -= count
            self._reported_offset, self._batch_messages = end, count
            self._count_out(count, len(payload))
        self._offset = end

    def _count_out(self, messages: int, size: int) -> None:
        incarnation = self._context.subscription.incarnation
        sampler.count_out(self._context.topic, incarnation, self.key.segment_id, messages=messages, size=size)

    async def _send(self, frame: Frame) -> None:
        await self._context.deliver(encode(frame))


def _filter_batch(batch: StoredBatch, bucket_range: HashRange) -> tuple[bytes, int]:
    """Return the part of a batch that belongs to a bucket, and its record count.

    A batch with a corrupt header is returned whole so that the consumer reports the error.
    """
    try:
        cut = slice_batch(batch.payload, bucket_range, base_offset=batch.base_offset)
    except BatchInvalid:
        return batch.payload, batch.count
    return (b"", 0) if cut is None else (cut.payload, cut.count)
