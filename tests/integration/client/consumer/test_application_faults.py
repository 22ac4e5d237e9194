"""Consumers under rolling deployments, blocking or hung handlers, large messages and silent servers."""

import time
from contextlib import AsyncExitStack
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from scalable.client.consumer.base import ConsumerControl
from scalable.domain.errors import ConsumerStalled, SessionSuperseded
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import DividedConsumer
from tests.support.internals import count_stream_buffer
from tests.support.processes import LiveNode
from tests.support.waiting import eventually, wait_until

WAIT_SECONDS = 60
ASSIGNED = ["stream", "divided", "checkpoint", "multi-topic"]


def make(kind: str, node: LiveNode, topic: str, **options: Any) -> Any:
    if kind == "checkpoint":
        return AsyncCheckpointConsumer(node.url, topic, node.admin_token, group="s", **options)
    if kind == "multi-topic":
        return AsyncMultiTopicStreamConsumer(node.url, "public/default", "s", node.admin_token, **options)
    classes: dict[str, Any] = {
        "stream": AsyncStreamConsumer,
        "divided": DividedConsumer,
        "queue": AsyncQueueConsumer,
    }
    return classes[kind](node.url, topic, "s", node.admin_token, **options)


async def publish(node: LiveNode, topic: str, count: int) -> None:
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for number in range(count):
            await producer.submit("key", b"%d" % number)


def stats(admin: Admin, topic: str) -> Any:
    return admin.get_subscription(topic, "s")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ASSIGNED)
async def test_replaced_consumer_raises_despite_buffered_messages(
    live_node: LiveNode, topic: str, kind: str
) -> None:
    await publish(live_node, topic, 20)
    async with make(kind, live_node, topic, name="a") as old:
        message = await old.receive(WAIT_SECONDS)
        async with make(kind, live_node, topic, name="a") as new:
            await ConsumerControl(old).wait_for_failure()
            with pytest.raises(SessionSuperseded):
                await old.receive(0)
            assert kind == "checkpoint" or not old.acknowledge(message)
            with pytest.raises(SessionSuperseded):
                await (old.commit(old.checkpoint()) if kind == "checkpoint" else old.flush())
            assert (await new.receive(WAIT_SECONDS)).value == b"0"


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "divided", "queue", "multi-topic"])
async def test_blocking_handler_does_not_starve_acknowledgements(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    await publish(live_node, topic, 20)
    async with make(kind, live_node, topic) as consumer:
        for _ in range(5):
            message = await consumer.receive(WAIT_SECONDS)
            time.sleep(0.05)  # noqa: ASYNC251 - the handler blocks the event loop
            consumer.acknowledge(message)
        wait_until(lambda: stats(admin, topic)["msgBacklog"] <= 17)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ASSIGNED)
async def test_hung_consumer_loses_its_work_and_rejoins(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    await publish(live_node, topic, 3)
    async with make(kind, live_node, topic, max_poll_interval_seconds=3) as hung:
        message = await hung.receive(WAIT_SECONDS)
        if kind == "stream":  # The deadline also applies if the handler blocks the event loop.
            wait_until(lambda: not stats(admin, topic)["consumers"])
        await eventually(lambda: not stats(admin, topic)["consumers"])
        async with make(kind, live_node, topic) as healthy:
            for expected in (b"0", b"1"):
                taken_over = await healthy.receive(WAIT_SECONDS)
                assert taken_over.value == expected
                assert kind == "checkpoint" or healthy.acknowledge(taken_over)
        if kind == "checkpoint":
            with pytest.raises(ConsumerStalled):
                await hung.commit(hung.checkpoint())
        else:
            assert not hung.acknowledge(message)
        assert (await hung.receive(WAIT_SECONDS)).value == b"2"


@pytest.mark.nightly
@pytest.mark.slow
async def test_waiting_in_receive_is_progress(live_node: LiveNode, topic: str) -> None:
    await publish(live_node, topic, 1)
    async with make("multi-topic", live_node, topic, max_poll_interval_seconds=4) as consumer:
        message = await consumer.receive(WAIT_SECONDS)
        with pytest.raises(TimeoutError):
            await consumer.receive(6)
        assert consumer.acknowledge(message)


async def test_auto_commit_excludes_the_message_in_progress(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await publish(live_node, topic, 5)
    async with make("checkpoint", live_node, topic, name="a", auto_commit_interval_seconds=0.05) as old:
        for _ in range(3):
            await old.receive(WAIT_SECONDS)
        await eventually(lambda: stats(admin, topic)["msgBacklog"] <= 3)
        async with make("checkpoint", live_node, topic, name="a") as new:
            assert (await new.receive(WAIT_SECONDS)).value == b"2"


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "divided"])
async def test_segments_share_the_byte_budget(live_node: LiveNode, admin: Admin, kind: str) -> None:
    admin.create_topic("large", initial_segments=4)
    async with AsyncProducer(live_node.url, "large", live_node.admin_token) as producer:
        for number in range(20):
            await producer.send(str(number), bytes(100_000))
    async with make(kind, live_node, "large", receive_buffer_bytes=250_000) as consumer:
        for _ in range(20):
            consumer.acknowledge(await consumer.receive(WAIT_SECONDS))
            await consumer.flush()
            assert count_stream_buffer(consumer._receive_queue) <= 3


@pytest.mark.nightly
async def test_commit_and_restore_time_out(live_node: LiveNode, topic: str) -> None:
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncCheckpointConsumer(proxy.url, topic, live_node.admin_token, group="s") as consumer,
    ):
        proxy.drop_requests()
        for call in (consumer.commit, consumer.restore):
            with pytest.raises(TimeoutError):
                await call(consumer.checkpoint(), 0.05)
        proxy.cut()
        assert (await consumer.commit(consumer.checkpoint())).restored == 0


@pytest.mark.nightly
@pytest.mark.slow
async def test_members_are_balanced_across_topics(live_node: LiveNode, admin: Admin) -> None:
    def shares() -> list[int]:
        return sorted(sum(map(len, member.owned_segments.values())) for member in members)

    for number in range(8):
        admin.create_topic(f"small-{number}")
        admin.set_policy(f"small-{number}", {"enabled": False})
    async with AsyncExitStack() as stack:
        members = [await stack.enter_async_context(make("multi-topic", live_node, "")) for _ in range(3)]
        await eventually(lambda: shares() == [2, 3, 3])
        await members.pop().close()
        await eventually(lambda: shares() == [4, 4])
