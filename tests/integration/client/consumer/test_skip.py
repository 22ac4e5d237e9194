"""An operator's skip of one message interrupts no other."""

import asyncio

import pytest

from scalable.client import Admin, AsyncStreamConsumer, Message, Worker
from tests.support.client.streams import fill
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("exclusive", [False, True])]


@pytest.fixture
def consumer(live_node: LiveNode, topic: str, exclusive: bool) -> AsyncStreamConsumer:
    return AsyncStreamConsumer(live_node.url, topic, "s", live_node.admin_token, exclusive=exclusive)


async def skip(admin: Admin, topic: str, offset: int) -> None:
    await asyncio.to_thread(admin.skip, topic, "s", message={"segmentId": 0, "offset": offset})


@pytest.mark.sweep(rest="nightly")
async def test_worker_passes_skipped_messages_and_repeats_no_running_one(
    live_node: LiveNode, admin: Admin, topic: str, consumer: AsyncStreamConsumer
) -> None:
    """The stuck key has so many messages that the worker pauses it. Its second and last are skipped."""
    started, finish = list[int](), asyncio.Event()

    async def handle(message: Message) -> None:
        if not (offset := message.message_id.offset):
            raise ValueError("This order is malformed.")
        started.append(offset)
        if offset == 1:
            await finish.wait()

    await fill(live_node, topic, 0, 2, keys=2)
    await fill(live_node, topic, 2, 2_000, keys=1)
    worker = Worker(consumer, handle, concurrency=4)
    running = asyncio.create_task(worker.run_async())
    try:
        await eventually(lambda: started)
        for offset in (1_999, 2, 0):
            await skip(admin, topic, offset)
        await eventually(lambda: 1_998 in started)
    finally:
        finish.set()
        worker.stop()
        await running
    assert started == [1, *range(3, 1_999)]
    assert admin.get_subscription(topic, "s")["msgBacklog"] == 0


@pytest.mark.nightly
async def test_seek_delivers_a_skipped_message_again(
    live_node: LiveNode, admin: Admin, topic: str, consumer: AsyncStreamConsumer
) -> None:
    attempts = list[int]()

    async def handle(message: Message) -> None:
        attempts.append(message.message_id.offset)
        if 1 not in attempts:
            raise ValueError("This order is malformed.")

    await fill(live_node, topic, 0, 2, keys=1)
    worker = Worker(consumer, handle)
    running = asyncio.create_task(worker.run_async())
    try:
        await eventually(lambda: attempts)
        await skip(admin, topic, 0)
        await eventually(lambda: 1 in attempts)
        await asyncio.to_thread(admin.seek, topic, "s", 0)
        await eventually(lambda: attempts.count(1) == 2)
    finally:
        worker.stop()
        await running
    assert attempts[-3:] == [1, 0, 1]
