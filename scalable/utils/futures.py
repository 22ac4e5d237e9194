"""Wait for work that must outlive a cancelled caller."""

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def wait_for_result(future: asyncio.Future[T]) -> T:
    """Like `asyncio.shield`, for a future whose errors a callback handles.

    Since Python 3.14, `shield` logs any error that follows the caller's cancellation, even an expected one.
    """
    if not future.done():
        await asyncio.wait([future])
    return future.result()
