"""`time_limit` in normal and cancelled tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from scalable.client._utils import time_limit

SHORT_SECONDS = 0.01


async def wait_forever(seconds: float | None) -> None:
    async with time_limit(seconds):
        await asyncio.Event().wait()


async def cancel_with_cleanup(clean_up: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
    """Return a cancelled task that is running `clean_up`."""
    begun, cleaning = asyncio.Event(), asyncio.Event()

    async def work() -> None:
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            cleaning.set()
            await clean_up()

    task = asyncio.create_task(work())
    await begun.wait()
    task.cancel()
    await cleaning.wait()
    return task


async def test_raises_timeout() -> None:
    with pytest.raises(TimeoutError):
        await wait_forever(SHORT_SECONDS)


async def test_does_not_raise_within_limit() -> None:
    async with time_limit(60), time_limit(None):
        await asyncio.sleep(0)


async def test_raises_timeout_during_cancellation_cleanup() -> None:
    task = await cancel_with_cleanup(lambda: wait_forever(SHORT_SECONDS))
    with pytest.raises(TimeoutError):
        await task


@pytest.mark.parametrize("seconds", [60, None])
async def test_second_cancellation_propagates(seconds: float | None) -> None:
    task = await cancel_with_cleanup(lambda: wait_forever(seconds))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_exception_propagates() -> None:
    with pytest.raises(KeyError):
        async with time_limit(60):
            raise KeyError
