"""Starting and closing clients."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from scalable.client.nodes import ConnectionLost
from scalable.wire.frames import Frame, Leave
from tests.support.processes import LiveNode

Make = Callable[[str, str, str], Any]
MEMBERS: dict[str, Make] = {
    "stream": lambda url, topic, token: AsyncStreamConsumer(url, topic, "s", token),
    "checkpoint": lambda url, topic, token: AsyncCheckpointConsumer(url, topic, token, group="c"),
}
CLIENTS: dict[str, Make] = {
    **MEMBERS,
    "producer": AsyncProducer,
    "queue": lambda url, topic, token: AsyncQueueConsumer(url, topic, "q", token),
    "streams": lambda url, _, token: AsyncMultiTopicStreamConsumer(url, "public/default", "ms", token),
    "queues": lambda url, _, token: AsyncMultiTopicQueueConsumer(url, "public/default", "mq", token),
}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", CLIENTS)
async def test_client_cannot_be_restarted(live_node: LiveNode, topic: str, kind: str) -> None:
    client = CLIENTS[kind](live_node.url, topic, live_node.admin_token)
    await client.start()
    try:
        with pytest.raises(RuntimeError, match="already started"):
            async with client:
                pass
    finally:
        await client.close()
    with pytest.raises(RuntimeError, match="cannot be restarted"):
        await client.start()


@pytest.mark.nightly
@pytest.mark.parametrize("kind", MEMBERS)
async def test_cancelled_start_gives_its_keys_back(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    member = MEMBERS[kind](live_node.url, topic, live_node.admin_token)
    starting = asyncio.create_task(member.start())

    def cancel_once() -> None:
        member.on_change = None
        starting.cancel()

    member.on_change = cancel_once
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert admin.get_subscription(topic, member.subscription)["consumers"] == []


class Session:
    """A controller connection that records frames and never responds."""

    def __init__(self) -> None:
        self.sent: list[Frame] = []

    async def send(self, frame: Frame) -> None:
        self.sent.append(frame)


async def test_consumer_leaves_even_if_flush_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    member, session = MEMBERS["stream"]("http://node", "topic://public/default/t", "token"), Session()
    monkeypatch.setattr(member, "_finish", asyncio.Event().wait)
    member._task = asyncio.create_task(member._report(session))
    await member.close(0.05)
    assert session.sent == [Leave()]
    with pytest.raises(ConnectionLost, match="closed"):
        await member.receive()
