"""The producer's buffer: backpressure, order and failures."""

import asyncio
from concurrent.futures import Future

import pytest

from scalable.client.producer.accumulator import SendResult
from scalable.client.producer.batches import Entry, MessageId, Run
from scalable.client.producer.buffer import SendBuffer
from scalable.client.producer.receipts import AsyncReceipt, peek_error
from scalable.domain.errors import DiskFull, SequenceSkipped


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
    harness, error, racing = Harness(), DiskFull(), AsyncReceipt()
    await harness.add(1)
    assert harness.try_add(racing)
    harness.buffer.reject(error, [SendResult(harness.entries[0], error)])
    harness.buffer.collect()
    assert peek_error(racing) is error
    with pytest.raises(DiskFull):
        harness.try_add(Future())
    assert harness.try_add(Future())
    harness.buffer.collect()
    assert len(harness.entries) == 2


def make_explicit(sequence: int) -> list[Entry]:
    return [Entry("k", b"", 0, 1, sequence=sequence, explicit_sequence=True)]


async def test_refused_id_is_sent_again_only_after_the_later_ids_have_results() -> None:
    harness, error = Harness(), DiskFull()
    buffer = harness.buffer
    for sequence in (1, 2):
        await buffer.add(make_explicit(sequence), Future())
    refused, in_flight = harness.entries
    buffer.reject(error, [SendResult(refused, error)])
    buffer.complete([SendResult(refused, error)])

    resending = asyncio.create_task(buffer.add(make_explicit(1), Future()))
    await asyncio.sleep(0)
    assert not resending.done()
    buffer.complete([SendResult(in_flight, MessageId(1, 0, 0))])
    await resending


async def test_no_id_passes_one_whose_wait_for_space_was_cancelled() -> None:
    harness = Harness()
    buffer = harness.buffer
    for sequence in range(1, 11):
        await buffer.add(make_explicit(sequence), Future())

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await buffer.add(make_explicit(11), Future())
    harness.confirm_first()

    with pytest.raises(SequenceSkipped, match="refused sequence 11"):
        await buffer.add(make_explicit(12), Future())
    await buffer.add(make_explicit(11), Future())


@pytest.mark.parametrize("ending", ["ignored", "cancelled", "timed out"])
async def test_rejection_is_raised_if_it_was_not_taken_from_every_future(ending: str) -> None:
    harness, error = Harness(), DiskFull()
    taken, other = AsyncReceipt(), AsyncReceipt()
    for future in (taken, other):
        await harness.buffer.add([Entry("k", b"", 0, 1)], future)
    if ending == "cancelled":
        other.cancel()
    elif ending == "timed out":
        other.set_exception(TimeoutError())
        other.exception()

    for entry in reversed(harness.entries):  # Two segments answer one after the other.
        harness.buffer.reject(error, [SendResult(entry, error)])
        harness.buffer.complete([SendResult(entry, error)])
    assert taken.exception() is error

    with pytest.raises(DiskFull):
        harness.buffer.raise_untaken_error()
    harness.buffer.raise_untaken_error()
