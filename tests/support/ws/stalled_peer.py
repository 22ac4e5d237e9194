"""An in-process WebSocket client that can stop reading."""

import asyncio
from collections.abc import Callable
from typing import Any

from scalable.asgi import socket_application
from scalable.services.access.authorization import mint_token
from scalable.wire.frames import PROTOCOL_VERSION, Frame, Hello, encode
from tests.support.ws.communicator import Message, Session, socket_scope


class StalledPeer:
    """Blocks the server's sends after the handshake until `flowing` is set, and records them in `sent`."""

    def __init__(self, endpoint: str) -> None:
        self.flowing = asyncio.Event()
        self.closed = asyncio.Event()
        self.sent: list[Message] = []
        self._progress = asyncio.Event()
        headers = {"authorization": f"Bearer {mint_token(role='admin')}"}
        scope = socket_scope(f"/ws/v2/scalable/{endpoint}", headers=headers, subprotocols=[])
        self.session = Session(self._application, scope)

    async def _application(self, scope: Any, receive: Any, send: Any) -> None:
        async def stalling(message: Message) -> None:
            if message["type"] != "websocket.accept":
                await self.flowing.wait()
            self.sent.append(message)
            self._progress.set()
            if message["type"] == "websocket.close":
                self.closed.set()

        await socket_application(scope, receive, stalling)

    async def open(self, *, consumer: str | None = None) -> None:
        """Connect and send the hello."""
        await self.session.send(type="websocket.connect")
        await self.say(Hello(protocol=PROTOCOL_VERSION, detail="full", consumer=consumer))

    async def say(self, frame: Frame) -> None:
        await self.session.send(type="websocket.receive", text=encode(frame))

    async def until(self, holds: Callable[[list[Message]], bool], *, within_seconds: float = 20) -> None:
        """Wait until the recorded messages satisfy a condition."""
        async with asyncio.timeout(within_seconds):
            while not holds(self.sent):
                self._progress.clear()
                await self._progress.wait()

    async def leave(self) -> None:
        """Disconnect and wait for the consumer to finish."""
        await self.session.send(type="websocket.disconnect", code=1000)
        await self.session.ended()
