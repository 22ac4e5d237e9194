"""The queue consumer against real nodes and a worker."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import pairwise
from typing import Any

import psutil
import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncQueueConsumer, Producer, QueueConsumer, QueueMessage
from scalable.client.consumer.queue import receive_queue
from scalable.domain.errors import SubscriptionNotFound, SubscriptionTypeMismatch, TopicDeleted, TopicNotFound
from scalable.domain.names import TopicName
from scalable.metadata.subscriptions import get_incarnation
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Codec, Record, encode_batch
from tests.support.client.proxy import TcpProxy
from tests.support.client.queues import LONG_ACK_TIMEOUT, WAIT_SECONDS, member, numbers, take, wait_for_claims
from tests.support.client.streams import fill
from tests.support.client.topic_reader import active_ids
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.storage import append_batches
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync


class Group:
    """Runs consumers concurrently and records their messages."""

    def __init__(self) -> None:
        self.received: list[tuple[str, QueueMessage]] = []
        self.grew = asyncio.Event()

    @asynccontextmanager
    async def consuming(self, consumer: AsyncQueueConsumer) -> AsyncIterator[AsyncQueueConsumer]:
        async with consumer:
            task = asyncio.create_task(self._consume(consumer))
            yield consumer
        await task

    async def _consume(self, consumer: AsyncQueueConsumer) -> None:
        async for message in consumer:
            self.received.append((consumer.name, message))
            consumer.acknowledge(message)
            self.grew.set()

    @property
    def numbers(self) -> list[int]:
        return numbers([message for _, message in self.received])

    async def until(self, predicate: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            while not predicate():
                self.grew.clear()
                await self.grew.wait()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("per_socket", [receive_queue.SEGMENTS_PER_SOCKET, 1])
async def test_each_message_goes_to_one_consumer(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    worker: ManagedProcess,
    monkeypatch: pytest.MonkeyPatch,
    per_socket: int,
) -> None:
    monkeypatch.setattr(receive_queue, "SEGMENTS_PER_SOCKET", per_socket)
    group = Group()
    options = {"prefetch_messages": 20}
    async with (
        group.consuming(member(live_node, topic, "a", **options)),
        group.consuming(member(live_node, topic, "b", **options)) as b,
    ):
        await fill(live_node, topic, 0, 500)
        await asyncio.to_thread(admin.split, topic, 0)
        await fill(live_node, topic, 500, 1_000)
        await asyncio.to_thread(admin.merge, topic, active_ids(admin, topic))
        await fill(live_node, topic, 1_000, 1_500)
        await group.until(lambda: len(group.received) == 1_500)
        assert {name for name, _ in group.received} == {"a", "b"}
        # Drained sealed segments leave the set.
        await eventually(lambda: b.segments == tuple(active_ids(admin, topic)))
        assert (len(b._fetchers) > 1) == (per_socket == 1)
    assert group.numbers == list(range(1_500))
    assert {message.deliveries for _, message in group.received} == {1}
    async with member(live_node, topic, "late") as late:
        with pytest.raises(TimeoutError):
            await late.receive(timeout_seconds=0.5)


@pytest.mark.core
async def test_no_loss_during_disconnects_and_layout_changes(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    group = Group()
    async with TcpProxy(live_node.url) as shaky, TcpProxy(live_node.url) as steady:
        members = [
            AsyncQueueConsumer(
                proxy.url, topic, "tasks", live_node.admin_token, name=name, prefetch_messages=30
            )
            for name, proxy in (("a", shaky), ("b", shaky), ("c", steady))
        ]
        async with (
            group.consuming(members[0]),
            group.consuming(members[1]),
            group.consuming(members[2]),
        ):
            for turn in range(4):
                await fill(live_node, topic, turn * 300, turn * 300 + 150)
                shaky.cut()
                segments = active_ids(admin, topic)
                if turn % 2:
                    await asyncio.to_thread(admin.merge, topic, segments)
                else:
                    await asyncio.to_thread(admin.split, topic, segments[0])
                await fill(live_node, topic, turn * 300 + 150, turn * 300 + 300)
                shaky.cut()
            await group.until(lambda: set(group.numbers) == set(range(1_200)))
            for member_ in members:
                await member_.flush()
    async with member(live_node, topic, "late") as late:
        with pytest.raises(TimeoutError):
            await late.receive(timeout_seconds=0.5)
    assert admin.get_subscription(topic, "tasks")["msgBacklog"] == 0


@pytest.mark.nightly
async def test_new_subscription_reads_sealed_segments(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await asyncio.to_thread(admin.create_subscription, topic, "keeps")
    await fill(live_node, topic, 0, 10)
    await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 10, 20)
    await asyncio.to_thread(admin.split, topic, active_ids(admin, topic)[0])
    async with member(live_node, topic, "a") as consumer:
        assert numbers(await take(consumer, 20)) == list(range(20))
        with pytest.raises(TimeoutError):
            await consumer.receive(timeout_seconds=0.5)


@pytest.mark.nightly
async def test_start_latest_skips_existing_messages(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "a", initial_position="latest") as consumer:
        await fill(live_node, topic, 10, 13)
        assert numbers(await take(consumer, 3)) == [10, 11, 12]


async def test_disconnect_loses_no_messages_or_acks(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 100)
    async with TcpProxy(live_node.url) as proxy:
        consumer = AsyncQueueConsumer(proxy.url, topic, "tasks", live_node.admin_token, **LONG_ACK_TIMEOUT)
        async with consumer:
            first = await take(consumer, 50)
            for message in first:
                consumer.acknowledge(message)
            assert consumer.interruptions == 0
            proxy.cut()
            await consumer.flush()
            rest = await take(consumer, 50)
            assert consumer.interruptions == 1
            assert {message.message_id for message in first}.isdisjoint(m.message_id for m in rest)
            for message in rest:
                consumer.acknowledge(message)
    assert numbers(first + rest) == list(range(100))
    async with member(live_node, topic, "late") as late:
        with pytest.raises(TimeoutError):
            await late.receive(timeout_seconds=0.5)


@pytest.mark.nightly
async def test_consumer_fails_over_to_another_node(processes: ProcessFactory) -> None:
    first, second = processes.node(), processes.node()
    topic = "topic://public/default/two-nodes"
    with Admin(first.url, first.admin_token) as admin:
        admin.create_topic(topic, initial_segments=2)
    await fill(first, topic, 0, 40)
    group = Group()
    urls = [first.url, second.url]
    consumer = AsyncQueueConsumer(urls, topic, "tasks", first.admin_token, ack_timeout_seconds=2.0)
    async with group.consuming(consumer):
        await group.until(lambda: len(group.received) >= 40)
        psutil.Process(first.process.pid).kill()
        await fill(second, topic, 40, 80)
        await group.until(lambda: set(group.numbers) == set(range(80)))


@pytest.mark.nightly
async def test_ack_timeout_does_not_apply_to_prefetched_messages(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 10)
    options = {"ack_timeout_seconds": 4.0, "prefetch_messages": 10, "max_poll_interval_seconds": 600}
    async with member(live_node, topic, "slow", **options) as slow:
        await wait_for_claims(admin, topic, 10)
        (forgotten,) = await take(slow, 1)
        # `slow` has no free permits, so the redelivery goes to `quick`.
        async with member(live_node, topic, "quick") as quick:
            (again,) = await take(quick, 1)
            assert (again.message_id, again.deliveries) == (forgotten.message_id, 2)
            # `slow` keeps renewing the claims on its prefetched messages.
            with pytest.raises(TimeoutError):
                await quick.receive(timeout_seconds=3)
            rest = await take(slow, 9)
            assert {message.deliveries for message in rest} == {1}


@pytest.mark.nightly
async def test_paused_process_discards_expired_messages(live_node: LiveNode, topic: str) -> None:
    def others_take_all() -> None:
        with Producer(live_node.url, topic, live_node.admin_token) as producer:
            for number in range(10):
                producer.send("k", b"%d" % number)
        with QueueConsumer(live_node.url, topic, "tasks", live_node.admin_token) as quick:
            for _ in range(10):
                quick.acknowledge(quick.receive(timeout_seconds=WAIT_SECONDS))

    async with member(live_node, topic, "slow", ack_timeout_seconds=1.0) as slow:
        await fill(live_node, topic, 0, 1)
        slow.acknowledge(*await take(slow, 1))
        await slow.flush()
        others_take_all()  # blocks the event loop, like SIGSTOP
        following = asyncio.create_task(take(slow, 1))
        await fill(live_node, topic, 10, 11)
        assert numbers(await following) == [10]


@pytest.mark.nightly
@pytest.mark.slow
async def test_parts_of_compressed_batches_arrive_beyond_the_decoding_budget(
    live_node: LiveNode, topic: str
) -> None:
    async with member(live_node, topic, "a") as consumer:
        records = [Record("k", b"small"), Record("k", bytes(4_000_000))]
        batches = [encode_batch(records, published_at_ms=1, codec=Codec.ZSTD)] * 7
        incarnation = await run_sync(get_incarnation, TopicName.parse(topic))
        await run_sync(append_batches, get_storage(), SegmentKey(incarnation, 0), batches, producer=None)
        messages = await take(consumer, 14)
        for message in messages[1::2]:
            consumer.acknowledge(message)
    async with member(live_node, topic, "b") as consumer:
        again = await take(consumer, 7)
    assert sorted((each.message_id.offset, each.value) for each in again) == [
        (each, b"small") for each in range(0, 14, 2)
    ]


@pytest.mark.nightly
async def test_negative_ack_delay_grows(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 1)
    backoff = (0.2, 0.9, 3.0)
    async with member(live_node, topic, "a", negative_ack_backoff=backoff) as consumer:
        times = []
        for deliveries in range(1, 5):
            (message,) = await take(consumer, 1)
            times.append(time.monotonic())
            assert message.deliveries == deliveries
            consumer.negative_acknowledge(message)
        delays = [after - before for before, after in pairwise(times)]
        for rest, minimum in zip(delays, (0.2, 0.6, 0.9), strict=True):
            assert rest >= minimum * 0.95


async def test_seek_reopens_drained_segments(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await asyncio.to_thread(admin.create_subscription, topic, "keeps")
    async with member(live_node, topic, "a") as consumer:
        await fill(live_node, topic, 0, 20)
        await asyncio.to_thread(admin.split, topic, 0)
        first = await take(consumer, 20)
        for message in first[:-1]:
            consumer.acknowledge(message)
        await consumer.flush()
        consumer.acknowledge(first[-1])
        await eventually(lambda: 0 not in consumer.segments)
        await asyncio.to_thread(admin.seek, topic, "tasks", 0)
        again = await take(consumer, 20)
        assert numbers(again) == list(range(20))
        for message in again:
            consumer.acknowledge(message)
        await eventually(lambda: 0 not in consumer.segments)


@pytest.mark.nightly
async def test_subscription_deletion_stops_consumer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with member(live_node, topic, "a") as consumer:
        await asyncio.to_thread(admin.delete_subscription, topic, "tasks", force=True)
        with pytest.raises(SubscriptionNotFound):
            await consumer.receive(timeout_seconds=WAIT_SECONDS)
    assert admin.list_subscriptions(topic) == []


@pytest.mark.nightly
async def test_topic_deletion_stops_consumer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with member(live_node, topic, "a") as consumer:
        await asyncio.to_thread(admin.delete_topic, topic, force=True)
        with pytest.raises(TopicDeleted):
            await consumer.receive(timeout_seconds=WAIT_SECONDS)
        with pytest.raises(TopicDeleted):
            await consumer.receive()
    with pytest.raises(TopicNotFound):
        await member(live_node, topic, "late").start()


async def test_stream_subscription_is_rejected(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await asyncio.to_thread(admin.create_subscription, topic, "tasks", kind="STREAM")
    with pytest.raises(SubscriptionTypeMismatch):
        await member(live_node, topic, "a").start()


def test_blocking_consumer(live_node: LiveNode, topic: str) -> None:
    asyncio.run(fill(live_node, topic, 0, 2))
    with QueueConsumer(
        live_node.url, topic, "tasks", live_node.admin_token, negative_ack_backoff=(0.0, 0.0, 1.0)
    ) as consumer:
        message = consumer.receive(timeout_seconds=WAIT_SECONDS)
        consumer.negative_acknowledge(message)
        found = [consumer.receive(timeout_seconds=WAIT_SECONDS) for _ in range(2)]
        for each in found:
            consumer.acknowledge(each)
        consumer.flush()
        assert consumer.interruptions == 0
    assert sorted(each.deliveries for each in found) == [1, 2]


@pytest.mark.parametrize(
    "options",
    [
        {"ack_timeout_seconds": 0.0},
        {"ack_timeout_seconds": 1e9},
        {"max_deliveries": 0},
        {"prefetch_messages": 0},
        {"negative_ack_backoff": (5.0, 1.0, 2.0)},
        {"negative_ack_backoff": (1.0, 5.0, 0.5)},
        {"negative_ack_backoff": (1.0, 5.0, 1e200)},
        {"negative_ack_backoff": (1.0, 5.0, math.nan)},
        {"max_deliveries": 1, "dead_letter_topic": "topic://public/default/t"},
    ],
)
def test_constructor_rejects_invalid_options(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"must|requires"):
        AsyncQueueConsumer("http://localhost", "topic://public/default/t", "s", "token", **options)


def test_batch_acknowledgement_covers_only_its_messages(live_node: LiveNode) -> None:
    url, token, topic = live_node.url, live_node.admin_token, "public/default/batches"
    with Admin(url, token) as admin:
        admin.create_topic(topic, initial_segments=3)
        with Producer(url, topic, token) as producer:
            producer.send_batch((f"key-{number}", str(number)) for number in range(1_000))
        received: list[QueueMessage] = []
        with QueueConsumer(url, topic, "tasks", token, **LONG_ACK_TIMEOUT) as worker:
            while len(received) < 1_000:
                messages = worker.receive_batch(70, WAIT_SECONDS)
                assert len(messages) <= 70
                worker.acknowledge_batch(each for each in messages if int(each.value) % 10)
                received += messages
            worker.flush()
        assert numbers(received) == list(range(1_000))
        assert admin.get_stats(topic)["subscriptions"]["tasks"]["msgBacklog"] == 100
