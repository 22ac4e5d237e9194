"""The limit on a socket's concurrent service calls."""

import asyncio
from functools import partial

import pytest

from scalable.api.sessions.lifetime import MAX_CONCURRENT_CALLS, run_limited

CALLS = 5_000


class Counted:
    """Records the peak number of concurrent calls."""

    def __init__(self) -> None:
        self.running = self.peak = 0
        self.done: list[int] = []

    async def call(self, number: int) -> None:
        """Yield once. Every third call fails."""
        self.running += 1
        self.peak = max(self.peak, self.running)
        await asyncio.sleep(0)
        self.running -= 1
        self.done.append(number)
        if number % 3 == 0:
            raise ValueError(number)


async def test_all_calls_run_with_limited_concurrency() -> None:
    counted = Counted()
    failures = await run_limited(partial(counted.call, number) for number in range(CALLS))
    assert [failure.args for failure in failures] == [(number,) for number in range(0, CALLS, 3)]
    assert sorted(counted.done) == list(range(CALLS))
    assert counted.peak == MAX_CONCURRENT_CALLS


async def test_cancellation_stops_remaining_calls() -> None:
    counted = Counted()
    making = asyncio.create_task(run_limited(partial(counted.call, number) for number in range(CALLS)))
    await asyncio.sleep(0)
    making.cancel()
    with pytest.raises(asyncio.CancelledError):
        await making
    await asyncio.sleep(0)
    assert len(counted.done) < CALLS
