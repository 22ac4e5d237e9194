"""Limit the concurrent service calls of a socket so that one client cannot fill the executor's queue."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

MAX_CONCURRENT_CALLS = 16
"""Enough to keep all executor threads busy."""


async def run_limited(calls: Iterable[Callable[[], Awaitable[None]]]) -> list[BaseException]:
    """Run all calls with limited concurrency and return the exceptions they raised."""
    semaphore = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def run(call: Callable[[], Awaitable[None]]) -> None:
        async with semaphore:
            await call()

    outcomes = await asyncio.gather(*map(run, calls), return_exceptions=True)
    return [outcome for outcome in outcomes if outcome is not None]
