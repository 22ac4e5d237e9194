"""Run the application's callbacks outside the event loop that all blocking clients share."""

import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, TypeVar

from scalable.client.connection import logger
from scalable.client.fork import PerProcess
from scalable.client.greenlets import new_queue

T = TypeVar("T")

MAX_BACKLOG = 50_000
POLL_INTERVAL_SECONDS = 0.001
THREAD_NAME = "scalable-callbacks"

_running: PerProcess[set[CallbackThread]] = PerProcess(set)


class CallbackThread:
    """Calls functions in order, in a thread that starts on demand. Only the event loop may call `put`.

    Waiting threads poll the counters, because an interrupt could leave the lock of a condition held.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Callable[[Any], object], Any] | None] = new_queue()
        self._added = self._finished = 0
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def is_full(self) -> bool:
        return self._added - self._finished >= MAX_BACKLOG

    def start(self) -> None:
        """Start the thread unless it runs already. Raises RuntimeError if Python can start no more."""
        with self._lock:
            if self._thread is None:
                _running.get().add(self)
                thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
                thread.start()
                self._thread = thread

    def put(self, function: Callable[[T], object], argument: T) -> None:
        self._added += 1
        self._calls.put((function, argument))

    def stop(self) -> None:
        """End the thread after the calls that are queued."""
        self._calls.put(None)

    def wait(self, timeout_seconds: float, *, backlog: int = 0) -> bool:
        """Wait until all but `backlog` of the calls queued so far have returned. Return False on timeout.

        A callback never waits, since the callbacks of two clients could wait for each other.
        """
        target_count = self._added - backlog
        deadline = time.monotonic() + timeout_seconds

        while self._finished < target_count and not _in_callback_thread():
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_INTERVAL_SECONDS)
        return True

    def _run(self) -> None:
        with self._lock:
            self._thread = self._thread or threading.current_thread()
        if not self.is_current:  # An interrupted `start` was repeated.
            return

        for function, argument in iter(self._calls.get, None):
            try:
                function(argument)
            except BaseException:  # Even `sys.exit` must not keep the later callbacks from running.
                logger.exception("The callback %r failed", function)
            self._finished += 1
        _running.get().discard(self)


def _in_callback_thread() -> bool:
    # The name alone could be that of the parent's thread. See `find_loop_thread`.
    has_name = threading.current_thread().name == THREAD_NAME
    return has_name and any(callbacks.is_current for callbacks in list(_running.get()))


def wait_for_callbacks(deadline: float) -> None:
    """Wait until the queued callbacks of all clients have returned, or until a monotonic time."""
    for callbacks in list(_running.get()):
        callbacks.wait(deadline - time.monotonic())
