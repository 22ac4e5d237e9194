"""With its default deadlines, the SDK leaves a node that has vanished, and stays with one that is alive."""

import asyncio
import os
import signal
import sys
import time
from contextlib import AsyncExitStack
from typing import Any

import pytest

from scalable.client import (
    AsyncAdmin,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTransactionClient,
)
from scalable.client.nodes import SILENCE_SECONDS
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.slow

KEYS = [str(number) for number in range(20)]
LONG_SECONDS = SILENCE_SECONDS + 3


@pytest.mark.nightly
async def test_every_client_moves_to_another_node(processes: ProcessFactory) -> None:
    async def send(value: bytes) -> None:
        await producer.send_batch([(key, value) for key in KEYS])

    async def receive(consumer: AsyncStreamConsumer | AsyncQueueConsumer, value: bytes) -> None:
        missing: set[str | None] = set(KEYS)
        while missing:
            message: Any = await consumer.receive(TIMEOUT_SECONDS)
            consumer.acknowledge(message)
            if message.value == value:
                missing.discard(message.key)

    async def commit() -> None:
        await (await transactions.begin()).commit()

    async def start_late() -> None:
        await stack.enter_async_context(AsyncQueueConsumer(urls, "orders", "late", token))

    leader = processes.node()
    async with AsyncExitStack() as stack:
        token, enter = leader.admin_token, stack.enter_async_context
        spare = await enter(TcpProxy())  # The second node starts late, so that the first one leads.
        urls = [leader.url, spare.url]
        admin = await enter(AsyncAdmin(urls, token))
        await admin.create_topic("orders", initial_segments=4)
        stream = await enter(AsyncStreamConsumer(urls, "orders", "stream", token))
        spare.target_url = (await asyncio.to_thread(processes.node)).url
        queue = await enter(AsyncQueueConsumer(urls, "orders", "queue", token))
        producer = await enter(AsyncProducer(urls, "orders", token))
        transactions = await enter(AsyncTransactionClient(urls, token))
        await asyncio.gather(send(b"before"), receive(stream, b"before"), receive(queue, b"before"), commit())

        leader.process.send_signal(signal.SIGSTOP)
        stack.callback(leader.process.kill_group)
        async with asyncio.timeout(35):  # Generous, but below the timeout of a request or a send.
            await asyncio.gather(
                send(b"after"),
                receive(stream, b"after"),
                receive(queue, b"after"),
                commit(),
                admin.create_topic("invoices"),
                start_late(),
            )


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="Dropping packets needs IP_MINTTL.")
async def test_request_leaves_a_lost_host_behind_one_address(live_node: LiveNode) -> None:
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncAdmin(proxy.url, live_node.admin_token, timeout_seconds=2 * TIMEOUT_SECONDS) as admin,
    ):
        await admin.create_topic("orders")
        proxy.drop_packets()
        await asyncio.wait_for(admin.create_topic("invoices"), TIMEOUT_SECONDS)


@pytest.mark.nightly
async def test_slow_upload_and_blocked_loop_keep_their_connections(live_node: LiveNode) -> None:
    """The node's own pings are too rare to help."""
    value, token = os.urandom(1_000_000), live_node.admin_token
    async with TcpProxy(live_node.url) as proxy, TcpProxy(live_node.url) as spare:
        urls = [proxy.url, spare.url]
        async with AsyncAdmin(urls, token) as admin:
            await admin.create_topic("orders")
            async with AsyncProducer(urls, "orders", token) as producer:
                proxy.throttle(int(len(value) / LONG_SECONDS))
                await asyncio.gather(
                    producer.send("key", value),
                    admin.publish_messages("orders", [{"value": "x" * len(value)}]),
                )
                time.sleep(LONG_SECONDS)  # noqa: ASYNC251
                await producer.send("key", b"after")
        assert spare.connections == 0
