"""Timeout and lifecycle helpers shared by producers, consumers and watches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic


@asynccontextmanager
async def time_limit(seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, but safe to use while a cancelled task cleans up.

    Before Python 3.11.3, `asyncio.timeout` raises CancelledError instead of TimeoutError in such a task,
    which would skip the rest of the cleanup.
    """
    limit = asyncio.timeout(seconds)
    earlier_requests = _cancel_requests()
    try:
        async with limit:
            yield limit
    except asyncio.CancelledError as cancelled:
        # Only the timeout's own cancellation becomes a TimeoutError.
        if not limit.expired() or _cancel_requests() > earlier_requests:
            raise
        raise TimeoutError from cancelled


def _cancel_requests() -> int:
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


def require_new(client_type: str, *, started: bool = False, ended: bool = False) -> None:
    """Raise RuntimeError if the client was already started or closed."""
    if ended:
        raise RuntimeError(f"This {client_type} is closed and cannot be restarted. Create a new one.")
    if started:
        raise RuntimeError(f"This {client_type} is already started. Use either start() or `async with`.")


class Yielder:
    """Lets background tasks run during calls that would otherwise return without suspending."""

    INTERVAL_SECONDS = 0.01
    LOOP_ITERATIONS = 10
    """A frame passes through several tasks between the socket and the application, one per iteration."""

    def __init__(self) -> None:
        self.due_at = 0.0

    def make_due(self) -> None:
        """Yield in the next call, because a background task has urgent work."""
        self.due_at = 0.0

    def postpone(self) -> None:
        """Record that the background tasks have just run."""
        self.due_at = monotonic() + self.INTERVAL_SECONDS

    async def yield_if_due(self) -> None:
        if monotonic() >= self.due_at:
            for _ in range(self.LOOP_ITERATIONS):
                await asyncio.sleep(0)
            self.postpone()
