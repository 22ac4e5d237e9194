"""No kind of consumer gets messages while its subscription is paused, and none loses any."""

import asyncio
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

import pulsar
import pytest
from pytest_django.fixtures import Settings

from scalable.client import (
    Admin,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    CheckpointConsumer,
    KeySet,
    Message,
    QueueConsumer,
    Reject,
    StreamConsumer,
    Worker,
)
from scalable.client.consumer import base
from scalable.metadata.clock import database_now
from scalable.metadata.topics import TopicRecord
from scalable.models import Subscription
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support import classic
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import fill, member
from tests.support.client.workers import running
from tests.support.consumer_kinds import KINDS, LAST, consume
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import TIMEOUT_SECONDS, eventually, wait_until
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

PAUSABLE = [kind for kind in KINDS if KINDS[kind].subscription] + ["sdk-checkpoint"]
SETTLE_SECONDS = 0.5
"""A consumer that is not paused gets a message much sooner."""


def store(topic: TopicRecord, value: bytes) -> None:
    publish(name=topic.name, messages=[NewMessage(Record("key", value))])


def store_numbers(topic: TopicRecord, count: int) -> None:
    """Store one batch, so that a consumer that has the first message has prefetched the others."""
    records = [Record("key", str(number).encode()) for number in range(count)]
    publish(name=topic.name, messages=list(map(NewMessage, records)))


def knows_of_pause(consumer: Any) -> bool:
    """Return whether the pause has reached an asyncio consumer that had prefetched messages."""
    queue = consumer._receive_queue
    if isinstance(consumer, AsyncQueueConsumer):
        return not any(segment.buffer for segment in list(queue.segments.values()))
    return bool(queue.is_subscription_paused)


def count_prefetched(admin: Admin, topic: TopicRecord, subscription: str) -> int | None:
    preview = admin.pause_subscription(topic.name, subscription, preview=True)
    assert preview is not None
    return preview["prefetchedMessages"]


def test_no_kind_of_consumer_receives_during_a_pause(live_node: LiveNode, admin: Admin) -> None:
    topic, received = make_topic(segments=1), defaultdict[str, list[bytes]](list)
    store(topic, b"before")

    def collect(kind: str) -> None:
        for value in consume(kind, live_node, topic):
            received[kind].append(value)

    with ThreadPoolExecutor(len(KINDS)) as pool:
        reads = pool.map(collect, [*PAUSABLE, "classic-reader"])
        try:
            wait_until(lambda: all(received[kind] for kind in PAUSABLE))
            for kind in PAUSABLE:
                admin.pause_subscription(topic.name, kind)

            admin.publish_messages(topic.name, [{"key": "key", "value": "during"}])
            wait_until(lambda: b"during" in received["classic-reader"])
            time.sleep(SETTLE_SECONDS)
            assert [kind for kind in PAUSABLE if received[kind] != [b"before"]] == []
        finally:
            store(topic, LAST)
            for kind in PAUSABLE:
                admin.resume_subscription(topic.name, kind)
        list(reads)

    assert received == {kind: [b"before", b"during", LAST] for kind in received}


@pytest.mark.nightly
def test_pause_reaches_new_nodes_and_ends_by_itself_without_notifications(
    processes: ProcessFactory, settings: Settings
) -> None:
    settings.SCALABLE_PUBSUB_ENABLED = False
    rest, topic = Rest(), make_topic("orders", segments=1)
    kinds = ["sdk-stream", "sdk-queue", "classic-exclusive"]
    paths = [f"{NAMESPACE}/orders/subscriptions/{kind}" for kind in kinds]
    for path, subscription_type in zip(paths, ["STREAM", "QUEUE", "STREAM"], strict=True):
        rest.call("PUT", f"{path}?type={subscription_type}")
    assert [rest.call("POST", f"{path}/pause").status_code for path in paths[1:]] == [204, 204]
    store(topic, b"parent")

    node = processes.node()
    assert rest.call("POST", f"{paths[0]}/pause").status_code == 204
    with ThreadPoolExecutor(len(kinds)) as pool, Admin(node.url, node.admin_token) as admin:
        consumers = [consume(kind, node, topic) for kind in kinds]
        firsts = [pool.submit(next, consumer) for consumer in consumers]
        try:
            wait_until(lambda: all(admin.get_subscription(topic.name, kind)["consumers"] for kind in kinds))
            split(topic, 0)
            time.sleep(SETTLE_SECONDS)
            assert not any(first.done() for first in firsts)
        finally:
            Subscription.objects.update(paused_until=database_now())

        assert [first.result() for first in firsts] == [b"parent"] * len(kinds)
        admin.publish_messages(topic.name, [{"key": "key", "value": LAST.decode()}])
        assert list(pool.map(list, consumers)) == [[LAST]] * len(kinds)
        wait_until(lambda: not admin.get_subscription(topic.name, kinds[0])["pause"])


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "queue"])
async def test_running_messages_finish_and_retries_wait(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    """The failed message has one attempt left, which the pause must not use."""
    calls, is_paused = list[int](), asyncio.Event()

    async def handle(message: Message[bytes]) -> None:
        calls.append(int(message.value))
        await is_paused.wait()
        if message.value == b"0" and calls.count(0) == 1:
            raise Reject("the database is down", delay_seconds=0.01)

    def read_backlog() -> int:
        return admin.get_subscription(topic, "group")["msgBacklog"]

    await fill(live_node, topic, 0, 2)
    if kind == "queue":
        consumer = AsyncQueueConsumer(live_node.url, topic, "group", live_node.admin_token, max_deliveries=2)
        worker = running(consumer, handle, concurrency=2)
    else:
        worker = running(member(live_node, topic, "a"), handle, concurrency=2, max_deliveries=2)

    async with worker:
        try:
            await eventually(lambda: len(calls) == 2)
            await asyncio.to_thread(admin.pause_subscription, topic, "group")
        finally:
            is_paused.set()
        await eventually(lambda: read_backlog() == 1)
        await asyncio.sleep(SETTLE_SECONDS)
        assert sorted(calls) == [0, 1]

        await asyncio.to_thread(admin.resume_subscription, topic, "group")
        await eventually(lambda: read_backlog() == 0)
    assert sorted(calls) == [0, 0, 1]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [pulsar.ConsumerType.KeyShared, pulsar.ConsumerType.Shared], ids=str)
def test_pulsar_client_gets_no_redelivery_and_can_be_reset(
    live_node: LiveNode, admin: Admin, kind: pulsar.ConsumerType
) -> None:
    topic = make_topic(segments=1)
    with classic.connect(live_node) as client:
        consumer = client.subscribe(classic.name_of(topic), "s", kind, negative_ack_redelivery_delay_ms=10)
        classic.send(client, topic, range(2))
        rejected, accepted = classic.receive(consumer, 2)

        admin.pause_subscription(topic.name, "s")
        consumer.negative_acknowledge(rejected)
        consumer.acknowledge(accepted)
        classic.wait_for_backlog(admin, topic, 1)
        with pytest.raises(pulsar.Timeout):
            consumer.receive(round(SETTLE_SECONDS * 1_000))

        admin.resume_subscription(topic.name, "s")
        assert classic.process([consumer], 1) == [0]
        classic.wait_for_backlog(admin, topic, 0)

        admin.pause_subscription(topic.name, "s")
        admin.seek(topic.name, "s", 0)
        with pytest.raises(pulsar.Timeout):
            consumer.receive(round(SETTLE_SECONDS * 1_000))
        admin.resume_subscription(topic.name, "s")
        assert classic.process([consumer], 2) == [0, 1]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "queue"])
async def test_pauses_under_traffic_lose_repeat_and_reorder_nothing(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    """Pauses begin while reads and claims are running, and a second consumer joins during one."""
    handled, rounds, count = list[int](), 10, 200

    async def handle(message: Message[bytes]) -> None:
        handled.append(int(message.value))

    def start(name: str) -> AbstractAsyncContextManager[Worker]:
        consumer_class = AsyncQueueConsumer if kind == "queue" else AsyncStreamConsumer
        return running(
            consumer_class(live_node.url, topic, "group", live_node.admin_token, name=name), handle
        )

    async with AsyncExitStack() as workers:
        await workers.enter_async_context(start("a"))
        await eventually(lambda: admin.list_subscriptions(topic))

        for number in range(rounds):
            first, middle, end = (number * count + offset for offset in (0, count // 2, count))
            pausing = asyncio.to_thread(admin.pause_subscription, topic, "group")
            await asyncio.gather(fill(live_node, topic, first, middle), pausing)
            await fill(live_node, topic, middle, end)
            if number == rounds // 2:
                await workers.enter_async_context(start("b"))
                await eventually(lambda: len(admin.get_subscription(topic, "group")["consumers"]) == 2)

            assert max(handled, default=0) < middle
            await asyncio.to_thread(admin.resume_subscription, topic, "group")
        await eventually(lambda: len(handled) >= rounds * count)

    assert sorted(handled) == list(range(rounds * count))
    if kind == "stream":
        by_key = [[value for value in handled if value % 10 == key] for key in range(10)]
        assert by_key == [sorted(values) for values in by_key]


@pytest.mark.nightly
def test_blocking_consumers_hold_back_prefetched_messages(live_node: LiveNode, admin: Admin) -> None:
    topic = make_topic(segments=1)
    store_numbers(topic, 10)
    url, token = live_node.url, live_node.admin_token

    def check(consumer: Any, subscription: str) -> list[Any]:
        assert consumer.receive(TIMEOUT_SECONDS).value == b"0"
        admin.pause_subscription(topic.name, subscription)
        wait_until(lambda: knows_of_pause(consumer._consumer))
        assert count_prefetched(admin, topic, subscription) == 0

        for receive in (consumer.receive, consumer.receive_batch):
            with pytest.raises(TimeoutError):
                receive(timeout_seconds=0.05)

        admin.resume_subscription(topic.name, subscription)
        messages = [consumer.receive(TIMEOUT_SECONDS) for _ in range(9)]
        assert [int(message.value) for message in messages] == list(range(1, 10))
        return messages

    with StreamConsumer(url, topic.name, "stream", token) as stream:
        check(stream, "stream")
    with CheckpointConsumer(url, topic.name, token, group="group") as group:
        check(group, "group")
    with QueueConsumer(url, topic.name, "queue", token) as queue:
        assert {message.deliveries for message in check(queue, "queue")} == {1}


@pytest.mark.nightly
async def test_reconnect_and_skip_during_a_pause_need_no_notifications(
    processes: ProcessFactory, settings: Settings
) -> None:
    settings.SCALABLE_PUBSUB_ENABLED = False
    topic = await run_sync(lambda: make_topic("orders", segments=1))
    await run_sync(lambda: store_numbers(topic, 10))
    node = await run_sync(processes.node)

    async def post(action: str) -> None:
        path = f"{NAMESPACE}/orders/subscriptions/group/{action}"
        assert (await run_sync(lambda: Rest().call("POST", path))).status_code in {200, 204}

    async with (
        TcpProxy(node.url) as proxy,
        AsyncStreamConsumer(proxy.url, topic.name, "group", node.admin_token) as consumer,
    ):
        await consumer.receive(TIMEOUT_SECONDS)
        proxy.block("controller")
        await post("pause")
        assert not knows_of_pause(consumer)

        proxy.unblock_except()
        await eventually(lambda: knows_of_pause(consumer))
        with pytest.raises(TimeoutError):
            await consumer.receive(0.05)

        await post("skip-all")
        await run_sync(lambda: store(topic, LAST))
        await post("resume")
        assert (await consumer.receive(TIMEOUT_SECONDS)).value == LAST


@pytest.mark.nightly
async def test_paused_worker_hands_over_its_queued_messages(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    """The worker has a free slot, so it has moved all messages from its consumer to the keys' queues."""
    started, revoked, assigned = list[int](), list[KeySet](), list[KeySet]()
    may_finish = asyncio.Event()

    async def handle(message: Message[bytes]) -> None:
        started.append(int(message.value))
        await may_finish.wait()

    await fill(live_node, topic, 0, 100)
    url, token = live_node.url, live_node.admin_token
    first = AsyncStreamConsumer(url, topic, "group", token, on_revoked=revoked.append)
    second = AsyncStreamConsumer(url, topic, "group", token, on_assigned=assigned.append)

    async with running(first, handle, concurrency=11, max_deliveries=1):
        try:
            await eventually(lambda: len(started) == 10)
            await asyncio.to_thread(admin.pause_subscription, topic, "group")
            await eventually(lambda: knows_of_pause(first))
        finally:
            may_finish.set()
        await eventually(lambda: admin.get_subscription(topic, "group")["msgBacklog"] <= 90)

        async with running(second, handle, max_deliveries=1):
            await eventually(lambda: revoked and assigned)
            assert not any(keys.is_lost for keys in revoked)
            assert len(started) == 10

            await asyncio.to_thread(admin.resume_subscription, topic, "group")
            await eventually(lambda: len(started) >= 100)

    for key in range(10):
        assert [number for number in started if number % 10 == key] == list(range(key, 100, 10))


@pytest.mark.nightly
@pytest.mark.parametrize("consumer_class", [AsyncMultiTopicStreamConsumer, AsyncMultiTopicQueueConsumer])
async def test_other_topics_of_a_consumer_go_on(
    live_node: LiveNode, admin: Admin, consumer_class: Any
) -> None:
    paused = await run_sync(lambda: make_topic("paused", segments=1))
    other = await run_sync(lambda: make_topic("other", segments=1))
    await run_sync(lambda: store_numbers(paused, 10))
    namespace = f"{paused.name.tenant}/{paused.name.namespace}"

    async with consumer_class(live_node.url, namespace, "group", live_node.admin_token) as consumer:
        first = await consumer.receive(TIMEOUT_SECONDS)
        await asyncio.to_thread(admin.pause_subscription, paused.name, "group")
        await eventually(lambda: knows_of_pause(consumer._consumers[first.consumer]))

        await run_sync(lambda: store(other, LAST))
        batch = await consumer.receive_batch(timeout_seconds=TIMEOUT_SECONDS)
        assert [message.value for message in batch] == [LAST]

        await asyncio.to_thread(admin.resume_subscription, paused.name, "group")
        assert (await consumer.receive(TIMEOUT_SECONDS)).value == b"1"


@pytest.mark.nightly
def test_preview_counts_the_messages_of_clients_that_cannot_be_told(
    live_node: LiveNode, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "FOLLOWS_PAUSES", "")  # The protocol allows clients that ignore pauses.
    topic = make_topic(segments=1)
    for _ in range(6):
        store_numbers(topic, 5)
    url, token, name = live_node.url, live_node.admin_token, classic.name_of(topic)
    expected = {"stream": 30, "queue": 20, "Failover": 10, "Shared": 10}

    def count_all() -> dict[str, int | None]:
        return {subscription: count_prefetched(admin, topic, subscription) for subscription in expected}

    with (
        classic.connect(live_node) as client,
        StreamConsumer(url, topic.name, "stream", token),
        QueueConsumer(url, topic.name, "queue", token, prefetch_messages=20) as queue,
    ):
        consumers = [
            client.subscribe(name, kind.name, kind, receiver_queue_size=10, initial_position=classic.EARLIEST)
            for kind in (pulsar.ConsumerType.Failover, pulsar.ConsumerType.Shared)
        ]
        v5_consumer = consume("v5-stream", live_node, topic)
        next(v5_consumer)
        wait_until(lambda: count_all() == expected)
        wait_until(lambda: count_prefetched(admin, topic, "v5-stream"))

        preview = admin.pause_subscription(topic.name, "Failover", preview=True)
        assert preview is not None
        assert "up to 10 messages" in preview["warnings"][0]["message"]

        # The confirmation would follow a `paused` frame, which an older SDK cannot decode.
        admin.pause_subscription(topic.name, "queue")
        queue.acknowledge(queue.receive(TIMEOUT_SECONDS))
        queue.flush()
        assert not knows_of_pause(queue._consumer)

        store(topic, LAST)
        list(v5_consumer)
        for consumer in consumers:
            consumer.close()

    wait_until(lambda: set(count_all().values()) == {0})
