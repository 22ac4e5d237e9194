"""One consumer with one URL reads a topic from all nodes."""

import asyncio
import signal
from collections import Counter

import pytest

from scalable.client import Admin, AsyncStreamConsumer
from scalable.wire.records.header import MAGIC, VERSION
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import fill, member, read
from tests.support.leaders import make_leader
from tests.support.metrics import read_metric
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

TOPIC = "topic://public/default/spread"
KEYS = 200
CONSUME_SOCKETS = 'scalable_sockets{socket="consume"}'
SETTINGS = {"SCALABLE_WATCH_RESYNC_SECONDS": "0.2", "SCALABLE_NODE_TIMEOUT_SECONDS": "600"}


class DeliveryProxy(TcpProxy):
    """Notices when the node behind it delivers a batch."""

    delivered = False

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        self.delivered |= from_node and MAGIC + bytes([VERSION]) in data


class CountingProxy(TcpProxy):
    @property
    def open_connections(self) -> int:
        return (len(self._tasks) + 1) // 2


class Traffic:
    def __init__(self, node: LiveNode, consumer: AsyncStreamConsumer) -> None:
        self._node, self._consumer, self._sent = node, consumer, 0

    async def exchange(self) -> None:
        """Send a message per key. Check that they arrive in order, while earlier ones are unacknowledged."""
        await fill(self._node, TOPIC, self._sent, self._sent + KEYS, keys=KEYS)
        received = await read(self._consumer, KEYS, acknowledge=False)
        assert sorted(int(each.value) for each in received) == list(range(self._sent, self._sent + KEYS))
        self._sent += KEYS


def segments_by_node(admin: Admin) -> Counter[str | None]:
    return Counter(each["nodeUrl"] for each in admin.get_stats(TOPIC)["layout"]["segments"].values())


@pytest.mark.nightly
@pytest.mark.slow
async def test_reads_follow_nodes_that_join_stop_and_die(processes: ProcessFactory) -> None:
    leader = processes.node(**SETTINGS, SCALABLE_AUTO_MOVE_TOPICS="false")
    with Admin(leader.url, leader.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=16)
        async with (
            DeliveryProxy() as second,
            DeliveryProxy() as third,
            member(leader, TOPIC, "a") as consumer,
        ):
            traffic, joined = Traffic(leader, consumer), []
            await traffic.exchange()
            for proxy in (second, third):
                joined.append(processes.node(**SETTINGS, SCALABLE_NODE_URL=proxy.url))
                proxy.target_url = joined[-1].url
                async with asyncio.timeout(60):
                    while not proxy.delivered:
                        await traffic.exchange()
            assert sorted(segments_by_node(admin).values()) == [5, 5, 6]

            await asyncio.to_thread(joined[0].process.stop)
            await traffic.exchange()
            assert segments_by_node(admin) == {leader.url: 8, third.url: 8}

            joined[1].process.send_signal(signal.SIGKILL)  # It stays advertised, but cannot be reached.
            await traffic.exchange()
            consumer.acknowledge_all()
            await consumer.flush()
            assert admin.get_stats(TOPIC)["subscriptions"]["group"]["msgBacklog"] == 0


@pytest.mark.nightly
async def test_leader_that_has_crashed_serves_no_segment(processes: ProcessFactory) -> None:
    healthy, crashed = processes.node(), processes.node(SCALABLE_PREVIOUS_FAILURE="Killed")
    with Admin(crashed.url, crashed.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=4)
        await run_sync(make_leader, crashed.url, TOPIC)
        assert segments_by_node(admin) == {healthy.url: 4}

    async with member(crashed, TOPIC, "a") as consumer:
        await Traffic(crashed, consumer).exchange()
        await eventually(lambda: read_metric(healthy, CONSUME_SOCKETS) == 1)
        await eventually(lambda: read_metric(crashed, CONSUME_SOCKETS) == 0)


@pytest.mark.nightly
async def test_join_leaves_no_spare_socket_at_a_node_that_serves_nothing(
    live_node: LiveNode, topic: str
) -> None:
    await fill(live_node, topic, 0, 1, keys=1)
    async with (
        CountingProxy(live_node.url) as proxy,
        AsyncStreamConsumer(proxy.url, topic, "s", live_node.admin_token) as consumer,
    ):
        await read(consumer, 1)
        await eventually(lambda: proxy.open_connections == 1, "only the controller socket")
