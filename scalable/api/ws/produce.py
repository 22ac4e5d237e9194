"""The produce endpoint: stores batches and sends a receipt for each after the commit.

Pending batches for one segment are stored in order, in a single transaction (group commit). Different
segments are written concurrently. Permits limit the number of batches in flight.
"""

import asyncio
import uuid
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from django.conf import settings

from scalable.api.core.errors import internal_error
from scalable.api.ws.core.consumer import TopicSocket
from scalable.api.ws.core.send_queue import HEADROOM_FRAMES, SendQueue
from scalable.domain.access import Permission
from scalable.domain.errors import (
    BatchInvalid,
    BatchPartlyDuplicate,
    BatchTooLarge,
    DiskFull,
    PermitsExceeded,
    QuotaExceeded,
    ScalableError,
    StreamBroken,
    TopicDeleted,
)
from scalable.domain.names import validate_part
from scalable.domain.producers import DeduplicationExpiry
from scalable.node.runtime import node
from scalable.node.sampling.sampler import sampler
from scalable.services.messaging import producers, streams
from scalable.storage.base import AppendResult
from scalable.wire.frames import (
    Close,
    Hello,
    Publish,
    Receipt,
    SendError,
    decode_publish,
)
from scalable.wire.records.header import BatchHeader, decode_header

MAX_GROUP_BATCHES = 128
MAX_GROUP_BYTES = 4 * 1024 * 1024
MAX_QUEUED_BYTES = 32 * 1024 * 1024
MAX_STREAMS = 4_096
BATCH_OVERHEAD_BYTES = 1024 * 1024
"""Space for keys, properties and small messages in a batch that holds a message of the maximum size."""


class Pending(NamedTuple):
    """A received batch. `problem` is set if it failed validation."""

    publish: Publish
    header: BatchHeader | None
    problem: ScalableError | None = None


@dataclass(slots=True)
class SegmentStream:
    """The pending batches of one segment. One group is stored at a time to preserve their order.

    An error breaks the stream and is kept in `broken_by`. Later batches are rejected until one has the
    restart flag. `retry_singly` is the number of batches to store individually after their group failed.
    """

    segment_id: int
    pending: deque[Pending] = field(default_factory=deque)
    broken_by: ScalableError | None = None
    retry_singly: int = 0
    running: bool = False

    def next_group(self) -> tuple[list[Pending], list[Pending]]:
        """Dequeue the next group to store, and the batches to reject because the stream is broken."""
        rejected: list[Pending] = []
        while self.pending and self.broken_by is not None and not self.pending[0].publish.restart:
            rejected.append(self.pending.popleft())
        if self.pending:
            self.broken_by = None
        return self._take_group(), rejected

    def put_back(self, group: list[Pending]) -> None:
        """Return batches to the front of the queue."""
        self.pending.extendleft(reversed(group))

    def _take_group(self) -> list[Pending]:
        group: list[Pending] = []
        limit, size = (1 if self.retry_singly else MAX_GROUP_BATCHES), 0
        while self.pending and len(group) < limit and size < MAX_GROUP_BYTES:
            if self.pending[0].problem is not None and group:
                break
            group.append(self.pending.popleft())
            size += len(group[-1].publish.batch)
            if group[-1].problem is not None:
                break
        self.retry_singly -= len(group) if self.retry_singly else 0
        return group


class ProduceSocket(TopicSocket):
    """The connection of one producer."""

    permission = Permission.PRODUCE
    producer: str = ""
    expiry: DeduplicationExpiry = "close"

    def __init__(self) -> None:
        super().__init__()
        self._permits = int(settings.SCALABLE_PRODUCE_PERMITS)
        self._in_flight = 0
        self._queued_bytes = 0
        self._capacity_freed = asyncio.Event()
        self._streams: dict[int, SegmentStream] = {}

    def make_send_queue(self) -> SendQueue:
        """Size the queue for one response per permit."""
        return SendQueue(max_frames=settings.SCALABLE_PRODUCE_PERMITS, headroom=HEADROOM_FRAMES)

    async def opened(self, hello: Hello) -> None:
        """Send the producer's name, last sequence id and permits. Raises TopicNotFound or TopicDeleted."""
        if hello.producer is not None:
            validate_part(hello.producer, "producer")
        state = await node.call(streams.producer_state, name=self.topic, producer=hello.producer)
        if hello.incarnation not in {None, state.incarnation}:
            raise TopicDeleted(topic=str(self.topic))
        self.producer = hello.producer or f"producer-{uuid.uuid4().hex}"
        await node.presence.add(self, name=self.producer, incarnation=state.incarnation)
        self.expiry = hello.deduplication_expiry or ("idle" if hello.producer else "close")
        self.follow(state.incarnation)
        self.welcome(
            permits=self._permits,
            producer=self.producer,
            last_sequence=state.last_sequence,
            incarnation=state.incarnation,
        )

    async def close_requested(self, frame: Close) -> None:
        if frame.final and self.expiry == "close" and not self._in_flight:
            await node.call(producers.close_producer, incarnation=self.incarnation, producer=self.producer)

    async def data_received(self, data: bytes) -> None:
        """Queue a batch for its segment. Raises FrameInvalid or PermitsExceeded."""
        publish = decode_publish(data)
        if self._in_flight >= self._permits:
            raise PermitsExceeded(limit=self._permits)
        stream = self._stream(publish.segment_id)
        self._in_flight += 1
        self._queued_bytes += len(publish.batch)
        stream.pending.append(_validate(publish))
        if not stream.running:
            stream.running = True
            self.spawn(self._store(stream))
        while self._queued_bytes > MAX_QUEUED_BYTES:  # Apply backpressure by not reading.
            self._capacity_freed.clear()
            await self._capacity_freed.wait()

    def _stream(self, segment_id: int) -> SegmentStream:
        stream = self._streams.get(segment_id)
        if stream is None:
            if len(self._streams) >= MAX_STREAMS:
                self._evict_oldest()
            stream = self._streams[segment_id] = SegmentStream(segment_id)
        return stream

    def _evict_oldest(self) -> None:
        """Evict the oldest idle stream. Every sealed segment leaves a broken stream behind."""
        oldest = next((key for key, stream in self._streams.items() if not stream.running), None)
        if oldest is not None:
            del self._streams[oldest]

    async def _store(self, stream: SegmentStream) -> None:
        while stream.pending:
            group, rejected = stream.next_group()
            for pending in rejected:
                self._reject(pending, self._broken(stream))
            if group and group[0].problem is not None:
                self._break(stream, group[0], group[0].problem)
            elif group:
                await self._append(stream, group)
        stream.running = False
        if stream.broken_by is None:
            del self._streams[stream.segment_id]

    async def _append(self, stream: SegmentStream, group: list[Pending]) -> None:
        try:
            results = await node.call(
                streams.append,
                name=self.topic,
                incarnation=self.incarnation,
                segment_id=stream.segment_id,
                batches=[pending.publish.batch for pending in group],
                producer=self.producer,
                expiry=self.expiry,
            )
        except (BatchInvalid, BatchPartlyDuplicate, QuotaExceeded, DiskFull) as error:
            self._isolate_failure(stream, group, error)
        except ScalableError as error:
            self._break(stream, group[0], error)
            stream.put_back(group[1:])
        except Exception as error:
            self._break(stream, group[0], internal_error(error))
            stream.put_back(group[1:])
        else:
            for pending, result in zip(group, results, strict=True):
                self._send_receipt(pending, result)

    def _isolate_failure(self, stream: SegmentStream, group: list[Pending], error: ScalableError) -> None:
        """Retry a failed group one batch at a time, because the error does not identify the invalid batch."""
        if len(group) == 1:
            self._break(stream, group[0], error)
        else:
            stream.put_back(group)
            stream.retry_singly = len(group)

    def _send_receipt(self, pending: Pending, result: AppendResult) -> None:
        publish, header = pending.publish, pending.header
        if header is not None and not result.duplicate:
            sampler.count_in(self.topic, self.incarnation, publish, header)
        self._respond(
            pending,
            Receipt(
                request_id=publish.request_id,
                segment_id=publish.segment_id,
                base_offset=result.base_offset,
                duplicate=result.duplicate,
            ),
        )

    def _break(self, stream: SegmentStream, pending: Pending, error: ScalableError) -> None:
        stream.broken_by = error
        self._reject(pending, error)
        if isinstance(error, TopicDeleted):
            self.end_with_topic()

    def _broken(self, stream: SegmentStream) -> StreamBroken:
        problem = stream.broken_by.code if stream.broken_by is not None else ""
        return StreamBroken(producer=self.producer, segment_id=stream.segment_id, problem=problem)

    def _reject(self, pending: Pending, error: ScalableError) -> None:
        self._respond(
            pending,
            SendError(
                request_id=pending.publish.request_id,
                segment_id=pending.publish.segment_id,
                code=error.code,
                reason=error.reason,
                fields=dict(error.fields),
                hint=error.hint,
            ),
        )

    def _respond(self, pending: Pending, frame: Receipt | SendError) -> None:
        self._in_flight -= 1
        self._queued_bytes -= len(pending.publish.batch)
        self._capacity_freed.set()
        self.push(frame)


def _validate(publish: Publish) -> Pending:
    """Validate a batch header. An error is stored rather than raised so that responses stay in order."""
    try:
        header = decode_header(publish.batch)
        return Pending(publish, header, _find_error(publish, header))
    except ScalableError as error:
        return Pending(publish, None, error)


def _find_error(publish: Publish, header: BatchHeader) -> ScalableError | None:
    limit = settings.SCALABLE_MAX_MESSAGE_BYTES + BATCH_OVERHEAD_BYTES
    if header.uncompressed_bytes > limit:
        return BatchTooLarge(size_bytes=header.uncompressed_bytes, limit_bytes=limit)
    if publish.parts is not None and sum(publish.parts) != header.count:
        return BatchInvalid(
            problem=f"its part counts add up to {sum(publish.parts)} records, not {header.count}"
        )
    return None
