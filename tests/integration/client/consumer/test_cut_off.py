"""A consumer that cannot reach the leader starts no message once its keys may have moved."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncStreamConsumer,
    KeySet,
    Message,
    StreamConsumer,
)
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import fill, member, read
from tests.support.client.workers import running
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

KINDS: dict[str, Callable[[str, str, str], Any]] = {
    "stream": lambda url, topic, token: AsyncStreamConsumer(url, topic, "group", token),
    "checkpoint": lambda url, topic, token: AsyncCheckpointConsumer(url, topic, token, group="group"),
    "multi-topic": lambda url, topic, token: AsyncMultiTopicStreamConsumer(
        url, "public/default", "group", token, properties={"name": topic}
    ),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.sweep
async def test_buffer_is_withheld_after_a_takeover(live_node: LiveNode, admin: Admin, kind: str) -> None:
    topic, token = f"cut-off-{kind}", live_node.admin_token
    admin.create_topic(topic, properties={"name": topic})
    admin.set_session_grace(topic, 0)
    await fill(live_node, topic, 0, 50)
    async with TcpProxy(live_node.url) as proxy, KINDS[kind](proxy.url, topic, token) as consumer:
        await consumer.receive(60)
        proxy.block("controller")
        async with KINDS[kind](live_node.url, topic, token) as successor:
            await successor.receive(60)
            with pytest.raises(TimeoutError):
                await consumer.receive(0)
        proxy.unblock_except()


@pytest.mark.nightly
async def test_blocking_consumer_learns_that_its_keys_are_lost(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.set_session_grace(topic, 0)
    await fill(live_node, topic, 0, 50)
    revoked: list[KeySet] = []
    async with TcpProxy(live_node.url) as proxy:
        consumer = await asyncio.to_thread(
            lambda: StreamConsumer(
                proxy.url, topic, "group", live_node.admin_token, on_revoked=revoked.append
            )
        )
        try:
            await asyncio.to_thread(consumer.receive, 60)
            proxy.block("controller")
            async with member(live_node, topic, "successor") as successor:
                await read(successor, 50)
                with pytest.raises(TimeoutError):
                    consumer.receive(0)
            proxy.unblock_except()
            await fill(live_node, topic, 50, 51)
            assert (await asyncio.to_thread(consumer.receive, 60)).value == b"50"
            assert [each.is_lost for each in revoked] == [True]
        finally:
            await asyncio.to_thread(consumer.close)


@pytest.mark.nightly
async def test_consumer_that_returns_in_time_repeats_nothing(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.set_session_grace(topic, 0)
    await fill(live_node, topic, 0, 50)
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncStreamConsumer(proxy.url, topic, "group", live_node.admin_token) as consumer,
    ):
        messages = await read(consumer, 10, acknowledge=False)
        proxy.pause_responses()
        await asyncio.sleep(1.1)
        with pytest.raises(TimeoutError):
            await consumer.receive(0)
        proxy.resume_responses()
        messages += await read(consumer, 40)
    assert [int(each.value) for each in messages] == list(range(50))


@pytest.mark.slow
async def test_worker_starts_no_queued_message_after_a_blocked_event_loop(
    live_node: LiveNode, topic: str
) -> None:
    await fill(live_node, topic, 0, 50)
    url, token = live_node.url, live_node.admin_token
    started: list[int] = []

    async def handle(message: Message) -> None:
        started.append(int(message.value))
        if len(started) == 1:
            with StreamConsumer(url, topic, "group", token) as successor:
                for _ in range(50):
                    successor.acknowledge(successor.receive(60))

    consumer = AsyncStreamConsumer(url, topic, "group", token, max_poll_interval_seconds=2)
    async with running(consumer, handle, concurrency=20):
        await eventually(lambda: started)
        await fill(live_node, topic, 50, 60)
        await eventually(lambda: len(started) > 10)
    assert sorted(started) == [0, *range(50, 60)]
