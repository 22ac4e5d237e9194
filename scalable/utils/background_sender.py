"""Send best-effort notifications from a background thread, so that callers never block."""

import atexit
import logging
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Generic, TypeVar

T = TypeVar("T", bound=Hashable)

logger = logging.getLogger(__name__)


class BackgroundSender(ABC, Generic[T]):
    """A bounded, deduplicating queue whose sender thread starts on first use.

    Items that exceed `max_pending` are dropped.
    """

    def __init__(self, name: str, *, max_pending: int, close_timeout_seconds: float) -> None:
        self._name = name
        self._max_pending = max_pending
        self._close_timeout_seconds = close_timeout_seconds
        self.reset()

    @abstractmethod
    def send(self, items: Sequence[T]) -> None:
        """Send a batch of items. Runs in the sender thread."""

    def register_process_hooks(self) -> None:
        """Flush at process exit, and reset in the child after a fork."""
        os.register_at_fork(after_in_child=partial(type(self).reset, self))
        atexit.register(self.close)

    def reset(self) -> None:
        """Discard the queue and the thread, which does not survive a fork."""
        self._pending: dict[T, None] = {}
        self._condition = threading.Condition()
        self._thread: threading.Thread | None = None
        self._closing = False

    @property
    def pending(self) -> int:
        return len(self._pending)

    def offer(self, items: Iterable[T]) -> None:
        """Enqueue items without blocking."""
        with self._condition:
            capacity = self._max_pending - len(self._pending)
            self._pending.update(dict.fromkeys(islice(items, capacity)))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                self._thread.start()
            self._condition.notify()

    def close(self) -> None:
        """Wait up to `close_timeout_seconds` for the pending items to be sent."""
        with self._condition:
            thread = self._thread
            self._closing = True
            self._condition.notify()
        if thread is not None:
            thread.join(self._close_timeout_seconds)

    def _run(self) -> None:
        while items := self._take():
            try:
                self.send(items)
            except Exception:  # A failed batch must not stop the thread.
                logger.exception("%s failed to send %d items", self._name, len(items))

    def _take(self) -> Sequence[T]:
        with self._condition:
            self._condition.wait_for(lambda: self._pending or self._closing)
            items = list(self._pending)
            self._pending = {}
        return items
