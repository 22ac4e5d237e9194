"""The queue endpoint on real nodes: claims, permits, redelivery and delayed messages."""

import asyncio
import time

import psutil
import pytest

from scalable.db.prepared import execute
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    Close,
    Detached,
    ErrorFrame,
    Publish,
    QueueAck,
    QueueBatch,
    QueueDetach,
    QueueFlow,
    Receipt,
    Renew,
    Renewed,
    SegmentDone,
    TopicDeletedFrame,
    Welcome,
)
from scalable.wire.records.batch import Record, encode_batch
from tests.support.topology import ACTOR
from tests.support.waiting import eventually
from tests.support.ws.peers import any_keys, batch, run_sync, socket
from tests.support.ws.queue_members import QUEUE, make_queue, offsets, publish, queue_peer, some, split
from tools.sandbox import LiveNode, ProcessFactory

pytestmark = pytest.mark.core

PRODUCE = "produce/public/default/orders"
MIB = 1024 * 1024
FOREVER_MS = 3_600_000


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_queue()


def delayed(text: str, deliver_at_ms: int) -> bytes:
    return encode_batch([Record("k", text.encode())], published_at_ms=0, deliver_at_ms=deliver_at_ms)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def test_consumers_receive_disjoint_messages(live_node: LiveNode, topic: TopicRecord) -> None:
    async with queue_peer(live_node, "a") as a, queue_peer(live_node, "b") as b:
        for consumer in (a, b):
            await consumer.attach(permits=30, ack_timeout_ms=FOREVER_MS)
        await publish(topic, some(60))
        by_a, by_b = await asyncio.gather(a.take(30), b.take(30))
        assert sorted(offsets(by_a) + offsets(by_b)) == list(range(60))
        assert {each.deliveries for each in by_a + by_b} == {1}
        assert all(each.value.endswith(f":{each.offset}".encode()) for each in by_a + by_b)
        await a.acknowledge(*by_a)
        for consumer in (a, b):
            await consumer.peer.send(QueueFlow(segment_id=0, permits=30))
        await consumer.assert_no_delivery()


async def test_permits_limit_deliveries(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(10))
    async with queue_peer(live_node, "a") as a:
        await a.attach(permits=3)
        assert offsets(await a.take(3)) == [0, 1, 2]
        await a.assert_no_delivery()
        await a.peer.send(QueueFlow(segment_id=0, permits=2))
        assert offsets(await a.take(2)) == [3, 4]
        await a.assert_no_delivery()


async def test_disconnect_returns_claims_and_counts_delivery(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(4))
    async with queue_peer(live_node, "b") as b:
        async with queue_peer(live_node, "a") as a:
            await a.attach(ack_timeout_ms=FOREVER_MS)
            taken = await a.take(4)
            await a.acknowledge(taken[1])
            await a.negative_ack(taken[3], delay_ms=FOREVER_MS)
            await b.attach(ack_timeout_ms=FOREVER_MS)
            await b.assert_no_delivery()
            a.peer.connection.transport.abort()
        again = await b.take(2)
        assert [(each.offset, each.deliveries) for each in sorted(again)] == [(0, 2), (2, 2)]
        await b.assert_no_delivery()


async def test_lost_claim_fails_only_its_own_renewal(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(5))
    async with queue_peer(live_node, "a") as a:
        await a.attach(ack_timeout_ms=FOREVER_MS)
        await a.acknowledge(sorted(await a.take(5))[3])
        await a.peer.send(
            QueueBatch(frames=[Renew(segment_id=0, ranges=[(n, n + 1)], request_id=n + 1) for n in range(5)])
        )
        replies = [await a.wait_for(Renewed) for _ in range(5)]
        assert [each.request_id for each in replies if not each.complete] == [4]


async def approach_next_due_time() -> None:
    """End the earliest lease or delay in a second. A node sets its timer for that at its next claim."""
    earliest = "SELECT min(due_at) FROM segment_pending"
    soon = "now() + interval '1 second'"
    await run_sync(execute, f"UPDATE segment_pending SET due_at = {soon} WHERE due_at = ({earliest})", [])


@pytest.mark.slow
async def test_claim_expires_unless_renewed(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(2))
    async with queue_peer(live_node, "a") as a, queue_peer(live_node, "b") as b:
        await a.attach(permits=2, ack_timeout_ms=FOREVER_MS)  # No spare permit for the redelivery.
        kept, lost = await a.take(2)
        await a.peer.send(Renew(segment_id=0, ranges=[(kept.offset, kept.offset + 1)], request_id=7))
        assert await a.wait_for(Renewed) == Renewed(segment_id=0, request_id=7, complete=True)
        await approach_next_due_time()
        await b.attach(ack_timeout_ms=FOREVER_MS)
        (again,) = await b.take(1)
        assert (again.offset, again.deliveries) == (lost.offset, 2)
        await b.assert_no_delivery(0.1)
        await a.peer.send(Renew(segment_id=0, ranges=[(0, 9)], request_id=8))
        assert await a.wait_for(Renewed) == Renewed(segment_id=0, request_id=8, complete=False)
        # An acknowledgement is accepted even after its claim has expired.
        await a.acknowledge(lost)
        await approach_next_due_time()
        await b.attach(ack_timeout_ms=FOREVER_MS)
        (kept_again,) = await b.take(1)
        assert (kept_again.offset, kept_again.deliveries) == (kept.offset, 2)
        await b.peer.send(QueueDetach(segment_id=0))
        await b.wait_for(Detached)
        await a.peer.send(QueueFlow(segment_id=0, permits=10))
        assert offsets(await a.take(1)) == [kept.offset]


async def test_negative_ack_delays_redelivery(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(3))
    async with queue_peer(live_node, "a") as a:
        await a.attach(ack_timeout_ms=FOREVER_MS)
        at_once, later, unseen = await a.take(3)
        started = time.monotonic()
        await a.negative_ack(later, delay_ms=1_500)
        await a.negative_ack(unseen, counted=False)
        await a.negative_ack(at_once)
        assert {(each.offset, each.deliveries) for each in await a.take(3)} == {(0, 2), (1, 2), (2, 1)}
        assert time.monotonic() - started >= 1.4
        await a.negative_ack(at_once, delay_ms=FOREVER_MS)
        await a.negative_ack(unseen)
        assert offsets(await a.take(1)) == [unseen.offset]


async def test_detach_and_close_return_claims(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(2))
    async with queue_peer(live_node, "a") as a:
        await a.attach(ack_timeout_ms=FOREVER_MS)
        taken = await a.take(2)
        await a.acknowledge(taken[0])
        await a.peer.send(QueueDetach(segment_id=0))
        assert await a.wait_for(Detached) == Detached(segment_id=0)
        await publish(topic, some(1, 2))
        await a.assert_no_delivery()
        await a.attach(ack_timeout_ms=FOREVER_MS)
        assert sorted(offsets(await a.take(2))) == [1, 2]
        async with queue_peer(live_node, "b") as b:
            await b.attach()
            await b.assert_no_delivery(0.3)
            await a.peer.send(Close())
            assert sorted(offsets(await b.take(2))) == [1, 2]


@pytest.mark.parametrize("replaced", [False, True], ids=["detached", "reattached"])
async def test_pending_acks_are_written_before_detach(
    live_node: LiveNode, topic: TopicRecord, replaced: bool
) -> None:
    await publish(topic, some(4))
    async with queue_peer(live_node, "a") as a:
        await a.attach(ack_timeout_ms=FOREVER_MS)
        taken = await a.take(4)
        await a.negative_ack(taken[0], delay_ms=FOREVER_MS)
        await a.negative_ack(taken[1], counted=False)
        await a.peer.send(QueueAck(segment_id=0, incarnation=taken[2].incarnation, ranges=[(2, 3)]))
        if not replaced:
            await a.peer.send(QueueDetach(segment_id=0))
            await a.wait_for(Detached)
        await a.attach(ack_timeout_ms=FOREVER_MS)
        again = await a.take(2)
        assert [(each.offset, each.deliveries) for each in sorted(again)] == [(1, 1), (3, 2)]
        await a.assert_no_delivery()


@pytest.mark.slow
async def test_pending_acks_are_written_before_close(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, some(330))
    async with queue_peer(live_node, "a") as a:
        await a.attach(permits=330, ack_timeout_ms=FOREVER_MS)
        taken = await a.take(330)
        for index, each in enumerate(taken[:300]):
            await a.negative_ack(each, delay_ms=FOREVER_MS + index)  # Each delay needs its own query.
        await a.negative_ack(*taken[300:], counted=False)
        await a.peer.send(Close())
        assert await a.peer.close_code() == 1000
    async with queue_peer(live_node, "b") as b:
        await b.attach(ack_timeout_ms=FOREVER_MS)
        again = await b.take(30)
        assert [(each.offset, each.deliveries) for each in sorted(again)] == [(n, 1) for n in range(300, 330)]
        await b.assert_no_delivery()


@pytest.mark.nightly
async def test_append_and_negative_ack_notify_other_nodes(processes: ProcessFactory) -> None:
    quiet = {"SCALABLE_WATCH_RESYNC_SECONDS": "600"}
    near, far = processes.node(**quiet), processes.node(**quiet)
    await run_sync(make_queue)
    async with (
        queue_peer(near, "a") as a,
        queue_peer(far, "b") as b,
        socket(near, PRODUCE, producer="p") as producer,
    ):
        await producer.expect(Welcome)
        await b.attach(permits=1, ack_timeout_ms=FOREVER_MS)
        await b.assert_no_delivery(0.3)
        await producer.send(Publish(0, 0, False, some(1)))
        await producer.expect(Receipt)
        (held,) = await b.take(1)
        await a.attach(ack_timeout_ms=FOREVER_MS)
        await a.assert_no_delivery(0.3)
        await b.negative_ack(held)
        assert [(each.offset, each.deliveries) for each in await a.take(1)] == [(0, 2)]


async def test_claims_of_killed_node_expire(processes: ProcessFactory) -> None:
    first, second = processes.node(), processes.node()
    topic = await run_sync(make_queue)
    await publish(topic, some(3))
    async with queue_peer(second, "b") as b:
        async with queue_peer(first, "a") as a:
            await a.attach(ack_timeout_ms=FOREVER_MS)
            taken = await a.take(3)
            await a.acknowledge(taken[2])
            await b.attach()
            await b.assert_no_delivery()
            psutil.Process(first.process.pid).kill()
            await eventually(lambda: first.process.returncode is not None)
        await approach_next_due_time()
        await b.attach()
        assert [(each.offset, each.deliveries) for each in sorted(await b.take(2))] == [(0, 2), (1, 2)]


async def test_sealed_segment_is_done_once_fully_acknowledged(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    await publish(topic, some(100))
    await run_sync(split, topic)
    async with queue_peer(live_node, "b") as b:
        async with queue_peer(live_node, "a") as a:
            await a.attach(ack_timeout_ms=FOREVER_MS)
            taken = await a.take(100)
            await a.acknowledge(*taken[:50])
            await b.attach()
            await b.assert_no_delivery()
        rest = await b.take(50)
        assert sorted(offsets(rest)) == list(range(50, 100))
        async with queue_peer(live_node, "c") as c:
            await c.attach()
            await c.assert_no_delivery()
            await b.acknowledge(*rest)
            for consumer in (b, c):
                assert await consumer.wait_for(SegmentDone) == SegmentDone(segment_id=0)
            # A late acknowledgement for a sealed segment is accepted.
            await c.acknowledge(rest[0])
            await c.attach()
            assert await c.wait_for(SegmentDone) == SegmentDone(segment_id=0)


async def test_delayed_message_does_not_block_others(live_node: LiveNode, topic: TopicRecord) -> None:
    async with queue_peer(live_node, "a") as a:
        due_ms = now_ms() + 3_000
        await publish(topic, delayed("late", due_ms), delayed("past", 1), some(2, 2))
        await a.attach()
        prompt = await a.take(3)
        assert offsets(prompt) == [1, 2, 3]
        await run_sync(split, topic)
        await a.acknowledge(*prompt)
        (late,) = await a.take(1)
        assert (late.offset, late.value, late.deliveries) == (0, b"late", 1)
        assert now_ms() >= due_ms - 50
        await a.acknowledge(late)
        await a.wait_for(SegmentDone)


@pytest.mark.nightly
async def test_delayed_messages_survive_a_restart(processes: ProcessFactory) -> None:
    first = processes.node()
    topic = await run_sync(make_queue)
    await publish(topic, delayed("late", now_ms() + FOREVER_MS))
    async with queue_peer(first, "a") as a:
        await a.attach()
        await a.assert_no_delivery()
        first.process.stop()
    async with queue_peer(processes.node(), "a") as a:
        await a.attach()
        await publish(topic, some(1, 1))
        (prompt,) = await a.take(1)
        assert prompt.offset == 1
        await a.acknowledge(prompt)
        await a.assert_no_delivery(0.1)
        await approach_next_due_time()
        await a.attach()
        assert (await a.take(1))[0].value == b"late"


async def test_burst_is_shared_between_consumers(live_node: LiveNode, topic: TopicRecord) -> None:
    async with queue_peer(live_node, "a") as a, queue_peer(live_node, "b") as b:
        for consumer in (a, b):
            await consumer.attach(permits=10_000, ack_timeout_ms=FOREVER_MS)
            await consumer.peer.send(QueueDetach(segment_id=99))
            await consumer.wait_for(Detached)  # The server has now seen the attach.
        await publish(topic, *(some(100, 100 * number) for number in range(10)))
        found = await asyncio.gather(a.take(300), b.take(300))
        assert len({each.offset for taken in found for each in taken}) == 600


@pytest.mark.nightly
async def test_stalled_consumer_does_not_block_others(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_SOCKET_SEND_SECONDS="3")
    topic = await run_sync(make_queue)
    megabyte = batch(any_keys(1), value=bytes(MIB))
    process = psutil.Process(node.process.pid)
    async with queue_peer(node, "stuck") as stuck, queue_peer(node, "b") as b:
        before = process.memory_info().rss
        await stuck.attach(permits=10_000, ack_timeout_ms=FOREVER_MS)
        for _ in range(8):
            await publish(topic, *[megabyte] * 8)
        await b.attach(permits=10_000, ack_timeout_ms=FOREVER_MS)
        # The stalled consumer holds a bounded share, which is redelivered after its disconnect.
        taken = await b.take(64)
        assert sorted(offsets(taken)) == list(range(64))
        assert process.memory_info().rss - before < 80 * MIB
        stuck.peer.connection.transport.abort()  # A close handshake would block.


async def test_deleting_subscription_or_topic_closes_consumers(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    async with queue_peer(live_node, "a") as a, queue_peer(live_node, "b") as idle:
        await a.attach()
        await run_sync(subscriptions.delete_subscription, name=topic.name, subscription="q", force=True)
        for consumer in (a, idle):
            assert (await consumer.wait_for(ErrorFrame)).code == "subscription_not_found"
            assert await consumer.peer.close_code() == 4404
    async with socket(live_node, QUEUE, consumer="late") as peer:
        assert (await peer.wait_for(ErrorFrame)).code == "subscription_not_found"
    await run_sync(recreate_subscription, topic)
    async with queue_peer(live_node, "a") as a:
        await a.attach()
        await a.assert_no_delivery(0.2)
        await run_sync(topics.delete_topic, name=topic.name, actor=ACTOR, force=True)
        await a.wait_for(TopicDeletedFrame)
        assert await a.peer.close_code() == 4410


async def test_invalid_segment_or_position_affects_only_sender(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    await publish(topic, some(2))
    async with queue_peer(live_node, "bystander") as bystander:
        await bystander.attach(permits=1)
        first = await bystander.take(1)
        async with queue_peer(live_node, "a") as a:
            await a.attach(77)
            rejected = await a.wait_for(ErrorFrame)
            assert (rejected.code, rejected.segment_id) == ("segment_not_found", 77)
            assert await a.wait_for(Detached) == Detached(segment_id=77)
            await a.peer.send(QueueAck(segment_id=0, incarnation=first[0].incarnation, ranges=[(5, 9)]))
            rejected = await a.wait_for(ErrorFrame)
            assert (rejected.code, rejected.segment_id) == ("position_invalid", 0)
        await bystander.acknowledge(*first)


def recreate_subscription(topic: TopicRecord) -> None:
    subscriptions.create_subscription(name=topic.name, subscription="q", kind=SubscriptionType.QUEUE)
