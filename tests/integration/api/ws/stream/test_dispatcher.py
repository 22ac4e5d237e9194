"""Delivery rounds, without a socket."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from scalable.api.sessions.stream import dispatcher as module
from scalable.api.ws.sessions import ConsumeSocket
from scalable.node import delivery
from scalable.node.notifier import notifier, segment_key
from scalable.node.rate_limits import RateLimits
from scalable.node.sampling import Sampler
from scalable.node.tail_cache import tail_cache
from scalable.services.subscriptions.lifecycle import OwnershipClaim, ReadPosition
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, StoredBatch
from scalable.wire.frames import Attach, decode_delivery
from scalable.wire.records.batch import Record, encode_batch
from tests.support.storage import append_batches
from tests.support.topology import make_topic
from tests.support.ws.peers import WAIT_SECONDS, run_sync

SEGMENTS = range(4)
BATCH = encode_batch([Record(None, b"value")], published_at_ms=1)


class Socket:
    """A dispatcher for all segments of a topic, each of which has one message."""

    def __init__(self) -> None:
        topic = make_topic("orders", segments=len(SEGMENTS))
        sink = ConsumeSocket()
        self.incarnation, self.reads, self.queue = topic.incarnation, 0, sink.send_queue
        subscription = SimpleNamespace(subscription_id=1, incarnation=topic.incarnation, replicated=False)
        ownership: Any = SimpleNamespace(subscription=subscription, verify=self.verify)
        self.dispatcher = module.Dispatcher(
            topic.name, ownership, sink=sink, on_error=lambda _, error: pytest.fail(str(error))
        )
        self.append()

    def append(self) -> None:
        for segment_id in SEGMENTS:
            append_batches(get_storage(), SegmentKey(self.incarnation, segment_id), [BATCH], producer=None)

    async def verify(self, claims: Sequence[OwnershipClaim]) -> list[ReadPosition]:
        return [ReadPosition(claim.key.segment_id, 1, 0) for claim in claims]

    async def call(self, *args: Any, **kwargs: Any) -> Any:
        self.reads += 1
        return await run_sync(*args, **kwargs)

    async def next_frame(self) -> list[tuple[int, int]]:
        frame = await asyncio.wait_for(self.queue.take(), WAIT_SECONDS)
        assert isinstance(frame, bytes)
        return [(each.segment_id, each.first_offset) for each in decode_delivery(frame).batches]


@pytest.fixture
async def socket(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Socket]:
    socket = await run_sync(Socket)
    monkeypatch.setattr(
        delivery, "node", SimpleNamespace(call=socket.call, paused=(), rate_limits=RateLimits(socket.call))
    )
    monkeypatch.setattr(delivery, "sampler", Sampler())
    dispatcher = socket.dispatcher
    for segment_id in SEGMENTS:
        dispatcher.attach(Attach(segment_id=segment_id, generation=1, permits=0)).grant(100)
    tasks = [asyncio.create_task(work) for work in (dispatcher.start_readers(), dispatcher.deliver())]
    assert await socket.next_frame() == [(segment_id, 0) for segment_id in SEGMENTS]
    yield socket
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    dispatcher.close()
    assert tail_cache.size_bytes == 0


async def test_segments_share_one_frame_and_at_most_one_read(socket: Socket) -> None:
    for segment_id in SEGMENTS:
        tail_cache.add({(socket.incarnation, segment_id): [StoredBatch(1, 1, BATCH)]})
    assert await socket.next_frame() == [(segment_id, 1) for segment_id in SEGMENTS]
    assert socket.reads == 1


async def test_segments_alternate_in_full_rounds(socket: Socket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ROUND_BYTES", len(BATCH) + 1)
    for _ in range(2):
        await run_sync(socket.append)
    notifier.resync()
    expected = [[(segment_id, offset)] for offset in (1, 2) for segment_id in SEGMENTS]
    assert [await socket.next_frame() for _ in expected] == expected


async def test_trimmed_batch_is_not_delivered_from_the_cache(socket: Socket) -> None:
    for _ in range(2):
        await run_sync(socket.append)
    await run_sync(get_storage().trim, SegmentKey(socket.incarnation, 0), before_offset=2, max_batches=9)
    tail_cache.add({(socket.incarnation, 0): [StoredBatch(1, 1, BATCH)]})
    notifier.fire(segment_key(socket.incarnation, 0))
    assert await socket.next_frame() == [(0, 2)]
