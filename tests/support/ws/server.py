"""Run the WebSocket protocol on a transport that the test controls."""

import asyncio
from typing import Any

from uvicorn.config import Config
from uvicorn.server import ServerState

from scalable.api.server.websocket import BoundedSocket
from tests.support.ws.raw_peer import UPGRADE, request


class Network(asyncio.Transport):
    """A fake transport that records calls."""

    def __init__(self) -> None:
        super().__init__()
        self.is_read = True
        self.is_closed = self.is_aborted = False
        self.written: list[bytes] = []
        self.sock: object = None

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written.append(bytes(data))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.sock if name == "socket" else default

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    def abort(self) -> None:
        self.is_closed = self.is_aborted = True

    def pause_reading(self) -> None:
        assert self.is_read
        self.is_read = False

    def resume_reading(self) -> None:
        assert not self.is_read
        self.is_read = True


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
