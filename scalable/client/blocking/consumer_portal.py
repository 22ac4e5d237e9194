"""Let application threads use an asyncio consumer without changing its state.

A signal handler can raise an exception anywhere in the main thread, so only the event loop changes the
consumer. A round trip per message would cost two thread switches. Instead, the loop publishes a snapshot of
its next messages. Application threads take them and queue their acknowledgements, each in one atomic step.
Before any task of the consumer continues, the loop withdraws the snapshot and applies what the threads did.
"""

import asyncio
import atexit
import inspect
import sys
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from time import monotonic
from typing import Any, ParamSpec, TypeVar

from scalable.client.blocking.portal import MAX_WAIT_SECONDS, Portal, require_application_thread
from scalable.client.connection import logger
from scalable.client.consumer.base import BaseConsumer, ConsumerControl
from scalable.client.consumer.key_callbacks import NESTED_RECEIVE, KeyCallbacks, watch_exceptions
from scalable.client.errors import DeserializationError
from scalable.client.fork import current_process, require_process
from scalable.client.greenlets import new_queue
from scalable.client.interrupts import is_interrupt
from scalable.client.nodes import ConnectionLost
from scalable.client.serializers import Serializer, deserialize_batch
from scalable.client.transactions.work import aborts, acting_for, current_caller

P = ParamSpec("P")
T = TypeVar("T")
ConsumerT = TypeVar("ConsumerT", bound=BaseConsumer[Any])

BUSY_INTERVAL_SECONDS = 0.01
"""How often the loop attends to a busy application. Acknowledgements need not wake it meanwhile."""
MAX_POSTPONEMENTS = 10
"""How many iterations of the loop a snapshot waits for the consumer's tasks to settle."""
SNAPSHOT_SECONDS = 0.05
"""How long a snapshot is valid. After a longer pause of the process, its claims may have expired."""
MAX_SNAPSHOT_MESSAGES = 4_096
MAX_DEFERRED_CALLS = 10_000


class _Snapshot:
    """Buffered messages that application threads can take, `batch_size` at a time, without waking the loop.

    `cursor` is a dict with one key, the index of the first message that is not yet taken. Dict operations
    are atomic, so it needs no lock: a thread takes messages by replacing the key, and the event loop
    withdraws the rest by removing it.
    """

    def __init__(
        self, messages: list[Any], batch_size: int, last_abort: int, lease_end: float, *, is_requested: bool
    ) -> None:
        self.is_requested = is_requested
        """Whether a thread has asked for the snapshot. If not, it is offered in advance."""
        self.messages = messages
        self.batch_size = batch_size
        self.cursor: dict[int, None] = {0: None}
        self._last_abort = last_abort
        """A later abort may rewind the consumer, so it invalidates the snapshot."""
        self._expires_at = min(monotonic() + SNAPSHOT_SECONDS, lease_end)

    def find_start(self, batch_size: int) -> int | None:
        """Return the index at which a call may take messages, if any."""
        if batch_size != self.batch_size or aborts.last != self._last_abort or monotonic() > self._expires_at:
            return None

        for start in self.cursor.copy():
            # The loop records the taken messages as whole batches, so no call may follow a short batch.
            if start < len(self.messages) and start % batch_size == 0:
                return start
        return None

    def withdraw(self) -> list[Any]:
        """End the snapshot and return the messages that were taken."""
        while True:
            with suppress(KeyError):  # Without a GIL, a thread can be between the old key and the new one.
                taken_count, _ = self.cursor.popitem()
                return self.messages[:taken_count]


@dataclass(slots=True, eq=False)
class _Request:
    """A thread's wait for a snapshot. The reply says whether there is one, or is the error to raise."""

    batch_size: int
    deadline: float
    caller: object = field(default_factory=current_caller)
    reply: SimpleQueue[bool | BaseException] = field(default_factory=new_queue)
    abandoned: bool = False


class _CallbacksDue(Exception):
    """Tells a waiting thread to run the callbacks."""


def _deserialize(messages: list[T], serializer: Serializer) -> list[T]:
    """Decode messages without losing an interrupt.

    Decoding creates many objects, so it often starts the garbage collector. If the signal arrives during a
    collection, Python raises its exception in the next finalizer, and reports it as unraisable.
    """
    if threading.current_thread() is not threading.main_thread():
        return deserialize_batch(messages, serializer)

    original_hook = sys.unraisablehook
    unraisables: list[sys.UnraisableHookArgs] = []

    try:
        sys.unraisablehook = unraisables.append
        return deserialize_batch(messages, serializer)
    finally:
        sys.unraisablehook = original_hook
        for unraisable in unraisables:
            if unraisable.exc_value is not None and is_interrupt(unraisable.exc_value):
                raise unraisable.exc_value
            original_hook(unraisable)


class ConsumerPortal(Portal):
    """The portal of one consumer. Most receive calls and acknowledgements do not wait for its event loop."""

    control: ConsumerControl[Any]
    key_callbacks: KeyCallbacks | None = None

    def __init__(self) -> None:
        self._snapshot: _Snapshot | None = None
        self._snapshot_messages = 0
        """The size of the next snapshot. It follows how many messages the application last took."""
        self._offer_until: float | None = None
        """Until when to offer the next message in advance. None until the application takes a single one."""
        self._requests: deque[_Request] = deque()
        self._deferred: deque[tuple[Callable[[Any], object], Any]] = deque()
        """The acknowledgements that threads have queued, each a function and its argument."""

        self._timer: asyncio.TimerHandle | None = None
        self._needs_wakeup = True
        """Whether no timer will apply the deferred calls."""
        self._is_busy = False
        """Whether the application has taken or acknowledged messages since the last `_attend`."""
        self._is_answering = False
        """Whether `_answer_when_settled` is scheduled."""
        self._is_settled = False
        """Whether no task of the consumer has run since `_answer_when_settled` was scheduled."""

        self._callback_lock = threading.RLock()
        self._is_in_callback = False
        self._is_failing = watch_exceptions()
        self._detach_finalizer: Callable[[], object] = lambda: None

        super().__init__(observer=self)

    @property
    def needs_loop(self) -> bool:
        return True  # The consumer's session would expire.

    # Application threads

    def receive(self, max_messages: int | None, timeout_seconds: float | None) -> Any:
        """Return a batch, or one message if `max_messages` is None.

        The caller must return the result at once. An interrupt in between would lose the messages.
        """
        require_process(self._process, "client")
        batch_size = max_messages or 1
        serializer = self.control.serializer
        deadline = None if timeout_seconds is None else monotonic() + timeout_seconds

        raw: list[Any] = []
        batch: list[Any] = []
        error: DeserializationError | None = None

        while True:
            snapshot = self._snapshot
            start = None if snapshot is None else snapshot.find_start(batch_size)
            if snapshot is None or start is None:
                self._wait_for_snapshot(batch_size, deadline)
                continue

            # The loop can withdraw a snapshot during a slow serializer, which must not start over forever.
            # If the next snapshot begins with the same messages, their decoded form is therefore kept.
            if not raw or snapshot.messages[start : start + len(raw)] != raw:
                raw = batch = snapshot.messages[start : start + batch_size]
                if serializer is not None:
                    try:
                        batch, error = _deserialize(raw, serializer), None
                    except DeserializationError as undecodable:
                        batch, error = [], undecodable
                        self.defer(self.control.mark_undecodable, raw[0])
                    # A batch ends before an undecodable message. If that is the first, it alone is taken.
                    raw = raw[: len(batch) or 1]

            cursor = snapshot.cursor
            end = start + len(raw)
            result = batch[0] if batch and max_messages is None else batch

            # Python runs signal handlers at calls and loops, and trace functions between lines. Neither
            # can happen within the two lines below, so a call takes messages only if it ends there.
            try:
                if error is not None:
                    del cursor[start]; cursor[end] = None; raise error  # noqa: E702 # fmt: skip
                del cursor[start]; cursor[end] = None; return result  # noqa: E702 # fmt: skip
            except KeyError:
                continue  # The loop or another thread came first.

    def _wait_for_snapshot(self, batch_size: int, deadline: float | None) -> None:
        """Ask the event loop for a snapshot, and wait for its reply. There may still be no snapshot."""
        self._require_running()
        require_application_thread()

        wait_until = monotonic() + MAX_WAIT_SECONDS
        if deadline is not None:
            wait_until = min(deadline, wait_until)
        request = _Request(batch_size, wait_until)
        try:
            self._requests.append(request)
            self._wake()
            reply = self._wait(request.reply)
        except BaseException:
            request.abandoned = True
            raise

        if isinstance(reply, _CallbacksDue):
            if self.key_callbacks and not self._run_callbacks(self.key_callbacks):
                raise RuntimeError(NESTED_RECEIVE)
        elif isinstance(reply, BaseException):
            raise reply

        has_timed_out = not reply and request.deadline == deadline
        if has_timed_out:
            raise TimeoutError

    def _run_callbacks(self, callbacks: KeyCallbacks) -> bool:
        """Make the calls that are due. Return False if this thread is already in one."""
        with self._callback_lock:
            if self._is_in_callback:
                return False

            try:
                self._is_in_callback = True
                while notice := self._call_unless_closed(callbacks.next_notice):
                    if notice.callback is not None:
                        notice.callback(notice.keys)
                    self._call_unless_closed(notice.confirm)
            finally:
                self._is_in_callback = False
        return True

    def _call_unless_closed(self, function: Callable[[], T]) -> T | None:
        with suppress(ConnectionLost):
            return self.call(function)
        return None

    def defer(self, function: Callable[[T], object], argument: T) -> None:
        """Have the event loop call a function soon, and before any later call."""
        self._require_running()
        self._deferred.append((function, argument))

        if self._needs_wakeup:
            self._wake()
        elif len(self._deferred) > MAX_DEFERRED_CALLS:
            self.call(lambda: None)  # Wait for the loop, which applies the deferred calls first.

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        caller = current_caller()

        def invoke() -> T:
            with acting_for(caller):
                return function(*args, **kwargs)

        return super().call(invoke)

    def close(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        caller = current_caller()
        callbacks = self.key_callbacks

        async def invoke() -> None:
            self._detach_finalizer()
            if callbacks:  # Even after an interrupt, the event loop must not run them.
                callbacks.is_closing = True
            with acting_for(caller):
                await cleanup()

        try:
            if callbacks and self._process == current_process():
                self._call_unless_closed(partial(callbacks.revoke_all, is_lost=self._is_failing()))
                self._run_callbacks(callbacks)
        finally:
            super().close(invoke)

    def _wake(self) -> None:
        self._call_soon(self._attend)

    # The garbage collector

    def close_when_dropped(self, owner: object, consumer: BaseConsumer[Any]) -> None:
        """Close the consumer if `owner` is garbage-collected. Its session would otherwise keep its keys."""
        problem = (
            f"{type(owner).__name__} {consumer.name} of subscription {consumer.subscription} was "
            "garbage-collected while it was open. Call close(), or use a `with` block."
        )

        # The type stubs declare `atexit` in a way that forbids assigning it.
        finalizer: Any = weakref.finalize(owner, self._on_dropped, consumer, problem)
        finalizer.atexit = False  # Other threads and exit handlers may still use the consumer.
        self._detach_finalizer = finalizer.detach

    def _on_dropped(self, consumer: BaseConsumer[Any], problem: str) -> None:
        """This can interrupt any thread, even the event loop's, so it must not wait or take a lock."""
        if self._process != current_process():
            return

        cleanup = partial(self._close_dropped, consumer, problem)
        _dropped[self] = cleanup
        self.close_soon(cleanup)
        warnings.warn(problem, ResourceWarning, stacklevel=3)  # Last, because a filter can make it raise.

    async def _close_dropped(self, consumer: BaseConsumer[Any], problem: str) -> None:
        logger.warning("%s", problem)  # Python hides a ResourceWarning by default.
        if self.key_callbacks:  # `on_revoked` could acknowledge, and no application thread is left to run it.
            self.key_callbacks.is_closing = True

        try:
            # As after an exception, a checkpoint consumer must not count its messages as processed.
            await consumer.__aexit__(ResourceWarning, ResourceWarning(problem), None)
        except Exception as error:
            logger.warning("Consumer %s did not close cleanly: %s", consumer.name, error)
        finally:
            del _dropped[self]

    # The event loop

    def before_step(self) -> None:
        """Withdraw the snapshot and apply what the threads did, because the consumer is about to change."""
        self._is_settled = False
        snapshot, self._snapshot = self._snapshot, None
        taken = snapshot.withdraw() if snapshot is not None else []
        if snapshot is not None and taken:
            self.control.poll_timer.reset()
            self._apply(partial(self.control.take, batch_size=snapshot.batch_size), taken)
            if snapshot.is_requested:
                self._snapshot_messages = min(4 * len(taken), MAX_SNAPSHOT_MESSAGES)
            if snapshot.batch_size == 1:
                self._offer_until = monotonic() + SNAPSHOT_SECONDS
        elif self._requests:
            self.control.poll_timer.reset()  # Waiting counts as progress.

        # Threads may add calls meanwhile, so the loop takes only those that are there now.
        for _ in range(len(self._deferred)):
            function, argument = self._deferred.popleft()
            self._apply(function, argument)

    def _apply(self, function: Callable[[T], object], argument: T) -> None:
        self._is_busy = True
        try:
            function(argument)
        except Exception as error:
            self.control.fail(error)

    def after_step(self) -> None:
        if not self._requests:
            self._offer_next_message()
        elif not self._is_answering:
            self._is_answering = self._is_settled = True
            self._loop.call_soon(self._answer_when_settled, MAX_POSTPONEMENTS)

    def _offer_next_message(self) -> None:
        """Publish the next message, so that a handler that outlasts its snapshot need not ask the loop."""
        if self._offer_until is None or monotonic() >= self._offer_until:
            return

        last_abort = aborts.last
        if messages := self.control.peek_ahead():
            self._publish(messages, 1, last_abort, is_requested=False)

    def _attend(self) -> None:
        """Do what the threads have asked for. A thread schedules this, or a timer while they are busy."""
        self.before_step()
        self.after_step()

        is_busy, self._is_busy = self._is_busy, False
        self._needs_wakeup = not is_busy and self._snapshot is None
        if is_busy or self._deferred:
            self._attend_within(BUSY_INTERVAL_SECONDS)

    def _attend_within(self, seconds: float) -> None:
        due_at = self._loop.time() + seconds
        if self._timer is not None:
            if self._timer.when() <= due_at:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(due_at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._attend()

    def _answer_when_settled(self, postponements: int) -> None:
        """Answer the requests once the consumer's tasks are quiet. Any step would withdraw the snapshot."""
        if self._deferred:
            self.before_step()

        if postponements and not self._is_settled:
            self._is_settled = True
            self._loop.call_soon(self._answer_when_settled, postponements - 1)
        else:
            self._is_answering = False
            self._answer_requests()

    def _answer_requests(self) -> None:
        """Make a snapshot for the oldest request, and reply to the requests that need not wait any longer."""
        abandoned_requests = [request for request in self._requests.copy() if request.abandoned]
        for request in abandoned_requests:
            self._requests.remove(request)
        if not self._requests:
            return

        failure = None
        try:
            self._make_snapshot(self._requests[0])
        except Exception as error:
            failure = error

        snapshot = self._snapshot
        now = monotonic()
        for request in self._requests.copy():
            if snapshot is not None and snapshot.batch_size != request.batch_size:
                continue  # It gets the next snapshot.

            has_snapshot = snapshot is not None
            if not has_snapshot and failure is None and now < request.deadline:
                self._attend_within(request.deadline - now)
            else:
                self._requests.remove(request)
                request.reply.put(has_snapshot if failure is None else failure)

    def _make_snapshot(self, request: _Request) -> None:
        control = self.control
        last_abort = aborts.last
        control.poll_timer.reset()

        batch_count = max(1, self._snapshot_messages // request.batch_size)
        with acting_for(request.caller):
            messages = control.peek(batch_count * request.batch_size)

        if messages:
            self._publish(messages, request.batch_size, last_abort, is_requested=True)
        elif control.has_due_callbacks():
            raise _CallbacksDue
        else:
            control.raise_before_waiting()

    def _publish(self, messages: list[Any], batch_size: int, last_abort: int, *, is_requested: bool) -> None:
        lease_end = self.control.find_lease_end(messages)
        self._snapshot = _Snapshot(messages, batch_size, last_abort, lease_end, is_requested=is_requested)
        self._needs_wakeup = False
        self._attend_within(BUSY_INTERVAL_SECONDS)


_dropped: dict[ConsumerPortal, Callable[[], Awaitable[None]]] = {}
"""The cleanups of the garbage-collected consumers that are still closing."""


@atexit.register
def _wait_for_dropped_consumers() -> None:
    """A script can end right after the function that held its consumer. The acknowledgements need time."""
    for portal, cleanup in _dropped.copy().items():
        Portal.close(portal, cleanup)  # The subclass's method would call `on_revoked`.


def start_consumer(owner: object, factory: Callable[[], ConsumerT]) -> tuple[ConsumerPortal, ConsumerT]:
    """Create and start an asyncio consumer in the shared event loop. It lives no longer than `owner`."""

    def create() -> ConsumerT:
        consumer = factory()
        callbacks = ConsumerControl(consumer).callbacks
        if callbacks and any(map(inspect.iscoroutinefunction, [callbacks.on_assigned, callbacks.on_revoked])):
            raise ValueError("A blocking consumer cannot await a callback. Pass a plain function.")
        return consumer

    def adopt(consumer: ConsumerT) -> tuple[ConsumerPortal, ConsumerT]:
        portal.control = ConsumerControl(consumer)
        portal.key_callbacks = portal.control.callbacks
        portal.close_when_dropped(owner, consumer)
        return portal, consumer

    portal = ConsumerPortal()
    return portal.start(create, adopt)
