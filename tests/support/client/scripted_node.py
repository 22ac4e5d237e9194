"""A WebSocket server whose frames the test writes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.typing import Subprotocol

from scalable.client.consumer.queue.fetcher import QueueFetcher
from scalable.client.consumer.stream.fetcher import StreamFetcher
from scalable.wire.frames import PROTOCOL_VERSION, SUBPROTOCOL, Frame, Hello, Welcome, Window, decode, encode

TIMEOUT_SECONDS = 60


class ScriptedNode:
    """The server side of one socket, driven by the test."""

    def __init__(self, frames: msgspec.json.Decoder[Frame]) -> None:
        self._frames = frames
        self.advertised_url = ""
        self._open: asyncio.Future[ServerConnection] = asyncio.get_running_loop().create_future()
        self._over = asyncio.Event()

    async def serve(self, socket: ServerConnection) -> None:
        assert isinstance(decode(self._frames, await socket.recv()), Hello)
        welcome = Welcome(
            protocol=PROTOCOL_VERSION,
            node=self.advertised_url,
            max_frame_bytes=0,
            max_message_bytes=0,
            ack_timeout_ms=3_600_000,
        )
        await socket.send(encode(welcome))
        self._open.set_result(socket)
        await socket.wait_closed()

    async def send(self, *frames: Frame | bytes) -> None:
        for frame in frames:
            await (await self._open).send(frame if isinstance(frame, bytes) else encode(frame))

    async def receive(self) -> Frame:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            frame = decode(self._frames, await (await self._open).recv())
        return await self.receive() if isinstance(frame, Window) else frame


@asynccontextmanager
async def serving(node: ScriptedNode) -> AsyncIterator[str]:
    async with serve(node.serve, "127.0.0.1", 0, subprotocols=[Subprotocol(SUBPROTOCOL)]) as server:
        yield server_url(server)


def server_url(server: Server) -> str:
    (socket,) = server.sockets
    return f"http://127.0.0.1:{socket.getsockname()[1]}"


@asynccontextmanager
async def running(fetcher: StreamFetcher | QueueFetcher) -> AsyncIterator[None]:
    task = asyncio.create_task(fetcher.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
