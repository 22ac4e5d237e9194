"""Key-shared consumers against a live node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncKeySharedConsumer, AsyncProducer, Message
from scalable.domain.subscriptions.key_ranges import KeyRange
from tests.support.client.proxy import crashing
from tests.support.client.streams import fill
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import eventually

TIMEOUT_SECONDS = 120


def make_consumer(node: LiveNode, topic: str, name: str) -> AsyncKeySharedConsumer:
    return AsyncKeySharedConsumer(node.url, topic, "shared", node.admin_token, name=name)


class Group:
    """Runs consumers concurrently and records their messages."""

    def __init__(self) -> None:
        self.received: list[tuple[str, Message]] = []
        self._grew = asyncio.Event()

    @asynccontextmanager
    async def reading(self, consumer: AsyncKeySharedConsumer) -> AsyncIterator[AsyncKeySharedConsumer]:
        await consumer.start(TIMEOUT_SECONDS)
        task = asyncio.create_task(self._read(consumer))
        try:
            yield consumer
        finally:
            await consumer.close(TIMEOUT_SECONDS)
        await task

    async def _read(self, consumer: AsyncKeySharedConsumer) -> None:
        async for message in consumer:
            self.received.append((consumer.name, message))
            consumer.acknowledge(message)
            self._grew.set()

    async def until(self, count: int) -> None:
        while len(self.received) < count:
            self._grew.clear()
            async with asyncio.timeout(TIMEOUT_SECONDS):  # restarts with each message
                await self._grew.wait()

    def check(self, count: int) -> None:
        """Assert that every message arrived exactly once and in key order."""
        assert sorted(int(message.value) for _, message in self.received) == list(range(count))
        by_key: dict[str | None, list[int]] = {}
        for _, message in self.received:
            by_key.setdefault(message.key, []).append(int(message.value))
        assert all(values == sorted(values) for values in by_key.values())


async def wait_for_bucket(consumer: AsyncKeySharedConsumer) -> None:
    await eventually(lambda: consumer.owned_buckets)


async def wait_for_shares(shares: list[int], *consumers: AsyncKeySharedConsumer) -> None:
    """Wait until the consumers' sorted bucket counts equal `shares`."""
    await eventually(lambda: sorted(len(consumer.owned_buckets) for consumer in consumers) == shares)


async def test_consumers_share_segment_by_entry_bucket(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 2_000, keys=100)
    group = Group()
    async with group.reading(make_consumer(live_node, topic, "a")):
        await group.until(1_000)
        async with (
            group.reading(make_consumer(live_node, topic, "b")) as b,
            group.reading(make_consumer(live_node, topic, "c")) as c,
        ):
            await wait_for_shares([1, 1], b, c)
            await fill(live_node, topic, 2_000, 4_000, keys=100)
            await group.until(4_000)
        await fill(live_node, topic, 4_000, 5_000, keys=100)
        await group.until(5_000)
    group.check(5_000)
    assert {name for name, _ in group.received} == {"a", "b", "c"}


async def test_surplus_consumers_stand_by(live_node: LiveNode, admin: Admin, topic: str) -> None:
    """With four buckets, the fifth consumer is idle."""
    async with make_consumer(live_node, topic, "c0") as first:
        assert first.owned_buckets == tuple(KeyRange(0, bucket) for bucket in range(4))
        others = [make_consumer(live_node, topic, f"c{number}") for number in range(1, 5)]
        for other in others:
            await other.start()
        try:
            await wait_for_shares([0, 1, 1, 1, 1], first, *others)
            assert [one.standby for one in (first, *others)].count(True) == 1
        finally:
            for other in others:
                await other.close()


async def test_single_bucket_segment_has_one_consumer(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    admin.rebucket(topic, 0, 1)
    async with make_consumer(live_node, topic, "a") as a, make_consumer(live_node, topic, "b") as b:
        await fill(live_node, topic, 0, 100)
        received = [await a.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(100)]
        assert [int(message.value) for message in received] == list(range(100))
        assert (a.owned_buckets, b.owned_buckets, b.standby) == ((KeyRange(1, 0),), (), True)


@pytest.mark.slow
async def test_keyless_messages_are_delivered(live_node: LiveNode, topic: str) -> None:
    group = Group()
    async with (
        group.reading(make_consumer(live_node, topic, "a")),
        group.reading(make_consumer(live_node, topic, "b")),
    ):
        async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
            for number in range(300):
                await producer.send(None, str(number).encode())
        await group.until(300)
    assert sorted(int(message.value) for _, message in group.received) == list(range(300))


async def test_individual_acks_survive_owner_change(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 200, keys=40)
    async with crashing(
        live_node.url,
        lambda url: AsyncKeySharedConsumer(url, topic, "shared", live_node.admin_token, name="a"),
    ) as crashed:
        received = [await crashed.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(200)]
        acknowledged = [message for message in received if int(message.value) % 3]
        for message in acknowledged:
            assert crashed.acknowledge_individually(message)
            assert crashed.acknowledge_individually(message)
        await crashed.flush()
    async with make_consumer(live_node, topic, "a") as again:
        left = [await again.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(200 - len(acknowledged))]
        assert sorted(int(message.value) for message in left) == list(range(0, 200, 3))
        for message in left:
            again.acknowledge_individually(message)
        await again.flush()
        await fill(live_node, topic, 200, 201)
        assert int((await again.receive(timeout_seconds=TIMEOUT_SECONDS)).value) == 200


@pytest.mark.essential
async def test_order_survives_split_merge_and_rebucket(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    group = Group()
    async with (
        group.reading(make_consumer(live_node, topic, "a")),
        group.reading(make_consumer(live_node, topic, "b")),
    ):
        async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
            for number in range(4_000):
                await producer.submit(f"key-{number % 100}", str(number).encode())
                if number == 1_000:
                    await asyncio.to_thread(admin.split, topic, 0)
                if number == 2_000:
                    await asyncio.to_thread(admin.merge, topic, [1, 2])
                if number == 3_000:
                    await asyncio.to_thread(admin.rebucket, topic, 3, 7)
        await group.until(4_000)
    group.check(4_000)


@pytest.mark.slow
async def test_membership_churn_preserves_order_without_loss_or_duplicates(
    processes: ProcessFactory, worker: ManagedProcess
) -> None:
    # A long handover timeout keeps a slow machine from causing redeliveries.
    live_node, topic = processes.node(SCALABLE_HANDOVER_SECONDS=str(TIMEOUT_SECONDS)), "churn"
    total = 100_000
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(topic)
        admin.set_policy(topic, {"enabled": False})
        admin.rebucket(topic, 0, 8)
    group, sharing = Group(), asyncio.Barrier(5)

    async def join_and_leave(number: int) -> None:
        for round_number in range(3):
            start = len(group.received)
            async with group.reading(
                make_consumer(live_node, topic, f"c{number}-{round_number}")
            ) as consumer:
                if round_number == 0:
                    await wait_for_bucket(consumer)
                    await sharing.wait()
                await group.until(min(total, start + 8_000 * (number + 1)))

    async with group.reading(make_consumer(live_node, topic, "steady")):
        churn = [asyncio.create_task(join_and_leave(number)) for number in range(4)]
        await sharing.wait()
        await fill(live_node, topic, 0, total, keys=1_000)
        await group.until(total)
        await asyncio.gather(*churn)
    group.check(total)
    assert {"steady", "c3-0"} <= {name for name, _ in group.received}
