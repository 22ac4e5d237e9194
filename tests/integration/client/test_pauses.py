"""No kind of consumer gets messages while its subscription is paused, and none loses any."""

import asyncio
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack

import pulsar
import pytest
from pytest_django.fixtures import Settings

from scalable.client import Admin, AsyncQueueConsumer, AsyncStreamConsumer, Message, Reject, Worker
from scalable.metadata.clock import database_now
from scalable.metadata.topics import TopicRecord
from scalable.models import Subscription
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support import classic
from tests.support.client.streams import fill, member
from tests.support.client.workers import running
from tests.support.consumer_kinds import KINDS, LAST, consume
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.slow

PAUSABLE = [kind for kind in KINDS if KINDS[kind].subscription] + ["sdk-checkpoint"]
SETTLE_SECONDS = 0.5
"""A consumer that is not paused gets a message much sooner."""


def store(topic: TopicRecord, value: bytes) -> None:
    publish(name=topic.name, messages=[NewMessage(Record("key", value))])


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
