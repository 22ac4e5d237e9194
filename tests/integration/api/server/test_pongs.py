"""Pongs must not accumulate for a client that does not read."""

import asyncio
from typing import Any

import pytest
from uvicorn.config import Config
from uvicorn.server import ServerState

from scalable.api.server.websocket import BoundedSocket
from tests.integration.api.middleware.test_hosts import UPGRADE, request
from tests.integration.api.server.test_transport import Network
from tests.support.ws.raw_peer import CLOSE, PING, raw_frame

PINGS = 100


async def _application(scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "websocket.accept"})
    scope["state"]["accepted"].set()
    while (await receive())["type"] != "websocket.disconnect":
        pass


async def opened() -> tuple[BoundedSocket, Network]:
    config, network = Config(_application, lifespan="off"), Network()
    config.load()
    accepted = asyncio.Event()
    socket = BoundedSocket(config, ServerState(), {"accepted": accepted}, asyncio.get_running_loop())
    socket.connection_made(network)
    socket.data_received(request("/", ("a",), UPGRADE).sent)
    await accepted.wait()
    network.written.clear()
    return socket, network


@pytest.mark.parametrize("together", [1, 7, PINGS])
async def test_only_last_pong_is_sent_after_stall(together: int) -> None:
    socket, network = await opened()
    socket.pause_writing()
    pings = [raw_frame(PING, bytes((number,))) for number in range(PINGS)]
    for start in range(0, PINGS, together):
        socket.data_received(b"".join(pings[start : start + together]))
    assert network.written == []
    socket.resume_writing()
    assert network.written == [bytes((0x8A, 1, PINGS - 1))]
    socket.data_received(raw_frame(PING, b"a"))
    assert network.written[1:] == [b"\x8a\x01a"]
    socket.connection_lost(None)


async def test_close_is_confirmed_while_pongs_are_withheld() -> None:
    socket, network = await opened()
    socket.pause_writing()
    socket.data_received(raw_frame(PING, b"a") + raw_frame(CLOSE, b"\x03\xe8"))
    assert b"".join(network.written) == b"\x88\x02\x03\xe8"
    socket.connection_lost(None)
