"""PageLimiter wakes one waiter per free page, in order."""

import asyncio

from scalable.api.ws.queue.dispatcher import PageLimiter

READERS = 3_000


class Readers:
    """Readers that each hold a page briefly and count their attempts to take one."""

    def __init__(self, limit: int) -> None:
        self.pages = PageLimiter(limit)
        self.attempts = 0
        self.served: list[int] = []

    async def read(self, number: int) -> None:
        self.attempts += 1
        while not self.pages.take():
            await self.pages.wait()
            self.attempts += 1
        await asyncio.sleep(0)
        self.served.append(number)
        self.pages.put_back()


async def test_free_page_wakes_one_reader() -> None:
    readers = Readers(limit=4)
    await asyncio.gather(*map(readers.read, range(READERS)))
    assert readers.served == list(range(READERS))
    assert readers.attempts < 3 * READERS


async def test_unused_page_goes_to_next_waiter() -> None:
    pages = PageLimiter(1)
    assert pages.take()
    without_turn = asyncio.create_task(pages.wait())
    await asyncio.sleep(0)
    second = asyncio.create_task(Readers.read(readers := Readers(0), 2))
    readers.pages = pages
    await asyncio.sleep(0)
    pages.put_back()
    async with asyncio.timeout(5):
        await asyncio.gather(without_turn, second)
    assert readers.served == [2]


async def test_cancelled_waiter_does_not_lose_wakeup() -> None:
    readers = Readers(limit=1)
    assert readers.pages.take()
    tasks = [asyncio.create_task(readers.read(number)) for number in range(3)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    readers.pages.put_back()
    tasks[1].cancel()
    async with asyncio.timeout(5):
        await asyncio.wait(tasks)
    assert readers.served == [2]


async def test_overtaken_waiter_stays_first() -> None:
    readers = Readers(limit=1)
    assert readers.pages.take()
    tasks = [asyncio.create_task(readers.read(number)) for number in range(2)]
    await asyncio.sleep(0)
    readers.pages.put_back()
    assert readers.pages.take()  # Take the page before the woken reader runs.
    await asyncio.sleep(0)
    readers.pages.put_back()
    async with asyncio.timeout(5):
        await asyncio.gather(*tasks)
    assert readers.served == [0, 1]
