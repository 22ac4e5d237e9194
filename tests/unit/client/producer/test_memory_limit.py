"""The producer's memory limiter."""

from __future__ import annotations

import asyncio

import pytest

from scalable.client.producer.memory_limit import MemoryLimiter


async def test_waiters_are_admitted_in_order() -> None:
    limiter, served = MemoryLimiter(max_bytes=10, max_messages=100), []

    async def acquire(name: str, size: int) -> None:
        await limiter.acquire(size)
        served.append(name)

    await limiter.acquire(10)
    tasks = [asyncio.create_task(acquire(name, size)) for name, size in (("large", 9), ("small", 1))]
    await asyncio.sleep(0)
    limiter.release(10)
    await asyncio.gather(*tasks)
    assert served == ["large", "small"]


async def test_oversized_message_is_admitted_alone() -> None:
    limiter = MemoryLimiter(max_bytes=10, max_messages=100)
    await limiter.acquire(50)
    waiting = asyncio.create_task(limiter.acquire(1))
    await asyncio.sleep(0)
    assert not waiting.done()
    limiter.release(50)
    await waiting


async def test_cancelled_waiter_does_not_block_others() -> None:
    limiter = MemoryLimiter(max_bytes=10, max_messages=100)
    await limiter.acquire(6)
    first, second = asyncio.create_task(limiter.acquire(10)), asyncio.create_task(limiter.acquire(4))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    await second
    assert (limiter.used_bytes, limiter.used_messages) == (10, 2)


async def test_waiter_cancelled_after_admission_releases_capacity() -> None:
    limiter = MemoryLimiter(max_bytes=10, max_messages=100)
    await limiter.acquire(10)
    waiting = asyncio.create_task(limiter.acquire(10))
    await asyncio.sleep(0)
    limiter.release(10)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    assert (limiter.used_bytes, limiter.used_messages) == (0, 0)


async def test_failure_reaches_current_and_future_waiters() -> None:
    limiter = MemoryLimiter(max_bytes=1, max_messages=1)
    await limiter.acquire(1)
    waiting = asyncio.create_task(limiter.acquire(1))
    await asyncio.sleep(0)
    limiter.fail(ConnectionError("gone"))
    with pytest.raises(ConnectionError):
        await waiting
    with pytest.raises(ConnectionError):
        await limiter.acquire(1)


async def test_new_caller_does_not_overtake_admitted_waiter() -> None:
    limiter, served = MemoryLimiter(max_bytes=10, max_messages=100), []

    async def acquire(name: str) -> None:
        await limiter.acquire(5)
        served.append(name)

    await limiter.acquire(10)
    first = asyncio.create_task(acquire("first"))
    await asyncio.sleep(0)
    second = asyncio.create_task(acquire("second"))
    limiter.release(10)  # admits `first`, but `second` is scheduled to run before it
    await asyncio.gather(first, second)
    assert served == ["first", "second"]


async def test_failure_reaches_admitted_waiter() -> None:
    limiter = MemoryLimiter(max_bytes=10, max_messages=100)
    await limiter.acquire(10)
    waiting = asyncio.create_task(limiter.acquire(10))
    await asyncio.sleep(0)
    limiter.release(10)
    limiter.fail(OSError("over"))
    with pytest.raises(OSError, match="over"):
        await waiting
    assert (limiter.used_bytes, limiter.used_messages) == (0, 0)
