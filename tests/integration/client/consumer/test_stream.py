"""The stream consumer against a real node and worker."""

import asyncio

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncStreamConsumer
from scalable.domain.errors import SessionSuperseded, SubscriptionTypeMismatch, TopicDeleted, TopicNotFound
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import Group, fill, member, read
from tests.support.client.topic_reader import active_ids
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import eventually

pytestmark = pytest.mark.core


async def test_messages_are_ordered_and_acks_persist(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 100)
    async with member(live_node, topic, "a") as consumer:
        messages = await read(consumer, 60)
        await read(consumer, 20, acknowledge=False)
    assert [int(message.value) for message in messages] == list(range(60))
    async with member(live_node, topic, "b") as consumer:
        (first,) = await read(consumer, 1)
        assert int(first.value) == 60, "unacknowledged messages are redelivered"
        await read(consumer, 39)
        consumer.acknowledge_all()
        await consumer.flush()
        with pytest.raises(TimeoutError):
            await consumer.receive(timeout_seconds=0.2)


async def test_unknown_topic_and_wrong_subscription_type_are_rejected(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    with pytest.raises(TopicNotFound):
        await member(live_node, "topic://public/default/none", "a").start()
    await asyncio.to_thread(admin.create_subscription, topic, "group", kind="QUEUE")
    with pytest.raises(SubscriptionTypeMismatch):
        await member(live_node, topic, "a").start()


async def test_new_session_supersedes_consumer_with_same_name(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    async with member(live_node, topic, "a") as first, member(live_node, topic, "a") as second:
        with pytest.raises(SessionSuperseded):
            await first.receive(timeout_seconds=25)
        await fill(live_node, topic, 0, 1)
        assert (await second.receive(timeout_seconds=25)).value == b"0"


async def test_topic_deletion_stops_consumer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with member(live_node, topic, "a") as consumer:
        await asyncio.to_thread(admin.delete_topic, topic, force=True)
        with pytest.raises(TopicDeleted):
            await consumer.receive(timeout_seconds=25)


async def test_children_wait_until_parent_is_acknowledged(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await fill(live_node, topic, 0, 50)
    await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 50, 100)
    async with member(live_node, topic, "a") as consumer:
        parents = await read(consumer, 50, acknowledge=False)
        assert {message.message_id.segment_id for message in parents} == {0}
        with pytest.raises(TimeoutError):
            await consumer.receive(timeout_seconds=0.5)
        consumer.acknowledge_all()
        children = await read(consumer, 50)
    assert {message.message_id.segment_id for message in children} == {1, 2}


async def test_group_reads_once_in_order_through_rebalances_and_layout_changes(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    group, total = Group(), 3_000
    first, second = member(live_node, topic, "a"), member(live_node, topic, "b")
    async with group.reading(first), group.reading(second):
        producing = asyncio.create_task(fill(live_node, topic, 0, total, keys=40))
        await group.until(100)
        await asyncio.to_thread(admin.split, topic, 0)
        await group.until(800)
        await asyncio.to_thread(admin.split, topic, active_ids(admin, topic)[0])
        async with group.reading(member(live_node, topic, "c")):
            await group.until(1_600)
            await asyncio.to_thread(admin.merge, topic, active_ids(admin, topic)[:2])
        await producing
        active = set(active_ids(admin, topic))

        async def is_balanced() -> bool:
            shares = [active.intersection(each.owned_segments) for each in (first, second)]
            return all(shares) and shares[0] | shares[1] == active

        await eventually(is_balanced)
        await fill(live_node, topic, total, total + 200, keys=40)
        await group.until(total + 200)
        assert first.owned_segments
        assert second.owned_segments
    group.check(total + 200)
    assert {name for name, _ in group.received} >= {"a", "b"}


async def test_disconnects_cause_no_loss_duplicates_or_reordering(processes: ProcessFactory) -> None:
    group, total, topic = Group(), 2_000, "topic://public/default/cut"
    async with TcpProxy() as proxy:
        # Advertise the proxy's address so that consume sockets use it too.
        node = await asyncio.to_thread(lambda: processes.node(SCALABLE_NODE_URL=proxy.url))
        proxy.target_url = node.url
        with Admin(node.url, node.admin_token) as admin:
            await asyncio.to_thread(admin.create_topic, topic, initial_segments=4)
        consumers = [
            AsyncStreamConsumer(proxy.url, topic, "group", node.admin_token, name=name) for name in "ab"
        ]
        async with group.reading(consumers[0]), group.reading(consumers[1]):
            producing = asyncio.create_task(fill(node, topic, 0, total, keys=40))
            for at in range(200, total, 300):
                await group.until(at)
                proxy.cut()
            await producing
            await group.until(total)
    group.check(total)


async def test_handover_waits_for_acks(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await asyncio.to_thread(admin.split, topic, 0)
    async with member(live_node, topic, "a") as first:
        await fill(live_node, topic, 0, 40)
        received = await read(first, 10, acknowledge=False)
        while len({message.message_id.segment_id for message in received}) < 2:
            received += await read(first, 1, acknowledge=False)
        await fill(live_node, topic, 40, 80)  # each segment now has read and unread messages
        async with member(live_node, topic, "b") as second:
            with pytest.raises(TimeoutError):
                await second.receive(timeout_seconds=0.5)
            first.acknowledge_all()
            handed_over = await second.receive(timeout_seconds=60)
            mine = [
                message
                for message in received
                if message.message_id.segment_id == handed_over.message_id.segment_id
            ]
            assert handed_over.message_id.offset == len(mine)
