"""Consumers that hold nothing back and are overtaken by trimming read on, across the splits that follow."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest

from bench.rows.rebalance import beside
from launch.processes.process import ManagedProcess
from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncKeySharedConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import retention
from scalable.services.topics import lifecycle as topics
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import acknowledge, subscribe

pytestmark = pytest.mark.django_db(transaction=True)

KINDS: dict[str, dict[str, Any]] = {
    "stream": {"kind": SubscriptionType.STREAM},
    "key-shared": {"kind": SubscriptionType.STREAM, "key_shared": True},
    "queue": {"kind": SubscriptionType.QUEUE},
    "checkpoint": {"kind": SubscriptionType.CHECKPOINT},
}
MESSAGES, PREFETCH = 20, 2


def consumer_of(kind: str, node: LiveNode, topic: str) -> Any:
    """Make the subscription's only consumer; few messages wait at it."""
    rest: dict[str, Any] = {"name": "slow", "prefetch_messages": PREFETCH}
    match kind:
        case "stream":
            return AsyncStreamConsumer(node.url, topic, "loose", node.admin_token, **rest)
        case "key-shared":
            return AsyncKeySharedConsumer(node.url, topic, "loose", node.admin_token, **rest)
        case "queue":
            return AsyncQueueConsumer(node.url, topic, "loose", node.admin_token, **rest)
        case _:
            return AsyncCheckpointConsumer(node.url, topic, node.admin_token, group="loose", **rest)


async def read_up_to(consumer: Any, last: int) -> list[int]:
    """Read until a message comes, and acknowledge what is read."""
    found: list[int] = []
    while last not in found:
        message = await consumer.receive(timeout_seconds=60)
        found.append(int(message.value))
        if not isinstance(consumer, AsyncCheckpointConsumer):
            consumer.acknowledge(message)
    return found


async def send(node: LiveNode, topic: str, numbers: range) -> None:
    """Produce them one batch each, all of one key."""
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for number in numbers:
            await producer.send("key", str(number).encode())


def subscribe_both(topic: str, kind: str) -> None:
    """Make the quick subscription, which holds messages back, and the loose one."""
    view = topics.get_topic(name=TopicName.parse(topic))
    subscribe(view, "quick")
    subscribe(view, "loose", holds_pruning=False, **KINDS[kind])


def overtake(topic: str, position: int) -> int:
    """Let a quick subscription be done with what is before a position, trim, and give what is left first."""
    view = topics.get_topic(name=TopicName.parse(topic))
    acknowledge(view, position, cursor="quick")
    retention.trim_topic(incarnation=view.incarnation)
    return get_storage().stats(SegmentKey(view.incarnation, 0)).start_offset


@pytest.mark.parametrize("more", [0, 1, 5])
@pytest.mark.parametrize("kind", KINDS)
async def test_who_is_overtaken_by_trimming_reads_on_after_the_next_split(
    live_node: LiveNode, admin: Admin, topic: str, reshaping: ManagedProcess, kind: str, more: int
) -> None:
    await beside(partial(subscribe_both, topic, kind))
    await send(live_node, topic, range(MESSAGES))
    async with consumer_of(kind, live_node, topic) as consumer:
        assert await read_up_to(consumer, 0) == [0]
        assert await beside(partial(overtake, topic, MESSAGES)) == MESSAGES
        after = range(MESSAGES, MESSAGES + more)
        await send(live_node, topic, after)
        if after:
            assert [number for number in await read_up_to(consumer, after[-1]) if number in after] == [*after]
        await asyncio.to_thread(admin.split, topic, 0)
        children = range(100, 110)
        await send(live_node, topic, children)
        found = await read_up_to(consumer, children[-1])
        assert [number for number in found if number in children] == [*children]
