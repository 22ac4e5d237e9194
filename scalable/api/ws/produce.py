"""The produce endpoint: stores batches and sends a receipt for each after the commit.

The node's appender stores the batches of all sockets together. A socket gives it one request per segment at
a time, which preserves their order. Permits limit the number of batches in flight.
"""

import asyncio
import uuid
from collections import deque
from dataclasses import dataclass, field
from functools import partial

import msgspec
from django.conf import settings

from scalable.api.core.errors import internal_error
from scalable.api.ws.core.consumer import TopicSocket
from scalable.api.ws.core.send_queue import HEADROOM_FRAMES, SendQueue
from scalable.domain.access import Permission
from scalable.domain.errors import (
    BatchInvalid,
    BatchPartlyDuplicate,
    DiskFull,
    PermitsExceeded,
    QuotaExceeded,
    ScalableError,
    StreamBroken,
    TopicDeleted,
    TransactionSequenceUsed,
)
from scalable.domain.names import validate_part
from scalable.domain.producers import DeduplicationExpiry
from scalable.node.appender import Outcome, PendingAppend
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.services import transactions
from scalable.services.messages import appends, streams
from scalable.storage.types import AppendRequest, AppendResult, NewBatch
from scalable.wire.frames import (
    Close,
    Hello,
    Publish,
    Receipt,
    Receipts,
    SendError,
    decode_publish,
)
from scalable.wire.records.header import peek_uncompressed_bytes
from scalable.wire.records.validation import validate_batch

MAX_REQUEST_BATCHES = 128
MAX_REQUEST_BYTES = 4 * 1024 * 1024
MAX_QUEUED_BYTES = 32 * 1024 * 1024
MAX_STREAMS = 4_096
BATCH_OVERHEAD_BYTES = 1024 * 1024
"""Space for keys, properties and small messages in a batch that holds a message of the maximum size."""
TURN_BYTES = 64 * 1024
"""After validating this much of a frame, uncompressed, a socket lets the node do other work."""
BATCH_ERRORS = (BatchInvalid, BatchPartlyDuplicate, TransactionSequenceUsed, QuotaExceeded, DiskFull)
"""Errors that may apply to only some batches of a request."""


class Accepted(msgspec.Struct):
    publish: Publish
    batch: NewBatch


class Invalid(msgspec.Struct):
    """A batch that failed validation. It waits for its turn, so that the responses stay in order."""

    publish: Publish
    error: ScalableError


@dataclass(slots=True)
class SegmentStream:
    """The pending batches of one segment. `storing` holds those that the appender has.

    An error breaks the stream, and `broken_by` keeps its code. Later batches are rejected until one has the
    restart flag. `retry_singly` is the number of batches to store individually after their request failed.
    """

    segment_id: int
    pending: deque[Accepted | Invalid] = field(default_factory=deque)
    storing: list[Accepted] = field(default_factory=list)
    broken_by: str | None = None
    retry_singly: int = 0

    def start_request(self) -> None:
        """Move the leading valid batches to `storing`, as long as they have the same transaction."""
        limit, size_bytes = (1 if self.retry_singly else MAX_REQUEST_BATCHES), 0
        transaction_id = self.pending[0].publish.transaction_id
        while self.pending and len(self.storing) < limit and size_bytes < MAX_REQUEST_BYTES:
            first = self.pending[0]
            if isinstance(first, Invalid) or first.publish.transaction_id != transaction_id:
                break
            self.pending.popleft()
            self.storing.append(first)
            size_bytes += len(first.publish.batch)
        self.retry_singly = max(0, self.retry_singly - 1)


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
        self._changed: dict[int, SegmentStream] = {}
        self._receipts: list[Receipt] = []
        self._uncounted: list[Accepted] = []

    def make_send_queue(self) -> SendQueue:
        """Size the queue for one response per permit."""
        return SendQueue(max_frames=settings.SCALABLE_PRODUCE_PERMITS, headroom=HEADROOM_FRAMES)

    async def opened(self, hello: Hello) -> None:
        """Send the producer's name, last sequence id and permits. Raises TopicNotFound or TopicDeleted."""
        if hello.producer is not None:
            validate_part(hello.producer, "producer")
        state = await node.call(
            streams.producer_state, name=self.topic, producer=hello.producer, role=self.subject.role
        )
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
            await node.call(
                appends.close_producer,
                incarnation=self.incarnation,
                producer=self.producer,
                role=self.subject.role,
            )

    async def data_received(self, data: bytes) -> None:
        """Queue each batch for its segment. Raises FrameInvalid or PermitsExceeded."""
        batches = decode_publish(data)
        if self._in_flight + len(batches) > self._permits:
            raise PermitsExceeded(limit=self._permits)
        self._in_flight += len(batches)
        for validated in await _validate_all(batches):
            publish = validated.publish
            stream = self._changed[publish.segment_id] = self._stream(publish.segment_id)
            stream.pending.append(validated)
            self._queued_bytes += len(publish.batch)
        self._advance()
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
        idle = (key for key, stream in self._streams.items() if not stream.storing)
        oldest = next((key for key in idle if key not in self._changed), None)
        if oldest is not None:
            del self._streams[oldest]

    def _advance(self) -> None:
        """Send the new receipts, and submit the next request of each stream that has changed."""
        self._send_receipts()
        changed, self._changed = self._changed, {}
        requests = []
        for stream in changed.values():
            if stream.storing:
                continue
            self._reject_leading(stream)
            if stream.pending:
                stream.start_request()
                request = self._build_request(stream.storing)
                requests.append(PendingAppend(self.topic, request, partial(self._on_outcome, stream)))
            elif stream.broken_by is None:
                del self._streams[stream.segment_id]
        if requests and not self._is_torn_down:
            node.appender.submit(requests)
        self._capacity_freed.set()

    def _build_request(self, storing: list[Accepted]) -> AppendRequest:
        batches, transaction = [accepted.batch for accepted in storing], None
        if transaction_id := storing[0].publish.transaction_id:
            transaction = transactions.build_reference(self.subject, uuid.UUID(bytes=transaction_id))
        return AppendRequest(
            self.incarnation, batches, self.producer, self.expiry, transaction, self.subject.role
        )

    def _reject_leading(self, stream: SegmentStream) -> None:
        """Reject batches until the first one can be stored."""
        while stream.pending:
            first = stream.pending[0]
            if stream.broken_by is not None and not first.publish.restart:
                error = StreamBroken(
                    producer=self.producer, segment_id=stream.segment_id, problem=stream.broken_by
                )
                self._reject(first.publish, error)
            elif isinstance(first, Invalid):
                self._break(stream, first.publish, first.error)
            else:
                stream.broken_by = None
                return
            stream.pending.popleft()

    def _on_outcome(self, stream: SegmentStream, outcome: Outcome) -> None:
        if not self._changed:  # One frame covers all outcomes of the commit.
            asyncio.get_running_loop().call_soon(self._advance)
        self._changed[stream.segment_id] = stream
        batches, stream.storing = stream.storing, []
        if isinstance(outcome, list):
            for accepted, result in zip(batches, outcome, strict=True):
                self._confirm(accepted, result)
        elif len(batches) > 1 and isinstance(outcome, BATCH_ERRORS):
            stream.pending.extendleft(reversed(batches))
            stream.retry_singly = len(batches)
        else:
            stream.pending.extendleft(reversed(batches[1:]))
            error = outcome if isinstance(outcome, ScalableError) else internal_error(outcome)
            self._break(stream, batches[0].publish, error)

    def _confirm(self, accepted: Accepted, result: AppendResult) -> None:
        publish = accepted.publish
        if not result.duplicate:
            self._uncounted.append(accepted)
        self._release(publish)
        self._receipts.append(
            Receipt(publish.request_id, publish.segment_id, result.base_offset, result.duplicate)
        )

    def _send_receipts(self) -> None:
        if self._receipts:
            self.push(Receipts(receipts=self._receipts))
            self._receipts = []
            asyncio.get_running_loop().call_soon(self._count_stored)  # Let the writer task run first.

    def _count_stored(self) -> None:
        stored, self._uncounted = self._uncounted, []
        for accepted in stored:
            sampler.count_in(self.topic, self.incarnation, accepted.publish, accepted.batch.header)

    def _break(self, stream: SegmentStream, publish: Publish, error: ScalableError) -> None:
        stream.broken_by = error.code
        self._reject(publish, error)
        if isinstance(error, TopicDeleted):
            self.end_with_topic()

    def _reject(self, publish: Publish, error: ScalableError) -> None:
        self._send_receipts()
        self._release(publish)
        self.push(
            SendError(
                request_id=publish.request_id,
                segment_id=publish.segment_id,
                code=error.code,
                reason=error.reason,
                fields=dict(error.fields),
                hint=error.hint,
            )
        )

    def _release(self, publish: Publish) -> None:
        self._in_flight -= 1
        self._queued_bytes -= len(publish.batch)


async def _validate_all(batches: list[Publish]) -> list[Accepted | Invalid]:
    """Validate on the event loop. A thread would hold the same interpreter lock, and cost two switches."""
    validated, size_bytes = [], 0
    for publish in batches:
        size_bytes += peek_uncompressed_bytes(publish.batch)
        if size_bytes > TURN_BYTES:
            size_bytes = 0
            async with node.appender.validation_turn:
                await asyncio.sleep(0)
        validated.append(_validate(publish))
    return validated


def _validate(publish: Publish) -> Accepted | Invalid:
    limit = settings.SCALABLE_MAX_MESSAGE_BYTES
    try:
        header = validate_batch(
            publish.batch, max_message_bytes=limit, max_batch_bytes=limit + BATCH_OVERHEAD_BYTES
        )
    except ScalableError as error:
        error.__traceback__ = error.__cause__ = error.__context__ = None  # They hold the decompressed batch.
        return Invalid(publish, error)
    if publish.parts is not None and sum(publish.parts) != header.count:
        problem = f"its part counts add up to {sum(publish.parts)} records, not {header.count}"
        return Invalid(publish, BatchInvalid(problem=problem))
    return Accepted(publish, NewBatch(publish.segment_id, publish.batch, header))
