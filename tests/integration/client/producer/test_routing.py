"""A producer with one URL sends each batch to the node that serves the segment."""

import asyncio
import os
import signal

import pytest

from scalable.client import Admin, AsyncProducer, connection
from scalable.client.producer import sender
from tests.support.client.proxy import TcpProxy
from tests.support.client.topic_reader import stored_records, values_by_key
from tests.support.processes import ProcessFactory
from tests.support.values import non_null
from tests.support.waiting import eventually

TOPIC = "topic://public/default/routed"
KEYS = [f"key-{number}" for number in range(40)]
SETTINGS = {"SCALABLE_WATCH_RESYNC_SECONDS": "0.2", "SCALABLE_NODE_TIMEOUT_SECONDS": "600"}


class PublishProxy(TcpProxy):
    """Notices when the node behind it confirms a batch."""

    confirmed = False

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        self.confirmed |= from_node and b'"receipts"' in data


class Traffic:
    def __init__(self, producer: AsyncProducer) -> None:
        self._producer = producer
        self.values: list[bytes] = []

    async def submit(self) -> None:
        self.values.append(b"%d" % len(self.values))
        await self._producer.submit_batch([(key, self.values[-1]) for key in KEYS])

    async def send_until_routed(self, proxy: PublishProxy) -> None:
        async def is_routed() -> bool:
            await self.submit()
            return proxy.confirmed

        proxy.confirmed = False
        await eventually(is_routed, "a receipt from the other node")
        await self._producer.flush()


@pytest.mark.nightly
@pytest.mark.slow
async def test_batches_follow_a_node_that_joins_fails_and_dies(
    processes: ProcessFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "SILENCE_SECONDS", 1_000)  # The producer must not depend on this check.
    home = processes.node(**SETTINGS)
    with Admin(home.url, home.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=4)
        async with PublishProxy() as proxy, AsyncProducer(home.url, TOPIC, home.admin_token) as producer:
            traffic = Traffic(producer)
            await traffic.submit()
            proxy.target_url = home.url
            proxy.block("/ws/")  # The node is advertised before it is reachable.
            other = await asyncio.to_thread(processes.node, **SETTINGS, SCALABLE_NODE_URL=proxy.url)
            await eventually(lambda: proxy.connections, "an attempt to connect")
            await traffic.submit()
            await producer.flush()
            proxy.target_url = other.url
            proxy.unblock_except()
            await traffic.send_until_routed(proxy)

            stats = admin.get_stats(TOPIC)
            read_at = {int(key): each["nodeUrl"] for key, each in stats["layout"]["segments"].items()}
            assert {each.segmentId: each.nodeUrl for each in non_null(producer.topology).active} == read_at
            assert len(stats["connectedProducers"]) == 1

            proxy.silence()  # Only for this client, so the node keeps its segments.
            with monkeypatch.context() as patch:
                patch.setattr(sender, "RESPONSE_CHECK_SECONDS", 0.05)
                await traffic.submit()
                await producer.flush()
            await traffic.send_until_routed(proxy)

            proxy.pause_responses()  # The node stores the batches, but the receipts are lost.
            await traffic.submit()
            await eventually(lambda: len(stored_records(admin, TOPIC)) == len(KEYS) * len(traffic.values))
            await traffic.submit()
            proxy.cut()
            proxy.resume_responses()
            await traffic.send_until_routed(proxy)

            proxy.block("/ws/")
            proxy.target_url = home.url
            other.process.send_signal(signal.SIGKILL)  # It stays advertised.
            await traffic.submit()
        assert values_by_key(stored_records(admin, TOPIC)) == dict.fromkeys(KEYS, traffic.values)


@pytest.mark.nightly
@pytest.mark.slow
async def test_slow_link_to_another_node_is_kept(processes: ProcessFactory) -> None:
    home = processes.node(**SETTINGS)
    with Admin(home.url, home.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=4)
    async with PublishProxy(home.url) as proxy:
        proxy.throttle(100_000)
        other = await asyncio.to_thread(processes.node, **SETTINGS, SCALABLE_NODE_URL=proxy.url)
        proxy.target_url = other.url
        async with AsyncProducer(home.url, TOPIC, home.admin_token) as producer:
            await Traffic(producer).send_until_routed(proxy)

            async def is_routed(key: str, value: bytes) -> bool:
                proxy.confirmed = False
                await producer.send(key, value)
                return proxy.confirmed

            routed = [key for key in KEYS if await is_routed(key, b"")]
            connections = proxy.connections
            assert await is_routed(routed[-1], os.urandom(1_100_000))
            assert proxy.connections == connections
