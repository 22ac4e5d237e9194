"""Eviction, upgrades and message timeouts on stalled connections."""

import asyncio
import itertools
from typing import Any

import pytest
from pytest_django.fixtures import Settings
from uvicorn.config import Config
from uvicorn.server import ServerState

from scalable.api.server.http import BoundedHttp
from scalable.api.server.websocket import RESET_EXTENSION, BoundedSocket
from scalable.api.ws.core import consumer
from scalable.api.ws.core.consumer import Socket
from scalable.domain.errors import ReaderTooSlow, Unauthenticated
from tests.support.ws.raw_peer import CONTINUATION, PING, TEXT, UPGRADE, raw_frame, request
from tests.support.ws.server import Network, opened

LONG = 60


async def test_eviction_aborts_already_dropped_socket(
    monkeypatch: pytest.MonkeyPatch, settings: Settings
) -> None:
    settings.SCALABLE_SOCKET_SEND_SECONDS = LONG
    monkeypatch.setattr(consumer, "EVICTION_TIMEOUT_SECONDS", 0.01)
    socket, was_reset = Socket(), asyncio.Event()
    socket.scope = {"extensions": {RESET_EXTENSION: was_reset.set}}
    socket.drop(ReaderTooSlow(limit=1))
    socket.evict(Unauthenticated(problem="the token was revoked"))
    async with asyncio.timeout(LONG / 2):
        await was_reset.wait()


async def test_eviction_does_not_interrupt_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer, "EVICTION_TIMEOUT_SECONDS", 0.01)
    was_reset, ended = asyncio.Event(), []

    class Slow(Socket):
        async def closed(self) -> None:
            await was_reset.wait()
            await asyncio.sleep(0)  # A cancellation would be raised here.
            ended.append(True)

    async def receive() -> dict[str, object]:
        return {"type": "websocket.disconnect", "code": 1006}

    async def send(_: object) -> None: ...

    socket = Slow()
    socket.scope = {"extensions": {RESET_EXTENSION: was_reset.set}}
    socket.evict(Unauthenticated(problem="the token was revoked"))
    await socket(socket.scope, receive, send)
    assert ended == [True]


async def test_upgrade_is_ignored_while_write_buffer_is_full() -> None:
    kinds: list[str] = []

    async def application(scope: Any, receive: Any, send: Any) -> None:
        kinds.append(scope["type"])

    config, network = Config(application, lifespan="off"), Network()
    config.load()
    protocol = BoundedHttp(config, ServerState(), {}, asyncio.get_running_loop())
    protocol.connection_made(network)
    protocol.pause_writing()
    protocol.data_received(request("/", ("a",), UPGRADE).sent)
    await asyncio.sleep(0)
    assert kinds == ["http"]
    protocol.connection_lost(None)


async def test_message_timeout_ignores_earlier_messages(settings: Settings) -> None:
    """Every read ends in the middle of a frame, so the parser is never idle."""
    settings.SCALABLE_REQUEST_BODY_SECONDS = LONG
    socket, _ = await opened()
    whole, end = raw_frame(TEXT, b"a" * 4_000), raw_frame(TEXT, b"b")
    for frame in itertools.repeat(raw_frame(PING) + whole, 50):
        socket.data_received(frame[-1:] + frame[:-1] if socket.conn.reader.buffer else frame[:-1])
        socket.transport.resume_reading()
    assert limit_seconds(socket) < LONG + 1
    socket.data_received(whole[-1:])
    socket.data_received(raw_frame(TEXT, b"a", final=False) + raw_frame(CONTINUATION, b"a", final=False))
    started_at = socket._message_since
    socket.data_received(raw_frame(PING))
    assert socket._message_since == started_at
    socket.data_received(raw_frame(CONTINUATION) + end)
    socket.connection_lost(None)


def limit_seconds(socket: BoundedSocket) -> float:
    return LONG + socket._message_bytes / 8_192
