"""The blocking producer."""

import _thread
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from queue import SimpleQueue
from types import TracebackType
from typing import Any, Generic, Literal, Self, TypeVar, cast

from scalable.client.blocking.loop import in_loop_thread
from scalable.client.blocking.portal import Portal, require_application_thread
from scalable.client.callbacks import MAX_BACKLOG, CallbackThread
from scalable.client.connection import logger
from scalable.client.credentials import Token, mask
from scalable.client.fork import PerProcess, current_process
from scalable.client.greenlets import new_queue
from scalable.client.interrupts import is_interrupt, raise_if_interrupted
from scalable.client.nodes import ConnectionLost, Urls
from scalable.client.producer.accumulator import BLOCKED_ERRORS
from scalable.client.producer.batches import BatchLimits, MessageId
from scalable.client.producer.buffer import BatchResults
from scalable.client.producer.producer import (
    DEFAULT_MAX_PENDING_BYTES,
    DEFAULT_MAX_PENDING_MESSAGES,
    DEFAULT_SEND_TIMEOUT_SECONDS,
    AsyncProducer,
    ThreadSubmitter,
)
from scalable.client.producer.sequences import INVALID_MESSAGE_ERRORS
from scalable.client.producer.shutdown import exit_flusher
from scalable.client.producer.validation import (
    OutgoingMessages,
    make_entry,
    make_submitted,
    require_no_inherited_sequence,
)
from scalable.client.serializers import SentT, Serializer, validate_serializer
from scalable.client.transactions.work import BaseTransaction
from scalable.client.watch import Topology
from scalable.domain.names import TopicName
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.subscriptions.checkpoint import Checkpoint

# A `concurrent.futures.Future` that is cheap enough to create for every message

T = TypeVar("T")

CALLBACK_WAIT_SECONDS = 60.0


class _OneShotCondition(_thread.RLock):  # type: ignore[misc]
    """The part of `threading.Condition` that a future uses. It allocates nothing until a thread waits."""

    _event: threading.Event | None = None

    def wait(self, timeout: float | None = None) -> bool:
        event = self._event = self._event or threading.Event()
        try:
            self.release()
            return event.wait(timeout)
        finally:
            self.acquire()

    def notify_all(self) -> None:
        if self._event is not None:
            self._event.set()


class LightFuture(Future[T]):
    """A standard future except for its condition, which would cost more than sending the message.

    The event loop passes its callbacks to the producer's callback thread.
    """

    _condition: Any
    _state = "PENDING"
    _result = None
    _exception = None
    is_seen = False
    """Whether the application has asked for the outcome."""

    def __init__(self, callbacks: CallbackThread) -> None:
        self._callbacks = callbacks
        self._condition = _OneShotCondition()
        self._waiters = []
        self._done_callbacks: list[Any] = []

    def result(self, timeout: float | None = None) -> T:
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        self.is_seen = True
        return error

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        if self._callbacks.is_full:  # Slow callbacks slow down the sender, so that memory stays bounded.
            self._callbacks.wait(CALLBACK_WAIT_SECONDS, backlog=MAX_BACKLOG // 2)
        if not self.done():
            self._callbacks.start()

        try:
            self.add_internal_callback(partial(_run_callback, self._callbacks, fn))
        except Exception as error:
            raise_if_interrupted(error)
            logger.exception("The callback %r failed", fn)

    def add_internal_callback(self, callback: Callable[[Future[T]], object]) -> None:
        """Add a callback that runs in the event loop, or call it now if the future is done.

        `Future.add_done_callback` would swallow an interrupt during that call.
        """
        with self._condition:
            if not self.done():
                self._done_callbacks.append(callback)
                return
        callback(self)


def _run_callback(callbacks: CallbackThread, fn: Callable[[Future[T]], object], future: Future[T]) -> None:
    if in_loop_thread():
        callbacks.put(fn, future)
    else:
        fn(future)


# Producer


class _LoopProducer(AsyncProducer[Any]):
    async def _raise_unseen_error(self) -> None:
        """`Producer` raises the error, after the callbacks have run in their own thread."""


class Producer(Generic[SentT]):
    """Publishes messages to a topic.

    Messages with the same key are stored in order, even across splits, merges and reconnects (PIP-460).
    The server deduplicates retries by producer name and sequence id. In a forked child, the producer
    reconnects under a random name. At exit, it flushes for up to 10 seconds.

    Example:
        ```python
        with Producer(topic="orders", serializer=JSON) as producer:
            producer.send("ada", {"cents": 500})  # Waits until the message is stored.
            producer.submit("bob", {"cents": 200})  # Returns a future. Leaving the block flushes.
        ```

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string. Defaults to
            `SCALABLE_URL`, then to `http://127.0.0.1:8080`.
        topic: The topic, such as `orders` or `tenant/namespace/orders`. Required.
        token: The bearer token, or a function that returns the current one. Defaults to `SCALABLE_TOKEN`,
            then to the file `SCALABLE_TOKEN_FILE`.
        serializer: Encodes each value, such as `JSON`. By default, values are bytes or strings.
        name: The producer name; random by default. If two running producers share a name, one fails with
            `StreamBroken`.
        limits: The batch size and linger time.
        max_pending_bytes: Sending waits while unconfirmed messages use this much memory.
        max_pending_messages: Sending waits while this many messages are unconfirmed.
        compression: The codec applied to each batch.
        deduplication_expiry: When the server deletes this name's sequence ids: on `"close"` (the default
            without a name), after being `"idle"` for the server's period (the default with a name), or
            `"never"`, which leaves it to `Admin.delete_producer`.
        send_timeout_seconds: How long to wait for buffer space, and then for the receipt. `None` waits
            indefinitely.

    Raises:
        InvalidName: A name is malformed.
        ValueError: The URL, the token or an option is invalid.
        TopicNotFound: The topic does not exist.
        Unauthenticated: The token was rejected.
        Forbidden: The token's role lacks the required permission.
        SchemaIncompatible: The topic does not accept the serializer's schema.
        ConnectionLost: No node could be reached within 30 seconds.
    """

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

        # Values are serialized in the caller's thread, where a serializer may use the Django ORM.
        validate_serializer(serializer)
        self._name = name
        self._process = current_process()
        self._closed = False

        self._create = partial(
            _LoopProducer,
            url,
            topic,
            token,
            serializer=serializer,
            limits=limits,
            max_pending_bytes=max_pending_bytes,
            max_pending_messages=max_pending_messages,
            compression=compression,
            deduplication_expiry=deduplication_expiry,
            send_timeout_seconds=send_timeout_seconds,
        )
        self._client = PerProcess(self._connect)

    def _connect(self) -> tuple[Portal, AsyncProducer[Any], ThreadSubmitter]:
        if self._closed:
            raise ConnectionLost(1000, "the producer was closed")

        if self._process == current_process():
            create = partial(self._create, name=self._name)
        else:  # A forked child must not use its parent's name, or one of the two would fail.
            create = partial(self._create, name=None, deduplication_expiry="close")

        def adopt(producer: AsyncProducer[Any]) -> tuple[Portal, AsyncProducer[Any], ThreadSubmitter]:
            flusher = exit_flusher.get()
            flusher.update_signal_handler()  # The loop's thread cannot set signal handlers.
            portal.call(flusher.warn_if_unhandled)  # In this thread, a log handler could call this producer.
            return portal, producer, portal.call(ThreadSubmitter, producer, portal.run)

        portal = Portal()
        return portal.start(create, adopt)

    @property
    def _portal(self) -> Portal:
        portal, _, _ = self._client.get()
        return portal

    @property
    def _producer(self) -> AsyncProducer:
        _, producer, _ = self._client.get()
        return producer

    @property
    def _submitter(self) -> ThreadSubmitter:
        _, _, submitter = self._client.get()
        return submitter

    def _wait(self, future: Future[T]) -> T:
        # An interrupt in a blocking `result()` could leave a lock held that the event loop needs.
        finished: SimpleQueue[Future[T]] = new_queue()
        receipt = cast("LightFuture[T]", future)
        receipt.is_seen = True  # Another thread's `flush` must not raise this call's error.
        receipt.add_internal_callback(finished.put)
        self._portal.prepare_for_fork()
        try:
            return finished.get().result()
        except BLOCKED_ERRORS:
            self._submitter.buffer.mark_rejection_reported()
            raise

    @contextmanager
    def _finishing_callbacks(self) -> Iterator[None]:
        """After the block, wait for the callbacks of the futures that it has completed or failed."""
        try:
            yield
        except Exception as error:
            if not is_interrupt(error):
                self._wait_for_callbacks()
            raise
        self._wait_for_callbacks()

    def _wait_for_callbacks(self) -> None:
        if not self._portal.callbacks.wait(CALLBACK_WAIT_SECONDS):
            logger.warning("The callbacks of producer %s are still running", self._producer.name)

    def _close(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        require_application_thread()
        if self._client.existing() and self._portal.callbacks.is_current:
            raise RuntimeError("A producer cannot be closed from one of its own callbacks.")

        self._closed = True
        try:
            if self._client.existing():
                with self._finishing_callbacks():
                    self._portal.close(cleanup)
        finally:
            exit_flusher.get().update_signal_handler()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._close(lambda: self._producer.__aexit__(kind, error, traceback))
        if error is None:
            self._raise_unseen_error()

    def _raise_unseen_error(self) -> None:
        # Within a callback, the later callbacks have not had their turn to look at their errors.
        if self._client.existing() and not self._portal.callbacks.is_current:
            self._submitter.buffer.raise_untaken_error()

    def send(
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
        """Publish a message and wait until it is stored durably.

        If the call is interrupted, for example by Ctrl-C, the message may still be stored.

        Args:
            key: The routing key, at most 65,535 bytes. Messages without one are spread over all segments.
            value: Bytes, a string (stored as UTF-8) or a value for the serializer. `None` is a null value,
                which differs from an empty one. With the properties, the encoded value
                must fit the server's limit (5 MiB by default).
            properties: Application metadata. Each name and value may have up to 65,535 bytes.
            event_time_ms: When the event occurred, as Unix time in milliseconds.
            sequence: An increasing id, used to deduplicate across restarts. Set it on all of a producer's
                messages or on none.
            deliver_at: Withhold the message from QUEUE subscriptions until this aware `datetime`. Other
                subscriptions receive it immediately.
            deliver_after: The same as a delay from now. Cannot be combined with `deliver_at`.
            schema_version: The version of the topic's schema that describes the value. It is not checked.
                The default is that of the serializer, or else the latest if no other could decode the value
                differently.
            transaction: Hide the message until this transaction commits. An abort does not free the
                message's `sequence`, so it must be greater than `last_sequence`.

        Returns:
            The segment and offset of the stored message.

        Raises:
            BatchInvalid: An argument has an invalid type or value.
            SendTimeout: No buffer space or no receipt was available in time. A buffered message stays queued
                and may still be stored.
            UsedAfterFork: A forked child passed `sequence` to a named producer of its parent.
            SerializationError: The serializer could not encode the value.
            SchemaVersionRequired: The topic's schema versions differ, and the value names none.
            MessageTooLarge: The message exceeds the server's size limit.
            QuotaExceeded: The topic or namespace is at its quota. Send the message again later.
            DiskFull: The server's disk is almost full. Send the message again later.
            TopicLeased: A Pulsar producer has exclusive access to the topic.
            WritesPaused: An administrator has paused the writes. Send the message again later.
            SequenceSkipped: A lower `sequence` was refused, and has not been sent again or given up.
            BatchTooLarge: The encoded message exceeds the server's batch size limit.
            ConnectionLost: The producer is closed.
            ScalableError: The producer has failed, for example with `TopicDeleted`.
        """
        future = self.submit(
            key,
            value,
            properties=properties,
            event_time_ms=event_time_ms,
            sequence=sequence,
            deliver_at=deliver_at,
            deliver_after=deliver_after,
            schema_version=schema_version,
            transaction=transaction,
        )
        return self._wait(future)

    def submit(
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
    ) -> Future[MessageId]:
        """Queue a message without waiting for it to be stored.

        The call waits only while `max_pending_bytes` or `max_pending_messages` is reached. The arguments
        and exceptions are those of `send`.

        Returns:
            A future that resolves to the message id, or fails with the server's error or `SendTimeout`.
                Its callbacks run in order, in a thread of this producer. They may block or use any client.
                `flush` and `close` wait up to a minute for them.
        """
        portal, _, submitter = self._client.get()
        try:
            entry = make_entry(
                submitter.buffer.limits,
                submitter.serializer,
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
            submitter.buffer.sequences.record_invalid(sequence)
            raise
        if sequence is not None and self._process != current_process():
            require_no_inherited_sequence(self._name, [entry])

        future: Future[MessageId] = LightFuture(portal.callbacks)
        submitter.add((entry,), future, transaction)
        portal.prepare_for_fork()
        return future

    def send_batch(
        self, messages: OutgoingMessages[SentT], *, transaction: BaseTransaction | None = None
    ) -> list[MessageId]:
        """Publish messages and wait until all are stored durably.

        If a message is invalid, none is sent. Without a transaction, some of the messages may be stored
        after an error from the server. The exceptions are those of `send`.

        Args:
            messages: `(key, value)` pairs or `OutgoingMessage` objects. The call holds all of them in memory.
            transaction: Hide the messages until this transaction commits.

        Returns:
            The message ids, in the order of `messages`.
        """
        future = self.submit_batch(messages, transaction=transaction)
        self._submitter.send_now()
        return self._wait(future)

    def submit_batch(
        self, messages: OutgoingMessages[SentT], *, transaction: BaseTransaction | None = None
    ) -> Future[list[MessageId]]:
        """Queue messages without waiting for them to be stored.

        The call waits until the buffer has space for all of them, or is empty. The argument and exceptions
        are those of `send_batch`.

        Returns:
            One future that resolves to all message ids, or fails with the first error.
        """
        portal, _, submitter = self._client.get()
        entries = make_submitted(
            submitter.buffer.limits,
            submitter.serializer,
            messages,
            submitter.buffer.sequences,
            is_transactional=transaction is not None,
        )
        if self._process != current_process():
            require_no_inherited_sequence(self._name, entries)

        future: Future[list[MessageId]] = LightFuture(portal.callbacks)
        results = BatchResults(entries, future)
        if entries:
            submitter.add(entries, results, transaction)
        portal.prepare_for_fork()
        return future

    def flush(self, timeout_seconds: float | None = None) -> None:
        """Wait until every message submitted so far is stored or rejected.

        Args:
            timeout_seconds: How long to wait. Defaults to `send_timeout_seconds`.

        Raises:
            SendTimeout: Some messages were not confirmed in time. They remain pending.
            ScalableError: The producer has failed, for example with `TopicDeleted`. Or the server has refused
                a submitted message, and nobody has asked its future for the result or the error.
        """
        if self._client.existing():
            with self._finishing_callbacks():
                self._portal.run(self._producer.flush, timeout_seconds)
            self._raise_unseen_error()

    def close(self, timeout_seconds: float = 60.0) -> None:
        """Flush pending messages and disconnect.

        Closing again has no effect, unless the first call left messages unsent.

        Args:
            timeout_seconds: How long to wait for pending messages.

        Raises:
            SendTimeout: Some messages were not confirmed in time. They may still have been stored.
            RuntimeError: The caller is a callback of one of the producer's futures. The producer stays open.
            ScalableError: As in `flush`.
        """
        self._close(lambda: self._producer.close(timeout_seconds))
        self._raise_unseen_error()

    @property
    def refused_sequences(self) -> list[int]:
        """The sequence ids of the messages that were refused for now, as by a pause or a quota, in order.

        A higher id raises `SequenceSkipped` until these have been sent again or given up. That id then
        counts as refused too.
        """
        return self._producer.refused_sequences

    def give_up(self, *sequences: int) -> None:
        """Continue without the refused messages that have these sequence ids. Other ids are ignored.

        Do not send such a message later. Once a higher id is stored, the server takes it for a duplicate.
        A message that can never be stored, for example because of its size, is given up without this call.
        """
        self._producer.give_up(*sequences)

    def checkpoint(self) -> Checkpoint:
        """Return a checkpoint that covers the confirmed batches.

        Pass it to `Admin.verify_checkpoint` later to learn whether a database restore has lost any of them.
        Its positions lie inside the last batches, so it is not an exact start position for a consumer.
        """
        return self._portal.call(self._producer.checkpoint)

    @property
    def stopped(self) -> bool:
        """Whether the producer has failed permanently, for example with `DatabaseRolledBack`, or was closed.

        Every send then raises, so close the producer and create a new one. A producer that is reconnecting,
        or that a quota rejects, has not stopped.
        """
        return self._closed or (self._client.existing() is not None and self._producer.stopped)

    @property
    def topology(self) -> Topology | None:
        """The layout currently used to route messages."""
        return self._portal.call(lambda: self._producer.topology)

    @property
    def last_sequence(self) -> int:
        """The highest sequence id stored under this name when the producer started, or -1.

        Lower ids may be missing. After a crash, resend all unconfirmed messages in order; the server
        ignores those that it already has.
        """
        return self._portal.call(lambda: self._producer.last_sequence)

    @property
    def pending_messages(self) -> int:
        """The number of messages that the server has not confirmed yet."""
        return self._portal.call(lambda: self._producer.pending_messages)

    @property
    def pending_bytes(self) -> int:
        """The estimated memory used by unconfirmed messages."""
        return self._portal.call(lambda: self._producer.pending_bytes)
