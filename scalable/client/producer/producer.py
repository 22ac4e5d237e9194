"""The asyncio producer."""

from __future__ import annotations

import asyncio
import time
import uuid
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import islice
from math import inf
from types import TracebackType
from typing import Any, Literal, get_args

import msgspec

from scalable.client._utils import Yielder, require_new, time_limit
from scalable.client.connection import (
    Backoff,
    Connection,
    ConnectionLost,
    ServiceAddress,
    Urls,
    error_from_frame,
    logger,
    open_connection,
    race,
    run_with_retries,
)
from scalable.client.credentials import Token
from scalable.client.errors import SendTimeout
from scalable.client.fork import current_process
from scalable.client.history import ObservedHistory
from scalable.client.producer.accumulator import NO_SPACE_CODES, MessageAccumulator, SendResult
from scalable.client.producer.batches import Batch, BatchLimits, Entry, MessageId, sub_block_starts
from scalable.client.producer.memory_limit import MemoryLimiter
from scalable.client.producer.shutdown import FLUSH_SECONDS, OpenProducer, describe_unconfirmed, exit_flusher
from scalable.client.producer.validation import (
    MessageLimits,
    SequenceValidator,
    make_entry,
    parse_codec,
    require_no_inherited_sequence,
)
from scalable.client.serializers import Serializer, serialize, validate_serializer
from scalable.client.watch.topology import AsyncTopologyWatch, Topology, with_successors
from scalable.domain.errors import (
    DiskFull,
    PermitsExceeded,
    QuotaExceeded,
    TopicDeleted,
    TopicNotFound,
    error_from_json,
)
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.wire.frames import (
    PARTS,
    PROTOCOL_VERSION,
    ErrorFrame,
    Hello,
    Publish,
    Receipt,
    Receipts,
    SegmentFrame,
    SendError,
    count_parts,
    encode_publish,
)
from scalable.wire.records.batch import NO_SEQUENCE, encode_batch

DEFAULT_MAX_PENDING_BYTES = 32 * 1024 * 1024
DEFAULT_MAX_PENDING_MESSAGES = 50_000
DEFAULT_SEND_TIMEOUT_SECONDS = 60.0
"""Longer than the 40 seconds in which a dead connection is detected, so that a send survives a failover."""
EXPIRY_INTERVAL_SECONDS = 1.0


class AsyncProducer:
    """Publishes messages to a topic.

    This is the asyncio version of `Producer`, which documents the arguments. Connect with `async with` or
    `start()`.
    """

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        token: Token | None = None,
        *,
        serializer: Serializer | None = None,
        name: str | None = None,
        limits: BatchLimits | None = None,
        max_pending_bytes: int = DEFAULT_MAX_PENDING_BYTES,
        max_pending_messages: int = DEFAULT_MAX_PENDING_MESSAGES,
        compression: Literal["none", "zstd"] = "none",
        deduplication_expiry: DeduplicationExpiry | None = None,
        send_timeout_seconds: float | None = DEFAULT_SEND_TIMEOUT_SECONDS,
    ) -> None:
        if send_timeout_seconds is not None and not send_timeout_seconds > 0:
            raise ValueError(f"send_timeout_seconds must be positive or None, got {send_timeout_seconds}.")
        self.topic = TopicName.resolve(topic)
        self._address = ServiceAddress(url, token)
        self._serializer = validate_serializer(serializer)
        self._expiry: DeduplicationExpiry = deduplication_expiry or ("idle" if name else "close")
        if self._expiry not in get_args(DeduplicationExpiry):
            raise ValueError(
                f"deduplication_expiry must be 'close', 'idle' or 'never', not {self._expiry!r}."
            )
        self._history = ObservedHistory()
        self._left_batches_in_flight = False
        self._codec = parse_codec(compression)
        self._send_timeout_seconds = send_timeout_seconds
        self._batch_limits = limits or BatchLimits()
        self._max_pending_bytes, self._max_pending_messages = max_pending_bytes, max_pending_messages
        self._configured_name = name
        self._inherited: list[object] = []
        self._needs_start = False
        self._reset(name)

    def _reset(self, name: str | None) -> None:
        """Create the identity and state that belong to one process."""
        self.name = name or f"producer-{uuid.uuid4().hex[:12]}"
        self._process = current_process()
        self._starting = asyncio.Lock()
        self._sequences = SequenceValidator()
        self._accumulator = MessageAccumulator(self._batch_limits, producer=self.name)
        self._memory = MemoryLimiter(
            max_bytes=self._max_pending_bytes, max_messages=self._max_pending_messages
        )
        self._watch = AsyncTopologyWatch(self._address, self.topic, client=self.name, on_change=self._reroute)
        self._routes: Topology | None = None
        self._wake = asyncio.Event()
        self._backoff = Backoff()
        self._pending: dict[Entry, None] = {}
        self._delivered = asyncio.Event()
        self._limits = MessageLimits(0, 0)
        self._last_sequence = NO_SEQUENCE
        self._yielder = Yielder()
        self._task: asyncio.Task[None] | None = None
        self._welcomed: asyncio.Future[None] | None = None
        self._closing = self._stopping = self._abandoned = False
        self._failure: Exception | None = None
        self._rejection: Exception | None = None
        self._rejection_reported = True
        self._closed_error = ConnectionLost(1000, "the producer was closed")

    @property
    def topology(self) -> Topology | None:
        """The layout currently used to route messages."""
        return self._routes

    @property
    def pending_messages(self) -> int:
        """The number of messages that the server has not confirmed yet."""
        self._detach_from_parent()
        return self._memory.used_messages

    @property
    def pending_bytes(self) -> int:
        """The estimated memory used by unconfirmed messages."""
        self._detach_from_parent()
        return self._memory.used_bytes

    @property
    def last_sequence(self) -> int:
        """The highest sequence id stored under this name when the producer started, or -1.

        See `Producer.last_sequence`.
        """
        return self._last_sequence

    def checkpoint(self) -> Checkpoint:
        """Return a checkpoint that covers the confirmed batches. See `Producer.checkpoint`."""
        return self._history.checkpoint()

    # Lifecycle

    async def start(self, timeout_seconds: float = 30.0) -> None:
        """Fetch the topic's layout and connect.

        Args:
            timeout_seconds: How long to keep trying to connect.

        Raises:
            TopicNotFound: The topic does not exist.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
            RuntimeError: The producer was already started.
        """
        self._detach_from_parent()
        require_new("producer", started=self._task is not None, ended=self._closing)
        await self._watch.start(timeout_seconds)
        self._welcomed = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(), name=f"producer {self.name}")
        try:
            async with self._backoff.within(timeout_seconds):
                await asyncio.shield(self._welcomed)
        except BaseException:
            await self._stop()
            raise
        self._needs_start = False
        loop = asyncio.get_running_loop()
        exit_flusher.get().add(self, OpenProducer(self._label, loop, self._send_now, self._count_pending))

    def _detach_from_parent(self) -> None:
        """In a forked child, become a new, unnamed producer without the parent's pending messages."""
        if self._process != current_process():
            started, closing = self._needs_start or self._task is not None, self._closing
            self._inherited.append(dict(vars(self)))  # The parent's tasks must not be finalized here.
            self._reset(None)
            self._expiry = "close"
            self._needs_start, self._closing = started and not closing, closing

    async def _start_in_child(self) -> None:
        async with self._starting:
            if self._needs_start and not self._closing:
                await self.start()

    async def __aenter__(self) -> AsyncProducer:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            await self.close()
        else:
            with suppress(Exception):  # Keep the application's exception. Unconfirmed messages are logged.
                await self.close(FLUSH_SECONDS)

    async def close(self, timeout_seconds: float = 60.0) -> None:
        """Flush pending messages and disconnect. See `Producer.close`."""
        self._detach_from_parent()
        self._closing = True
        try:
            await self.flush(timeout_seconds)
        except ConnectionLost as error:
            if error is not self._closed_error or self._abandoned:
                raise
        finally:
            await self._stop()

    async def _stop(self) -> None:
        self._closing = self._stopping = True
        try:
            if self._task is not None:
                self._task.cancel()
                await asyncio.gather(self._task, return_exceptions=True)
            await self._watch.close()
        finally:
            self._fail(self._closed_error)

    # Sending

    async def send(
        self,
        key: str | None,
        value: Any,
        *,
        properties: Mapping[str, str] | None = None,
        event_time_ms: int = 0,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
    ) -> MessageId:
        """Publish a message and wait until it is stored durably. See `Producer.send`."""
        delivered = await self.submit(
            key,
            value,
            properties=properties,
            event_time_ms=event_time_ms,
            sequence=sequence,
            deliver_at=deliver_at,
            deliver_after=deliver_after,
        )
        try:
            return await delivered
        except (QuotaExceeded, DiskFull):
            self._rejection_reported = True
            raise

    async def submit(
        self,
        key: str | None,
        value: Any,
        *,
        properties: Mapping[str, str] | None = None,
        event_time_ms: int = 0,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
    ) -> asyncio.Future[MessageId]:
        """Queue a message without waiting for it to be stored. See `Producer.submit`."""
        self._detach_from_parent()
        if self._inherited:
            require_no_inherited_sequence(self._configured_name, sequence)
            await self._start_in_child()
        self._require_open()
        self._report_rejection()
        earlier_rejection = self._rejection
        self._sequences.check(sequence)
        handle: asyncio.Future[MessageId] = asyncio.get_running_loop().create_future()
        entry = make_entry(
            key,
            serialize(value, self._serializer),
            handle=handle,
            limits=self._limits,
            properties=properties,
            event_time_ms=event_time_ms,
            sequence=sequence,
            deliver_at=deliver_at,
            deliver_after=deliver_after,
        )
        with self._sequences.using(sequence):
            try:
                await self._memory.acquire(entry.size, self._send_timeout_seconds)
            except TimeoutError:
                raise self._timeout("The buffer stayed full, so this message was not sent") from None
            if self._rejection is not earlier_rejection:  # The rejected messages freed this buffer space.
                self._memory.release(entry.size)
                self._report_rejection(again=True)
        entry.added_at = _now()
        self._pending[entry] = None
        self._accumulator.add(entry)
        self._wake.set()
        await self._yielder.yield_if_due()
        if exit_flusher.get().exiting:
            await self.flush(FLUSH_SECONDS)
        return handle

    def _report_rejection(self, *, again: bool = False) -> None:
        """Raise the latest QuotaExceeded or DiskFull once, so that the caller cannot overlook a gap."""
        if self._rejection is not None and (again or not self._rejection_reported):
            self._rejection_reported = True
            raise self._rejection

    def _require_open(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closing or self._task is None:
            raise RuntimeError("The producer is not open. Send only between start() and close().")

    async def flush(self, timeout_seconds: float | None = None) -> None:
        """Wait until every message submitted so far is stored or rejected. See `Producer.flush`."""
        self._detach_from_parent()
        last = next(reversed(self._pending), None)
        self._send_now()
        try:
            async with time_limit(self._send_timeout_seconds if timeout_seconds is None else timeout_seconds):
                while last is not None and self._has_pending_up_to(last) and self._failure is None:
                    await self._delivered.wait()
        except TimeoutError:
            raise self._timeout("The flush timed out") from None
        if self._failure is not None:
            raise self._failure
        self._report_rejection()

    def _send_now(self) -> None:
        self._accumulator.flush(_now())
        self._wake.set()

    def _count_pending(self, until: float) -> int:
        return bisect_right(list(self._pending), until, key=lambda entry: entry.added_at)

    @property
    def _label(self) -> str:
        return f"Producer {self.name} on {self.topic}"

    def _timeout(self, problem: str) -> SendTimeout:
        count = len(self._pending)
        cause = self._backoff.last_error or "Check that the server is reachable and not overloaded."
        return SendTimeout(f"{problem}. {describe_unconfirmed(self._label, count)}. {cause}", count)

    async def _expire_futures(self) -> None:
        """Fail overdue futures. Their messages stay queued, so that no key has a gap."""
        timeout_seconds = self._send_timeout_seconds or inf
        while True:
            await asyncio.sleep(min(EXPIRY_INTERVAL_SECONDS, timeout_seconds / 4))
            for entry in islice(self._pending, self._count_pending(_now() - timeout_seconds)):
                if not entry.handle.done():
                    entry.handle.set_exception(self._timeout(f"No receipt arrived in {timeout_seconds} s"))
                    entry.handle.exception()  # `close` reports it, so asyncio need not log it per message.

    def _has_pending_up_to(self, last: Entry) -> bool:
        """Return whether `last` or any earlier entry is still pending."""
        oldest = next(iter(self._pending), None)
        return oldest is not None and oldest.added_at <= last.added_at

    # Connection

    async def _run(self) -> None:
        try:
            await race(self._serve(), self._expire_futures())
        except asyncio.CancelledError:
            if not self._stopping:
                await self._flush_after_cancellation()
            raise

    async def _flush_after_cancellation(self) -> None:
        """Reconnect and flush. When it ends, `asyncio.run` cancels all tasks and then waits for them."""
        try:
            if self._pending:
                with suppress(Exception):  # `_fail` reports the unconfirmed messages.
                    async with time_limit(FLUSH_SECONDS):
                        await self._watch.close()
                        await self._watch.start()
                        await race(self._serve(), self.flush(FLUSH_SECONDS))
        finally:
            self._fail(self._closed_error)
            await self._watch.close()

    async def _serve(self) -> None:
        try:
            await run_with_retries(self._session, backoff=self._backoff, label=f"producer {self.name}")
        except TopicNotFound as error:
            known = self._welcomed is not None and self._welcomed.done()
            self._fail(TopicDeleted(topic=str(self.topic)) if known else error)
        except Exception as error:
            self._fail(error)

    async def _session(self) -> None:
        known = self._watch.current
        incarnation = None if known is None else known.incarnation
        hello = Hello(
            protocol=PROTOCOL_VERSION,
            client="python",
            producer=self.name,
            incarnation=incarnation,
            deduplication_expiry=self._expiry,
        )
        connection = await open_connection(
            self._address, "produce", self.topic, hello=hello, history=self._history
        )
        try:
            self._on_welcome(connection)
            await race(
                self._send_batches(connection),
                self._receive_responses(connection),
                self._propagate_watch_failure(),
            )
        finally:
            # A stalled node may still store such a batch. The server must then recognize it as a duplicate.
            self._left_batches_in_flight |= self._accumulator.in_flight_count > 0
            self._accumulator.on_connection_lost()
            await connection.close(
                final=self._closing and not self._pending and not self._left_batches_in_flight
            )

    def _on_welcome(self, connection: Connection) -> None:
        welcome = connection.welcome
        self._limits = MessageLimits(welcome.max_message_bytes, welcome.max_frame_bytes)
        self._accumulator.limit_batch_size(welcome.max_message_bytes)
        if self._welcomed is not None and not self._welcomed.done():
            self._last_sequence = welcome.last_sequence
            self._accumulator.resume_after(welcome.last_sequence)
            self._welcomed.set_result(None)
        self._accumulator.check_name_conflict(welcome.last_sequence)
        self._backoff.reset()

    async def _propagate_watch_failure(self) -> None:
        """Raise when the topology watch fails, since routing depends on it."""
        await self._watch.wait_for(lambda _: False, None)

    async def _send_batches(self, connection: Connection) -> None:
        permits = connection.welcome.permits
        while True:
            self._wake.clear()
            batch = self._accumulator.take(_now(), permits)
            if batch is None:
                await self._wait_for_work(permits)
            else:
                await connection.send_data(self._encode(batch))

    async def _wait_for_work(self, permits: int) -> None:
        now = _now()
        due = self._accumulator.next_due(now) if self._accumulator.in_flight_count < permits else None
        wait_seconds = None if due is None else max(0.0, due - now)
        with suppress(TimeoutError):
            async with time_limit(wait_seconds):
                await self._wake.wait()

    def _encode(self, batch: Batch) -> bytes:
        data = encode_batch(
            [entry.record() for entry in batch.entries],
            published_at_ms=time.time_ns() // 1_000_000,
            codec=self._codec,
            bucket_starts=self._bucket_starts(batch),
            keyless_hash=batch.keyless_hash,
            deliver_at_ms=batch.deliver_at_ms,
        )
        parts = self._count_by_part(batch)
        return encode_publish(Publish(batch.request_id, batch.segment_id, batch.restart, data, parts))

    def _find_segment(self, batch: Batch) -> SegmentFrame | None:
        return None if self._routes is None else self._routes.segments.get(batch.segment_id)

    def _bucket_starts(self, batch: Batch) -> Sequence[int]:
        segment = self._find_segment(batch)
        return () if segment is None else sub_block_starts(segment.entryBucketSplits, len(batch.entries))

    def _count_by_part(self, batch: Batch) -> tuple[int, ...] | None:
        """Count a batch's messages per 1/32 of the segment's range, spreading keyless ones evenly."""
        segment = self._find_segment(batch)
        if segment is None:
            return None
        hash_range = HashRange(segment.start, segment.end)
        if batch.keyless_hash is None:
            return count_parts(hash_range, [entry.hash16 for entry in batch.entries])
        per_part, remainder = divmod(len(batch.entries), PARTS)
        return tuple(per_part + (part < remainder) for part in range(PARTS))

    async def _receive_responses(self, connection: Connection) -> None:
        while True:
            frame = await connection.receive()
            if isinstance(frame, Receipts):
                for receipt in frame.receipts:
                    self._complete(self._on_receipt(receipt))
            elif isinstance(frame, SendError):
                self._complete(self._on_send_error(frame))
            elif isinstance(frame, ErrorFrame):
                # If the error is fatal, the server closes the socket next.
                logger.warning("producer %s: %s", self.name, error_from_frame(frame))

    def _on_receipt(self, frame: Receipt) -> list[SendResult]:
        return self._accumulator.on_receipt(
            frame.segment_id, frame.request_id, frame.base_offset, duplicate=frame.duplicate
        )

    def _on_send_error(self, frame: SendError) -> list[SendResult]:
        body = {"code": frame.code, "reason": frame.reason, "fields": frame.fields, "hint": frame.hint}
        if frame.code == PermitsExceeded.code:
            raise error_from_json(body)
        completed = self._accumulator.on_send_error(
            frame.segment_id, frame.request_id, frame.code, body, _now()
        )
        if rejected := sum(isinstance(outcome.result, Exception) for outcome in completed):
            logger.warning("%s could not store %d messages: %s", self._label, rejected, frame.reason)
        if completed and frame.code in NO_SPACE_CODES:
            self._rejection, self._rejection_reported = error_from_json(body), False
            self._sequences.rewind(min(outcome.entry.sequence for outcome in completed))
        if frame.fields.get("successors"):
            self._route_to_successors(frame.fields)
        return completed

    def _route_to_successors(self, fields: Mapping[str, Any]) -> None:
        """Route to the successors named in a send error, without waiting for the watch."""
        successors = msgspec.convert(fields["successors"], list[SegmentFrame])
        updated = with_successors(self._routes, fields["epoch"], successors) if self._routes else None
        if updated is not None:
            self._reroute(updated)

    def _reroute(self, topology: Topology) -> None:
        """Apply a layout, unless a send error has already supplied a newer one."""
        if self._routes is None or topology.epoch >= self._routes.epoch:
            self._routes = topology
            self._accumulator.set_topology(topology)
            self._wake.set()

    # Results

    def _complete(self, outcomes: list[SendResult]) -> None:
        for completed in outcomes:
            self._finish(completed.entry, completed.result)
        self._wake.set()
        self._delivered.set()
        self._delivered = asyncio.Event()

    def _finish(self, entry: Entry, result: MessageId | Exception) -> None:
        del self._pending[entry]
        self._memory.release(entry.size)
        future: asyncio.Future[MessageId] = entry.handle
        if future.done():
            return
        if isinstance(result, MessageId):
            future.set_result(result)
        else:
            future.set_exception(result)
            future.exception()  # The producer logs the failure, so asyncio need not log it per message.

    def _fail(self, error: Exception) -> None:
        """Stop permanently and fail all pending messages with `error`."""
        if self._failure is None:
            self._failure = error
            if not isinstance(error, ConnectionLost):
                logger.error("Producer %s failed: %s", self.name, error)
        if self._welcomed is not None and not self._welcomed.done():
            self._welcomed.set_exception(error)
            self._welcomed.exception()
        self._memory.fail(error)
        pending = self._accumulator.drain()
        if pending:
            logger.error("%s. %s", describe_unconfirmed(self._label, len(pending)), error)
        exit_flusher.get().remove(self)
        self._abandoned = self._abandoned or bool(pending)
        self._complete([SendResult(entry, error) for entry in pending])


def _now() -> float:
    return time.monotonic()
