"""Close codes after a subscription or topic is deleted."""

import pytest

from scalable.domain.errors import SubscriptionNotFound, TopicDeleted
from scalable.wire.frames import Assignment, ErrorFrame, Register, Welcome
from tests.support.processes import LiveNode
from tests.support.ws.peers import rest, socket
from tests.support.ws.stream_members import CONSUME, CONTROL

ENDED = SubscriptionNotFound.close_code


@pytest.fixture
def subscribed(live_node: LiveNode) -> LiveNode:
    rest(live_node, "PUT", "public/default/orders")
    rest(live_node, "PUT", "public/default/orders/subscriptions/s")
    return live_node


async def test_subscription_deletion_closes_both_sockets(subscribed: LiveNode) -> None:
    async with (
        socket(subscribed, CONTROL, consumer="a") as session,
        socket(subscribed, CONSUME, consumer="a") as reader,
    ):
        await session.expect(Welcome)
        await reader.expect(Welcome)
        await session.send(Register())
        await session.expect(Assignment)
        rest(subscribed, "DELETE", "public/default/orders/subscriptions/s?force=true")
        for peer in (session, reader):
            assert (await peer.wait_for(ErrorFrame)).fields == {"subscription": "s"}
            assert await peer.close_code() == ENDED


@pytest.mark.nightly
async def test_topic_deletion_has_distinct_close_code(subscribed: LiveNode) -> None:
    async with socket(subscribed, CONSUME, consumer="a") as reader:
        await reader.expect(Welcome)
        rest(subscribed, "DELETE", "public/default/orders?force=true")
        assert await reader.close_code() == TopicDeleted.close_code
