"""Let application threads call an asyncio consumer directly while its event loop sleeps.

A round trip through a portal costs two thread switches, which is far more than a buffered message is worth.
The loop's thread therefore holds a lock except while it waits for I/O. A thread that holds the lock may call
the consumer's synchronous methods, provided that they do not need a running loop.
"""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Any, ParamSpec, TypeVar

from scalable.client.blocking.portal import Portal
from scalable.client.connection import ConnectionLost
from scalable.client.consumer.base import BaseConsumer, MessageT
from scalable.client.fork import require_process

P = ParamSpec("P")
T = TypeVar("T")
ConsumerT = TypeVar("ConsumerT", bound=BaseConsumer[Any])

MIN_WAIT_SECONDS = 0.000_05
MAX_WAIT_SECONDS = 1.0
"""A signal handler can close the consumer just before a wait begins, so that no notification follows."""


class _UnlockingSelector(selectors.DefaultSelector):
    """Releases the lock while the event loop has nothing to do."""

    def __init__(self, lock: threading.RLock) -> None:
        super().__init__()
        self._lock = lock
        self.is_sleeping = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0:
            return super().select(0)
        self.is_sleeping = True
        self._lock.release()
        try:
            return super().select(timeout)
        finally:
            self._lock.acquire()
            self.is_sleeping = False


class _SharedLoop(asyncio.SelectorEventLoop):
    """Wakes up when another thread schedules a callback, for example by setting an `asyncio.Event`."""

    def __init__(self, lock: threading.RLock) -> None:
        self._unlocking_selector = _UnlockingSelector(lock)
        super().__init__(self._unlocking_selector)

    def call_soon(self, *args: Any, **kwargs: Any) -> asyncio.Handle:  # type: ignore[override]
        if self._unlocking_selector.is_sleeping:
            return self.call_soon_threadsafe(*args, **kwargs)
        return super().call_soon(*args, **kwargs)


class ConsumerPortal(Portal):
    """A portal that runs synchronous calls and `receive` on the calling thread."""

    def __init__(self) -> None:
        self._state_lock = threading.RLock()
        self._changed = threading.Condition(self._state_lock)
        super().__init__()

    def _run_loop(self, main: Coroutine[Any, Any, None]) -> None:
        with self._state_lock, asyncio.Runner(loop_factory=lambda: _SharedLoop(self._state_lock)) as runner:
            try:
                runner.run(main)
            finally:
                self.notify()

    def notify(self) -> None:
        """Wake the threads that wait for a message. The caller must hold the lock."""
        self._changed.notify_all()

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a regular function while the event loop sleeps, and return its result."""
        require_process(self._process, "client")  # A forked child may have inherited a held lock.
        with self._state_lock:
            if self._stopped:
                raise ConnectionLost(1000, "the client was closed")
            return function(*args, **kwargs)

    def receive(self, consumer: BaseConsumer[MessageT], timeout_seconds: float | None) -> MessageT:
        """Take the consumer's next message, waiting for one if necessary."""
        require_process(self._process, "client")
        with self._state_lock:
            consumer._poll_timer.reset()
            message = consumer._take_message()
            return self._wait_for_message(consumer, timeout_seconds) if message is None else message

    def _wait_for_message(self, consumer: BaseConsumer[MessageT], timeout_seconds: float | None) -> MessageT:
        deadline = float("inf") if timeout_seconds is None else monotonic() + timeout_seconds
        with consumer._poll_timer:
            while not self._stopped:
                consumer._raise_failure()
                # Wait even if the timeout is 0, so that a polling application lets the event loop run.
                remaining_seconds = min(max(deadline - monotonic(), MIN_WAIT_SECONDS), MAX_WAIT_SECONDS)
                self._changed.wait(remaining_seconds)
                if (message := consumer._take_message()) is not None:
                    return message
                if monotonic() >= deadline:
                    raise TimeoutError
        raise ConnectionLost(1000, "the client was closed")

    def run(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self._unlocked():
            return super().run(function, *args, **kwargs)

    def stop(self) -> None:
        with self._unlocked():
            super().stop()

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        """Release the lock if this thread holds it, as it may when a signal handler closes the consumer."""
        depth = 0
        with suppress(RuntimeError):
            while threading.current_thread() is not self._thread:
                self._state_lock.release()
                depth += 1
        try:
            yield
        finally:
            for _ in range(depth):
                self._state_lock.acquire()


def start_consumer(
    factory: Callable[P, ConsumerT], /, *args: P.args, **kwargs: P.kwargs
) -> tuple[ConsumerPortal, ConsumerT]:
    """Create and start an asyncio consumer in a new event loop."""
    portal = ConsumerPortal()

    async def start() -> ConsumerT:
        consumer = factory(*args, **kwargs)
        consumer.on_change = portal.notify
        await consumer.start()
        return consumer

    try:
        return portal, portal.run(start)
    except BaseException:
        portal.stop()
        raise
