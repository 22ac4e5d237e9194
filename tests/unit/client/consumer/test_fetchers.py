"""Frames that fetchers send to a scripted node."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import pytest

from scalable.api.sessions.base import error_frame
from scalable.client.consumer.base import Membership, Prefetch
from scalable.client.consumer.queue.connector import QueueConnector
from scalable.client.consumer.queue.fetcher import QueueFetcher
from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer
from scalable.client.consumer.stream.fetcher import NodeRoute, StreamFetcher
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.nodes import ServiceAddress
from scalable.domain.errors import (
    GenerationSuperseded,
    Internal,
    ScalableError,
    SegmentNotFound,
    SegmentNotOwned,
)
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import (
    Ack,
    Attach,
    ConsumeClientFrame,
    Detach,
    Detached,
    Flow,
    QueueAck,
    QueueAttach,
    QueueBatch,
    QueueClientFrame,
    QueueFlow,
    decoder,
)
from scalable.wire.frames.data import encode_delivery
from scalable.wire.frames.queue import encode_queue_delivery
from tests.support.client import queue_frames
from tests.support.client.scripted_node import TIMEOUT_SECONDS, ScriptedNode, running, serving
from tests.support.client.stream_frames import (
    TOPIC,
    acknowledge,
    assigned,
    assignment,
    delivery,
    offsets,
    take,
)
from tests.support.internals import count_queue_buffer


class Consumer:
    """A receive queue that owns segment 0, and its fetcher."""

    def __init__(self, url: str, *, prefetch: int) -> None:
        self.receive_queue = StreamReceiveQueue(TOPIC)
        self.url = url
        self.fetcher = StreamFetcher(
            NodeRoute(url, partial(ServiceAddress, url, "token")),
            Membership("c", TOPIC, "group"),
            receive_queue=self.receive_queue,
            prefetch=Prefetch(prefetch),
            on_change=self._notify,
        )
        self._changed = asyncio.Event()
        self.assign(generation=1)

    def _notify(self) -> None:
        self._changed.set()

    def assign(self, *, generation: int, releasing: tuple[int, ...] = ()) -> None:
        mine = msgspec.structs.replace(assigned(0), url=self.url)
        self.receive_queue.apply(assignment(mine, generation=generation, releasing=releasing))
        self.fetcher.wake()

    async def until_received(self, position: int) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while self.receive_queue.owned[KeyRange(0)].fetched < position:
                self._changed.clear()
                await self._changed.wait()


@asynccontextmanager
async def consuming(*, prefetch: int) -> AsyncIterator[tuple[ScriptedNode, Consumer]]:
    node = ScriptedNode(decoder(ConsumeClientFrame))
    async with serving(node) as url:
        consumer = Consumer(url, prefetch=prefetch)
        async with running(consumer.fetcher):
            assert await node.receive() == attach(prefetch)
            yield node, consumer


def attach(permits: int, position: int = 0) -> Attach:
    return Attach(segment_id=0, generation=1, permits=permits, position=position)


async def test_duplicate_delivery_returns_permits() -> None:
    async with consuming(prefetch=1) as (node, consumer):
        await node.send(encode_delivery(delivery(0, 1)))
        await consumer.until_received(1)
        assert offsets(take(consumer.receive_queue)) == [0]
        consumer.fetcher.wake()
        flow = Flow(segment_id=0, permits=1)
        assert await node.receive() == flow
        for _ in range(3):
            await node.send(encode_delivery(delivery(0, 1)))
            assert await node.receive() == flow


async def test_cancelled_handover_refetches_dropped_messages() -> None:
    async with consuming(prefetch=10) as (node, consumer):
        await node.send(encode_delivery(delivery(0, 4)))
        await consumer.until_received(4)
        consumer.receive_queue.next_message()
        consumer.assign(generation=2, releasing=(0,))
        consumer.assign(generation=3)
        assert await node.receive() == Detach(segment_id=0)
        await node.send(encode_delivery(delivery(4, 2)), Detached(segment_id=0, generation=1))
        assert await node.receive() == attach(10, 1)
        await node.send(encode_delivery(delivery(0, 6)))
        await consumer.until_received(6)
        assert offsets(take(consumer.receive_queue)) == [1, 2, 3, 4, 5]


async def test_rejected_attach_is_retried() -> None:
    async with consuming(prefetch=10) as (node, _):
        error = error_frame(SegmentNotOwned(consumer="c", segment_id=0), segment_id=0)
        await node.send(error, Detached(segment_id=0, generation=1))
        assert await node.receive() == attach(10)


async def test_rejected_ack_is_resent() -> None:
    async with consuming(prefetch=2) as (node, consumer):
        await node.send(encode_delivery(delivery(0, 1)))
        await consumer.until_received(1)
        take(consumer.receive_queue)
        acknowledge(consumer.receive_queue, 1)
        consumer.fetcher.wake()
        ack = Ack(segment_id=0, generation=1, position=1)
        assert await node.receive() == ack
        assert await node.receive() == Flow(segment_id=0, permits=1)
        await node.send(error_frame(Internal(reference="r"), segment_id=0))
        assert await node.receive() == ack
        assert await node.receive() == Detach(segment_id=0)
        await node.send(Detached(segment_id=0, generation=1))
        assert await node.receive() == attach(2, 1)


@asynccontextmanager
async def queueing() -> AsyncIterator[tuple[ScriptedNode, QueueFetcher, QueueReceiveQueue]]:
    """Run a queue fetcher that has attached segment 0 with one permit and received one message."""
    node, changed = ScriptedNode(decoder(QueueClientFrame)), asyncio.Event()
    receive_queue = queue_frames.make_queue(0)
    async with serving(node) as url:
        membership = Membership("c", TOPIC, "queue")
        fetcher = QueueFetcher(
            QueueConnector(ServiceAddress(url, "token"), membership),
            membership,
            receive_queue=receive_queue,
            prefetch=Prefetch(1),
            ack_timeout_seconds=None,
            socket=0,
            on_change=changed.set,
        )
        async with running(fetcher):
            assert isinstance(await node.receive(), QueueAttach)
            await node.send(encode_queue_delivery(queue_frames.delivery((0, 1, 1))))
            await until_waiting(receive_queue, changed)
            yield node, fetcher, receive_queue


async def test_duplicate_queue_delivery_returns_permit() -> None:
    async with queueing() as (node, fetcher, receive_queue):
        (message,) = queue_frames.take(receive_queue, asyncio.get_running_loop().time())
        receive_queue.acknowledge(message)
        fetcher.wake()
        ack, flow = QueueAck(segment_id=0, incarnation=1, ranges=[(0, 1)]), QueueFlow(segment_id=0, permits=1)
        assert await node.receive() == QueueBatch(frames=[ack, flow])
        for _ in range(3):
            await node.send(encode_queue_delivery(queue_frames.delivery((0, 1, 2))))
            assert await node.receive() == flow


async def test_server_detach_discards_prefetched_messages() -> None:
    async with queueing() as (node, _, receive_queue):
        await node.send(Detached(segment_id=0))
        assert isinstance(await node.receive(), QueueAttach)
        assert not count_queue_buffer(receive_queue)


@pytest.mark.parametrize("known", [True, False], ids=["fetcher-first", "watch-first"])
async def test_pruned_segment_logs_no_warning(known: bool, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    async with queueing() as (node, fetcher, receive_queue):
        receive_queue.set_segments([0, 1])
        fetcher.wake()
        assert isinstance(await node.receive(), QueueAttach)
        if not known:
            receive_queue.set_segments([1])
        await node.send(error_frame(SegmentNotFound(segment_id=0), segment_id=0), Detached(segment_id=0))
        await node.send(error_frame(Internal(reference="r"), segment_id=1), Detached(segment_id=1))
        assert isinstance(await node.receive(), QueueAttach)
        assert list(receive_queue.segments) == [1]
    own = [record for record in caplog.records if record.name == "scalable.client"]
    assert [(record.levelname, "segment 1" in record.message) for record in own] == [("WARNING", True)]


@pytest.mark.parametrize(
    ("error", "levels"),
    [
        (GenerationSuperseded(segment_id=0, generation=1, current_generation=2), []),
        (SegmentNotOwned(consumer="c", segment_id=0), []),
        (Internal(reference="r"), ["WARNING"]),
    ],
    ids=["superseded", "not-owned", "internal"],
)
def test_handover_race_logs_no_warning(
    error: ScalableError, levels: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    consumer = AsyncStreamConsumer("http://node", TOPIC, "group", "token")
    consumer._on_error(error_frame(error, segment_id=0))
    assert [record.levelname for record in caplog.records] == levels


async def until_waiting(receive_queue: QueueReceiveQueue, changed: asyncio.Event) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not count_queue_buffer(receive_queue):
            changed.clear()
            await changed.wait()
