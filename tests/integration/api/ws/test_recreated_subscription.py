"""A reconnecting consumer must not join or recreate a subscription that was deleted."""

from typing import NamedTuple

import pytest

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.models import ConsumerRegistration
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Assignment,
    CheckpointBody,
    ErrorFrame,
    Frame,
    Hello,
    Register,
    Welcome,
)
from tests.support.processes import LiveNode
from tests.support.topology import make_topic
from tests.support.ws.peers import raw_socket, run_sync

STREAM, CHECKPOINT, QUEUE = SubscriptionType.STREAM, SubscriptionType.CHECKPOINT, SubscriptionType.QUEUE


class Endpoint(NamedTuple):
    """A consumer endpoint and the subscription type it is tested with."""

    socket: str
    kind: SubscriptionType
    exclusive: bool = False
    at_checkpoint: bool = False

    def register(self, topic: TopicRecord) -> Register:
        if self.kind is not CHECKPOINT:
            return Register(exclusive=self.exclusive)
        body = CheckpointBody(incarnation=topic.incarnation, positions={"0": 0})
        return Register(kind="CHECKPOINT", checkpoint=body if self.at_checkpoint else None)


ENDPOINTS = {
    "stream-controller": Endpoint("controller", STREAM),
    "exclusive-controller": Endpoint("controller", STREAM, exclusive=True),
    "group-controller": Endpoint("controller", CHECKPOINT),
    "group-at-checkpoint": Endpoint("controller", CHECKPOINT, at_checkpoint=True),
    "stream-consume": Endpoint("consume", STREAM),
    "group-consume": Endpoint("consume", CHECKPOINT),
    "queue": Endpoint("queue", QUEUE),
}
"""Keyed by subscription name."""


def create(topic: TopicRecord, name: str, kind: SubscriptionType) -> SubscriptionRecord:
    return subscriptions.create_subscription(
        name=topic.name,
        subscription=name,
        kind=kind,
        exclusive=ENDPOINTS[name].exclusive and kind is STREAM,
    )


def create_all() -> tuple[TopicRecord, dict[str, SubscriptionRecord]]:
    """Create the topic and one subscription per endpoint."""
    topic = make_topic("orders", segments=1)
    return topic, {name: create(topic, name, endpoint.kind) for name, endpoint in ENDPOINTS.items()}


def recreate_all(topic: TopicRecord, kind: SubscriptionType | None) -> set[SubscriptionRecord]:
    """Delete all subscriptions, and recreate them unless `kind` is None."""
    for name in ENDPOINTS:
        subscriptions.delete_subscription(name=topic.name, subscription=name, force=True)
        if kind is not None:
            create(topic, name, kind)
    return existing(topic)


def existing(topic: TopicRecord) -> set[SubscriptionRecord]:
    return set(subscriptions.list_subscriptions(name=topic.name))


def registered() -> bool:
    return ConsumerRegistration.objects.exists()


async def first_frame(
    node: LiveNode, topic: TopicRecord, name: str, *, subscription_id: int | None, kind: type[Frame]
) -> Frame:
    """Connect to an endpoint and return the first frame of this type."""
    endpoint = ENDPOINTS[name]
    async with raw_socket(node, f"{endpoint.socket}/public/default/orders/{name}") as peer:
        await peer.send(
            Hello(
                protocol=PROTOCOL_VERSION,
                consumer="c",
                incarnation=topic.incarnation,
                subscription_id=subscription_id,
            )
        )
        if endpoint.socket == "controller":
            await peer.expect(Welcome)
            await peer.send(endpoint.register(topic))
        frame = await peer.wait_for(kind)
        if kind is ErrorFrame:
            assert await peer.close_code() == 4404
        return frame


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", [None, STREAM, CHECKPOINT, QUEUE])
async def test_stale_subscription_id_is_rejected(
    live_node: LiveNode, db: None, kind: SubscriptionType | None
) -> None:
    topic, previous = await run_sync(create_all)
    present = await run_sync(recreate_all, topic, kind)
    for name, known in previous.items():
        frame = await first_frame(
            live_node, topic, name, subscription_id=known.subscription_id, kind=ErrorFrame
        )
        assert isinstance(frame, ErrorFrame)
        assert (frame.code, frame.fields) == ("subscription_not_found", {"subscription": name})
    assert await run_sync(existing, topic) == present
    assert not await run_sync(registered)


@pytest.mark.nightly
async def test_current_or_absent_subscription_id_is_accepted(live_node: LiveNode, db: None) -> None:
    topic, present = await run_sync(create_all)
    for name, known in present.items():
        kind = Assignment if ENDPOINTS[name].socket == "controller" else Welcome
        for subscription_id in (None, known.subscription_id):
            frame = await first_frame(live_node, topic, name, subscription_id=subscription_id, kind=kind)
            assert isinstance(frame, Assignment | Welcome)
            assert frame.subscription_id == known.subscription_id


@pytest.mark.nightly
async def test_registration_without_id_creates_subscription_once(live_node: LiveNode, db: None) -> None:
    """A client that missed the response retries without an id."""
    topic, previous = await run_sync(create_all)
    await run_sync(recreate_all, topic, None)
    for name in (name for name, endpoint in ENDPOINTS.items() if endpoint.socket == "controller"):
        frames = [
            await first_frame(live_node, topic, name, subscription_id=None, kind=Assignment) for _ in range(2)
        ]
        ids = {frame.subscription_id for frame in frames if isinstance(frame, Assignment)}
        assert len(ids) == 1
        assert previous[name].subscription_id not in ids
