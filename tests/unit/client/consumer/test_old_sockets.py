"""After a move, each claim stays with the socket that delivered its message."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import monotonic

from scalable.client.consumer.base import Membership, Prefetch
from scalable.client.consumer.queue.connector import QueueConnector
from scalable.client.consumer.queue.fetcher import QueueFetcher
from scalable.client.consumer.queue.moves import NO_SEGMENT_ID
from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.client.nodes import ServiceAddress
from scalable.wire.frames import (
    Close,
    Detached,
    NegativeAck,
    QueueAttach,
    QueueBatch,
    QueueClientFrame,
    QueueDetach,
    QueuePaused,
    Renew,
    Window,
    decoder,
    encode_queue_delivery,
)
from tests.support.client.queue_frames import TOPIC, delivery, make_queue, offsets, take
from tests.support.client.scripted_node import ScriptedNode, running, serving
from tests.support.internals import count_queue_buffer
from tests.support.waiting import eventually

PREFETCH = 100
NO_MORE_DELIVERIES = Detached(segment_id=NO_SEGMENT_ID)


@dataclass
class Moved:
    old: ScriptedNode
    new: ScriptedNode
    fetcher: QueueFetcher
    queue: QueueReceiveQueue
    reserving: set[int]

    async def deliver(self, node: ScriptedNode, offset: int) -> None:
        await node.send(encode_queue_delivery(delivery((offset, offset + 1, 1))))
        await eventually(lambda: offset in self.queue.segments[0].buffer)


@asynccontextmanager
async def moving(*, buffered_count: int = 0) -> AsyncIterator[Moved]:
    """Run a fetcher that has just attached segment 0 at a new node."""
    old, new = ScriptedNode(decoder(QueueClientFrame)), ScriptedNode(decoder(QueueClientFrame))
    queue, membership = make_queue(0), Membership("c", TOPIC, "queue")
    reserving: set[int] = set()

    async with serving(old) as old_url, serving(new) as new.advertised_url:
        fetcher = QueueFetcher(
            QueueConnector(ServiceAddress(old_url, "token"), membership),
            membership,
            receive_queue=queue,
            prefetch=Prefetch(PREFETCH),
            ack_timeout_seconds=None,
            socket=0,
            on_change=lambda: None,
            list_reserving=lambda _: reserving,
        )
        moved = Moved(old, new, fetcher, queue, reserving)

        async with running(fetcher):
            assert isinstance(await old.receive(), QueueAttach)
            for offset in range(buffered_count):
                await moved.deliver(old, offset)

            fetcher.preferred_node.set_url(new.advertised_url)
            stop = QueueBatch(frames=[Window(limit_bytes=0), QueueDetach(segment_id=NO_SEGMENT_ID)])
            assert await old.receive() == stop

            start = await new.receive()
            assert isinstance(start, QueueBatch)
            permits = [frame.permits for frame in start.frames if isinstance(frame, QueueAttach)]
            assert permits == [PREFETCH - buffered_count]
            yield moved


async def test_delivery_that_was_on_its_way_is_returned_through_its_own_socket() -> None:
    async with moving() as moved:
        await moved.deliver(moved.new, 1)
        await moved.deliver(moved.old, 0)
        await moved.old.send(NO_MORE_DELIVERIES, QueuePaused())

        assert await moved.old.receive() == NegativeAck(segment_id=0, ranges=[(0, 1)], count_delivery=False)
        assert await moved.new.receive() == NegativeAck(segment_id=0, ranges=[(1, 2)], count_delivery=False)
        assert isinstance(await moved.old.receive(), Close)
        assert moved.queue.segments[0].owed_permits == 1


async def test_each_socket_renews_its_own_claims() -> None:
    async with moving(buffered_count=2) as moved:
        await moved.deliver(moved.new, 1)  # The old claim has ended.
        moved.fetcher._renew_at = monotonic()
        await moved.old.send(NO_MORE_DELIVERIES)

        renewals = await asyncio.gather(moved.old.receive(), moved.new.receive())
        assert [frame.ranges for frame in renewals if isinstance(frame, Renew)] == [[(0, 1)], [(1, 2)]]


async def test_old_socket_waits_for_an_acknowledgement_in_a_transaction() -> None:
    async with moving(buffered_count=1) as moved:
        await moved.old.send(NO_MORE_DELIVERIES)
        take(moved.queue, monotonic())
        moved.queue.segments[0].stop_running(0)
        moved.reserving.add(0)
        await moved.deliver(moved.new, 1)
        assert list(moved.queue.segments[0].old_claims) == [0]

        moved.reserving.clear()
        moved.fetcher.on_reserved()
        assert isinstance(await moved.old.receive(), Close)


async def test_forgotten_message_keeps_an_old_socket_for_only_one_lease() -> None:
    async with moving(buffered_count=1) as moved:
        take(moved.queue, monotonic())
        moved.queue.expire_attempts(monotonic() + moved.queue.lease_seconds)
        await moved.old.send(NO_MORE_DELIVERIES)
        assert isinstance(await moved.old.receive(), Close)


async def test_old_delivery_from_before_a_seek_is_dropped() -> None:
    async with moving() as moved:
        await moved.new.send(encode_queue_delivery(delivery((5, 6, 1), incarnation=2)))
        await eventually(lambda: count_queue_buffer(moved.queue))
        await moved.old.send(encode_queue_delivery(delivery((0, 1, 1))), NO_MORE_DELIVERIES)

        assert isinstance(await moved.old.receive(), Close)
        assert offsets(take(moved.queue, monotonic())) == [5]
