"""Consumers whose subscription is deleted or recreated while they are disconnected.

The node advertises the proxy's address, so every socket passes through the proxy.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Literal

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
)
from scalable.domain.errors import SubscriptionNotFound
from scalable.domain.names import TopicName
from scalable.models import ConsumerRegistration
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import fill
from tests.support.processes import QUICK_FAILOVER, LiveNode, ProcessFactory
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

TOPIC = TopicName.parse("topic://public/default/orders")
MESSAGES = 5
WAIT_SECONDS = 60
KINDS: dict[str, dict[str, Any]] = {
    "stream": {"kind": "STREAM"},
    "exclusive": {"kind": "STREAM", "exclusive": True},
    "checkpoint": {"kind": "CHECKPOINT"},
    "queue": {"kind": "QUEUE"},
}
"""Creation options by subscription name."""
Consumer = AsyncStreamConsumer | AsyncCheckpointConsumer | AsyncQueueConsumer


class Scenario:
    """A node behind a proxy, with a topic that contains messages."""

    def __init__(self, node: LiveNode, proxy: TcpProxy, admin: Admin) -> None:
        self.node, self.proxy, self.admin = node, proxy, admin

    def consumers(self) -> dict[str, Consumer]:
        url, token = self.proxy.url, self.node.admin_token
        return {
            "stream": AsyncStreamConsumer(url, TOPIC, "stream", token),
            "exclusive": AsyncStreamConsumer(url, TOPIC, "exclusive", token),
            "checkpoint": AsyncCheckpointConsumer(url, TOPIC, token, group="checkpoint"),
            "queue": AsyncQueueConsumer(url, TOPIC, "queue", token),
        }

    async def delete(self, names: Iterable[str], *, recreate: bool) -> None:
        for name in names:
            await asyncio.to_thread(self.admin.delete_subscription, TOPIC, name, force=True)
            if recreate:
                await asyncio.to_thread(self.admin.create_subscription, TOPIC, name, **KINDS[name])

    async def subscriptions(self) -> dict[str, int]:
        """Return the backlog of each subscription by name."""
        found = await asyncio.to_thread(self.admin.list_subscriptions, TOPIC)
        details = [
            await asyncio.to_thread(self.admin.get_subscription, TOPIC, each["name"]) for each in found
        ]
        return {one["name"]: each["msgBacklog"] for one, each in zip(found, details, strict=True)}


@asynccontextmanager
async def start_scenario(processes: ProcessFactory, **environment: str) -> AsyncIterator[Scenario]:
    async with TcpProxy() as proxy:
        node = await asyncio.to_thread(lambda: processes.node(SCALABLE_NODE_URL=proxy.url, **environment))
        proxy.target_url = node.url
        with Admin(node.url, node.admin_token) as admin:
            await asyncio.to_thread(admin.create_topic, TOPIC)
            await asyncio.to_thread(admin.set_policy, TOPIC, {"enabled": False})
            await fill(node, str(TOPIC), 0, MESSAGES)
            yield Scenario(node, proxy, admin)


async def read_all(
    consumer: Consumer | AsyncMultiTopicStreamConsumer | AsyncMultiTopicQueueConsumer,
) -> None:
    for _ in range(MESSAGES):
        message = await consumer.receive(timeout_seconds=WAIT_SECONDS)
        if not isinstance(consumer, AsyncCheckpointConsumer):
            consumer.acknowledge(message)  # type: ignore[arg-type]
    if not isinstance(consumer, AsyncCheckpointConsumer):
        await consumer.flush()


def registered() -> bool:
    return ConsumerRegistration.objects.exists()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("first", ["controller", "consume"])
@pytest.mark.parametrize("recreate", [False, True], ids=["deleted", "recreated"])
async def test_reconnecting_to_deleted_subscription_fails(
    processes: ProcessFactory, recreate: bool, first: Literal["controller", "consume"]
) -> None:
    """The result must not depend on which socket reconnects first."""
    async with start_scenario(processes) as scenario, AsyncExitStack() as stack:
        consumers = scenario.consumers()
        for each in consumers.values():
            await stack.enter_async_context(each)
            await read_all(each)
        scenario.proxy.block("/ws/")
        await scenario.delete(KINDS, recreate=recreate)
        scenario.proxy.block(
            "/ws/v2/scalable/consume/" if first == "controller" else "/ws/v2/scalable/controller/"
        )
        for each in consumers.values():
            with pytest.raises(SubscriptionNotFound):
                await each.receive(timeout_seconds=WAIT_SECONDS)
        scenario.proxy.block()
        await stack.aclose()
        assert await scenario.subscriptions() == (dict.fromkeys(KINDS, MESSAGES) if recreate else {})
        assert not await run_sync(registered)


@pytest.mark.nightly
@pytest.mark.parametrize("recreate", [False, True], ids=["deleted", "recreated"])
async def test_close_after_subscription_deletion_succeeds(processes: ProcessFactory, recreate: bool) -> None:
    """The pending acknowledgements are discarded."""
    async with start_scenario(processes) as scenario:
        consumers = scenario.consumers()
        for each in consumers.values():
            await each.start()
        taken = {name: await each.receive(WAIT_SECONDS) for name, each in consumers.items()}
        scenario.proxy.block("/ws/")
        for name, each in consumers.items():
            if not isinstance(each, AsyncCheckpointConsumer):
                each.acknowledge(taken[name])  # type: ignore[arg-type]
        await scenario.delete(KINDS, recreate=recreate)
        scenario.proxy.block()
        await asyncio.gather(*(each.close(WAIT_SECONDS) for each in consumers.values()))
        assert await scenario.subscriptions() == (dict.fromkeys(KINDS, MESSAGES) if recreate else {})
        assert not await run_sync(registered)


@pytest.mark.nightly
@pytest.mark.parametrize("recreate", [False, True], ids=["deleted", "recreated"])
async def test_deleted_subscription_stays_deleted_after_leader_failover(
    processes: ProcessFactory, recreate: bool
) -> None:
    async with start_scenario(processes, **QUICK_FAILOVER) as scenario, AsyncExitStack() as stack:
        consumers = scenario.consumers()
        for each in consumers.values():
            await stack.enter_async_context(each)
            await read_all(each)
        successor = await asyncio.to_thread(lambda: processes.node(**QUICK_FAILOVER))
        scenario.proxy.target_url = successor.url
        scenario.proxy.block("/ws/")
        scenario.node.process.send_signal(signal.SIGKILL)
        with Admin(successor.url, successor.admin_token) as scenario.admin:
            await scenario.delete(KINDS, recreate=recreate)
            scenario.proxy.block()
            for each in consumers.values():
                with pytest.raises(SubscriptionNotFound):
                    await each.receive(timeout_seconds=WAIT_SECONDS)
            await stack.aclose()
            assert await scenario.subscriptions() == (dict.fromkeys(KINDS, MESSAGES) if recreate else {})
        assert not await run_sync(registered)


class AssignmentDroppingProxy(TcpProxy):
    """Drops the first assignment and resets all connections."""

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        if from_node and b'"type":"assignment"' in data and not self.lost.is_set():
            self.lost.set()
            self.cut()


@pytest.mark.nightly
@pytest.mark.parametrize("name", [name for name in KINDS if name != "queue"])
async def test_registration_is_retried_after_lost_response(
    live_node: LiveNode, admin: Admin, name: str
) -> None:
    await asyncio.to_thread(admin.create_topic, TOPIC)
    await fill(live_node, str(TOPIC), 0, MESSAGES)
    async with AssignmentDroppingProxy(live_node.url) as proxy:
        scenario = Scenario(live_node, proxy, admin)
        async with scenario.consumers()[name] as consumer:
            assert proxy.lost.is_set()
            await read_all(consumer)
        assert list(await scenario.subscriptions()) == [name]


@pytest.mark.nightly
async def test_new_consumer_recreates_subscription(
    processes: ProcessFactory,
) -> None:
    async with start_scenario(processes) as scenario:
        for _ in range(2):
            consumers = scenario.consumers()
            for each in consumers.values():
                async with each:
                    await read_all(each)
            await scenario.delete(KINDS, recreate=False)


@pytest.mark.nightly
@pytest.mark.parametrize("recreate", [False, True], ids=["deleted", "recreated"])
async def test_multi_topic_consumer_drops_only_the_affected_topic(
    processes: ProcessFactory, recreate: bool
) -> None:
    other = TopicName.parse("topic://public/default/alive")
    async with start_scenario(processes) as scenario, AsyncExitStack() as stack:
        await asyncio.to_thread(scenario.admin.create_topic, other)
        url, token = scenario.proxy.url, scenario.node.admin_token
        consumers: dict[str, AsyncMultiTopicStreamConsumer | AsyncMultiTopicQueueConsumer] = {
            "stream": AsyncMultiTopicStreamConsumer(url, "public/default", "stream", token),
            "queue": AsyncMultiTopicQueueConsumer(url, "public/default", "queue", token),
        }
        for each in consumers.values():
            await stack.enter_async_context(each)
            await read_all(each)
        scenario.proxy.block("/ws/")
        await scenario.delete(consumers, recreate=recreate)
        await fill(scenario.node, str(other), 0, 1)
        scenario.proxy.block()
        await eventually(lambda: all(TOPIC in each.topic_errors for each in consumers.values()))
        for each in consumers.values():
            assert (await each.receive(timeout_seconds=WAIT_SECONDS)).topic == other
            assert isinstance(each.topic_errors[TOPIC], SubscriptionNotFound)
            with pytest.raises(TimeoutError):  # long enough for several retries
                await each.receive(timeout_seconds=1.0)
        assert await scenario.subscriptions() == (dict.fromkeys(consumers, MESSAGES) if recreate else {})
        # A recreated topic gets a new subscription.
        await asyncio.to_thread(scenario.admin.delete_topic, TOPIC, force=True)
        await asyncio.to_thread(scenario.admin.create_topic, TOPIC)
        await fill(scenario.node, str(TOPIC), 0, MESSAGES)
        for each in consumers.values():
            await read_all(each)
