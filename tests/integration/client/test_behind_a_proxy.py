"""Clients behind a reverse proxy with a path prefix and an idle timeout."""

import asyncio

import pytest
from uvicorn import Config

from scalable.client import Admin, AsyncTopologyWatch, ServiceAddress
from scalable.domain.names import TopicName
from tests.support.client.proxy import TcpProxy
from tests.support.ws.peers import run_sync
from tests.support.ws.topic_watcher import create, split
from tools.sandbox import ProcessFactory

NAME = TopicName("public", "default", "proxied")
PREFIX = "/pulsar/scalable"
PROXY_IDLE_SECONDS = 60
PINGS = 8


class PrefixProxy(TcpProxy):
    """Strips the path prefix before forwarding a request."""

    def __init__(self, target_url: str) -> None:
        super().__init__(target_url)
        self._awaited = 0
        self._arrived = asyncio.Event()

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, from_node: bool
    ) -> None:
        if not from_node:
            method, path, version = (await source.readline()).split(b" ")
            assert path.startswith(f"{PREFIX}/".encode()), path
            sink.write(b" ".join((method, path.removeprefix(PREFIX.encode()), version)))
        await super()._copy(source, sink, from_node=from_node)

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        self._awaited -= from_node
        if not self._awaited:
            self._arrived.set()

    async def wait_for_chunks(self, count: int) -> None:
        """Wait for `count` more chunks from the node."""
        self._awaited, self._arrived = count, asyncio.Event()
        async with asyncio.timeout(60):
            await self._arrived.wait()


@pytest.mark.nightly
async def test_idle_watch_stays_connected(processes: ProcessFactory) -> None:
    node = processes.node(UVICORN_WS_PING_INTERVAL="0.2")
    await run_sync(create, NAME)
    async with PrefixProxy(node.url) as proxy:
        address = ServiceAddress(proxy.url + PREFIX, node.admin_token)
        watch = AsyncTopologyWatch(address, NAME, client="test")
        await watch.start()
        await proxy.wait_for_chunks(PINGS)
        await run_sync(split, NAME, 0)
        await watch.wait_for(lambda seen: seen.epoch == 1, 60)
        await watch.close()
        assert proxy.connections == 1
        with Admin(proxy.url + PREFIX, node.admin_token) as admin:
            assert (await asyncio.to_thread(admin.get_topic, NAME))["epoch"] == 1


def test_ping_interval_is_below_proxy_idle_timeout() -> None:
    interval_seconds = Config("scalable.asgi:application").ws_ping_interval
    assert interval_seconds is not None
    assert interval_seconds < PROXY_IDLE_SECONDS / 2
