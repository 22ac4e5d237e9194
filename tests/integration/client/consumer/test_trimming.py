"""Consumers whose unread messages are trimmed because their subscription does not retain them."""

import asyncio
from functools import partial
from typing import Any

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import retention
from scalable.services.topics import lifecycle as topics
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import acknowledge, subscribe
from tests.support.services.subscriptions import divide
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

KINDS: dict[str, dict[str, Any]] = {
    "stream": {"kind": SubscriptionType.STREAM},
    "divided": {"kind": SubscriptionType.STREAM},
    "queue": {"kind": SubscriptionType.QUEUE},
    "checkpoint": {"kind": SubscriptionType.CHECKPOINT},
}
MESSAGES, PREFETCH = 20, 2


def make_consumer(kind: str, node: LiveNode, topic: str) -> Any:
    options: dict[str, Any] = {"name": "slow", "prefetch_messages": PREFETCH}
    match kind:
        case "stream" | "divided":
            return AsyncStreamConsumer(node.url, topic, "loose", node.admin_token, **options)
        case "queue":
            return AsyncQueueConsumer(node.url, topic, "loose", node.admin_token, **options)
        case _:
            return AsyncCheckpointConsumer(
                node.url, topic, node.admin_token, group="loose", fail_on_data_loss=False, **options
            )


async def read_up_to(consumer: Any, last: int) -> list[int]:
    """Read and acknowledge messages up to the value `last`."""
    found: list[int] = []
    while last not in found:
        message = await consumer.receive(timeout_seconds=60)
        found.append(int(message.value))
        if not isinstance(consumer, AsyncCheckpointConsumer):
            consumer.acknowledge(message)
    return found


async def send(node: LiveNode, topic: str, numbers: range) -> None:
    """Send one message per batch, all with the same key."""
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for number in numbers:
            await producer.send("key", str(number).encode())


def subscribe_both(topic: str, kind: str) -> None:
    """Create the subscription `quick`, which retains messages, and `loose`, which does not."""
    record = topics.get_topic(name=TopicName.parse(topic))
    subscribe(record, "quick")
    subscribe(record, "loose", holds_pruning=False, **KINDS[kind])
    if kind == "divided":
        divide(record, "loose")


def overtake(topic: str, position: int) -> int:
    """Acknowledge `quick` up to `position`, trim the topic and return the new start offset."""
    record = topics.get_topic(name=TopicName.parse(topic))
    acknowledge(record, position, cursor="quick")
    retention.trim_topic(incarnation=record.incarnation)
    return get_storage().stats(SegmentKey(record.incarnation, 0)).start_offset


@pytest.mark.nightly
@pytest.mark.parametrize("more", [0, 1, 5])
@pytest.mark.parametrize("kind", KINDS)
async def test_consumer_continues_after_trim_and_split(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess, kind: str, more: int
) -> None:
    await run_sync(partial(subscribe_both, topic, kind))
    await send(live_node, topic, range(MESSAGES))
    async with make_consumer(kind, live_node, topic) as consumer:
        assert await read_up_to(consumer, 0) == [0]
        assert await run_sync(partial(overtake, topic, MESSAGES)) == MESSAGES
        after = range(MESSAGES, MESSAGES + more)
        await send(live_node, topic, after)
        if after:
            assert [number for number in await read_up_to(consumer, after[-1]) if number in after] == [*after]
        await asyncio.to_thread(admin.split, topic, 0)
        children = range(100, 110)
        await send(live_node, topic, children)
        found = await read_up_to(consumer, children[-1])
        assert [number for number in found if number in children] == [*children]
