"""Read coalescing and write batching."""

import asyncio
from collections.abc import Sequence
from typing import cast

import pytest

from scalable.node.coalescing import MAX_BATCH_SIZE, CoalescedServices, ReadCoalescer, WriteBatcher
from scalable.node.executor import Call

pytestmark = pytest.mark.asyncio


class Rows:
    """A fake data source whose reads block until `may_end` is set."""

    def __init__(self) -> None:
        self.value = 0
        self.reads = 0
        self.begun = asyncio.Event()
        self.may_end = asyncio.Event()

    async def read(self) -> int:
        self.reads += 1
        self.begun.set()
        seen = self.value
        await self.may_end.wait()
        return seen


async def test_callers_during_read_share_next_read() -> None:
    rows, shared = Rows(), ReadCoalescer[str, int]()
    first = asyncio.create_task(shared.read("a", rows.read))
    await rows.begun.wait()
    rows.value = 1  # Later callers must see this change.
    others = [asyncio.create_task(shared.read("a", rows.read)) for _ in range(100)]
    rows.may_end.set()
    assert await first == 0
    assert await asyncio.gather(*others) == [1] * 100
    assert rows.reads == 2


async def test_results_are_not_cached() -> None:
    rows, shared = Rows(), ReadCoalescer[str, int]()
    rows.may_end.set()
    assert await shared.read("a", rows.read) == 0
    rows.value = 1
    assert await shared.read("a", rows.read) == 1


async def test_cancelled_caller_does_not_cancel_read() -> None:
    rows, shared = Rows(), ReadCoalescer[str, int]()
    leaving, staying = (asyncio.create_task(shared.read("a", rows.read)) for _ in range(2))
    await rows.begun.wait()
    leaving.cancel()
    rows.may_end.set()
    assert await staying == 0


async def test_read_error_reaches_all_current_callers() -> None:
    async def fail() -> int:
        raise LookupError("gone")

    rows, shared = Rows(), ReadCoalescer[str, int]()
    results = await asyncio.gather(*(shared.read("a", fail) for _ in range(3)), return_exceptions=True)
    assert [type(result) for result in results] == [LookupError] * 3
    rows.may_end.set()
    assert await shared.read("a", rows.read) == 0


class Writes:
    """Records write batches and blocks them until `may_end` is set."""

    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.begun: asyncio.Queue[str] = asyncio.Queue()
        self.may_end = asyncio.Event()
        self.error: Exception | None = None

    async def write(self, key: str, values: Sequence[int]) -> Sequence[int]:
        self.batches.append(list(values))
        self.begun.put_nowait(key)
        await self.may_end.wait()
        if self.error is not None:
            raise self.error
        return [-value for value in values]


async def test_values_during_write_form_next_batch() -> None:
    writes = Writes()
    batcher = WriteBatcher[str, int, int](writes.write)
    first = asyncio.create_task(batcher.write("a", 0))
    assert await writes.begun.get() == "a"
    others = [asyncio.create_task(batcher.write("a", number)) for number in range(1, 101)]
    await asyncio.sleep(0)
    writes.may_end.set()
    assert [await first, *(await asyncio.gather(*others))] == [-number for number in range(101)]
    assert writes.batches == [[0], list(range(1, 101))]


async def test_batches_are_bounded_and_keys_independent() -> None:
    writes = Writes()
    batcher = WriteBatcher[str, int, int](writes.write)
    tasks = [asyncio.create_task(batcher.write("a", number)) for number in range(MAX_BATCH_SIZE + 1)]
    other = asyncio.create_task(batcher.write("b", 7))
    assert {await writes.begun.get(), await writes.begun.get()} == {"a", "b"}
    writes.may_end.set()
    await asyncio.gather(*tasks, other)
    assert sorted(map(len, writes.batches)) == [1, 1, MAX_BATCH_SIZE]


async def test_cancelled_write_still_completes() -> None:
    writes = Writes()
    batcher = WriteBatcher[str, int, int](writes.write)
    first, second = (asyncio.create_task(batcher.write("a", number)) for number in range(2))
    assert await writes.begun.get() == "a"
    second.cancel()
    writes.may_end.set()
    assert await first == 0
    assert await batcher.write("a", 2) == -2
    assert sorted(value for values in writes.batches for value in values) == [0, 1, 2]


async def test_write_error_affects_only_its_batch() -> None:
    writes = Writes()
    writes.may_end.set()
    writes.error = LookupError("gone")
    batcher = WriteBatcher[str, int, int](writes.write)
    results = await asyncio.gather(*(batcher.write("a", one) for one in range(3)), return_exceptions=True)
    assert [type(result) for result in results] == [LookupError] * 3
    writes.error = None
    assert await batcher.write("a", 4) == -4


async def test_shutdown_cancels_all_callers() -> None:
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def end(_: str, values: Sequence[int]) -> Sequence[int]:
        begun.set()
        await may_end.wait()
        if values == [2]:
            return values
        raise asyncio.CancelledError  # As a closed executor would.

    batcher = WriteBatcher[str, int, int](end)
    first = asyncio.create_task(batcher.write("a", 0))
    await begun.wait()
    second = asyncio.create_task(batcher.write("a", 1))
    await asyncio.sleep(0)
    may_end.set()
    async with asyncio.timeout(60):
        results = await asyncio.gather(first, second, return_exceptions=True)
    assert [type(result) for result in results] == [asyncio.CancelledError] * 2
    assert await batcher.write("a", 2) == 2


async def test_only_calls_with_equal_arguments_run_as_one() -> None:
    calls = []

    def service(*, name: str) -> str:
        calls.append(name)
        return name

    services, names = CoalescedServices(cast("Call", asyncio.to_thread)), ["a", "b"] * 50
    assert await asyncio.gather(*(services.call(service, name=name) for name in names)) == names
    assert sorted(calls) == ["a", "b"]
