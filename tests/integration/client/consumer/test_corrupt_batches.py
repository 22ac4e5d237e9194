"""A corrupt stored batch stops consumers until an operator skips it."""

import asyncio
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from scalable.domain.errors import BatchInvalid
from tests.support.client.corrupt_batches import BYTES, corrupt_batch
from tests.support.client.streams import DividedConsumer
from tests.support.processes import LiveNode
from tests.support.ws.peers import run_sync

WAIT_SECONDS = 60
KINDS: dict[str, type[AsyncQueueConsumer] | type[AsyncStreamConsumer]] = {
    "QUEUE": AsyncQueueConsumer,
    "STREAM": AsyncStreamConsumer,
}


async def publish_with_corrupt_batch(node: LiveNode, admin: Admin, topic: str, at: str) -> None:
    """Send four single-message batches and corrupt the second."""
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for number in range(4):
            await producer.send("k", str(number).encode())
    incarnation = (await asyncio.to_thread(admin.get_topic, topic))["incarnation"]
    await run_sync(corrupt_batch, incarnation, 1, at)


async def acknowledge_all(consumer: Any) -> None:
    async with consumer:
        while True:
            consumer.acknowledge(await consumer.receive(timeout_seconds=WAIT_SECONDS))


async def skip_and_resume(admin: Admin, topic: str, consumer: Any) -> None:
    for _ in range(2):
        skipped = await asyncio.to_thread(admin.skip_corrupt_batch, topic, 0, 1)
        assert (skipped["offset"], skipped["count"]) == (1, 1)
    values: list[bytes] = []
    async with consumer:
        while b"3" not in values:
            message = await consumer.receive(timeout_seconds=WAIT_SECONDS)
            values.append(message.value)
            consumer.acknowledge(message)
    assert [value for value in values if value != b"0"] == [b"2", b"3"]  # The first can be unacknowledged.


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("at", BYTES)
@pytest.mark.parametrize("kind", KINDS)
async def test_corrupt_batch_stops_consumer_until_skipped(
    live_node: LiveNode, admin: Admin, topic: str, kind: Any, at: str
) -> None:
    await asyncio.to_thread(admin.create_subscription, topic, "s", kind=kind, initial_position="earliest")
    await publish_with_corrupt_batch(live_node, admin, topic, at)

    def consumer() -> Any:
        # With the same name, the new consumer does not wait for the grace period of the failed one.
        return KINDS[kind](live_node.url, topic, "s", live_node.admin_token, name="worker")

    for _ in range(2):  # a restarted consumer fails again
        with pytest.raises(BatchInvalid, match=r"segment 0 at offset 1.*skip-corrupt TOPIC 0 1"):
            await acknowledge_all(consumer())
    await skip_and_resume(admin, topic, consumer())


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("at", BYTES)
async def test_corrupt_batch_stops_divided_consumer_but_not_peek(
    live_node: LiveNode, admin: Admin, topic: str, at: str
) -> None:
    await publish_with_corrupt_batch(live_node, admin, topic, at)
    for _ in range(2):
        with pytest.raises(BatchInvalid, match="segment 0 at offset 1"):
            await acknowledge_all(
                DividedConsumer(live_node.url, topic, "s", live_node.admin_token, name="worker")
            )
    seen = await asyncio.to_thread(admin.peek, topic, "s")
    assert [each["offset"] for each in seen if each["offset"] > 0] == [2, 3]
    consumer = DividedConsumer(live_node.url, topic, "s", live_node.admin_token, name="worker")
    await skip_and_resume(admin, topic, consumer)
