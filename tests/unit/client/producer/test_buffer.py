"""The producer's buffer: backpressure, order and failures."""

import asyncio
from concurrent.futures import Future

import pytest

from scalable.client.producer.accumulator import SendResult
from scalable.client.producer.batches import Entry, MessageId, Run
from scalable.client.producer.buffer import SendBuffer
from scalable.domain.errors import DiskFull


class Harness:
    """A buffer of 10 bytes."""

    def __init__(self) -> None:
        self.entries: list[Entry | Run] = []
        self.buffer = SendBuffer(self.entries.extend, max_bytes=10, max_messages=100)

    async def add(self, size: int) -> asyncio.Task[None]:
        task = asyncio.create_task(self.buffer.add([Entry("k", b"", 0, size)], Future()))
        await asyncio.sleep(0)
        return task

    def try_add(self, future: Future[MessageId]) -> bool:
        return self.buffer.try_add([Entry("k", b"", 0, 1)], future, asyncio.get_running_loop().call_soon)

    def confirm_first(self) -> None:
        self.buffer.complete([SendResult(self.entries[0], MessageId(0, 0, 0))])


async def test_waiters_are_admitted_in_order() -> None:
    harness = Harness()
    tasks = [await harness.add(size) for size in (5, 7, 2)]
    harness.confirm_first()
    assert not harness.try_add(Future()), "a new caller must not overtake the waiters"
    await asyncio.gather(*tasks)
    assert [entry.size for entry in harness.entries] == [5, 7, 2]


async def test_oversized_message_is_admitted_alone() -> None:
    harness = Harness()
    oversized, waiting = await harness.add(50), await harness.add(1)
    assert (oversized.done(), waiting.done()) == (True, False)
    harness.confirm_first()
    await waiting


@pytest.mark.parametrize("space_freed", [False, True])
async def test_cancelled_waiter_does_not_block_others(space_freed: bool) -> None:
    harness = Harness()
    _, first, second = [await harness.add(size) for size in (6, 10, 4)]
    if space_freed:
        harness.confirm_first()
    first.cancel()
    await second
    assert harness.buffer.used_bytes == (4 if space_freed else 10)


@pytest.mark.parametrize("space_freed", [False, True])
async def test_failure_reaches_current_and_future_waiters(space_freed: bool) -> None:
    harness, error = Harness(), ConnectionError("gone")
    _, waiting = await harness.add(10), await harness.add(10)
    if space_freed:
        harness.confirm_first()
    harness.buffer.fail(error)
    assert list(await asyncio.gather(waiting, await harness.add(1), return_exceptions=True)) == [error, error]
    assert (harness.buffer.used_bytes, harness.buffer.used_messages) == (0, 0)


async def test_message_that_races_with_a_rejection_fails_too() -> None:
    harness, error, racing = Harness(), DiskFull(), Future[MessageId]()
    await harness.add(1)
    assert harness.try_add(racing)
    harness.buffer.reject(error, [SendResult(harness.entries[0], error)])
    harness.buffer.collect()
    assert racing.exception(0) is error
    with pytest.raises(DiskFull):
        harness.try_add(Future())
    assert harness.try_add(Future())
    harness.buffer.collect()
    assert len(harness.entries) == 2
