"""A bound on a wait that holds in a task that is being cancelled, too.

A client is started once: a second session in one object would end the first, or own what nobody reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


@asynccontextmanager
async def time_limit(seconds: float | None) -> AsyncIterator[None]:
    """Bound what is awaited inside; raises TimeoutError.

    `asyncio.timeout` before Python 3.11.3 raises CancelledError in its place in a task that cleans up after
    its cancellation (as by Ctrl-C), and who catches TimeoutError leaves out what follows: a leave, a close.
    """
    limit, requests = asyncio.timeout(seconds), _cancel_requests()
    try:
        async with limit:
            yield
    except asyncio.CancelledError as cancelled:
        if not limit.expired() or _cancel_requests() > requests:
            raise
        raise TimeoutError from cancelled


def _cancel_requests() -> int:
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


def require_new(what: str, *, started: bool = False, ended: bool = False) -> None:
    """Raise RuntimeError for a client that was started already, or that has ended."""
    if ended:
        raise RuntimeError(f"this {what} has ended, and cannot be started again: make another one")
    if started:
        raise RuntimeError(f"this {what} was started already: use either start() or `async with`")
