"""Discarded deliveries must return their permits.

Each consumer prefetches one message, so a single leaked permit stalls the test.
"""

import asyncio

import pytest

from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode, ProcessFactory

TIMEOUT_SECONDS = 60


async def publish(node: LiveNode, topic: str, first: int, last: int) -> None:
    """Publish one message per batch."""
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for number in range(first, last):
            await producer.send("key", str(number).encode())


@pytest.mark.nightly
async def test_redelivered_duplicates_return_permits(
    processes: ProcessFactory,
) -> None:
    topic = "topic://public/default/twice"
    async with TcpProxy() as proxy:
        # Advertise the proxy's address so that consume sockets use it too.
        node = await asyncio.to_thread(lambda: processes.node(SCALABLE_NODE_URL=proxy.url))
        proxy.target_url = node.url
        with Admin(node.url, node.admin_token) as admin:
            await asyncio.to_thread(admin.create_topic, topic)
        await publish(node, topic, 0, 4)
        async with AsyncStreamConsumer(
            proxy.url, topic, "group", node.admin_token, prefetch_messages=1
        ) as consumer:
            for number in range(4):
                assert (await consumer.receive(TIMEOUT_SECONDS)).value == b"%d" % number
            proxy.cut()
            await publish(node, topic, 4, 6)
            for number in range(4, 6):
                assert (await consumer.receive(TIMEOUT_SECONDS)).value == b"%d" % number
            consumer.acknowledge_all()


@pytest.mark.nightly
async def test_individually_acknowledged_messages_return_permits(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    def member() -> AsyncStreamConsumer:
        return AsyncStreamConsumer(
            live_node.url, topic, "shared", live_node.admin_token, name="a", prefetch_messages=1
        )

    await publish(live_node, topic, 0, 4)
    async with member() as former:
        received = [await former.receive(TIMEOUT_SECONDS) for _ in range(4)]
        for message in received[1:]:
            former.acknowledge_individually(message)
    await publish(live_node, topic, 4, 5)
    async with member() as consumer:
        assert (await consumer.receive(TIMEOUT_SECONDS)).value == b"0"
        last = await consumer.receive(TIMEOUT_SECONDS)
        assert last.value == b"4"
        consumer.acknowledge(last)
