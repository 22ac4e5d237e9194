"""Idle HTTP connections outlast those of a load balancer, but cannot crowd out other clients."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest
from uvicorn.config import Config
from uvicorn.server import ServerState

from launch.ports import free_port
from launch.services import web_spec
from launch.tls import Tls
from scalable.api.server import http
from scalable.api.server.http import BoundedHttp, IdleConnections
from scalable.wire.transport import client_context
from tests.support.certificates import LOCAL, Authority
from tests.support.processes import ProcessFactory
from tests.support.ws.raw_peer import UPGRADE, request
from tests.support.ws.server import Network

REQUEST = request("/", ("a",), {}).sent
Connect = Callable[[bytes], Awaitable[BoundedHttp]]


async def respond_at_once(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})
    else:
        await send({"type": "websocket.close"})


@pytest.fixture
async def connect(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connect]:
    """A function that opens a connection, sends data and waits for the response. Two may be idle."""
    monkeypatch.setattr(http, "_idle_connections", IdleConnections(2))
    config = Config(respond_at_once, lifespan="off", timeout_keep_alive=75)
    config.load()
    state = ServerState()
    opened: list[BoundedHttp] = []

    async def open_connection(data: bytes) -> BoundedHttp:
        connection = BoundedHttp(config, state, {}, asyncio.get_running_loop())
        opened.append(connection)
        connection.connection_made(Network())
        connection.data_received(data)
        await asyncio.gather(*state.tasks)
        return connection

    yield open_connection
    await asyncio.gather(*state.tasks)
    for connection in opened:
        connection.connection_lost(None)


def closes_in_seconds(connection: BoundedHttp) -> int | None:
    """Return the time until the first timer, rounded to five seconds."""
    timers = (connection.timeout_keep_alive_task, connection._header_timer)
    waits = [timer.when() - connection.loop.time() for timer in timers if timer is not None]
    return 5 * round(min(waits) / 5) if waits else None


async def test_oldest_idle_connection_gives_way(connect: Connect) -> None:
    connections = [await connect(REQUEST) for _ in range(3)]
    assert [closes_in_seconds(connection) for connection in connections] == [5, 75, 75]

    connections[2].connection_lost(None)
    await connect(REQUEST)
    assert closes_in_seconds(connections[1]) == 75


async def test_slow_request_gains_nothing_from_the_keep_alive(connect: Connect) -> None:
    assert closes_in_seconds(await connect(REQUEST + b"GET /")) == 5

    connection = await connect(REQUEST)
    connection.data_received(b"\r\n")
    assert closes_in_seconds(connection) == 30


async def test_connection_is_idle_once_a_late_body_has_arrived(connect: Connect) -> None:
    connection = await connect(request("/", ("a",), {"Content-Length": "2"}).sent)
    assert closes_in_seconds(connection) == 5

    connection.data_received(b"{}")
    assert closes_in_seconds(connection) == 75


async def test_upgrade_of_an_idle_connection_ends_its_timers(connect: Connect) -> None:
    connection = await connect(REQUEST)
    connection.transport.raw.set_protocol = lambda _: None  # type: ignore[attr-defined]
    connection.data_received(request("/", ("a",), UPGRADE).sent)
    assert closes_in_seconds(connection) is None


@pytest.mark.nightly
def test_idle_tls_connection_does_not_delay_a_shutdown(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    authority = Authority(tmp_path, "authority")
    issued, port = authority.issue("node", *LOCAL), free_port()
    node = processes.run(
        web_spec(port=port, environment=service_environment, tls=Tls(issued.cert, issued.key))
    )
    idle = HTTPSConnection("127.0.0.1", port, context=client_context(ca_file=str(authority.file)))
    idle.request("GET", "/livez")
    assert idle.getresponse().read()

    node.stop()
    idle.close()
    assert "Application shutdown complete" in node.log.tail()
    assert "timeout graceful shutdown exceeded" not in node.log.tail()
