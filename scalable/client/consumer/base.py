"""The consumer base classes, their internal interface, and helpers for prefetching and start positions.

* Receiving has two steps. A *peek* returns the next prefetched messages, and a *take* marks them as received.
  Whatever fails in between, such as decoding, loses no message.
* A *permit* lets the server deliver one more message of a segment. A *window* limits a socket's bytes.
* A topic's *incarnation* tells it from a deleted topic of the same name.
* The *key callbacks* are the application's `on_assigned` and `on_revoked`.
* A *worker* (scalable/client/worker) receives from a consumer and runs the application's handler.
"""

import asyncio
import dataclasses
import uuid
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from enum import IntEnum, auto
from functools import partial
from math import ceil, inf
from time import monotonic
from types import TracebackType
from typing import Any, ClassVar, Generic, Literal, NamedTuple, Self, TypeVar, cast
from weakref import WeakSet

from scalable.client._utils import Yielder, require_new
from scalable.client.cancellation import Turn, close_with_loop
from scalable.client.connection import Backoff
from scalable.client.consumer.demand import Demand
from scalable.client.consumer.key_callbacks import KeyCallbacks
from scalable.client.consumer.message import BaseMessage
from scalable.client.consumer.options import (
    ConsumerOptions,
    InitialPosition,
    StreamOptions,
    SubscriptionOptions,
    reject_unknown,
)
from scalable.client.consumer.schemas import SchemaLoader
from scalable.client.consumer.worker_loop import WorkerLoop
from scalable.client.errors import DeserializationError
from scalable.client.fork import current_process, require_process
from scalable.client.history import ObservedHistory
from scalable.client.home_loop import HomeLoop
from scalable.client.names import resolve_topic
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.client.serializers import Serializer, TypedSerializer, deserialize_batch, validate_serializer
from scalable.client.tracing import trace_processing
from scalable.domain.errors import (
    BatchInvalid,
    InvalidParameter,
    StoredBatchLost,
    SubscriptionNotFound,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.pending import AttemptState
from scalable.wire.frames import (
    FOLLOWS_PAUSES,
    MAX_RANGES,
    NEW_SESSION,
    PROTOCOL_VERSION,
    CheckpointBody,
    Hello,
    Register,
)
from scalable.wire.load import MAX_TIME_MS
from scalable.wire.records.header import peek_uncompressed_bytes

# Track whether the application is still processing messages, like Kafka's `max.poll.interval.ms`

DEFAULT_MAX_POLL_INTERVAL_SECONDS = 300.0
MIN_INTERVAL_SECONDS = 0.1
MAX_INTERVAL_SECONDS = 7 * 24 * 3_600.0


REJOIN_SECONDS = 2.0
"""Long enough for the other consumers to claim pending messages, for which they ask once a second."""
HANDLER_CHECK_SECONDS = 0.2


class PollTimer:
    """Expires when the application makes no progress for `interval_seconds`.

    The timer is paused inside a `with` block, where the application waits for the consumer.
    """

    def __init__(self, interval_seconds: float | None) -> None:
        if interval_seconds is None:
            interval_seconds = DEFAULT_MAX_POLL_INTERVAL_SECONDS
        if not MIN_INTERVAL_SECONDS <= interval_seconds <= MAX_INTERVAL_SECONDS:
            raise ValueError("max_poll_interval_seconds must be between 0.1 seconds and 7 days.")

        self.interval_seconds = interval_seconds
        self._reset_at = monotonic()
        self._was_reset = asyncio.Event()
        self._waiters = 0
        """How many `with` blocks are open."""

        self.is_saturated = False
        """Whether long jobs occupy all handlers of a worker."""
        self.saturation_events: WeakSet[asyncio.Event] = WeakSet()
        """The events to set when `is_saturated` changes."""
        self.watch_handlers: Callable[[], Callable[[], bool]] | None = None
        """Set by a stream's worker. Returns a test of whether one of the current handlers still runs."""

    def __enter__(self) -> None:
        self._waiters += 1
        self._was_reset.set()

    def __exit__(self, *_: object) -> None:
        self._waiters -= 1
        self.reset()

    def reset(self) -> None:
        self._reset_at = monotonic()
        self._was_reset.set()

    def set_saturated(self, is_saturated: bool) -> None:
        if is_saturated != self.is_saturated:
            self.is_saturated = is_saturated
            for event in self.saturation_events:
                event.set()

    @property
    def idle_seconds(self) -> float:
        """The time since the application last made progress."""
        return self.interval_seconds - self.remaining_seconds

    async def wait_for_activity(self) -> None:
        """Wait until the application next calls the consumer."""
        self._was_reset.clear()
        await self._was_reset.wait()

    @property
    def remaining_seconds(self) -> float:
        """The time until the deadline. It is negative afterwards."""
        if self._waiters:
            return self.interval_seconds
        return self.interval_seconds - (monotonic() - self._reset_at)

    @property
    def expired(self) -> bool:
        return self.remaining_seconds <= 0

    async def wait_while_expired(self) -> None:
        while self.expired:
            self._was_reset.clear()
            await self._was_reset.wait()

    async def wait_to_rejoin(self) -> None:
        """After an operator's disconnect, let others take over. Then wait until the application is active."""
        disconnected_at = monotonic()
        is_handler_running = self.watch_handlers() if self.watch_handlers else lambda: False
        await asyncio.sleep(REJOIN_SECONDS)

        # A worker always counts as active. It would get its keys back, and queue them behind a hung handler.
        while is_handler_running():  # noqa: ASYNC110 - a handler's thread sets no event
            await asyncio.sleep(HANDLER_CHECK_SECONDS)
        while not self._waiters and self._reset_at < disconnected_at:
            await self.wait_for_activity()


# Pack offsets into frames of a bounded size

FRAME_RANGES = 3
"""The size of a frame's other fields, measured in ranges."""


def group_ranges(offsets: Iterable[int]) -> list[list[tuple[int, int]]]:
    """Merge offsets into ranges and group these into lists that each fit one frame.

    The ranges are half-open. For example, the offsets 1, 2, 3 and 7 give `[[(1, 4), (7, 8)]]`.
    """
    unique_offsets = set(offsets)
    firsts = sorted([offset for offset in unique_offsets if offset - 1 not in unique_offsets])
    ends = sorted([offset + 1 for offset in unique_offsets if offset + 1 not in unique_offsets])
    ranges = list(zip(firsts, ends, strict=True))

    return [ranges[start : start + MAX_RANGES] for start in range(0, len(ranges), MAX_RANGES)]


# Base

MessageT = TypeVar("MessageT")

DEFAULT_TIMEOUT_SECONDS = 30.0
DEFAULT_BATCH_MESSAGES = 1_000
DEFAULT_RECEIVE_BUFFER_BYTES = 64 * 1024 * 1024
DEFAULT_PREFETCH_MESSAGES = 10_000


class State(IntEnum):
    """The stages of a consumer's life. It can skip stages, but never returns to one.

    A failure is not a stage, because a failed consumer still has to leave and close.
    """

    NEW = auto()
    RUNNING = auto()
    FLUSHING = auto()
    """`close` waits for the unconfirmed acknowledgements."""
    LEAVING = auto()
    """The application gets no more messages. The consumer hands over its work and leaves."""
    ABORTING = auto()
    """Like LEAVING, but the application did not finish its messages, so no progress is handed over."""
    CLOSED = auto()
    """The consumer sends nothing more, whether or not it has left."""


class LastAttempt(NamedTuple):
    """How far a worker has come with a message of a stream. `due_at` is on the monotonic clock."""

    state: AttemptState = "waiting"
    """`running` before the outcome, `stuck` if the handler could not be stopped, or `waiting` for a retry."""
    failures: int = 0
    error: str = ""
    due_at: float = 0.0


class BaseConsumer(ABC, Generic[MessageT]):
    """Base class of the asyncio consumers. Subclasses fetch messages in background tasks.

    Only the consumer's own tasks may drop buffered messages or stop it, never a plain callback of the event
    loop. A blocking consumer shows a snapshot of the next messages to the application's threads, and takes it
    back before one of those tasks continues. A callback would go unnoticed (see blocking/consumer_portal.py).
    """

    _declared_options: ClassVar[type] = SubscriptionOptions
    _default_prefetch_messages: ClassVar[int] = DEFAULT_PREFETCH_MESSAGES
    _closes_with_loop: ClassVar[bool] = True
    """False for a part of another consumer, which closes it."""
    _address: ServiceAddress

    def __init__(self, subscription: str, serializer: Serializer | None, options: ConsumerOptions) -> None:
        reject_unknown(options, self._declared_options)
        self.name = options.get("name") or f"consumer-{uuid.uuid4().hex[:12]}"
        """The name under which the consumer is registered. It is random unless you pass `name`."""
        self.subscription = subscription
        """The name of the subscription, or of the checkpoint group. Empty for a consumer without a group."""
        self._initial_position = options.get("initial_position", "earliest")
        self._prefetch = Prefetch(
            options.get("prefetch_messages", self._default_prefetch_messages),
            options.get("receive_buffer_bytes", DEFAULT_RECEIVE_BUFFER_BYTES),
        )

        self._serializer = validate_serializer(serializer)
        self._schemas: SchemaLoader | None = None
        if isinstance(serializer, TypedSerializer):
            # The address is read lazily, because the subclass sets it later.
            self._schemas = SchemaLoader(serializer, lambda: self._address, self._notify)
            self._serializer = dataclasses.replace(serializer, read=self._schemas.read)

        self._process = current_process()
        self._home_loop = HomeLoop("consumer")
        self._poll_timer = PollTimer(options.get("max_poll_interval_seconds"))
        self._callbacks = _make_callbacks(cast(StreamOptions, options))
        self._worker: WorkerLoop | None = None
        """Set if a worker runs the consumer. Received messages may then still wait for their handlers."""

        self._yielder = Yielder()
        self._changed = asyncio.Event()
        """`_notify` sets this event and replaces it, so a waiter never has to clear it."""
        self._failure: BaseException | None = None
        self._state = State.NEW
        self._forget_open: Callable[[], None] = lambda: None
        self.on_change: Callable[[], None] | None = None
        """Called in the event loop when a message may be available or the consumer stops.

        An exception in the callback stops the consumer.
        """

    @abstractmethod
    async def start(self, timeout_seconds: float | None = None) -> None:
        """Connect and join the subscription."""

    @abstractmethod
    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Flush acknowledgements, leave the subscription and disconnect."""

    @abstractmethod
    def _peek(self, limit: int) -> list[MessageT]:
        """Return up to `limit` prefetched messages to an application that asks for them. Move no position."""

    @abstractmethod
    def _take(self, messages: list[MessageT], batch_size: int) -> None:
        """Record that the application has received the first messages of the last `_peek`.

        It has received them in calls of `batch_size` messages, of which the last may be shorter.
        """

    @abstractmethod
    def _owns(self, message: MessageT) -> bool:
        """Return whether an acknowledgement of the message would be accepted. Any thread may call this."""

    def _owns_all(self, messages: list[MessageT]) -> bool:
        return all(map(self._owns, messages))

    def _mark_undecodable(self, message: MessageT) -> None:
        """Keep cumulative acknowledgements, if the consumer has them, from covering a message."""
        return

    def _exclude_topic(self, topic: TopicName) -> None:
        """Keep a multi-topic consumer from subscribing to a topic. Call this before the start."""
        return

    def _follow_demand(self, demand: Demand) -> None:
        """Let a worker size a queue's prefetch and time its attempts. Call this before the start."""
        return

    def _return_unhandled(self, message: MessageT, delay_seconds: float) -> None:
        """Release a queue's delivery that a worker has not passed to its handler, without counting it."""
        return

    def _find_stream(self, message: MessageT) -> Any:
        """Return the `StreamControl` of the stream consumer that has received a message, if it still runs."""
        return None

    def _find_lease_end(self, messages: list[MessageT]) -> float:
        """Return the monotonic time from which the messages of the last `_peek` may be another consumer's.

        Only stream and checkpoint consumers have such a limit.
        """
        return inf

    async def _revoke_keys(self) -> None:
        """Call this at the start of `close`, while `on_revoked` can still acknowledge."""
        if self._callbacks:
            await self._callbacks.close()

    def _peek_ahead(self) -> list[MessageT]:
        """Return what `_peek_usable(1)` would, unless that has an effect which must wait for a receive."""
        return []

    def _next_message(self) -> MessageT | None:
        """Take the next prefetched message, if a subclass can do that faster than `_peek` and `_take`."""
        return None

    def _require_home(self) -> None:
        require_process(self._process, "consumer")
        self._home_loop.require()

    def _record_activity(self) -> None:
        """Check that the caller is in the consumer's process and event loop, and restart the poll timer."""
        require_process(self._process, "consumer")  # Not `_require_home`, to save a call per message.
        self._home_loop.require()
        self._poll_timer.reset()

    def _advance(self, state: State) -> None:
        """Move to a later stage. A consumer that has already passed that stage stays where it is."""
        self._state = max(self._state, state)

    def _mark_started(self) -> None:
        require_process(self._process, "consumer")
        has_ended = self._state > State.RUNNING or self._failure is not None
        require_new("consumer", started=self._state is State.RUNNING, ended=has_ended)
        self._home_loop.bind()
        self._advance(State.RUNNING)
        if self._closes_with_loop:
            self._forget_open = close_with_loop(self._close_left_open, Turn.CONSUMER)

    async def _close_left_open(self) -> None:
        """Close at the end of the event loop, as after an exception, but without the key callbacks."""
        if self._callbacks:
            self._callbacks.is_closing = True
        await self.__aexit__(asyncio.CancelledError, asyncio.CancelledError(), None)

    def _mark_closed(self) -> None:
        self._advance(State.CLOSED)
        self._forget_open()
        if self._schemas is not None:
            self._schemas.close()
        # The failure wakes every waiting call, and makes later calls raise.
        self._fail(ConnectionLost(1000, "the consumer was closed"))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def receive(self, timeout_seconds: float | None = None) -> MessageT:
        """Wait for the next message.

        Args:
            timeout_seconds: How long to wait. `None` waits indefinitely.

        Returns:
            The next message.

        Raises:
            TimeoutError: No message arrived in time.
            ConnectionLost: The consumer is closed.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        self._record_activity()
        # Yield before taking a message, so that a cancellation cannot lose it.
        if monotonic() >= self._yielder.due_at:  # Checking here saves a coroutine per message.
            await self._yielder.yield_if_due()

        # A shortcut for the usual case: the consumer is running, and the message needs no decoding.
        if self._state < State.LEAVING and self._failure is None and self._serializer is None:
            message = self._next_message()
            if message is not None:
                return message

        batch = await self._wait_for_batch(1, timeout_seconds)
        return batch[0]

    async def receive_batch(
        self, max_messages: int = DEFAULT_BATCH_MESSAGES, timeout_seconds: float | None = None
    ) -> list[MessageT]:
        """Wait for a message, and return it with the messages that are already buffered.

        The call never waits to fill the batch.

        Args:
            max_messages: The most messages to return.
            timeout_seconds: How long to wait for the first message. `None` waits indefinitely.

        Returns:
            At least one message. They can come from several segments.

        Raises:
            TimeoutError: No message arrived in time.
            ValueError: `max_messages` is not a positive integer.
            DeserializationError: The serializer could not decode the next message. A batch ends before such
                a message, and the following call raises the error.
            ConnectionLost: The consumer is closed.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        validate_max_messages(max_messages)
        self._record_activity()
        await self._yielder.yield_if_due()
        return await self._wait_for_batch(max_messages, timeout_seconds)

    def trace(self, message: BaseMessage) -> AbstractContextManager[None]:
        """Run a `with` block in the message's OpenTelemetry span. See `StreamConsumer.trace`."""
        return trace_processing(
            message.topic,
            message.properties,
            message.message_id.segment_id,
            message.message_id.offset,
            client=self.name,
            subscription=self.subscription,
        )

    async def _wait_for_batch(self, limit: int, timeout_seconds: float | None) -> list[MessageT]:
        """Return up to `limit` decoded messages, and mark them as received. Wait if none is buffered."""
        messages = self._peek_usable(limit)
        if not messages:
            messages = await self._wait_for_messages(limit, timeout_seconds)

        # Decode first, so that an interrupted serializer takes nothing.
        try:
            batch = messages if self._serializer is None else deserialize_batch(messages, self._serializer)
        except DeserializationError:
            self._mark_undecodable(messages[0])
            self._take(messages[:1], limit)  # The next call continues after the undecodable message.
            raise

        # The batch is shorter than `messages` if it ends before an undecodable message.
        self._take(messages[: len(batch)], limit)
        return batch

    async def _wait_for_messages(self, limit: int, timeout_seconds: float | None) -> list[MessageT]:
        """Wait until there are messages to peek at, and run the key callbacks that become due meanwhile.

        The callbacks run outside the time limit, which must never cancel one. They also run outside the poll
        timer's pause, because they are the application's code.
        """
        deadline = None if timeout_seconds is None else monotonic() + timeout_seconds
        messages: list[MessageT] = []

        while not messages:
            if self._callbacks and self._has_due_callbacks():
                await self._callbacks.run()
                messages = self._peek_usable(limit)
                continue

            with self._poll_timer:
                remaining_seconds = None if deadline is None else deadline - monotonic()
                async with asyncio.timeout(remaining_seconds):
                    while not (messages or self._has_due_callbacks()):
                        self._raise_before_waiting()
                        await self._changed.wait()
                        # The wait has let other tasks run, so the next `receive` need not yield to them.
                        self._yielder.postpone()
                        messages = self._peek_usable(limit)
        return messages

    def _has_due_callbacks(self) -> bool:
        return bool(self._callbacks and self._callbacks.due and not self._callbacks.is_closing)

    def _peek_usable(self, limit: int) -> list[MessageT]:
        """Return up to `limit` prefetched messages that the application may receive now, without taking them.

        The list ends before a message whose schema is still being loaded.
        """
        # After a failure, the buffered messages may belong to another consumer. A corrupt batch is the
        # exception: it does not affect the messages before it.
        is_usable = self._failure is None or isinstance(self._failure, BatchInvalid | StoredBatchLost)
        messages = self._peek(limit) if is_usable and self._state < State.LEAVING else []
        return messages if self._schemas is None else self._schemas.select_ready(messages)

    def _raise_before_waiting(self) -> None:
        """Raise the reason, if there is one, why waiting for messages may be futile."""
        self._raise_failure()

    def _raise_unless_closed(self) -> None:
        """Raise the consumer's failure, unless the application has closed the consumer."""
        if self._state < State.LEAVING:
            self._raise_failure()

    async def _wait_for_change(self) -> None:
        await self._changed.wait()

    async def _wait_for_failure(self) -> BaseException:
        """Wait until the consumer stops and return the cause."""
        while self._failure is None:
            await self._changed.wait()
        return self._failure

    def __aiter__(self) -> AsyncIterator[MessageT]:
        return self._messages()

    async def _messages(self) -> AsyncIterator[MessageT]:
        """Yield messages until the consumer is closed. Any other failure is raised."""
        while self._state < State.LEAVING:
            try:
                yield await self.receive()
            except ConnectionLost:
                # `close` interrupts a waiting `receive` with this error, which then just ends the loop.
                if self._state < State.LEAVING:
                    raise

    def _notify(self) -> None:
        """Wake all tasks that wait for a change, and call `on_change`."""
        self._changed.set()
        self._changed = asyncio.Event()
        if self.on_change is None:
            return

        try:
            self.on_change()
        except Exception as error:
            # Caught here so that the retry loop cannot mistake it for a network error.
            self.on_change = None
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        """Stop the consumer with an error. The application's calls raise the first such error."""
        if self._failure is None:
            self._failure = error
        self._notify()

    def _raise_failure(self) -> None:
        require_process(self._process, "consumer")
        if self._failure is not None:
            raise self._failure


class ConsumerControl(Generic[MessageT]):
    """What the worker, blocking and multi-topic layers may use of a consumer, besides its public API.

    `BaseConsumer` documents the methods. They are bound once, so a message costs no further call.
    """

    def __init__(self, consumer: BaseConsumer[MessageT]) -> None:
        self._consumer = consumer
        self.serializer = consumer._serializer
        self.poll_timer = consumer._poll_timer
        # Receiving in two steps
        self.peek = consumer._peek_usable
        self.peek_ahead = consumer._peek_ahead
        self.take = consumer._take
        self.mark_undecodable = consumer._mark_undecodable
        self.raise_before_waiting = consumer._raise_before_waiting
        self.wait_for_change = consumer._wait_for_change
        self.follow_demand = consumer._follow_demand
        self.return_unhandled = consumer._return_unhandled
        # Ownership
        self.exclude_topic = consumer._exclude_topic
        self.owns = consumer._owns
        self.owns_all = consumer._owns_all
        self.find_stream = consumer._find_stream
        self.find_lease_end = consumer._find_lease_end
        self.callbacks = consumer._callbacks
        self.has_due_callbacks = consumer._has_due_callbacks
        # Failure
        self.abort = partial(consumer._advance, State.ABORTING)
        self.fail = consumer._fail
        self.wait_for_failure = consumer._wait_for_failure

    def attach_worker(self) -> None:
        """Call this in the worker's event loop, before the start."""
        self._consumer._worker = WorkerLoop()

    @property
    def worker(self) -> WorkerLoop:
        assert self._consumer._worker is not None
        return self._consumer._worker

    @property
    def address(self) -> ServiceAddress:
        return self._consumer._address

    @property
    def failure(self) -> BaseException | None:
        return self._consumer._failure


class SingleTopicConsumer(BaseConsumer[MessageT]):
    """Base class of the consumers of one topic."""

    def __init__(
        self,
        address: ServiceAddress,
        topic: TopicName | str,
        subscription: str,
        serializer: Serializer | None,
        options: ConsumerOptions,
    ) -> None:
        super().__init__(subscription, serializer, options)
        self.topic = resolve_topic(topic)
        """The full name of the topic, as a `TopicName`."""
        self._membership = Membership(self.name, self.topic, subscription)
        self._address = address
        self._backoff = Backoff()

    async def _serve(self, fetch: Callable[[], Awaitable[None]]) -> None:
        """Run a background task of a started consumer, and make its error the consumer's failure."""
        try:
            await fetch()
        except TopicNotFound:
            # The consumer has found the topic before, so it must have been deleted.
            self._fail(TopicDeleted(topic=str(self.topic)))
        except Exception as error:
            self._fail(error)


def _make_callbacks(options: StreamOptions) -> KeyCallbacks | None:
    on_assigned = options.get("on_assigned")
    on_revoked = options.get("on_revoked")
    if on_assigned is None and on_revoked is None:
        return None
    return KeyCallbacks(on_assigned, on_revoked)


def validate_max_messages(max_messages: object) -> None:
    if not isinstance(max_messages, int) or max_messages < 1:
        raise ValueError(f"max_messages must be a positive integer, got {max_messages!r}.")


JoinedIds = tuple[int | None, int | None]
"""A topic incarnation and a subscription id."""


@dataclass(slots=True)
class Membership:
    """The identity of a consumer, shared by all its connections.

    The topic incarnation and subscription id are pinned on first contact, so the consumer never reconnects
    to a topic or subscription that was recreated. `session_id` distinguishes consumers with the same name.
    """

    consumer: str
    topic: TopicName
    subscription: str
    incarnation: int | None = None
    subscription_id: int | None = None
    session_id: str = field(default_factory=lambda: uuid.uuid4().hex)
    inherited_ids: JoinedIds | None = None
    """The ids pinned by the consumer that this one restarts. A restart must not recreate a subscription."""
    is_newcomer: bool = False
    """Whether `inherited_ids` are those of another process, whose session this consumer does not continue."""
    history: ObservedHistory = field(default_factory=ObservedHistory)
    """The database state that the consumer has seen, by which a reconnect detects a restore or failover."""

    def __post_init__(self) -> None:
        validate_part(self.consumer, "consumer")
        validate_part(self.subscription, "subscription")

    def hello(self, *, window_bytes: int | None = None) -> Hello:
        """Build the handshake frame. The server rejects it if the pinned ids no longer match."""
        incarnation, subscription_id = self.inherited_ids or (self.incarnation, self.subscription_id)
        client = f"python {FOLLOWS_PAUSES}"
        if self.is_newcomer and self.subscription_id is None:
            client += f" {NEW_SESSION}"

        return Hello(
            protocol=PROTOCOL_VERSION,
            client=client,
            session_id=self.session_id,
            consumer=self.consumer,
            incarnation=incarnation,
            subscription_id=subscription_id,
            window_bytes=window_bytes,
        )

    def pin(self, incarnation: int, subscription_id: int) -> None:
        """Record the ids on first contact. Later, raise if the topic or subscription was recreated."""
        if self.incarnation not in {None, incarnation}:
            raise TopicDeleted(topic=str(self.topic))
        self.incarnation = incarnation

        if self.subscription_id not in {None, subscription_id}:
            raise SubscriptionNotFound(subscription=self.subscription)
        self.subscription_id = subscription_id


class Prefetch:
    """A fixed limit on the messages buffered per segment, and on the bytes buffered in total."""

    def __init__(self, messages: int, buffer_bytes: int = DEFAULT_RECEIVE_BUFFER_BYTES) -> None:
        if buffer_bytes < 1:
            raise ValueError("receive_buffer_bytes must be at least 1.")
        if messages < 1:
            raise ValueError("prefetch_messages must be at least 1.")
        self._messages = messages
        self._buffer_bytes = buffer_bytes

    @property
    def bytes_per_topic(self) -> int:
        """The byte budget that all segments of one topic share."""
        return self._buffer_bytes

    @property
    def per_segment(self) -> int:
        return self._messages

    def within(self, permits: int) -> int:
        """Return the per-segment limit, capped at the node's `permits` (0 means no cap)."""
        return min(self.per_segment, permits) if permits else self.per_segment


class SharedPrefetch(Prefetch):
    """A total limit divided evenly among the segments of several consumers, at least one message each."""

    def __init__(self, messages: int, buffer_bytes: int = DEFAULT_RECEIVE_BUFFER_BYTES) -> None:
        super().__init__(messages, buffer_bytes)
        self._segments: dict[object, int] = {}
        """The number of segments of each consumer."""
        self._total = 0
        """The sum of those numbers."""

    @property
    def per_segment(self) -> int:
        return max(1, self._messages // max(1, self._total))

    @property
    def bytes_per_topic(self) -> int:
        return max(1, self._buffer_bytes // max(1, len(self._segments)))

    def set_segment_count(self, consumer: object, segments: int) -> None:
        """Record how many segments a consumer reads. Pass 0 when it closes."""
        previous_count = self._segments.pop(consumer, 0)
        self._total += segments - previous_count
        if segments:
            self._segments[consumer] = segments


class ReceiveWindow:
    """Keeps one socket's deliveries within its equal share of the byte budget.

    The server delivers until the total for the socket reaches `limit_bytes`. Send the first limit in `hello`
    and later ones in `window` frames. The limit is absolute, so discarded deliveries cannot leak capacity.

    With `start_small`, the window is no larger than what has arrived so far, as in TCP's slow start.
    Otherwise the application would wait for its first batches while the event loop decodes a whole buffer.
    """

    SMALL_START_BYTES = 16 * 1024

    def __init__(
        self,
        prefetch: Prefetch,
        buffered_bytes: int,
        count_sockets: Callable[[], int] = lambda: 1,
        *,
        start_small: bool = False,
    ) -> None:
        self._count_sockets = count_sockets
        self._prefetch = prefetch
        self._received_bytes = 0
        self._starts_small = start_small
        self.limit_bytes = max(0, self._measure_room(buffered_bytes))
        """How many bytes the server may deliver, counted from the opening of the socket."""

    def on_delivery(self, batch: bytes) -> None:
        self._received_bytes += peek_uncompressed_bytes(batch)

    def close(self) -> bool:
        """Allow no more deliveries until the next `update`. Return whether the limit moved."""
        was_open = self.limit_bytes > 0
        self.limit_bytes = 0
        return was_open

    def update(self, buffered_bytes: int) -> bool:
        """Move the limit so that the deliveries can just fill the free buffer. Return whether it moved.

        A change of less than half of this socket's share is not worth a frame, and is left for later.
        """
        target_bytes = max(0, self._received_bytes + self._measure_room(buffered_bytes))
        share_bytes = self._measure_room(buffered_bytes=0)
        if abs(target_bytes - self.limit_bytes) * 2 < share_bytes:
            return False

        self.limit_bytes = target_bytes
        return True

    def _measure_room(self, buffered_bytes: int) -> int:
        """Return how many more bytes this socket may receive. It is negative if the buffer is overfull."""
        room_bytes = ceil((self._prefetch.bytes_per_topic - buffered_bytes) / self._count_sockets())
        if self._starts_small:
            return min(room_bytes, max(self._received_bytes, self.SMALL_START_BYTES))
        return room_bytes


def message_bytes(key: str | None, value: bytes | None, properties: Mapping[str, str]) -> int:
    """Return the size that a buffered message counts against `receive_buffer_bytes`."""
    size_bytes = len(key or "") + len(value or b"")
    if properties:
        size_bytes += sum(len(name) + len(text) for name, text in properties.items())
    return size_bytes


def permits_due(prefetch: int, outstanding: int) -> int:
    """Return the permits needed to refill `prefetch`, or 0 until half of it has been consumed.

    `outstanding` counts the messages that are buffered, or that the server already has permits for.
    """
    permits = prefetch - outstanding
    return permits if permits > 0 and permits * 2 >= prefetch else 0


@contextmanager
def locate_batch_errors(segment_id: int, base_offset: int) -> Iterator[None]:
    """Add the segment and offset to a BatchInvalid error, so that an operator can skip the batch."""
    try:
        yield
    except BatchInvalid as error:
        raise error.stored_at(segment_id, base_offset) from error


def registration(position: InitialPosition, *, kind: Literal["STREAM", "CHECKPOINT"] = "STREAM") -> Register:
    """Build the `register` frame for an initial position, or raise InvalidParameter."""
    if isinstance(position, Checkpoint):
        return Register(kind=kind, checkpoint=checkpoint_body(position))
    if isinstance(position, datetime):
        return Register(kind=kind, start_time_ms=_validate_time_ms(to_unix_ms(position)))
    if isinstance(position, int):
        return Register(kind=kind, start_time_ms=_validate_time_ms(position))

    if position not in ("earliest", "latest"):
        raise InvalidParameter(
            parameter="initial_position",
            value=position,
            problem="use 'earliest', 'latest', a time or a checkpoint",
        )
    return Register(kind=kind, initial_position=position)


def checkpoint_body(checkpoint: Checkpoint) -> CheckpointBody:
    """Convert a checkpoint to its JSON form, whose keys must be strings. `Checkpoint` explains the fields."""
    positions = {str(segment_id): position for segment_id, position in checkpoint.positions.items()}
    return CheckpointBody(
        incarnation=checkpoint.incarnation,
        positions=positions,
        restored=checkpoint.restored,
        timeline=checkpoint.timeline,
    )


def parse_checkpoint_body(body: CheckpointBody) -> Checkpoint:
    positions = {int(segment_id): position for segment_id, position in body.positions.items()}
    return Checkpoint(body.incarnation, positions, body.restored, body.timeline)


def _validate_time_ms(time_ms: int) -> int:
    if not 0 <= time_ms <= MAX_TIME_MS:
        raise InvalidParameter(
            parameter="initial_position", value=time_ms, problem="the year must be between 1970 and 9999"
        )
    return time_ms


def to_unix_ms(timestamp: datetime) -> int:
    if timestamp.tzinfo is None:
        raise InvalidParameter(
            parameter="initial_position",
            value=timestamp.isoformat(),
            problem="the datetime must have a time zone",
        )
    return int(timestamp.timestamp() * 1000)
