"""Every consumer type against a real node, with open and aborted transactions."""

from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from tests.support.client.streams import DividedConsumer
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.core

CONSUMERS = {"stream": AsyncStreamConsumer, "divided": DividedConsumer, "queue": AsyncQueueConsumer}


def make_consumer(kind: str, node: LiveNode, topic: str) -> Any:
    if kind == "checkpoint":
        return AsyncCheckpointConsumer(node.url, topic, node.admin_token, group="s")
    return CONSUMERS[kind](node.url, topic, "s", node.admin_token)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", [*CONSUMERS, "checkpoint"])
async def test_consumer_receives_only_committed_messages_in_order(
    live_node: LiveNode, admin: Admin, kind: str
) -> None:
    topic = await run_sync(make_topic, "ledger", segments=1)
    first, second, aborted = (admin.begin_transaction(timeout_seconds=900)["transactionId"] for _ in range(3))

    def publish(value: str, transaction_id: str | None = None) -> None:
        admin.publish_messages(topic.name, [{"key": "k", "value": value}], transaction_id=transaction_id)

    async def receive() -> bytes:
        message = await consumer.receive(timeout_seconds=60)
        if kind != "checkpoint":
            consumer.acknowledge(message)
        return bytes(message.value)

    async with make_consumer(kind, live_node, str(topic.name)) as consumer:
        publish("0")
        assert await receive() == b"0"
        publish("hidden", aborted)
        publish("1", first)
        publish("hidden", aborted)
        publish("2")
        publish("hidden", aborted)
        await run_sync(split, topic, 0)
        publish("3", first)
        admin.commit_transaction(first)
        publish("4", second)
        admin.commit_transaction(second)
        admin.abort_transaction(aborted)
        values = [await receive() for _ in range(4)]
        assert (sorted(values) if kind == "queue" else values) == [b"1", b"2", b"3", b"4"]
        if kind == "checkpoint":
            assert (consumer.checkpoint().positions[0], consumer.skipped) == (6, [])
