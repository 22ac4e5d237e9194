"""Client failover between nodes."""

import asyncio
import logging
import signal
import time

import pytest

from launch.ports import free_port
from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer, ConnectionLost, ServiceAddress
from scalable.domain.errors import TopicExists
from tests.support.client.proxy import TcpProxy
from tests.support.leaders import make_leader
from tests.support.processes import QUICK_FAILOVER, LiveNode, ProcessFactory
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

TOPIC = "topic://public/default/several"


def test_first_url_is_used_until_it_fails() -> None:
    address = ServiceAddress("http://a/, http://b:1,http://a", "token")
    assert address.urls == ("http://a", "http://b:1")
    assert ServiceAddress(["http://a/", "http://b:1"], "token").urls == address.urls
    address.mark_failed("http://b:1")
    assert address.url == "http://a", "the failure of another node is ignored"
    address.mark_failed("http://a")
    address.mark_failed("http://a")
    assert address.url == "http://b:1", "a repeated report advances only once"
    address.mark_failed("http://b:1")
    assert address.url == "http://a"


def test_preferred_node_falls_back_to_others() -> None:
    address = ServiceAddress("http://a,http://b", "token")
    leader = address.at("http://b/")
    assert leader.urls == ("http://b", "http://a")
    leader.mark_failed("http://b")
    assert (leader.url, address.url) == ("http://a", "http://a")
    assert address.at("http://elsewhere").urls == ("http://elsewhere", "http://a", "http://b")


@pytest.mark.parametrize("url", [None, "", " ", "node-1", "http://", "http://node:port"])
def test_invalid_preferred_url_is_ignored(url: str | None) -> None:
    address = ServiceAddress("http://a,http://b", "token")
    assert address.at(url) is address


@pytest.mark.parametrize("urls", [[], "http://a,", ["http://a", "b"]])
def test_invalid_url_list_is_rejected(urls: list[str] | str) -> None:
    with pytest.raises(ValueError, match="valid node URL"):
        ServiceAddress(urls, "token")


@pytest.fixture
def nodes(processes: ProcessFactory) -> list[LiveNode]:
    """Two nodes and a topic with two segments."""
    started = [processes.node(**QUICK_FAILOVER), processes.node(**QUICK_FAILOVER)]
    with Admin(started[0].url, started[0].admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=2)
    make_leader(started[0].url, TOPIC)
    return started


@pytest.mark.nightly
def test_admin_fails_over(live_node: LiveNode, topic: str) -> None:
    dead = f"http://127.0.0.1:{free_port()}"
    with Admin([dead, live_node.url], live_node.admin_token) as admin:
        with pytest.raises(TopicExists):
            admin.create_topic(topic)
        admin.create_topic(topic, exist_ok=True)
        assert admin.get_topic(topic)["epoch"] == 0
    with (
        Admin([dead, f"http://127.0.0.1:{free_port()}"], live_node.admin_token) as admin,
        pytest.raises(ConnectionLost),
    ):
        admin.get_topic(topic)


class ResponseLosingProxy(TcpProxy):
    """Forwards requests. Then it cuts the connection, or lets the client wait for its timeout."""

    def __init__(self, target_url: str, fault: str) -> None:
        super().__init__(target_url)
        self.api_requests = 0
        if fault == "timeout":
            self.pause_responses()

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        if from_node:
            self.cut()
        else:
            self.api_requests += data.count(b" /admin/v2/")


LOST_RESPONSES = pytest.mark.parametrize("fault", ["cut", pytest.param("timeout", marks=pytest.mark.slow)])


@pytest.mark.sweep(rest="nightly")
@LOST_RESPONSES
async def test_retried_write_is_applied_once(nodes: list[LiveNode], fault: str) -> None:
    """The first node's response is lost, so the second replays it by idempotency key."""
    async with ResponseLosingProxy(nodes[0].url, fault) as proxy:
        with Admin([proxy.url, nodes[1].url], nodes[0].admin_token, timeout_seconds=5.0) as admin:
            await asyncio.to_thread(admin.create_topic, f"{TOPIC}-too", properties={"a": "b"})
            assert await asyncio.to_thread(admin.get_properties, f"{TOPIC}-too") == {"a": "b"}
        assert proxy.api_requests == 1


@pytest.mark.nightly
@LOST_RESPONSES
async def test_mint_token_is_not_retried(live_node: LiveNode, fault: str) -> None:
    async with ResponseLosingProxy(live_node.url, fault) as proxy:
        with (
            Admin([proxy.url, live_node.url], live_node.admin_token, timeout_seconds=5.0) as admin,
            pytest.raises(ConnectionLost),
        ):
            await asyncio.to_thread(admin.mint_token, "worker")


async def test_producer_and_consumer_survive_node_kill(
    nodes: list[LiveNode],
) -> None:
    urls, token = [node.url for node in nodes], nodes[0].admin_token
    async with (
        AsyncProducer(urls, TOPIC, token) as producer,
        AsyncStreamConsumer(urls, TOPIC, "s", token, name="a") as consumer,
    ):
        expected = set()
        for number in range(400):
            expected.add(str(number).encode())
            await producer.submit(f"key-{number % 7}", str(number).encode())
            if number == 200:
                nodes[0].process.send_signal(signal.SIGKILL)
        await producer.flush(60)
        found: set[bytes] = set()
        while found != expected:
            message = await consumer.receive(timeout_seconds=60)
            consumer.acknowledge(message)
            found.add(message.value)
        await consumer.flush()


@pytest.mark.nightly
@pytest.mark.parametrize("end", [pytest.param(signal.SIGKILL, marks=pytest.mark.slow), signal.SIGTERM])
async def test_leave_is_repeated_at_new_leader(processes: ProcessFactory, end: signal.Signals) -> None:
    """Segments are reassigned after the 7-second failover, well before the 60-second grace period."""
    slow = {**QUICK_FAILOVER, "SCALABLE_NODE_TIMEOUT_SECONDS": "7"}
    leader, other = processes.node(**slow), processes.node(**slow)
    urls, token = [leader.url, other.url], leader.admin_token
    with Admin(leader.url, token) as admin:
        admin.create_topic(TOPIC, initial_segments=2)
    await run_sync(make_leader, leader.url, TOPIC)
    async with AsyncStreamConsumer(urls, TOPIC, "s", token, name="stays") as stays:
        leaves = AsyncStreamConsumer(urls, TOPIC, "s", token, name="leaves")
        await leaves.start()
        await wait_for_segments(stays, 1)
        leader.process.send_signal(end)
        await leaves.close()
        await wait_for_segments(stays, 2)


async def test_late_leave_does_not_evict_successor(nodes: list[LiveNode]) -> None:
    """The successor keeps its assignment whichever consumer reaches the new leader first."""
    urls, token = [node.url for node in nodes], nodes[0].admin_token
    async with AsyncStreamConsumer(urls, TOPIC, "s", token, name="stays") as stays:
        former = AsyncStreamConsumer(urls, TOPIC, "s", token, name="again")
        await former.start()
        await wait_for_segments(stays, 1)
        nodes[0].process.send_signal(signal.SIGKILL)
        closing = asyncio.create_task(former.close())
        async with AsyncStreamConsumer(urls, TOPIC, "s", token, name="again") as successor:
            await closing
            await wait_for_segments(successor, 1)
            await wait_for_segments(stays, 1)


@pytest.mark.nightly
async def test_flushing_consumer_does_not_evict_successor(
    processes: ProcessFactory,
) -> None:
    """The closing consumer reaches the new leader after its successor, with acks still pending."""
    first = processes.node(**QUICK_FAILOVER)
    token = first.admin_token
    with Admin(first.url, token) as admin:
        admin.create_topic(TOPIC)
    async with ControllerProxy(first.url) as proxy:
        former = AsyncStreamConsumer(proxy.url, TOPIC, "s", token, name="again")
        await former.start()
        async with AsyncProducer(first.url, TOPIC, token) as producer:
            await producer.send("key", b"one")
        message = await former.receive(timeout_seconds=60)
        proxy.block("/consume/", "/controller/")
        first.process.send_signal(signal.SIGKILL)
        former.acknowledge(message)
        closing = asyncio.create_task(former.close(60))
        second = processes.node(**QUICK_FAILOVER)
        proxy.target_url = second.url
        async with AsyncStreamConsumer(second.url, TOPIC, "s", token, name="again") as successor:
            proxy.unblock_except("/consume/")
            await proxy.session_opened.wait()
            proxy.unblock_except()
            await closing
            async with AsyncProducer(second.url, TOPIC, token) as producer:
                await producer.send("key", b"two")
            await read_until(successor, b"two")
            with pytest.raises(TimeoutError):  # rather than SessionSuperseded
                await successor.receive(timeout_seconds=0.2)


class ControllerProxy(TcpProxy):
    """Signals the first frame that a controller session receives after the last `block` call."""

    def __init__(self, target_url: str) -> None:
        super().__init__(target_url)
        self.session_opened = asyncio.Event()
        self._requested = False

    def block(self, *requests: str) -> None:
        super().block(*requests)
        self._requested = False
        self.session_opened.clear()

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        self._requested |= b"/controller/" in data
        if from_node and self._requested and b"101 Switching" not in data:
            self.session_opened.set()


async def read_until(consumer: AsyncStreamConsumer, value: bytes) -> None:
    """Read and acknowledge messages, including redeliveries, until `value` arrives."""
    while (message := await consumer.receive(timeout_seconds=60)).value != value:
        consumer.acknowledge(message)
    consumer.acknowledge(message)


async def wait_for_segments(consumer: AsyncStreamConsumer, count: int) -> None:
    async def check() -> bool:
        return len(consumer.owned_segments) == count

    await eventually(check)


@pytest.mark.nightly
async def test_redirect_to_leader_logs_no_warning(
    nodes: list[LiveNode], caplog: pytest.LogCaptureFixture
) -> None:
    token = nodes[0].admin_token
    async with (
        AsyncStreamConsumer(nodes[0].url, TOPIC, "s", token),
        AsyncStreamConsumer(nodes[1].url, TOPIC, "s", token),
    ):
        assert [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING] == []


@pytest.mark.nightly
async def test_consumer_continues_without_leader(processes: ProcessFactory) -> None:
    """The dead leader's one-hour lease prevents the other node from taking over."""
    leader = processes.node(**{**QUICK_FAILOVER, "SCALABLE_NODE_TIMEOUT_SECONDS": "3600"})
    other = processes.node(**{**QUICK_FAILOVER, "SCALABLE_NODE_TIMEOUT_SECONDS": "3600"})
    with Admin(leader.url, leader.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=2)
    await run_sync(make_leader, leader.url, TOPIC)
    urls, token = [leader.url, other.url], leader.admin_token
    async with AsyncStreamConsumer(urls, TOPIC, "s", token, name="a") as consumer:
        async with AsyncProducer(other.url, TOPIC, token) as producer:
            # The consumer's lease follows its assignment. A received message proves that it has both.
            await producer.send("first", b"")
            consumer.acknowledge(await consumer.receive(timeout_seconds=60))
            leader.process.send_signal(signal.SIGKILL)
            leader.process.wait(30)
            for number in range(20):
                await producer.send(f"key-{number}", b"")
        for _ in range(20):
            consumer.acknowledge(await consumer.receive(timeout_seconds=60))
        await consumer.flush()
        with Admin(other.url, token) as admin:
            left = await asyncio.to_thread(admin.get_subscription, TOPIC, "s")
        assert left["msgBacklog"] == 0
        await consumer.close(0)  # No leader could confirm a leave.


class StallingProxy(TcpProxy):
    """Blocks the event loop once, between the opening of a socket and the client's `hello`."""

    stall_seconds = 0.0

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        if data.startswith(b"HTTP/1.1 101"):
            time.sleep(self.stall_seconds)
            self.stall_seconds = 0.0


@pytest.mark.nightly
async def test_client_reconnects_after_its_hello_came_too_late(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_SOCKET_HELLO_SECONDS="0.5")
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC)
    async with (
        StallingProxy(node.url) as proxy,
        AsyncProducer(proxy.url, TOPIC, node.admin_token) as producer,
    ):
        await producer.send("key", b"before")
        proxy.stall_seconds = 1.5
        proxy.cut()
        await eventually(lambda: not proxy.stall_seconds)

        await producer.send("key", b"after")
