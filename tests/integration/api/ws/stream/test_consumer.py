"""The consume endpoint on real nodes: permits, positions, sealed segments and handover."""

from functools import partial

import psutil
import pytest

from scalable.domain.keyspace import HashRange
from scalable.domain.operations import Outcome
from scalable.services.operations import requests as operation_requests
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import (
    Ack,
    Acked,
    Delivery,
    Detach,
    Detached,
    EndOfSegment,
    ErrorFrame,
    Flow,
    Publish,
    Receipt,
    Register,
    Released,
    Welcome,
)
from scalable.wire.records.batch import decode_batch
from tests.support.leaders import make_leader
from tests.support.storage import get_backlog
from tests.support.topology import ACTOR, drive, make_topic
from tests.support.waiting import eventually, wait_until
from tests.support.ws.peers import any_keys, batch, keys_in, run_sync, socket
from tests.support.ws.stream_members import PRODUCE, assert_no_delivery, attach, member, publish, reader
from tools.sandbox import LiveNode, ProcessFactory

pytestmark = pytest.mark.core

LOW, HIGH = HashRange(0, 0x7FFF), HashRange(0x8000, 0xFFFF)
MIB = 1024 * 1024


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=2)


def low(count: int, first_sequence: int = 0) -> bytes:
    """A batch for segment 0."""
    return batch(keys_in(LOW, 1) * count, first_sequence=first_sequence)


async def test_permits_limit_deliveries(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, *(low(2, 2 * number) for number in range(5)))
    async with member(live_node, "a") as a, reader(live_node, "a") as peer:
        await attach(peer, a, 0, permits=3)
        assert [(await peer.expect(Delivery)).base_offset for _ in range(2)] == [0, 2]
        await assert_no_delivery(peer)
        await peer.send(Flow(segment_id=0, permits=1))
        await assert_no_delivery(peer)
        await peer.send(Flow(segment_id=0, permits=1))
        assert (await peer.expect(Delivery)).base_offset == 4


async def test_acknowledgement_survives_an_immediate_disconnect(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    await publish(topic, 0, low(4))
    read_cursors = partial(get_storage().cursors, SegmentKey(topic.incarnation, 0), subscription="s")
    async with member(live_node, "a") as a:
        async with reader(live_node, "a") as peer:
            for position in (1, 2, 3):
                await peer.send(Ack(segment_id=0, generation=a.owned[0], position=position))
        await run_sync(wait_until, lambda: read_cursors()[0].position == 3)


async def test_reading_resumes_at_acknowledged_position(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, low(4))
    async with member(live_node, "a") as a, reader(live_node, "a") as peer:
        await attach(peer, a, 0)
        first = await peer.expect(Delivery)
        assert (first.generation, first.base_offset, first.first_offset) == (a.owned[0], 0, 0)
        for position in (1, 3, 2):
            await peer.send(Ack(segment_id=0, generation=a.owned[0], position=position))
            assert (await peer.expect(Acked)).position == (1 if position == 1 else 3)
        await peer.send(Ack(segment_id=0, generation=a.owned[0], position=99))
        rejected = await peer.wait_for(ErrorFrame)
        assert (rejected.code, rejected.segment_id) == ("position_invalid", 0)
        await peer.send(Detach(segment_id=0))
        assert await peer.wait_for(Detached) == Detached(segment_id=0, generation=a.owned[0])
        await publish(topic, 0, low(1, 4))
        await assert_no_delivery(peer)
        await attach(peer, a, 0)
        rest = await peer.expect(Delivery)
        assert (rest.base_offset, rest.first_offset) == (0, 3)
        assert (await peer.expect(Delivery)).base_offset == 4


async def test_checkpoint_consumer_cannot_acknowledge(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, low(4))
    group = Register(kind="CHECKPOINT")
    async with member(live_node, "a", register=group) as a, reader(live_node, "a") as peer:
        await attach(peer, a, 0)
        await peer.expect(Delivery)
        await peer.send(Ack(segment_id=0, generation=a.owned[0], position=3))
        assert (await peer.wait_for(ErrorFrame)).code == "frame_invalid"
        assert await peer.close_code() == 4400
    assert await run_sync(get_backlog, get_storage(), SegmentKey(topic.incarnation, 0), subscription="s") == 4


async def test_reattach_restarts_without_detached_frame(live_node: LiveNode, topic: TopicRecord) -> None:
    """A client would apply `detached` to the new reader and attach again in a loop."""
    await publish(topic, 0, low(4))
    async with member(live_node, "a") as a, reader(live_node, "a") as peer:
        for _ in range(3):
            await attach(peer, a, 0)
            assert (await peer.expect(Delivery)).base_offset == 0
        await assert_no_delivery(peer)
        await peer.send(Detach(segment_id=0))
        assert await peer.expect(Detached) == Detached(segment_id=0, generation=a.owned[0])
        await peer.send(Detach(segment_id=0))
        assert await peer.expect(Detached) == Detached(segment_id=0)


@pytest.mark.nightly
async def test_append_notifies_all_nodes(processes: ProcessFactory) -> None:
    quiet = {"SCALABLE_WATCH_RESYNC_SECONDS": "600"}
    near, far = processes.node(**quiet), processes.node(**quiet)
    topic = await run_sync(make_topic, "orders", segments=1)
    await run_sync(make_leader, near.url)
    async with (
        member(near, "a") as a,
        reader(near, "a") as here,
        reader(far, "a") as there,
        socket(near, PRODUCE, producer="p") as producer,
    ):
        await producer.expect(Welcome)
        for peer in (here, there):
            await attach(peer, a, 0)
            await assert_no_delivery(peer, 0.3)
        for number in range(3):
            await producer.send(Publish(number, 0, False, batch(any_keys(1), first_sequence=number)))
            await producer.expect(Receipt)
            for peer in (here, there):
                assert (await peer.expect(Delivery)).base_offset == number
        await publish(topic, 0, batch(any_keys(1), first_sequence=3))
        assert (await here.expect(Delivery)).base_offset == 3


async def test_children_are_assigned_after_parent_drains(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, low(3))
    async with member(live_node, "a") as a, reader(live_node, "a") as peer:
        parent = a.owned[0]
        await attach(peer, a, 0)
        await peer.expect(Delivery)
        await run_sync(split, topic, 0)
        await publish(topic, 2, batch(keys_in(HashRange(0, 0x3FFF), 1), first_sequence=3))
        end = await peer.expect(EndOfSegment)
        assert end == EndOfSegment(segment_id=0, end_offset=3, generation=parent)
        await peer.send(Ack(segment_id=0, generation=parent, position=2))
        assert (await peer.expect(Acked)).position == 2
        assert 2 not in a.owned
        await peer.send(Ack(segment_id=0, generation=parent, position=3))
        assert (await peer.wait_for(Acked)).position == 3  # The parent's `detached` can come first.
        await a.until_owned(1, 2, 3)
        await attach(peer, a, 2)
        assert (await peer.wait_for(Delivery)).base_offset == 0


@pytest.mark.nightly
async def test_children_are_assigned_promptly_without_polling(
    processes: ProcessFactory,
) -> None:
    quiet = {"SCALABLE_WATCH_RESYNC_SECONDS": "600"}
    near, far = processes.node(**quiet), processes.node(**quiet)
    topic = await run_sync(make_topic, "orders", segments=1)
    await publish(topic, 0, batch(any_keys(1)))
    await run_sync(make_leader, near.url)
    async with member(near, "a") as a, reader(far, "a") as peer:
        await attach(peer, a, 0)
        await peer.expect(Delivery)
        await run_sync(split, topic, 0)
        await peer.expect(EndOfSegment)
        await peer.send(Ack(segment_id=0, generation=a.owned[0], position=1))
        await a.until_owned(1, 2)


async def test_handover_delivers_no_duplicates(live_node: LiveNode, topic: TopicRecord) -> None:
    for segment_id in (0, 1):
        keys = keys_in((LOW, HIGH)[segment_id], 1)
        await publish(topic, segment_id, *(batch(keys, first_sequence=number) for number in range(10)))
    async with member(live_node, "a") as a, reader(live_node, "a") as from_a:
        for segment_id in (0, 1):
            await attach(from_a, a, segment_id, permits=4)
        seen = [message_id(await from_a.expect(Delivery)) for _ in range(8)]
        async with member(live_node, "b") as b, reader(live_node, "b") as from_b:
            assert (b.owned, b.assignment.standby) == ({}, False), "a handover is pending"
            await a.next_assignment()
            (moving,) = a.releasing
            generation = a.owned[moving]
            await from_a.send(Detach(segment_id=moving))
            await from_a.wait_for(Detached)
            await from_a.send(Ack(segment_id=moving, generation=generation, position=4))
            await from_a.wait_for(Acked)
            await a.peer.send(Released(segment_id=moving, generation=generation))
            await b.until_owned(moving)
            assert b.owned[moving] == generation + 1
            await attach(from_b, b, moving)
            seen += [message_id(await from_b.expect(Delivery)) for _ in range(6)]
            await from_a.send(Flow(segment_id=1 - moving, permits=6))
            seen += [message_id(await from_a.expect(Delivery)) for _ in range(6)]
            await from_a.send(Ack(segment_id=moving, generation=generation, position=9))
            assert (await from_a.wait_for(ErrorFrame)).code == "generation_superseded"
    assert sorted(seen) == [(segment_id, offset) for segment_id in (0, 1) for offset in range(10)]


async def test_handover_fences_an_owner_that_stays_attached(live_node: LiveNode, topic: TopicRecord) -> None:
    async with member(live_node, "a") as a, reader(live_node, "a") as from_a:
        for segment_id in (0, 1):
            await attach(from_a, a, segment_id)
        held = a.owned
        async with member(live_node, "b") as b:
            await a.next_assignment()
            (moving,) = a.releasing
            await from_a.send(Ack(segment_id=moving, generation=held[moving], position=0))
            await from_a.expect(Acked)
            await a.peer.send(Released(segment_id=moving, generation=held[moving]))
            await b.until_owned(moving)
            cut_off = await from_a.expect(ErrorFrame)
            assert (cut_off.code, cut_off.segment_id) == ("generation_superseded", moving)
            assert cut_off.generation == held[moving]
            assert await from_a.expect(Detached) == Detached(segment_id=moving, generation=held[moving])
            keys = keys_in((LOW, HIGH)[moving], 1)
            await publish(topic, moving, batch(keys))
            await assert_no_delivery(from_a)
            await from_a.send(Ack(segment_id=moving, generation=held[moving], position=1))
            assert (await from_a.expect(ErrorFrame)).code == "generation_superseded"


async def test_only_owners_read(live_node: LiveNode, topic: TopicRecord) -> None:
    async with member(live_node, "a") as a, reader(live_node, "b") as peer:
        await attach(peer, a, 0)
        assert (await peer.expect(ErrorFrame)).code == "segment_not_owned"
        await peer.expect(Detached)


@pytest.mark.nightly
async def test_slow_reader_is_disconnected(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_SOCKET_SEND_SECONDS="1")
    topic = await run_sync(make_topic, "orders", segments=2)
    megabyte = batch(keys_in(LOW, 1), value=bytes(MIB))
    for _ in range(8):
        await publish(topic, 0, *[megabyte] * 8)
    process = psutil.Process(node.process.pid)
    async with (
        member(node, "a") as a,
        reader(node, "a") as stuck,
        reader(node, "a") as other,
    ):
        before = process.memory_info().rss
        await attach(stuck, a, 0)
        await attach(other, a, 1)
        await eventually(lambda: " closed with " in node.process.log.tail(20), "the send timeout")
        assert process.memory_info().rss - before < 40 * MIB
        await publish(topic, 1, batch(keys_in(HIGH, 1)))
        assert (await other.expect(Delivery)).segment_id == 1
        assert 0 < len(await stuck.frames_until_closed()) < 64


def message_id(delivery: Delivery) -> tuple[int, int]:
    """Segment and offset of a delivery that holds one record."""
    (_,) = decode_batch(delivery.batch)
    return delivery.segment_id, delivery.first_offset


def split(topic: TopicRecord, segment_id: int) -> None:
    operation = operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR)
    assert drive(operation).outcome is Outcome.SUCCEEDED
