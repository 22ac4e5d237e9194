"""A `concurrent.futures.Future` that is cheap enough to create for every message."""

import _thread
import threading
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")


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
    """A standard future except for its condition, which would cost more than sending the message."""

    _condition: Any
    _state = "PENDING"
    _result = None
    _exception = None

    def __init__(self) -> None:
        self._condition = _OneShotCondition()
        self._waiters = []
        self._done_callbacks: list[Any] = []
