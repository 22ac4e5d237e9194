"""Sockets opened on a deleted topic must not affect a new topic with the same name.

Notifications are disabled so that frames arrive before the node learns of the deletion.
"""

from collections.abc import Callable
from contextlib import suppress

import pytest
from pytest_django import Settings
from websockets.exceptions import ConnectionClosed

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.models import Assignment as AssignmentRow
from scalable.models import ConsumerRegistration
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Ack,
    Acked,
    Assignment,
    CheckpointBody,
    Commit,
    Committed,
    ErrorFrame,
    Frame,
    Hello,
    Leave,
    Publish,
    QueueAck,
    QueueAcked,
    Receipt,
    Register,
    Released,
    Restore,
    SegmentEnded,
    SendError,
    TopicDeletedFrame,
    Welcome,
)
from tests.support.storage import append_batches
from tests.support.topology import ACTOR, make_topic, read_all
from tests.support.ws.peers import Peer, any_keys, batch, raw_socket, run_sync, socket, wait_until_subscribed
from tests.support.ws.queue_members import queue_peer
from tests.support.ws.stream_members import CONSUME, CONTROL, PRODUCE, attach, member, reader
from tools.sandbox import LiveNode, ProcessFactory

KEYS = any_keys(3)
GROUP = "controller/public/default/orders/g"
SUBSCRIPTIONS = {"s": SubscriptionType.STREAM, "q": SubscriptionType.QUEUE, "g": SubscriptionType.CHECKPOINT}


@pytest.fixture
def node(processes: ProcessFactory, settings: Settings) -> LiveNode:
    """A node without notifications or polling."""
    settings.SCALABLE_PUBSUB_ENABLED = False
    started = processes.node(SCALABLE_PUBSUB_ENABLED="false", SCALABLE_WATCH_RESYNC_SECONDS="600")
    wait_until_subscribed(started)
    return started


def create_topic() -> TopicRecord:
    """The topic `orders` with a segment, three messages, and its subscriptions."""
    topic = make_topic("orders", segments=1)
    for name, kind in SUBSCRIPTIONS.items():
        subscriptions.create_subscription(name=topic.name, subscription=name, kind=kind)
    append_batches(get_storage(), SegmentKey(topic.incarnation, 0), [batch(KEYS)], producer=None)
    return topic


def recreate_topic(previous: TopicRecord) -> TopicRecord:
    """Delete the topic and recreate it with the same contents."""
    topics.delete_topic(name=previous.name, force=True, actor=ACTOR)
    return create_topic()


def untouched(topic: TopicRecord) -> bool:
    """Nothing was appended, acknowledged or registered on the new topic."""
    key = SegmentKey(topic.incarnation, 0)
    state = get_storage().cursors(key)
    rows = [
        model.objects.filter(subscription__topic_id=topic.incarnation).exists()
        for model in (AssignmentRow, ConsumerRegistration)
    ]
    return (
        len(read_all(topic)) == len(KEYS)
        and all(cursor.position == 0 and not cursor.acknowledged for cursor in state)
        and rows == [False, False]
    )


async def test_stale_producer_gets_topic_deleted(node: LiveNode, db: None) -> None:
    previous = await run_sync(create_topic)
    async with socket(node, PRODUCE, producer="p") as producer:
        await producer.expect(Welcome)
        await producer.send(Publish(request_id=1, segment_id=0, batch=batch(KEYS), restart=False))
        await producer.expect(Receipt)
        recreated = await run_sync(recreate_topic, previous)
        await producer.send(
            Publish(request_id=2, segment_id=0, batch=batch(KEYS, first_sequence=9), restart=False)
        )
        assert (await producer.expect(SendError)).code == "topic_deleted"
        assert (await producer.expect(TopicDeletedFrame)).incarnation == previous.incarnation
        assert await producer.close_code() == 4410
    assert await run_sync(untouched, recreated)


async def test_stale_stream_ack_is_rejected(node: LiveNode, db: None) -> None:
    previous = await run_sync(create_topic)
    async with member(node, "c", register=Register()) as consumer, reader(node, "c") as peer:
        await attach(peer, consumer, 0)
        await peer.receive()
        recreated = await run_sync(recreate_topic, previous)
        await assert_rejected(peer, Ack(segment_id=0, generation=consumer.owned[0], position=3))
    assert await run_sync(untouched, recreated)


async def test_stale_queue_ack_is_rejected(node: LiveNode, db: None) -> None:
    previous = await run_sync(create_topic)
    async with queue_peer(node, "c") as consumer:
        await consumer.attach(permits=3)  # With spare permits, the next claim would notice the deletion.
        (taken, *_) = await consumer.take(3)
        recreated = await run_sync(recreate_topic, previous)
        await assert_rejected(
            consumer.peer, QueueAck(segment_id=0, incarnation=taken.incarnation, ranges=[(0, 3)])
        )
    assert await run_sync(untouched, recreated)


def make_checkpoint(topic: TopicRecord) -> CheckpointBody:
    """Return a checkpoint after the topic's first message."""
    return CheckpointBody(incarnation=topic.incarnation, positions={"0": 1})


GROUP_FRAMES: tuple[Callable[[TopicRecord, int], Frame], ...] = (
    lambda topic, _: Commit(request_id=1, checkpoint=make_checkpoint(topic)),
    lambda topic, _: Restore(request_id=1, checkpoint=make_checkpoint(topic)),
    lambda _, generation: SegmentEnded(segment_id=0, generation=generation, position=3),
    lambda _, generation: Released(segment_id=0, generation=generation, position=1),
)


async def test_stale_checkpoint_frames_are_rejected(node: LiveNode, db: None) -> None:
    topic = await run_sync(create_topic)
    for make in GROUP_FRAMES:
        previous = topic
        async with socket(node, GROUP, consumer="c") as peer:
            await peer.expect(Welcome)
            await peer.send(Register(kind="CHECKPOINT"))
            (owned,) = (await peer.expect(Assignment)).segments
            topic = await run_sync(recreate_topic, previous)
            await assert_rejected(peer, make(previous, owned.generation))
        assert await run_sync(untouched, topic)


CONTROLLER_FRAMES: dict[str, Callable[[int], Frame]] = {
    "released": lambda generation: Released(segment_id=0, generation=generation),
    "leave": lambda _: Leave(),
}


@pytest.mark.nightly
@pytest.mark.parametrize("make", CONTROLLER_FRAMES.values(), ids=CONTROLLER_FRAMES.keys())
async def test_stale_controller_session_ends(node: LiveNode, db: None, make: Callable[[int], Frame]) -> None:
    previous = await run_sync(create_topic)
    async with member(node, "c", register=Register()) as consumer:
        recreated = await run_sync(recreate_topic, previous)
        await assert_rejected(consumer.peer, make(consumer.owned[0]))
    assert await run_sync(untouched, recreated)


ENDPOINTS = {
    "produce": PRODUCE,
    "controller": CONTROL,
    "controller, new subscription": CONTROL.removesuffix("/s") + "/new",
    "consume": CONSUME,
    "consume, missing subscription": CONSUME.removesuffix("/s") + "/new",
    "queue": CONSUME.replace("consume", "queue").removesuffix("/s") + "/q",
    "queue, missing subscription": CONSUME.replace("consume", "queue").removesuffix("/s") + "/new",
}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("path", ENDPOINTS.values(), ids=ENDPOINTS.keys())
async def test_hello_with_old_incarnation_gets_topic_deleted(node: LiveNode, db: None, path: str) -> None:
    previous = await run_sync(create_topic)
    recreated = await run_sync(recreate_topic, previous)
    names = await run_sync(names_of_subscriptions, recreated)
    async with raw_socket(node, path) as peer:
        await peer.send(Hello(protocol=PROTOCOL_VERSION, consumer="c", incarnation=previous.incarnation))
        if path.startswith("controller"):
            await peer.expect(Welcome)
            await peer.send(Register())
        assert (await peer.expect(ErrorFrame)).code == "topic_deleted"
        assert await peer.close_code() == 4410
    assert await run_sync(untouched, recreated)
    assert await run_sync(names_of_subscriptions, recreated) == names


def names_of_subscriptions(topic: TopicRecord) -> set[str]:
    return {found.name for found in subscriptions.list_subscriptions(name=topic.name)}


async def assert_rejected(peer: Peer, request: Frame) -> None:
    """Send a frame, and assert that an error or a close arrives before any confirmation."""
    with suppress(ConnectionClosed):  # The leader's sweep may have noticed the deletion first.
        await peer.send(request)
    try:
        frame = await peer.receive()
        while not isinstance(frame, ErrorFrame | TopicDeletedFrame):
            assert not isinstance(frame, Acked | QueueAcked | Assignment | Committed), frame
            frame = await peer.receive()
    except ConnectionClosed:
        assert await peer.close_code() in {1000, 4404, 4410}
