"""No message is skipped when a segment moves to another node."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import msgspec
import pytest

from scalable.api.sessions.base import error_frame
from scalable.client.consumer.base import Membership, Prefetch
from scalable.client.consumer.stream.checkpoint import CheckpointSegment
from scalable.client.consumer.stream.fetcher import NodeRoute, StreamFetcher
from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.nodes import ServiceAddress
from scalable.domain.errors import Internal
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import (
    Ack,
    AssignedSegment,
    Attach,
    ConsumeClientFrame,
    Detach,
    Detached,
    EndOfSegment,
    Skipped,
    decoder,
    encode_delivery,
)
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

SegmentFactory = Callable[[AssignedSegment], OwnedRange]
KINDS: dict[str, SegmentFactory] = {
    "stream": OwnedRange,
    "checkpoint": lambda one: CheckpointSegment(
        one, lambda skipped: pytest.fail(f"nothing was pruned: {skipped}")
    ),
}
DETACH, DETACHED = Detach(segment_id=0), Detached(segment_id=0, generation=1)


class TwoNodeConsumer:
    """A receive queue that owns segment 0, with a fetcher for each of two nodes."""

    def __init__(self, urls: list[str], segment_factory: SegmentFactory) -> None:
        self.receive_queue, self.urls = StreamReceiveQueue(TOPIC, segment_factory), urls
        self._changed = asyncio.Event()
        self.fetchers = [self._make_fetcher(url) for url in urls]
        self.move_to(0)

    def _make_fetcher(self, url: str) -> StreamFetcher:
        return StreamFetcher(
            NodeRoute(url, partial(ServiceAddress, url, "token")),
            Membership("c", TOPIC, "group"),
            receive_queue=self.receive_queue,
            prefetch=Prefetch(100),
            on_change=self._changed.set,
        )

    def move_to(self, node: int, *, generation: int = 1) -> None:
        """Apply an assignment that places the segment on `node`."""
        segment = msgspec.structs.replace(assigned(0, generation=generation), url=self.urls[node])
        self.receive_queue.apply(assignment(segment))
        for fetcher in self.fetchers:
            fetcher.wake()

    async def until(self, predicate: Callable[[OwnedRange], bool]) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not predicate(self.receive_queue.owned[KeyRange(0)]):
                self._changed.clear()
                await self._changed.wait()

    async def until_received(self, position: int) -> None:
        await self.until(lambda segment: segment.fetched >= position)


@asynccontextmanager
async def two_nodes(
    segment_factory: SegmentFactory,
) -> AsyncIterator[tuple[ScriptedNode, ScriptedNode, TwoNodeConsumer]]:
    one, other = nodes = [ScriptedNode(decoder(ConsumeClientFrame)) for _ in range(2)]
    async with AsyncExitStack() as stack:
        urls = [await stack.enter_async_context(serving(node)) for node in nodes]
        consumer = TwoNodeConsumer(urls, segment_factory)
        for fetcher in consumer.fetchers:
            await stack.enter_async_context(running(fetcher))
        assert isinstance(await one.receive(), Attach)
        yield one, other, consumer


@pytest.mark.parametrize("segment_factory", KINDS.values(), ids=KINDS)
async def test_messages_dropped_while_suspended_come_from_new_node(
    segment_factory: SegmentFactory,
) -> None:
    async with two_nodes(segment_factory) as (one, other, consumer):
        await one.send(encode_delivery(delivery(0, 2)))
        await consumer.until_received(2)
        await one.send(error_frame(Internal(reference="r"), segment_id=0))
        await consumer.until(lambda segment: segment.ignores_deliveries)
        await one.send(encode_delivery(delivery(2, 2)))
        consumer.move_to(1)
        assert await one.receive() == DETACH
        await one.send(encode_delivery(delivery(4, 2)))  # already in flight
        await one.send(Skipped(segment_id=0, position=6, generation=1))
        await one.send(EndOfSegment(segment_id=0, end_offset=6, generation=1), DETACHED)
        assert isinstance(await other.receive(), Attach)
        await other.send(encode_delivery(delivery(0, 4)), encode_delivery(delivery(4, 2)))
        await consumer.until_received(6)
        assert offsets(take(consumer.receive_queue)) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("segment_factory", KINDS.values(), ids=KINDS)
async def test_returning_segment_reattaches_after_detach(
    segment_factory: SegmentFactory,
) -> None:
    async with two_nodes(segment_factory) as (one, other, consumer):
        await one.send(encode_delivery(delivery(0, 2)))
        await consumer.until_received(2)
        consumer.move_to(1)
        assert await one.receive() == DETACH
        assert isinstance(await other.receive(), Attach)
        consumer.move_to(0)
        assert await other.receive() == DETACH
        await one.send(encode_delivery(delivery(4, 2)))  # from the old attachment, after a gap
        await other.send(encode_delivery(delivery(6, 2)), DETACHED)
        await one.send(DETACHED)
        assert isinstance(await one.receive(), Attach)
        await one.send(encode_delivery(delivery(2, 4)))
        await consumer.until_received(6)
        assert offsets(take(consumer.receive_queue)) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("segment_factory", KINDS.values(), ids=KINDS)
async def test_new_generation_attaches_without_waiting_for_detach(segment_factory: SegmentFactory) -> None:
    async with two_nodes(segment_factory) as (one, other, consumer):
        consumer.move_to(1)
        assert await one.receive() == DETACH
        assert isinstance(await other.receive(), Attach)
        consumer.move_to(0, generation=2)  # a seek and a move in one assignment
        attach = await one.receive()
        assert isinstance(attach, Attach)
        assert attach.generation == 2
        await one.send(DETACHED, encode_delivery(delivery(0, 2, generation=2)))
        await consumer.until_received(2)
        assert offsets(take(consumer.receive_queue)) == [0, 1]


async def test_segment_moved_during_send_is_detached_again() -> None:
    consumer = TwoNodeConsumer(["http://one", "http://other"], OwnedRange)
    one, other = consumer.fetchers
    (attach,) = one._take_requests(100)
    consumer.move_to(1)
    assert list(one._take_requests(100)) == [DETACH]
    assert list(other._take_requests(100)) == [attach]
    one._on_delivery(delivery(0, 2))
    assert take(consumer.receive_queue) == []


async def test_old_nodes_error_does_not_suspend_segment() -> None:
    async with two_nodes(OwnedRange) as (one, other, consumer):
        await one.send(encode_delivery(delivery(0, 1)))
        await consumer.until_received(1)
        take(consumer.receive_queue)
        consumer.move_to(1)
        assert await one.receive() == DETACH
        await one.send(error_frame(Internal(reference="r"), segment_id=0), DETACHED)
        assert isinstance(await other.receive(), Attach)
        acknowledge(consumer.receive_queue, 1)
        consumer.fetchers[1].wake()
        assert await other.receive() == Ack(segment_id=0, generation=1, position=1)
        assert not consumer.receive_queue.owned[KeyRange(0)].suspended
