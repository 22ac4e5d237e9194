"""Seeking or deleting a subscription while consumers are connected."""

import asyncio
import copy
import pickle
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncQueueConsumer, AsyncStreamConsumer
from scalable.domain.errors import SubscriptionNotFound
from tests.support.client.queues import member as queue_member
from tests.support.client.streams import fill, member, read
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

LIMIT_SECONDS = 60


async def until_backlog(admin: Admin, topic: str, messages: int, *, subscription: str = "group") -> None:
    async with asyncio.timeout(LIMIT_SECONDS):
        while True:
            response = await asyncio.to_thread(admin.get_subscription, topic, subscription)
            if response["msgBacklog"] == messages:
                return
            await asyncio.sleep(0.05)


async def test_seek_backward_redelivers_to_connected_consumer(
    live_node: LiveNode, topic: str, admin: Admin, worker: ManagedProcess
) -> None:
    await fill(live_node, topic, 0, 50)
    await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 50, 80)
    async with member(live_node, topic, "a") as consumer:
        first = await read(consumer, 80)
        await until_backlog(admin, topic, 0)
        response = await asyncio.to_thread(admin.get_assignments, topic, "group")
        (one,) = response["consumers"]
        assert (one["consumerName"], one["session"], one["standby"]) == ("a", "CONNECTED", False)
        await asyncio.to_thread(admin.seek, topic, "group", 0)
        again = await read(consumer, 80)
        await until_backlog(admin, topic, 0)
    assert Counter(each.value for each in again) == Counter(each.value for each in first)
    key_values = [int(each.value) for each in again if each.key == "key-3"]
    assert key_values == sorted(key_values)


async def test_positions_from_before_seek_acknowledge_nothing(
    live_node: LiveNode, topic: str, admin: Admin
) -> None:
    await fill(live_node, topic, 0, 20)
    async with member(live_node, topic, "a") as consumer:
        await read(consumer, 20)
        before = consumer.positions()
        await until_backlog(admin, topic, 0)
        await asyncio.to_thread(admin.seek, topic, "group", 0)
        await read(consumer, 10, acknowledge=False)
        for kept in (before, copy.copy(before), pickle.loads(pickle.dumps(before))):
            consumer.acknowledge_positions(kept)
        with pytest.raises(TypeError, match="result of positions"):
            consumer.acknowledge_positions({**before})  # type: ignore[arg-type]
        await consumer.flush()
        await until_backlog(admin, topic, 20)
        consumer.acknowledge_positions(consumer.positions())
        await consumer.flush()
        await until_backlog(admin, topic, 10)


@pytest.mark.nightly
async def test_seek_forward_skips_unread_messages(live_node: LiveNode, topic: str, admin: Admin) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "a") as consumer:
        (message,) = await read(consumer, 1, acknowledge=False)
        await asyncio.to_thread(admin.clear_backlog, topic, "group")
        consumer.acknowledge(message)  # a stale ack must neither fail nor rewind the cursor
        await fill(live_node, topic, 10, 12)
        async with asyncio.timeout(LIMIT_SECONDS):
            seen = 0
            while seen < 2:
                message = await consumer.receive(timeout_seconds=20)
                seen += int(message.value) >= 10
                consumer.acknowledge(message)
        await until_backlog(admin, topic, 0)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("names", ["a", "ab"])
async def test_skip_repeats_no_unfinished_message(
    live_node: LiveNode, topic: str, admin: Admin, names: str
) -> None:
    async with AsyncExitStack() as stack:
        consumers = [await stack.enter_async_context(member(live_node, topic, name)) for name in names]
        await eventually(lambda: all(each.owned_ranges for each in consumers))
        await fill(live_node, topic, 0, 20, keys=20)
        received: list[int] = []

        async def receive_until(count: int) -> None:
            async with asyncio.timeout(LIMIT_SECONDS):
                while len(received) < count:
                    for each in consumers:
                        received.extend(int(got.value) for got in await each.receive_batch(100, 0.05))

        await receive_until(20)
        await asyncio.to_thread(admin.skip, topic, "group", 5)
        await until_backlog(admin, topic, 15)
        await asyncio.sleep(0.5)  # A restarted delivery would now be under way.
        await fill(live_node, topic, 20, 40, keys=20)
        await receive_until(40)
        assert sorted(received) == list(range(40))
        for each in consumers:
            each.acknowledge_all()
        await until_backlog(admin, topic, 0)


@pytest.mark.nightly
async def test_subscription_deletion_stops_consumer(live_node: LiveNode, topic: str, admin: Admin) -> None:
    await fill(live_node, topic, 0, 5)
    async with member(live_node, topic, "a") as consumer:
        await read(consumer, 5)
        await asyncio.to_thread(admin.delete_subscription, topic, "group", force=True)
        with pytest.raises(SubscriptionNotFound):
            await consumer.receive(timeout_seconds=LIMIT_SECONDS)
    assert await asyncio.to_thread(admin.list_subscriptions, topic) == []


async def test_seek_redelivers_to_queue_consumers(
    live_node: LiveNode, topic: str, admin: Admin, worker: ManagedProcess
) -> None:
    await fill(live_node, topic, 0, 20)
    await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 20, 30)
    async with queue_member(live_node, topic, "a") as one, queue_member(live_node, topic, "b") as other:
        await drain(admin, topic, "tasks", one, other)
        await asyncio.to_thread(admin.seek, topic, "tasks", 0)
        again = await drain(admin, topic, "tasks", one, other)
    assert sorted(int(each) for each in again) == list(range(30))


@pytest.mark.nightly
async def test_seek_redelivers_to_sharing_consumers_in_order(
    live_node: LiveNode, topic: str, admin: Admin
) -> None:
    await fill(live_node, topic, 0, 60)
    async with shared_member(live_node, topic, "a") as one, shared_member(live_node, topic, "b") as other:
        await drain(admin, topic, "shared", one, other)
        await asyncio.to_thread(admin.seek, topic, "shared", 0)
        again = await drain(admin, topic, "shared", one, other)
    assert sorted(int(each) for each in again) == list(range(60))
    assert [int(each) for each in again if int(each) % 10 == 3] == [3, 13, 23, 33, 43, 53]


def shared_member(node: LiveNode, topic: str, name: str) -> AsyncStreamConsumer:
    return AsyncStreamConsumer(node.url, topic, "shared", node.admin_token, name=name)


async def drain(
    admin: Admin, topic: str, subscription: str, *members: AsyncQueueConsumer | AsyncStreamConsumer
) -> list[bytes]:
    """Consume the whole backlog and return the values in delivery order."""
    received: list[bytes] = []

    async def consume(each: AsyncQueueConsumer | AsyncStreamConsumer) -> None:
        while True:
            message = await each.receive()
            received.append(message.value)
            each.acknowledge(message)  # type: ignore[arg-type]

    running = [asyncio.create_task(consume(each)) for each in members]
    await until_backlog(admin, topic, 0, subscription=subscription)
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)
    return received
