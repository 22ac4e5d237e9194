"""The server fences a replaced consumer without that consumer's cooperation."""

import pytest

from scalable.client import AsyncAdmin, AsyncProducer
from scalable.wire.frames import PROTOCOL_VERSION, Ack, Delivery, ErrorFrame, Hello, Register
from tests.support.ws.peers import raw_socket, socket
from tests.support.ws.stream_members import CONSUME, CONTROL, attach, member, reader
from tools.sandbox import LiveNode

pytestmark = pytest.mark.core


async def test_replaced_session_cannot_read_acknowledge_or_reconnect(live_node: LiveNode) -> None:
    async with AsyncAdmin(live_node.url, live_node.admin_token) as admin:
        await admin.create_topic("orders")
    async with AsyncProducer(live_node.url, "orders", live_node.admin_token) as producer:
        await producer.send("key", b"value")
    async with (
        member(live_node, "a", session_id="old") as old,
        socket(live_node, CONSUME, consumer="a", session_id="old") as data,
    ):
        await attach(data, old, 0)
        await data.wait_for(Delivery)
        async with member(live_node, "a", session_id="new") as new, reader(live_node, "a") as anonymous:
            assert await data.close_code() == 4423
            await anonymous.send(Ack(segment_id=0, generation=old.owned[0], position=1))
            assert (await anonymous.expect(ErrorFrame)).code == "generation_superseded"

    async with raw_socket(live_node, CONTROL) as peer:
        known_id = old.assignment.subscription_id
        await peer.send(
            Hello(protocol=PROTOCOL_VERSION, consumer="a", session_id="old", subscription_id=known_id)
        )
        await peer.send(Register())
        assert await peer.close_code() == 4423
    async with member(live_node, "a", session_id="new") as reconnected:
        assert reconnected.owned == new.owned
