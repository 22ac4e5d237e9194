"""The node's poll makes up for every kind of lost notification, and wakes nobody else."""

import asyncio
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from pytest_django.fixtures import Settings

from scalable.db import prepared
from scalable.domain.errors import SubscriptionNotFound, TopicDeleted
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.node import notifier as keys
from scalable.node.notifier import Watch, notifier
from scalable.node.poll import STEPS, Poller
from scalable.services import transactions
from scalable.services.controller import sessions
from scalable.services.messages import queues
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.subscriptions.lifecycle import create_subscription, delete_subscription
from scalable.services.subscriptions.seek import seek
from scalable.services.topics.lifecycle import delete_topic
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import Delivery, Detached, EndOfSegment, SegmentDone, SegmentReopened, Welcome
from scalable.wire.records.batch import Record
from tests.support.consumer_kinds import KINDS, LAST, consume
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.services.transactions import OWNER, begin, hold_first_message, write
from tests.support.topology import ACTOR, make_topic
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync, socket, wait_until_subscribed
from tests.support.ws.queue_members import queue_peer, split
from tests.support.ws.stream_members import PRODUCE, attach, member, reader

POLL_SECONDS = 0.1
SETTLE_SECONDS = 3 * POLL_SECONDS
"""Lets the clients become idle. Otherwise, the reads that follow one change could find the next."""


class Orders:
    """A topic with one message, the stream subscription `s` and the queue `q`."""

    def __init__(self) -> None:
        self.topic = make_topic("orders", segments=1)
        self.name, self.log = self.topic.name, SegmentKey(self.topic.incarnation, 0)
        create = partial(create_subscription, name=self.name)
        self.stream = create(subscription="s", kind=SubscriptionType.STREAM, exclusive=True)
        self.queue = create(subscription="q", kind=SubscriptionType.QUEUE)
        self.node_id = uuid.uuid4()
        self.append()
        self.keys = {
            keys.segment_key(self.topic.incarnation, 0): "segment",
            keys.queue_key(self.queue.subscription_id, 0): "claims",
            keys.subscription_key(self.queue.subscription_id): "queue",
            keys.subscription_key(self.stream.subscription_id): "stream",
            keys.topic_key(self.topic.incarnation): "topic",
            keys.topology_key(self.topic.incarnation): "topology",
            keys.namespace_key("public", "default"): "namespace",
            keys.nodes_key(): "nodes",
        }

    def append(self, value: bytes = b"first", deliver_at_ms: int = 0) -> None:
        publish(name=self.name, messages=[NewMessage(Record("key", value), deliver_at_ms)])

    def write(self) -> None:
        self.transaction_id = begin()
        write(self.transaction_id, self.topic)

    def hold(self) -> None:
        self.transaction_id = begin()
        hold_first_message(self.transaction_id, self.topic)

    def commit(self) -> None:
        transactions.commit(subject=OWNER, transaction_id=self.transaction_id)

    def abort(self) -> None:
        transactions.abort(subject=OWNER, transaction_id=self.transaction_id)

    def claim(self) -> None:
        get_storage().claim(
            self.log,
            subscription="q",
            consumer="other",
            session="other",
            max_messages=10,
            max_bytes=10_000,
            lease_seconds=3_600,
        )

    def release(self, delay_seconds: float) -> None:
        queues.release(
            subscription=self.queue, segment_id=0, session="other", ranges=None, delay_seconds=delay_seconds
        )

    def acknowledge(self) -> None:
        get_storage().acknowledge_ranges(self.log, subscription="q", generation=None, ranges=((1, 2),))

    def seek(self, subscription: str) -> None:
        seek(name=self.name, subscription=subscription, start="earliest")

    def start_node(self) -> None:
        sessions.register_node(node_id=self.node_id, url="http://127.0.0.1:1")

    def lead(self) -> None:
        term = sessions.acquire_leadership(name=self.name, node_id=self.node_id).term
        self.leader = sessions.Leader(self.node_id, term, self.name, self.topic.incarnation)

    def join(self) -> None:
        sessions.register_consumer(
            leader=self.leader, subscription_id=self.stream.subscription_id, consumer="a"
        )

    def delete_queue(self) -> None:
        delete_subscription(name=self.name, subscription="q", force=True)

    def delete(self) -> None:
        delete_topic(name=self.name, force=True, actor=ACTOR)


AGE_NODES = "UPDATE scalable_node SET heartbeat_at = now() - interval '1 day'"
EXPIRE_CLAIMS = "UPDATE segment_pending SET due_at = now()"
CHANGES: dict[str, list[tuple[Callable[[Orders], object], str]]] = {
    "log": [
        (Orders.append, "segment"),
        (Orders.write, ""),
        (Orders.commit, "segment"),
        (Orders.write, ""),
        (Orders.abort, "segment"),
        (lambda orders: get_storage().trim(orders.log, before_offset=1, max_batches=1), "segment claims"),
        (lambda orders: split(orders.topic), "segment queue stream topology"),
    ],
    "queue": [
        (Orders.append, "segment"),
        (Orders.claim, "claims"),
        (Orders.claim, ""),
        (Orders.acknowledge, "claims"),
        (partial(Orders.release, delay_seconds=1_800), "claims"),
        (lambda _: prepared.execute(EXPIRE_CLAIMS), "claims"),
        (lambda _: None, "claims"),
        (partial(Orders.seek, subscription="q"), "claims queue"),
    ],
    "assignment": [
        (Orders.start_node, "nodes"),
        (Orders.lead, "topology"),
        (Orders.claim, "claims"),
        (Orders.hold, ""),
        (Orders.join, "stream"),
        (Orders.commit, "stream claims"),
        (partial(Orders.seek, subscription="s"), "stream"),
        (lambda _: prepared.execute(AGE_NODES), "nodes"),
    ],
    "lifecycle": [
        (lambda _: make_topic("other", segments=1), "namespace"),
        (Orders.delete_queue, "claims queue"),
        (Orders.delete, "claims queue segment stream topic topology namespace"),
    ],
}
"""Series of changes, each with the keys that the next poll must fire."""


async def poll_once(poller: Poller, watch: Watch) -> frozenset[str]:
    watch.clear()  # This loses the notifications.
    for _ in range(STEPS):
        await poller.step()
    return await watch.wait(0)


@pytest.mark.nightly
@pytest.mark.parametrize("subject", CHANGES)
async def test_one_poll_fires_exactly_the_changed_keys(
    transactional_db: None, redis_url: str, settings: Settings, subject: str
) -> None:
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 3_600
    orders, poller, fired = await run_sync(Orders), Poller(run_sync), []
    with notifier.watch(*orders.keys) as watch:
        assert await poll_once(poller, watch) == watch.keys - {keys.topic_key(orders.topic.incarnation)}
        for change, _ in CHANGES[subject]:
            await run_sync(change, orders)
            fired.append({orders.keys[key] for key in await poll_once(poller, watch)})
    assert fired == [set(names.split()) for _, names in CHANGES[subject]]


@pytest.fixture
def node(processes: ProcessFactory, settings: Settings) -> LiveNode:
    """A node that is not notified of this process's changes."""
    settings.SCALABLE_PUBSUB_ENABLED = False
    started = processes.node(SCALABLE_WATCH_RESYNC_SECONDS=str(POLL_SECONDS))
    wait_until_subscribed(started)
    return started


@pytest.mark.slow
def test_every_kind_of_consumer_receives_without_notifications(node: LiveNode) -> None:
    orders = Orders()
    consumers = [consume(kind, node, orders.topic) for kind in KINDS if kind != "rest-batches"]
    with ThreadPoolExecutor(len(consumers)) as pool:
        assert set(pool.map(next, consumers)) == {b"first"}
        orders.write()
        time.sleep(SETTLE_SECONDS)
        orders.commit()
        assert set(pool.map(next, consumers)) == {b"transactional"}
        time.sleep(SETTLE_SECONDS)
        orders.append(LAST, deliver_at_ms=round((time.time() + SETTLE_SECONDS) * 1_000))
        assert list(pool.map(list, consumers)) == [[LAST]] * len(consumers)


async def when_idle(change: Callable[..., object], *arguments: object) -> None:
    await asyncio.sleep(SETTLE_SECONDS)
    await run_sync(change, *arguments)


@pytest.mark.nightly
async def test_sessions_follow_changes_without_notifications(node: LiveNode) -> None:
    orders = await run_sync(Orders)
    await run_sync(orders.claim)
    async with (
        member(node, "a") as owner,
        reader(node, "a") as stream,
        queue_peer(node, "a") as queue,
        socket(node, PRODUCE, producer="p") as producer,
    ):
        await producer.expect(Welcome)
        await attach(stream, owner, 0)
        await stream.expect(Delivery)
        await queue.attach()
        await when_idle(orders.release, SETTLE_SECONDS)
        await queue.acknowledge(*await queue.take(1))

        await when_idle(split, orders.topic)
        await stream.expect(EndOfSegment)
        await owner.next_assignment()
        await queue.wait_for(SegmentDone)

        await when_idle(orders.seek, "s")
        await stream.wait_for(Detached)
        await owner.next_assignment()
        await when_idle(orders.seek, "q")
        await queue.wait_for(SegmentReopened)

        await when_idle(orders.delete_queue)
        assert await queue.peer.close_code() == SubscriptionNotFound(subscription="q").close_code
        await when_idle(orders.delete)
        for peer in (owner.peer, stream, producer):
            assert await peer.close_code() == TopicDeleted(topic="orders").close_code


@pytest.mark.nightly
async def test_failed_poll_closes_no_socket_and_loses_no_change(node: LiveNode) -> None:
    orders = await run_sync(Orders)
    async with member(node, "a") as owner, reader(node, "a") as stream:
        await attach(stream, owner, 0)
        await stream.expect(Delivery)
        await run_sync(prepared.execute, "ALTER FUNCTION segment_poll_logs RENAME TO hidden")
        try:
            await eventually(lambda: "task poll failed" in node.process.log.path.read_text())
            await run_sync(orders.append)
        finally:
            await run_sync(prepared.execute, "ALTER FUNCTION hidden RENAME TO segment_poll_logs")
        assert (await stream.expect(Delivery)).base_offset == 1
