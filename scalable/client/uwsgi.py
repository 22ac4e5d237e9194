"""Run under uWSGI, which forks and handles signals without Python.

By default, uWSGI loads the application in its master, and forks the workers in C. Python's fork hooks do not
run, so a worker inherits every lock that a thread of the master held, such as those of `logging`.
"""

import asyncio
import os
import selectors
import sys
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any


def is_under_uwsgi() -> bool:
    return hasattr(sys.modules.get("uwsgi"), "masterpid")  # uWSGI provides this module to its interpreter.


def is_uwsgi_parent() -> bool:
    """Return whether uWSGI may fork this process. Without a master, it does so only after loading the app."""
    if not is_under_uwsgi():
        return False

    uwsgi = sys.modules["uwsgi"]
    return bool(uwsgi.masterpid() == os.getpid() or uwsgi.masterpid() == uwsgi.worker_id() == 0)


class _PausingSelector(selectors.DefaultSelector):
    def __init__(self, is_needed: Callable[[], bool]) -> None:
        super().__init__()
        self._is_needed = is_needed
        self.wakeups: SimpleQueue[None] = SimpleQueue()
        self.is_waiting = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        is_needed = self._is_needed()
        if not is_needed:
            self.is_waiting = True
            self.wakeups.get()
            self.is_waiting = False

        # The callbacks of these wakeups are queued, and run after this call.
        while not self.wakeups.empty():
            self.wakeups.get()
        return super().select(timeout if is_needed else 0)


class PausingEventLoop(asyncio.SelectorEventLoop):
    """An event loop that ignores its timers and sockets while it is not needed, until a thread calls it.

    uWSGI forks a worker without holding the GIL. If another thread holds the GIL at that moment, the worker
    waits for it forever.
    """

    def __init__(self, is_needed: Callable[[], bool]) -> None:
        self._pausing = _PausingSelector(is_needed)
        super().__init__(self._pausing)

    @property
    def is_paused(self) -> bool:
        return self._pausing.is_waiting and self._pausing.wakeups.empty()

    def call_soon_threadsafe(self, *args: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        handle = super().call_soon_threadsafe(*args, **options)
        self._pausing.wakeups.put(None)
        return handle
