"""Blocked and stale acknowledgements on a QUEUE subscription."""

import asyncio
import threading
from contextlib import AsyncExitStack

import pytest
from django.db import connection, transaction

from scalable.api.sessions.queue.session import MAX_WAITING_RANGES
from scalable.domain.errors import PositionInvalid
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import MAX_RANGES, ErrorFrame, QueueAck
from tests.support.topology import ACTOR
from tests.support.ws.peers import any_keys, batch, run_sync
from tests.support.ws.queue_members import make_queue, publish, queue_peer
from tools.sandbox import LiveNode

NEVER_MS = 3_600_000


async def test_consumers_that_share_commits_get_their_own_messages_and_errors(live_node: LiveNode) -> None:
    topic = await run_sync(make_queue)
    async with AsyncExitStack() as stack:
        peers = [await stack.enter_async_context(queue_peer(live_node, name)) for name in "abcd"]
        for each in peers:
            await each.attach(permits=1, ack_timeout_ms=NEVER_MS)
        await publish(topic, batch(["k"] * 4))
        taken = [(await each.take(1))[0] for each in peers]
        assert {each.offset: each.value for each in taken} == {n: b"k:%d" % n for n in range(4)}
        await peers[0].peer.send(QueueAck(segment_id=0, incarnation=taken[0].incarnation, ranges=[(0, 5)]))
        await asyncio.gather(*(peers[n].acknowledge(taken[n]) for n in (1, 2, 3)))
        assert (await peers[0].wait_for(ErrorFrame)).code == PositionInvalid.code
    state = await run_sync(get_storage().cursor, SegmentKey(topic.incarnation, 0), subscription="q")
    assert state is not None
    assert state.position == taken[0].offset


async def test_ack_backlog_beyond_limit_is_not_lost(
    live_node: LiveNode,
) -> None:
    """Locking the cursor makes acknowledgements pile up."""
    topic = await run_sync(make_queue)
    every_second = [(offset, offset + 1) for offset in range(0, 2 * MAX_RANGES, 2)]
    async with queue_peer(live_node, "a") as a:
        await a.attach(permits=2 * MAX_RANGES, ack_timeout_ms=NEVER_MS)
        await publish(topic, batch(any_keys(1) * 2 * MAX_RANGES))
        taken = await a.take(2 * MAX_RANGES)
        frame = QueueAck(segment_id=0, incarnation=taken[0].incarnation, ranges=every_second)
        locked, done = threading.Event(), threading.Event()
        holding = asyncio.create_task(run_sync(lock_cursors, locked, done))
        assert await asyncio.to_thread(locked.wait, 30)
        for _ in range(MAX_WAITING_RANGES // MAX_RANGES + 10):
            await a.peer.send(frame)
        done.set()
        await holding
        for start in range(1, 2 * MAX_RANGES, MAX_RANGES):
            await a.acknowledge(*taken[start : start + MAX_RANGES : 2])
    key = SegmentKey(topic.incarnation, 0)
    state = await run_sync(get_storage().cursor, key, subscription="q")
    assert state is not None
    assert state.position == 2 * MAX_RANGES


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("what", ["topic", "subscription"])
async def test_ack_from_before_recreation_is_rejected(live_node: LiveNode, what: str) -> None:
    topic = await run_sync(make_queue)
    async with queue_peer(live_node, "a") as a:
        await publish(topic, batch(any_keys(3)))
        await a.attach(ack_timeout_ms=NEVER_MS)
        previous = await a.take(3)
    topic = await run_sync(recreate, topic, what)
    async with queue_peer(live_node, "a") as a:
        if what == "topic":
            await publish(topic, batch(any_keys(3)))
        incarnation = previous[0].incarnation
        await a.peer.send(QueueAck(segment_id=0, incarnation=incarnation, ranges=[(0, 3)]))
        rejected = await a.wait_for(ErrorFrame)
        assert (rejected.code, rejected.segment_id) == ("cursor_reset", 0)
        await a.attach(ack_timeout_ms=NEVER_MS)
        assert len(await a.take(3)) == 3


def recreate(topic: TopicRecord, what: str) -> TopicRecord:
    if what == "topic":
        topics.delete_topic(name=topic.name, actor=ACTOR, force=True)
        return make_queue()
    subscriptions.delete_subscription(name=topic.name, subscription="q", force=True)
    subscriptions.create_subscription(name=topic.name, subscription="q", kind=SubscriptionType.QUEUE)
    return topic


def lock_cursors(locked: threading.Event, done: threading.Event) -> None:
    """Block acknowledgements until `done` is set."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM segment_cursor FOR UPDATE")
        locked.set()
        done.wait(60)
