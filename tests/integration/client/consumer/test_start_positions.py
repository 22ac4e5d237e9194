"""The initial position of a subscription created by a consumer."""

from datetime import UTC, datetime

import pytest

from scalable.client import Admin, AsyncQueueConsumer, AsyncStreamConsumer
from scalable.client.consumer.options import InitialPosition
from scalable.domain.errors import InvalidParameter
from scalable.domain.subscriptions.checkpoint import Checkpoint
from tests.support.client.streams import fill, read
from tests.support.processes import LiveNode


async def first_value(node: LiveNode, topic: str, start: InitialPosition) -> int:
    async with AsyncStreamConsumer(
        node.url, topic, "started", node.admin_token, initial_position=start
    ) as consumer:
        (message,) = await read(consumer, 1, acknowledge=False)
        return int(message.value)


@pytest.mark.nightly
async def test_subscription_starts_at_checkpoint(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 20)
    incarnation = admin.get_positions(topic)["incarnation"]
    assert await first_value(live_node, topic, Checkpoint(incarnation, {0: 7})) == 7


@pytest.mark.nightly
async def test_subscription_starts_at_timestamp(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 20)
    async with AsyncStreamConsumer(live_node.url, topic, "other", live_node.admin_token) as consumer:
        published_at_ms = (await read(consumer, 1))[0].published_at_ms
    assert await first_value(live_node, topic, published_at_ms - 60_000) == 0


async def test_checkpoint_from_another_incarnation_is_rejected(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    incarnation = admin.get_positions(topic)["incarnation"]
    with pytest.raises(InvalidParameter):
        await first_value(live_node, topic, Checkpoint(incarnation + 1, {0: 7}))


@pytest.mark.nightly
async def test_queue_starts_at_datetime(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 3)
    for year, backlog in ((2000, 3), (3000, 0)):
        start = datetime(year, 1, 1, tzinfo=UTC)
        async with AsyncQueueConsumer(
            live_node.url, topic, f"s{year}", live_node.admin_token, initial_position=start
        ):
            assert admin.get_subscription(topic, f"s{year}")["msgBacklog"] == backlog
