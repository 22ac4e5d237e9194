"""Wait for a change that another process or task makes."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, overload

T = TypeVar("T")

TIMEOUT_SECONDS = 120
FIRST_PAUSE_SECONDS = 0.02
MAX_PAUSE_SECONDS = 0.25


def wait_until(
    poll: Callable[[], T], what: str = "the condition", *, timeout_seconds: float = TIMEOUT_SECONDS
) -> T:
    """Call `poll` until its result is true, and return the result. `what` describes it in the error."""
    started = time.monotonic()
    while not (result := poll()):
        time.sleep(_pause_seconds(started, what, timeout_seconds))
    return result


@overload
async def eventually(poll: Callable[[], Awaitable[T]], what: str = ...) -> T: ...
@overload
async def eventually(poll: Callable[[], T], what: str = ...) -> T: ...
async def eventually(poll: Callable[[], Any], what: str = "the condition") -> Any:
    """Like `wait_until`, but let the event loop run. `poll` may be a coroutine function."""
    started = time.monotonic()
    while True:
        result = poll()
        if result := await result if inspect.isawaitable(result) else result:
            return result
        await asyncio.sleep(_pause_seconds(started, what, TIMEOUT_SECONDS))


def _pause_seconds(started: float, what: str, timeout_seconds: float) -> float:
    """Poll less often during a long wait, so that the polls leave the CPU to the awaited work."""
    waited_seconds = time.monotonic() - started
    assert waited_seconds < timeout_seconds, f"Timed out after {timeout_seconds} s waiting for {what}."
    return min(FIRST_PAUSE_SECONDS + waited_seconds / 20, MAX_PAUSE_SECONDS)
