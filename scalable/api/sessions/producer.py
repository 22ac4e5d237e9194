"""The server's side of one producer, whichever protocol or connection carries its batches.

The node's appender stores the batches of all sessions together, and may reorder its requests. A session
therefore keeps a *stream* of batches for each segment, and gives the appender one request per stream at a
time. A request is a list of batches that is stored completely or not at all.

A batch is *pending* while it waits in its stream, and *storing* while the appender has it. It is *in flight*
from its arrival until its response. A topic can keep its payloads in Pulsar, to which the appender *uploads*
them first. Memory that waits for an upload is counted in a separate pool.

Invariants of `ProducerSession`:

* Each batch gets one response, in the order of its stream, unless the session has stopped.
* A batch uses one of the producer's *permits* until that response. This bounds the batches in flight.
* No batch overtakes a failed one. An error *breaks* the stream, which then rejects all batches until the
  producer sends one with the restart flag.

Example: batches 1, 2 and 3 form one request, and 2 exceeds a quota. The session stores them again singly. It
confirms 1, rejects 2 with the quota's error, and rejects 3 with StreamBroken. The producer can then send 2
again with the restart flag, followed by 3.
"""

import asyncio
import uuid
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import msgspec
from django.conf import settings

from scalable.api.sessions.lifetime import Lifetime, known_error
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import (
    BatchInvalid,
    BatchPartlyDuplicate,
    DiskFull,
    PermitsExceeded,
    QuotaExceeded,
    ScalableError,
    SchemaVersionRequired,
    StreamBroken,
    TopicDeleted,
    TopicLeased,
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionSequenceUsed,
    TransactionTooLarge,
    TransactionUnknown,
    WritesPaused,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.subscriptions.dead_letters import PRODUCER_PREFIX
from scalable.domain.usage import LoadSource
from scalable.node import decoding, fairness, memory
from scalable.node.appender import BATCH_MEMORY_BYTES, Outcome, PendingAppend, refuse_upload
from scalable.node.connections import Credentials
from scalable.node.limits import Throttle
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.node.watch.topics import wait_for_deletion
from scalable.services import dependents, transactions
from scalable.services.messages import appends, streams
from scalable.services.subscriptions import failed_messages
from scalable.storage.types import AppendRequest, AppendResult, NewBatch
from scalable.wire.frames import Publish
from scalable.wire.records.header import BATCH_OVERHEAD_BYTES, peek_uncompressed_bytes
from scalable.wire.records.validation import validate_batch

MAX_REQUEST_BATCHES = 128
MAX_REQUEST_BYTES = 4 * 1024 * 1024
MAX_QUEUED_BYTES = 8 * 1024 * 1024
"""Enough for one request that is being stored and the next."""
MAX_STREAMS = 4_096
BATCH_ERRORS = (
    BatchInvalid,
    SchemaVersionRequired,
    BatchPartlyDuplicate,
    TransactionSequenceUsed,
    QuotaExceeded,
    DiskFull,
    TopicLeased,
    WritesPaused,
)
"""Errors that may apply to only some batches of a request."""
TRANSACTION_ERRORS = (
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionTooLarge,
    TransactionUnknown,
)
"""Errors that apply to the batches of one transaction."""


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

    def start_request(self, max_messages: int, max_bytes: int) -> tuple[int, int]:
        """Move the leading valid batches from `pending` to `storing`. Return their messages and bytes.

        The batch that reaches a maximum is included. While `retry_singly` counts down, each request has only
        one batch.
        """
        max_batches = 1 if self.retry_singly else MAX_REQUEST_BATCHES
        messages = size_bytes = 0
        while self.pending and len(self.storing) < max_batches:
            next_batch = self.pending[0]
            if isinstance(next_batch, Invalid) or messages >= max_messages or size_bytes >= max_bytes:
                break

            self.pending.popleft()
            self.storing.append(next_batch)
            messages += next_batch.batch.header.count
            size_bytes += len(next_batch.publish.batch)

        self.retry_singly = max(0, self.retry_singly - 1)
        return messages, size_bytes


class Responder(Protocol):
    """The protocol adapter of a session. Its methods must not block."""

    def confirm(self, publish: Publish, result: AppendResult) -> None:
        """Report that a batch has been committed."""

    def reject(self, publish: Publish, error: ScalableError) -> None:
        """Report that a batch was not stored."""

    def end_producer(self, error: ScalableError) -> None:
        """Report that the producer cannot continue. The adapter must then call `release`."""


class BaseProducerSession(Lifetime):
    """A producer's permission, name and presence. After `on_end`, the adapter must call `release`."""

    load_source: LoadSource = "segments"
    may_omit_version = False

    def __init__(self, on_end: Callable[[ScalableError], None], subject: Subject, topic: TopicName) -> None:
        super().__init__()
        self._on_end = on_end
        self.subject = subject
        self.topic = topic
        self._is_open = self._is_stopped = self._has_inspected = False

        # Set by `open`
        self.producer = ""
        self.incarnation = 0
        """The topic's id, which tells it from a deleted topic of the same name."""
        self.has_namesake = False
        """Whether another producer of this name and role was connected, and the name has sequence ids."""
        self.expiry: DeduplicationExpiry = "close"
        """When the server deletes the producer's sequence ids, with which it discards duplicates."""

        self.lease_id: int | None = None
        """The lease of an exclusive producer. Every append presents it."""
        self._in_flight = 0
        """The number of batches that have no response yet."""
        self.queued_bytes = 0
        """The size of the batches that have no response yet."""
        self._memory = memory.Movable(memory.appends.reservation())
        self._throttle = Throttle.for_publishing(topic)

    async def authorize(self) -> None:
        """Check the permission to produce, now and after each change, unless the connection does that.

        Raises Unauthenticated, Forbidden, TooManyRequests or OwnedByPulsar.
        """
        scope = Scope(self.topic.tenant, self.topic.namespace, self.topic.name)
        await self.load_and_admit(Credentials(self.subject, Permission.PRODUCE, scope))

    async def open(
        self,
        producer: str | None,
        incarnation: int | None,
        expiry: DeduplicationExpiry | None,
        *,
        listed: bool = True,
        client_version: str = "",
        address: str = "",
    ) -> int:
        """Bind the session to the topic, and return the last sequence id that the producer has stored.

        `incarnation` is the topic's id from the producer's previous session, if any. The statistics show
        `listed` producers. Raises InvalidName, TopicNotFound or TopicDeleted.
        """
        if producer is not None:
            validate_part(producer, "producer")

        state = await node.call(
            streams.producer_state, name=self.topic, producer=producer, role=self.subject.role
        )
        if incarnation not in {None, state.incarnation}:
            raise TopicDeleted(topic=str(self.topic))

        self.producer = producer or f"producer-{uuid.uuid4().hex}"
        self.incarnation = state.incarnation
        self.has_namesake = state.has_namesake
        # A producer with a name of its own may return, so its sequence ids outlast the session by default.
        self.expiry = expiry or ("idle" if producer else "close")
        if listed:
            await node.presence.add(
                self,
                name=self.producer,
                incarnation=state.incarnation,
                client_version=client_version,
                address=address,
                role=self.subject.role,
            )

        self._is_open = True
        self.spawn(self._watch_topic())
        return state.last_sequence

    async def inspect(self, batches: Sequence[Accepted | Invalid]) -> None:
        """Tell retention if this producer sends dead letters. Call it before the batches are stored.

        Every client has a separate producer for those, so its name or its first batch shows that.
        """
        if self._has_inspected:
            return

        if first := next((found.batch for found in batches if isinstance(found, Accepted)), None):
            find_origins = partial(failed_messages.find_origins, self.topic, [first.payload])
            origins = await decoding.run(find_origins, size_bytes=first.header.uncompressed_bytes)
            if origins or self.producer.startswith(PRODUCER_PREFIX):
                await node.call(failed_messages.record, self.incarnation, origins, self.subject)
            self._has_inspected = True

    async def _watch_topic(self) -> None:
        await wait_for_deletion(self.incarnation)
        self.fail(TopicDeleted(topic=str(self.topic)))

    def fail(self, error: BaseException) -> None:
        """Stop, and tell the producer why."""
        client_error = known_error(error)
        if not self._is_stopped:
            self.stop()
            self._on_end(client_error)

    def stop(self) -> None:
        """Discard the waiting batches and respond no more. Those in the appender may still be stored."""
        self._is_stopped = True

    async def finish(self) -> None:
        """Delete the producer's sequence ids if they expire on close, and no batch is in flight.

        Call this only if no batch of the producer can arrive again, because a duplicate would then be stored.
        """
        if self._is_open and self.expiry == "close" and not self._in_flight:
            await node.call(
                appends.close_producer,
                incarnation=self.incarnation,
                producer=self.producer,
                role=self.subject.role,
            )

    async def release(self) -> None:
        self.stop()
        self._memory.release()
        await super().release()

    def _build_append(self, storing: Sequence[Accepted], on_done: Callable[[Outcome], None]) -> PendingAppend:
        request = self._build_request(storing)
        return PendingAppend(self.topic, request, on_done, self._memory.caller, self._memory.count_uploads)

    def _build_request(self, storing: Sequence[Accepted]) -> AppendRequest:
        batches = [self._with_transaction(accepted) for accepted in storing]
        return AppendRequest(
            self.incarnation,
            batches,
            self.producer,
            self.expiry,
            self.subject.role,
            self.lease_id,
            self.may_omit_version,
            self.subject.mapped_roles,
        )

    def _with_transaction(self, accepted: Accepted) -> NewBatch:
        transaction_id = accepted.publish.transaction_id
        if not transaction_id:
            return accepted.batch

        transaction = transactions.build_reference(self.subject, uuid.UUID(bytes=transaction_id))
        return msgspec.structs.replace(accepted.batch, transaction=transaction)


class AtomicProducerSession(BaseProducerSession):
    """Stores batches for several segments at once. The adapter keeps the order by awaiting each call."""

    may_omit_version = True  # Pulsar accepts such bytes, and its clients send dead letters that way.

    def count_queued(self, size_bytes: int) -> None:
        """Add to the memory that the adapter holds for unanswered messages. A negative size frees it."""
        self.queued_bytes += size_bytes
        if not self._is_stopped:
            self._memory.resize(self.queued_bytes)

    async def wait_for_memory(self) -> None:
        """Wait until the adapter may queue more. Its protocol cannot refuse a message and keep the order."""
        pool = memory.uploads if self._memory.is_uploading else memory.appends
        await pool.wait_for_room()

    async def wait_for_room(self) -> tuple[int, int]:
        """Wait for the rate limits. Return the messages and bytes at which the next `store` should end."""
        if not self._throttle.is_open:
            await self._throttle.wait()
        messages, size_bytes = self._throttle.measure_room()
        return messages, min(size_bytes, MAX_REQUEST_BYTES)

    async def store(self, batches: Sequence[Accepted]) -> list[AppendResult]:
        """Store all batches or none, and return a result for each. Raises any error of an append."""
        await self.inspect(batches)
        messages = sum(accepted.batch.header.count for accepted in batches)
        size_bytes = sum(len(accepted.publish.batch) for accepted in batches)
        self._throttle.spend(messages, size_bytes)

        done: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        node.appender.submit([self._build_append(batches, done.set_result)])
        # The appender sets the result even if this call is cancelled, so the future must not be cancelled.
        outcome = await asyncio.shield(done)
        if isinstance(outcome, Exception):
            raise known_error(outcome)

        dependents.writes.note(self.incarnation, self.subject)
        for accepted, result in zip(batches, outcome, strict=True):
            if not result.duplicate:
                sampler.count_in(
                    self.topic, self.incarnation, accepted.publish, accepted.batch.header, self.load_source
                )
        return outcome


class ProducerSession(BaseProducerSession):
    """Stores a producer's batches in order. Each gets one response, unless the session has stopped."""

    def __init__(self, responder: Responder, subject: Subject, topic: TopicName) -> None:
        super().__init__(responder.end_producer, subject, topic)
        self._responder = responder
        self.permits = int(settings.SCALABLE_PRODUCE_PERMITS)

        self._streams: dict[int, SegmentStream] = {}
        """The streams that have batches or are broken, by segment id."""
        self._changed: dict[int, SegmentStream] = {}
        """The streams that `_submit` must look at, because they have got a batch or an outcome."""
        self._is_throttled = False
        """Whether `_submit_in_turns` is running, which then submits all requests."""
        self._uncounted: list[Accepted] = []
        """The stored batches that the load statistics do not have yet."""

    def publish(self, batches: Sequence[Accepted | Invalid]) -> None:
        """Queue results of `validate_all` for their segments. Raises PermitsExceeded."""
        if self._in_flight + len(batches) > self.permits:
            raise PermitsExceeded(limit=self.permits)
        self._in_flight += len(batches)

        if self._memory.is_uploading and not memory.uploads.has_room(self._memory.caller):
            error = refuse_upload(self._memory.caller)
            # The memory for uploads to Pulsar is full. The batches drop their payloads at once, but are
            # rejected in their turn, so that the responses stay in order.
            batches = [Invalid(msgspec.structs.replace(batch.publish, batch=b""), error) for batch in batches]

        for validated in batches:
            publish = validated.publish
            stream = self._stream(publish.segment_id)
            stream.pending.append(validated)
            self._changed[publish.segment_id] = stream
            self.queued_bytes += len(publish.batch)

        self._advance()

    def _count_queued(self) -> None:
        """Make the session's memory reservation match the batches that are in flight."""
        if not self._is_stopped:
            self._memory.resize(self.queued_bytes + self._in_flight * BATCH_MEMORY_BYTES)

    def _stream(self, segment_id: int) -> SegmentStream:
        stream = self._streams.get(segment_id)
        if stream is None:
            if len(self._streams) >= MAX_STREAMS:
                self._evict_oldest()
            stream = self._streams[segment_id] = SegmentStream(segment_id)
        return stream

    def _evict_oldest(self) -> None:
        """Forget the oldest idle stream. Otherwise each sealed segment would leave a broken one forever."""
        for segment_id, stream in self._streams.items():
            if not stream.storing and segment_id not in self._changed:
                del self._streams[segment_id]
                return

    def _advance(self) -> None:
        """Submit the changed streams now as far as the rate limits allow, and leave the rest to a task.

        A batch that waits keeps its permit, which is what slows the producer down.
        """
        if self._is_stopped:
            return

        if not self._is_throttled and self._throttle.is_open:
            self._submit()
        else:
            self._count_queued()

        if self._changed and not self._is_throttled:
            self._is_throttled = True
            self.spawn(self._submit_in_turns())

    async def _submit_in_turns(self) -> None:
        while self._changed and not self._is_stopped:
            await self._throttle.wait()
            if not self._is_stopped:
                self._submit()
        self._is_throttled = False

    def _submit(self) -> None:
        """Give the appender the next request of each changed stream.

        The streams for which the rate limits have no room stay in `_changed`.
        """
        max_messages, max_bytes = self._throttle.measure_room()
        requests = []
        messages = size_bytes = 0
        for stream in list(self._changed.values()):
            if messages >= max_messages or size_bytes >= max_bytes:
                break

            del self._changed[stream.segment_id]
            if stream.storing:  # The outcome of that request marks the stream as changed again.
                continue

            self._reject_leading(stream)
            if stream.pending:
                room_bytes = min(max_bytes - size_bytes, MAX_REQUEST_BYTES)
                request_messages, request_bytes = stream.start_request(max_messages - messages, room_bytes)
                messages += request_messages
                size_bytes += request_bytes
                requests.append(self._build_append(stream.storing, partial(self._on_outcome, stream)))
            elif stream.broken_by is None:
                # The stream is empty. Only a broken one must be remembered, to reject later batches.
                del self._streams[stream.segment_id]

        self._count_queued()
        if requests and not self._is_stopped:
            self._throttle.spend(messages, size_bytes)
            node.appender.submit(requests)

    def _reject_leading(self, stream: SegmentStream) -> None:
        """Reject a stream's pending batches until the first one can be stored.

        An invalid batch breaks the stream. A valid batch with the restart flag repairs it.
        """
        while stream.pending:
            next_batch = stream.pending[0]
            if stream.broken_by is not None and not next_batch.publish.restart:
                error = StreamBroken(
                    producer=self.producer, segment_id=stream.segment_id, problem=stream.broken_by
                )
                self._reject(next_batch.publish, error)
            elif isinstance(next_batch, Invalid):
                self._break(stream, next_batch.publish, next_batch.error)
            else:
                stream.broken_by = None
                return
            stream.pending.popleft()

    def _on_outcome(self, stream: SegmentStream, outcome: Outcome) -> None:
        """Respond to the batches of a request that the appender has finished, and schedule the next."""
        batches, stream.storing = stream.storing, []
        if isinstance(outcome, list):
            for accepted, result in zip(batches, outcome, strict=True):
                self._confirm(accepted, result)
        elif _may_affect_only_some(outcome, batches):
            # Store the batches again one by one, to find out which of them the error is about.
            stream.pending.extendleft(reversed(batches))
            stream.retry_singly = len(batches)
        else:
            # The first batch gets the error. The others are then rejected, because the stream is broken.
            stream.pending.extendleft(reversed(batches[1:]))
            self._break(stream, batches[0].publish, known_error(outcome))
        self._count_queued()

        if stream.pending:
            # If a stream has changed already, a call of `_advance` or `_submit_in_turns` is still to come.
            # One call thus covers all outcomes of a commit.
            if not self._changed:
                asyncio.get_running_loop().call_soon(self._advance)
            self._changed[stream.segment_id] = stream
        elif stream.broken_by is None:
            del self._streams[stream.segment_id]

    def _confirm(self, accepted: Accepted, result: AppendResult) -> None:
        """Send the receipt of a stored batch, and count the batch for the load statistics a little later."""
        self._free_permit(accepted.publish)
        if not self._is_stopped:
            self._responder.confirm(accepted.publish, result)

        if not result.duplicate:
            if not self._uncounted:
                # The adapter gets two iterations of the loop to build and send its receipts first.
                loop = asyncio.get_running_loop()
                loop.call_soon(loop.call_soon, self._count_stored)
            self._uncounted.append(accepted)

    def _count_stored(self) -> None:
        dependents.writes.note(self.incarnation, self.subject)
        stored_batches, self._uncounted = self._uncounted, []
        for accepted in stored_batches:
            sampler.count_in(
                self.topic, self.incarnation, accepted.publish, accepted.batch.header, self.load_source
            )

    def _break(self, stream: SegmentStream, publish: Publish, error: ScalableError) -> None:
        stream.broken_by = error.code
        self._reject(publish, error)
        if isinstance(error, TopicDeleted):
            self.fail(error)

    def _reject(self, publish: Publish, error: ScalableError) -> None:
        self._free_permit(publish)
        if not self._is_stopped:
            self._responder.reject(publish, error)

    def _free_permit(self, publish: Publish) -> None:
        self._in_flight -= 1
        self.queued_bytes -= len(publish.batch)


def _may_affect_only_some(error: Exception, batches: Sequence[Accepted]) -> bool:
    """Return whether some batches of a failed request might be stored without the others."""
    if isinstance(error, TRANSACTION_ERRORS):
        return len({accepted.publish.transaction_id for accepted in batches}) > 1
    return len(batches) > 1 and isinstance(error, BATCH_ERRORS)


async def validate_all(batches: list[Publish]) -> list[Accepted | Invalid]:
    """Validate the batches of a frame, and let other tenants run between them."""
    await memory.appends.wait_for_room()

    validated = []
    pacer = fairness.BatchPacer()
    for publish in batches:
        size_bytes = peek_uncompressed_bytes(publish.batch)
        await pacer.admit(size_bytes)
        validated.append(await decoding.run(partial(validate, publish), size_bytes=size_bytes))
    return validated


def validate(publish: Publish) -> Accepted | Invalid:
    """Check a batch's encoding and size. An invalid batch is returned with its error, which is not raised."""
    limit_bytes = settings.SCALABLE_MAX_MESSAGE_BYTES
    try:
        header = validate_batch(
            publish.batch, max_message_bytes=limit_bytes, max_batch_bytes=limit_bytes + BATCH_OVERHEAD_BYTES
        )
    except ScalableError as error:
        error.__traceback__ = error.__cause__ = error.__context__ = None  # They hold the decompressed batch.
        return Invalid(publish, error)

    # `parts` is the producer's histogram of the batch's records by hash, for the load statistics.
    if publish.parts is not None and sum(publish.parts) != header.count:
        problem = f"its part counts add up to {sum(publish.parts)} records, not {header.count}"
        return Invalid(publish, BatchInvalid(problem=problem))
    return Accepted(publish, NewBatch(publish.segment_id, publish.batch, header))
