"""Let stream consumers learn of transactions that abort before they acknowledge their input."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from weakref import WeakKeyDictionary

from scalable.client.fork import PerProcess

_acting_for: ContextVar[object] = ContextVar("acting_for", default=None)


@contextmanager
def acting_for(caller: object) -> Iterator[None]:
    """Attribute the block to the application's thread, although a blocking client's event loop runs it."""
    token = _acting_for.set(caller)
    try:
        yield
    finally:
        _acting_for.reset(token)


def current_caller() -> object:
    """Return the running task, or else the current thread."""
    if (caller := _acting_for.get()) is not None:
        return caller
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


class AbortCounter:
    """Numbers the aborts of this process. An abort is *early* if its transaction acknowledged nothing."""

    def __init__(self) -> None:
        self._lock = PerProcess(threading.Lock)
        self.last = self.last_early = 0
        self.last_by_caller: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self.last_early_by_caller: WeakKeyDictionary[object, int] = WeakKeyDictionary()

    def record(self, caller: object, *, is_early: bool) -> None:
        """Count the abort of a transaction that `caller` began."""
        with self._lock.get():
            number = self.last_by_caller[caller] = self.last + 1
            if is_early:
                self.last_early = self.last_early_by_caller[caller] = number
            self.last = number  # Set last, because consumers read without the lock.


aborts = AbortCounter()
