"""Backpressure for producers: limit the memory held by pending messages."""

from __future__ import annotations

import asyncio
from collections import deque

from scalable.client._utils import time_limit


class MemoryLimiter:
    """A first-in, first-out semaphore that counts both bytes and messages."""

    def __init__(self, *, max_bytes: int, max_messages: int) -> None:
        if min(max_bytes, max_messages) < 1:
            raise ValueError("max_pending_bytes and max_pending_messages must be at least 1.")
        self._max_bytes, self._max_messages = max_bytes, max_messages
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._failure: Exception | None = None
        self._admitted = 0
        """Waiters that were admitted but have not resumed yet. New callers must not overtake them."""
        self.used_bytes = 0
        self.used_messages = 0

    async def acquire(self, size: int, timeout_seconds: float | None = None) -> None:
        """Reserve capacity for one message. An oversized message is admitted when nothing else is pending."""
        self._raise_failure()
        if not self._waiting and not self._admitted and self._fits(size):
            self._reserve(size)
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((size, waiter))
        try:
            async with time_limit(timeout_seconds):
                await waiter
        except (asyncio.CancelledError, TimeoutError):
            self._abandon(size, waiter)
            raise
        self._admitted -= 1
        if self._failure is not None:  # The producer failed after this waiter was admitted.
            self.release(size)
        self._raise_failure()
        self._admit_waiters()

    def release(self, size: int) -> None:
        self.used_bytes -= size
        self.used_messages -= 1
        self._admit_waiters()

    def fail(self, error: Exception) -> None:
        """Raise `error` in all current and future waiters."""
        self._failure = error
        while self._waiting:
            _, waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_exception(error)

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _fits(self, size: int) -> bool:
        if self.used_messages == 0:
            return True
        return self.used_bytes + size <= self._max_bytes and self.used_messages < self._max_messages

    def _reserve(self, size: int) -> None:
        self.used_bytes += size
        self.used_messages += 1

    def _admit_waiters(self) -> None:
        while self._waiting and self._fits(self._waiting[0][0]):
            size, waiter = self._waiting.popleft()
            if not waiter.done():
                self._reserve(size)
                self._admitted += 1
                waiter.set_result(None)

    def _abandon(self, size: int, waiter: asyncio.Future[None]) -> None:
        """Remove a cancelled waiter, releasing its capacity if it was already admitted."""
        if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
            self._admitted -= 1
            self.release(size)
        else:
            self._waiting = deque(item for item in self._waiting if item[1] is not waiter)
            self._admit_waiters()
