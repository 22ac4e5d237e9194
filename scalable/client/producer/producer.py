"""The asyncio producer.

A message is validated and becomes an *entry*. It waits in the `SendBuffer`, which limits memory and delivers
the result to the call's *handle* (a future or `BatchResults`). The `MessageAccumulator` batches the entries
by segment, and the `Sender` sends the batches. See docs/design/storage.md#producers.
"""

import asyncio
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from math import inf
from time import monotonic
from types import TracebackType
from typing import Any, Generic, Literal, Self, get_args

from scalable.client._utils import Yielder, require_new
from scalable.client.cancellation import finish, spawn_client
from scalable.client.connection import Backoff, logger, race, run_with_retries
from scalable.client.credentials import Token, mask
from scalable.client.errors import SendTimeout
from scalable.client.fork import current_process
from scalable.client.history import ObservedHistory
from scalable.client.home_loop import HomeLoop
from scalable.client.interrupts import is_interrupt, suppress_errors
from scalable.client.names import resolve_topic
from scalable.client.nodes import ConnectionLost, ServiceAddress, Urls
from scalable.client.producer.accumulator import BLOCKED_ERRORS, MessageAccumulator
from scalable.client.producer.batches import BatchLimits, Entry, MessageId, Run, Submitted
from scalable.client.producer.buffer import BatchResults, SendBuffer
from scalable.client.producer.receipts import AsyncBatchReceipt, AsyncReceipt
from scalable.client.producer.sender import Sender
from scalable.client.producer.sequences import INVALID_MESSAGE_ERRORS
from scalable.client.producer.shutdown import FLUSH_SECONDS, OpenProducer, describe_unconfirmed, exit_flusher
from scalable.client.producer.tracing import trace_send
from scalable.client.producer.validation import (
    OutgoingMessages,
    make_entry,
    make_submitted,
    parse_codec,
    require_no_inherited_sequence,
    require_unused_sequence,
)
from scalable.client.serializers import SentT, Serializer, TypedSerializer, validate_serializer
from scalable.client.tracing import find_tracer
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.client.watch import Topology
from scalable.domain.errors import (
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.schemas import Schema
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.wire import frames

DEFAULT_MAX_PENDING_BYTES = 32 * 1024 * 1024
DEFAULT_MAX_PENDING_MESSAGES = 50_000
DEFAULT_SEND_TIMEOUT_SECONDS = 60.0
"""Longer than it takes to replace a dead connection, so that a send survives a failover."""
EXPIRY_INTERVAL_SECONDS = 1.0


class AsyncProducer(Generic[SentT]):
    """Publishes messages to a topic.

    This is the asyncio version of `Producer`, which documents the arguments. Connect with `async with` or
    `start()`.

    Example:
        ```python
        async with AsyncProducer(topic="orders", serializer=JSON) as producer:
            await producer.send("ada", {"cents": 500})
        ```
    """

    _guards_name = True
    """Whether to fail when another producer with this name has used an explicit sequence id."""

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[SentT] | None = None,
        name: str | None = None,
        limits: BatchLimits | None = None,
        max_pending_bytes: int = DEFAULT_MAX_PENDING_BYTES,
        max_pending_messages: int = DEFAULT_MAX_PENDING_MESSAGES,
        compression: Literal["none", "zstd"] = "none",
        deduplication_expiry: DeduplicationExpiry | None = None,
        send_timeout_seconds: float | None = DEFAULT_SEND_TIMEOUT_SECONDS,
    ) -> None:
        token = mask(token)
        if send_timeout_seconds is not None and not send_timeout_seconds > 0:
            raise ValueError(f"send_timeout_seconds must be positive or None, got {send_timeout_seconds}.")

        self.topic = resolve_topic(topic)
        """The full name of the topic, as a `TopicName`."""
        self._address = ServiceAddress(url, token)
        self._serializer = validate_serializer(serializer)

        self._expiry: DeduplicationExpiry = deduplication_expiry or ("idle" if name else "close")
        if self._expiry not in get_args(DeduplicationExpiry):
            raise ValueError(
                f"deduplication_expiry must be 'close', 'idle' or 'never', not {self._expiry!r}."
            )

        self._history = ObservedHistory()
        self._codec = parse_codec(compression)
        self._send_timeout_seconds = send_timeout_seconds
        self._batch_limits = limits or BatchLimits()
        self._max_pending_bytes = max_pending_bytes
        self._max_pending_messages = max_pending_messages

        self._configured_name = name
        self._inherited: list[object] = []
        """In a forked child, the parent's state. It is never used, only kept from being finalized."""
        self._needs_start = False
        """Whether a forked child has yet to connect, which it does on first use."""
        self._reset(name)

    def _reset(self, name: str | None) -> None:
        """Create the identity and state that belong to one process."""
        self.name = name or f"producer-{uuid.uuid4().hex[:12]}"
        self._process = current_process()
        self._home_loop = HomeLoop("producer")
        self._starting = asyncio.Lock()
        self._exit_flusher = exit_flusher.get()

        self._accumulator = MessageAccumulator(
            self._batch_limits, producer=self.name, guards_name=self._guards_name
        )
        self._buffer = SendBuffer(
            self._accumulate, max_bytes=self._max_pending_bytes, max_messages=self._max_pending_messages
        )

        request = frames.OpenProducer(
            producer_id=0,
            topic=str(self.topic),
            producer=validate_part(self.name, "producer"),
            deduplication_expiry=self._expiry,
        )
        self._sender = Sender(
            self._address,
            request,
            self._accumulator,
            self._buffer,
            codec=self._codec,
            history=self._history,
            on_ready=self._on_ready,
        )

        self._backoff = Backoff()
        self._needs_version = isinstance(self._serializer, TypedSerializer)
        """Whether the serializer's schema has yet to be registered."""
        self._yielder = Yielder()
        self._task: asyncio.Task[None] | None = None
        self._welcomed: asyncio.Future[None] | None = None
        """Resolved when the first layout arrives."""

        self._closing = False
        """Whether the producer refuses new messages. It may still be flushing."""
        self._abandoned = False
        """Whether the producer has ended with unconfirmed messages."""
        self._closed_error = ConnectionLost(1000, "the producer was closed")

    @property
    def topology(self) -> Topology | None:
        """The layout currently used to route messages."""
        return self._sender.routes

    @property
    def stopped(self) -> bool:
        """Whether the producer has failed permanently or was closed. See `Producer.stopped`."""
        self._detach_from_parent()
        return self._closing or self._buffer.failure is not None

    @property
    def pending_messages(self) -> int:
        """The number of messages that the server has not confirmed yet."""
        self._detach_from_parent()
        return self._buffer.used_messages

    @property
    def pending_bytes(self) -> int:
        """The estimated memory used by unconfirmed messages."""
        self._detach_from_parent()
        return self._buffer.used_bytes

    @property
    def last_sequence(self) -> int:
        """The highest sequence id stored under this name when the producer started, or -1.

        See `Producer.last_sequence`.
        """
        return self._sender.last_sequence

    @property
    def refused_sequences(self) -> list[int]:
        """The sequence ids that must be sent again or given up. See `Producer.refused_sequences`."""
        self._detach_from_parent()
        return self._buffer.sequences.list_open()

    def give_up(self, *sequences: int) -> None:
        """Continue without the refused messages that have these sequence ids. See `Producer.give_up`."""
        self._detach_from_parent()
        for sequence in sequences:
            self._buffer.sequences.give_up(sequence)

    def checkpoint(self) -> Checkpoint:
        """Return a checkpoint that covers the confirmed batches. See `Producer.checkpoint`."""
        return self._history.checkpoint()

    # Lifecycle

    async def start(self, timeout_seconds: float | None = None) -> None:
        """Fetch the topic's layout and connect.

        Args:
            timeout_seconds: How long to keep trying to connect. By default, retry for 30 seconds, but wait
                up to five minutes in the queue of a busy node.

        Raises:
            TopicNotFound: The topic does not exist.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
            SchemaIncompatible: The topic does not accept the serializer's schema.
            RuntimeError: The producer was already started.
        """
        self._detach_from_parent()
        require_new("producer", started=self._task is not None, ended=self._closing)

        self._home_loop.bind()
        self._loop = asyncio.get_running_loop()
        welcomed = self._welcomed = self._loop.create_future()
        self._task = spawn_client(
            self._run(), partial(self.close, FLUSH_SECONDS), name=f"producer {self.name}"
        )

        try:
            async with self._backoff.within(timeout_seconds, self._address):
                await asyncio.wait([welcomed])  # After a timeout, `shield` would log the error too.
                welcomed.result()
            if self._needs_version:  # Only now, because connecting can create the topic.
                backoff = Backoff()
                async with backoff.within(timeout_seconds, self._address):
                    await run_with_retries(self._register_schema, backoff=backoff, label=self._label)
        except BaseException:
            was_closed = self._closing
            try:
                await finish(self._stop())
            finally:
                if not was_closed:  # Nothing has been sent, so the application may call `start` again.
                    start_lock = self._starting  # Other calls may be waiting for it in `_ensure_open`.
                    self._reset(self.name)
                    self._starting = start_lock
            raise

        self._needs_start = False
        self._flush_at_exit(self._loop)

    async def _register_schema(self) -> None:
        """Register a typed serializer's schema, and make the serializer state the resulting version."""
        serializer = self._serializer
        if isinstance(serializer, TypedSerializer):
            version = await asyncio.to_thread(self._request_version, serializer.schema)
            self._serializer = replace(serializer, version=version)
            self._needs_version = False

    def _request_version(self, schema: Schema) -> int:
        from scalable.client.schemas import register_schema  # Only a typed producer needs the REST client.

        return register_schema(self._address, self.topic, schema)

    def _flush_at_exit(self, loop: asyncio.AbstractEventLoop) -> None:
        self._exit_flusher.add(
            self, OpenProducer(self._label, loop, self._send_now, self._buffer.count_pending)
        )

    def _detach_from_parent(self) -> None:
        """In a forked child, become a new, unnamed producer without the parent's pending messages."""
        if self._process == current_process():
            return

        was_started = self._needs_start or self._task is not None
        was_closed = self._closing
        self._inherited.append(dict(vars(self)))  # The parent's tasks must not be finalized here.

        # The child needs its own name, or the server would drop its messages as duplicates of the parent's.
        # Nobody reuses a generated name, so its deduplication state can be deleted on close.
        self._expiry = "close"
        self._reset(None)
        self._needs_start = was_started and not was_closed
        self._closing = was_closed

    async def _ensure_open(self) -> None:
        """Connect in a forked child, or raise if the producer cannot send."""
        self._detach_from_parent()
        self._home_loop.require()
        async with self._starting:
            if self._needs_start and not self._closing:
                await self.start()

        if self._buffer.failure is not None:
            raise self._buffer.failure
        if not self._is_open():
            raise RuntimeError("The producer is not open. Send only between start() and close().")

    def _is_open(self) -> bool:
        is_started = self._sender.routes is not None and not self._needs_start and not self._needs_version
        return is_started and not self._closing and self._process == current_process()

    async def __aenter__(self) -> Self:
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
        """Flush pending messages and disconnect. See `Producer.close`.

        If the call is cancelled, the flush continues for up to 10 seconds.
        """
        self._detach_from_parent()
        self._home_loop.require()
        self._closing = True
        await finish(self._flush_and_stop(timeout_seconds), grace_seconds=FLUSH_SECONDS)

    async def _flush_and_stop(self, timeout_seconds: float) -> None:
        try:
            await self.flush(timeout_seconds)
        except ConnectionLost as error:
            # Closing twice is not an error, unless the first close left messages unconfirmed.
            if error is not self._closed_error or self._abandoned:
                raise
        finally:
            await self._stop()

    async def _stop(self) -> None:
        """Cancel the background task without flushing, and fail the messages that remain."""
        self._closing = True
        try:
            if self._task is not None:
                self._task.cancel()
                await asyncio.gather(self._task, return_exceptions=True)
        finally:
            self._fail(self._closed_error)

    # Sending

    async def send(
        self,
        key: str | None,
        value: SentT | None,
        *,
        properties: Mapping[str, str] | None = None,
        event_time_ms: int = 0,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
        schema_version: int | None = None,
        transaction: BaseTransaction | None = None,
    ) -> MessageId:
        """Publish a message and wait until it is stored durably. See `Producer.send`."""
        if not self._is_open():
            await self._ensure_open()
        self._home_loop.require()

        try:
            entry = make_entry(
                self._buffer.limits,
                self._serializer,
                key,
                value,
                properties,
                event_time_ms,
                sequence,
                deliver_at,
                deliver_after,
                schema_version,
            )
        except INVALID_MESSAGE_ERRORS:
            self._buffer.sequences.record_invalid(sequence)
            raise

        delivered: asyncio.Future[MessageId] = self._loop.create_future()
        await self._add((entry,), delivered, transaction)
        try:
            return await delivered
        except BLOCKED_ERRORS:
            self._buffer.mark_rejection_reported()
            raise

    async def submit(
        self,
        key: str | None,
        value: SentT | None,
        *,
        properties: Mapping[str, str] | None = None,
        event_time_ms: int = 0,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
        schema_version: int | None = None,
        transaction: BaseTransaction | None = None,
    ) -> asyncio.Future[MessageId]:
        """Queue a message without waiting for it to be stored. See `Producer.submit`."""
        if not self._is_open():
            await self._ensure_open()
        self._home_loop.require()

        try:
            entry = make_entry(
                self._buffer.limits,
                self._serializer,
                key,
                value,
                properties,
                event_time_ms,
                sequence,
                deliver_at,
                deliver_after,
                schema_version,
            )
        except INVALID_MESSAGE_ERRORS:
            self._buffer.sequences.record_invalid(sequence)
            raise

        future: asyncio.Future[MessageId] = AsyncReceipt(loop=self._loop)
        await self._add((entry,), future, transaction)
        await self._yielder.yield_if_due()
        return future

    async def send_batch(
        self, messages: OutgoingMessages[SentT], *, transaction: BaseTransaction | None = None
    ) -> list[MessageId]:
        """Publish messages and wait until all are stored durably. See `Producer.send_batch`."""
        delivered = await self.submit_batch(messages, transaction=transaction)
        self._send_now()
        try:
            return await delivered
        except BLOCKED_ERRORS:
            self._buffer.mark_rejection_reported()
            raise

    async def submit_batch(
        self, messages: OutgoingMessages[SentT], *, transaction: BaseTransaction | None = None
    ) -> asyncio.Future[list[MessageId]]:
        """Queue messages without waiting for them to be stored. See `Producer.submit_batch`."""
        await self._ensure_open()
        entries = make_submitted(
            self._buffer.limits,
            self._serializer,
            messages,
            self._buffer.sequences,
            is_transactional=transaction is not None,
        )
        future: AsyncBatchReceipt[list[MessageId]] = AsyncBatchReceipt(loop=self._loop)
        results = BatchResults(entries, future)
        future.known_ids = results.ids

        if entries:
            await self._add(entries, results, transaction)
        await self._yielder.yield_if_due()
        return future

    async def _add(
        self,
        entries: Submitted,
        handle: object,
        transaction: BaseTransaction | None,
        *,
        is_wrapped: bool = False,
    ) -> None:
        """Put entries in the buffer, waiting for space if necessary. `handle` receives their results."""
        # Only a traced or transactional call pays for the context managers. It calls this method again.
        if not is_wrapped and (transaction is not None or find_tracer() is not None):
            with self._trace(entries, handle), self._enlist(entries, handle, transaction):
                await self._add(entries, handle, None, is_wrapped=True)
            return

        if self._inherited:  # This process is a forked child.
            require_no_inherited_sequence(self._configured_name, entries)
        if not self._buffer.try_add(entries, handle, self._loop.call_soon):
            await self._add_when_ready(entries, handle, monotonic())
        # The flush at exit has already run, so nothing else would wait for these entries.
        if self._exit_flusher.exiting:
            await self.flush(FLUSH_SECONDS)

    def _trace(self, entries: Submitted, handle: object) -> AbstractContextManager[None]:
        """Trace the entries that the block adds, if the application traces. Any thread may call this."""
        if (tracer := find_tracer()) is None:
            return nullcontext()
        limits = self._buffer.limits
        return trace_send(tracer, entries, handle, topic=self.topic, client=self.name, limits=limits)

    @contextmanager
    def _enlist(self, entries: Submitted, handle: Any, transaction: BaseTransaction | None) -> Iterator[None]:
        """Make a transaction depend on the entries that the block adds. Any thread may call this.

        The transaction's commit waits for their results. If the block fails, the transaction cannot commit.
        """
        if transaction is None:
            yield
            return

        work = work_of(transaction)
        future = handle.future if isinstance(handle, BatchResults) else handle
        work.track(future)

        try:
            work.on_flush(self._send_soon)
            # A joined transaction began elsewhere, so a stored id may be from this very transaction.
            if not work.is_joined:
                require_unused_sequence(entries[0], self._sender.last_sequence)
            for entry in entries:
                entry.transaction = work
            yield
        except BaseException as error:
            if not is_interrupt(error):
                work.failure = work.failure or error
            future.cancel()
            raise

    async def _add_when_ready(self, entries: Submitted, handle: object, started_at: float) -> None:
        """Wait for space in the buffer and add the entries, within the send timeout since `started_at`."""
        remaining_seconds = None
        if self._send_timeout_seconds is not None:
            remaining_seconds = started_at + self._send_timeout_seconds - monotonic()

        try:
            async with asyncio.timeout(remaining_seconds):
                await self._buffer.add(entries, handle)
        except TimeoutError:
            raise self._timeout("The buffer stayed full, so this message was not sent") from None

    def _accumulate(self, entries: list[Entry | Run]) -> None:
        self._accumulator.add(entries)
        self._sender.wake()

    async def flush(self, timeout_seconds: float | None = None) -> None:
        """Wait until every message submitted so far is stored or rejected. See `Producer.flush`."""
        self._detach_from_parent()
        self._home_loop.require()
        self._send_now()

        if timeout_seconds is None:
            timeout_seconds = self._send_timeout_seconds
        try:
            async with asyncio.timeout(timeout_seconds):
                await self._buffer.wait_for_results()
        except TimeoutError:
            raise self._timeout("The flush timed out") from None

        if self._buffer.failure is not None:
            raise self._buffer.failure
        await self._raise_unseen_error()

    async def _raise_unseen_error(self) -> None:
        rejection = self._buffer.rejection
        if self._buffer.unseen_errors or (rejection is not None and rejection.futures):
            await asyncio.sleep(0)  # The futures' callbacks may look at the errors.
            self._buffer.raise_untaken_error()

    def _send_now(self) -> None:
        self._buffer.collect()
        self._sender.flush()

    def _send_soon(self) -> None:
        with suppress_errors(RuntimeError):  # The loop is closed, so the futures have failed.
            self._loop.call_soon_threadsafe(self._send_now)

    @property
    def _label(self) -> str:
        return self._sender.label

    def _timeout(self, problem: str) -> SendTimeout:
        count = self._buffer.used_messages
        cause = self._backoff.last_error or "Check that the server is reachable and not overloaded."
        return SendTimeout(f"{problem}. {describe_unconfirmed(self._label, count)}. {cause}", count)

    async def _expire_futures(self) -> None:
        """Periodically fail the futures that have exceeded the send timeout. Their messages stay queued."""
        timeout_seconds = self._send_timeout_seconds or inf
        while True:
            await asyncio.sleep(min(EXPIRY_INTERVAL_SECONDS, timeout_seconds / 4))
            self._buffer.expire(
                monotonic() - timeout_seconds,
                lambda: self._timeout(f"No receipt arrived in {timeout_seconds} s"),
            )

    # Connection

    async def _run(self) -> None:
        try:
            await race(self._serve(), self._expire_futures())
        except asyncio.CancelledError:
            self._fail(self._closed_error)  # After a second Ctrl-C, `_stop` does not run.
            raise

    async def _serve(self) -> None:
        """Send and reconnect until an error is permanent, and then stop the producer with that error."""
        try:
            await run_with_retries(self._session, backoff=self._backoff, label=f"producer {self.name}")
        except TopicNotFound as error:
            has_existed = self._welcomed is not None and self._welcomed.done()
            self._fail(TopicDeleted(topic=str(self.topic)) if has_existed else error)
        except Exception as error:
            self._fail(error)

    async def _session(self) -> None:
        await self._sender.run(is_closing=lambda: self._closing)

    def _on_ready(self) -> None:
        if self._welcomed is not None and not self._welcomed.done():
            self._welcomed.set_result(None)
        self._backoff.reset()

    def _fail(self, error: Exception) -> None:
        """Stop permanently and fail all pending messages with `error`."""
        if self._welcomed is not None and not self._welcomed.done():  # `start` raises the error.
            self._welcomed.set_exception(error)
            self._welcomed.exception()  # Marks the error as retrieved, so that asyncio does not log it.
        elif self._buffer.failure is None and not isinstance(error, ConnectionLost):
            logger.error("Producer %s failed: %s", self.name, error)

        if unconfirmed_count := self._buffer.used_messages:
            logger.error("%s. %s", describe_unconfirmed(self._label, unconfirmed_count), error)
            self._abandoned = True

        exit_flusher.get().remove(self)
        self._accumulator.clear()
        self._buffer.fail(error)


class ThreadSubmitter:
    """Lets other threads add messages to a started producer without waiting for its event loop.

    Create it in that loop. `run` awaits a coroutine function there, which only a full buffer requires.
    """

    def __init__(self, producer: AsyncProducer[Any], run: Callable[..., object]) -> None:
        self.buffer = producer._buffer
        self.serializer = producer._serializer
        self._producer = producer
        self._run = run
        self._call_soon = producer._loop.call_soon_threadsafe
        self._loop_thread = threading.get_ident()
        self._lock = threading.RLock()

    def add(
        self,
        entries: Submitted,
        handle: object,
        transaction: BaseTransaction | None,
        *,
        is_wrapped: bool = False,
    ) -> None:
        """Put entries in the buffer, as `AsyncProducer._add` does, but from the calling thread."""
        producer = self._producer
        started_at = monotonic()

        if not is_wrapped and (transaction is not None or find_tracer() is not None):
            try:
                with producer._trace(entries, handle), producer._enlist(entries, handle, transaction):
                    self.add(entries, handle, None, is_wrapped=True)
            except BaseException as error:
                # The commit may already wait for a future that will get no result.
                if transaction is not None and is_interrupt(error):
                    work_of(transaction).record_cancellation()
                raise
            return

        if threading.get_ident() == self._loop_thread:
            raise RuntimeError("A blocking client cannot be called from the SDK's event loop.")
        if producer._closing:
            raise ConnectionLost(1000, "the producer was closed")

        with self._lock:
            if not self.buffer.try_add(entries, handle, self._call_soon):
                self._run(producer._add_when_ready, entries, handle, started_at)
        if producer._exit_flusher.exiting:
            self._run(producer.flush, FLUSH_SECONDS)

    def send_now(self) -> None:
        self._producer._send_soon()
