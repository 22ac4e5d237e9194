"""A TCP proxy for injecting network faults between a client and a node."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from types import TracebackType
from typing import Any, Self, TypeVar
from urllib.parse import urlsplit

from scalable.client.consumer.base import BaseConsumer

ConsumerT = TypeVar("ConsumerT", bound=BaseConsumer[Any])

CHUNK_BYTES = 65_536
IP_MINTTL = 21
MAX_TTL = 255


class TcpProxy:
    """Listens at `url` and forwards to `target_url`, which can be set later."""

    def __init__(self, target_url: str = "") -> None:
        self.target_url = target_url
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._open = asyncio.Event()
        self._open.set()
        self._dropping = False
        self._blocked: tuple[bytes, ...] = ()
        self._silenced: set[asyncio.StreamWriter] = set()
        self._bytes_per_second: int | None = None
        self.lost = asyncio.Event()
        self.connections = 0
        self.url = ""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._server.close()
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def cut(self) -> None:
        """Reset all open connections. New ones are still accepted."""
        self._dropping = False
        for writer in list(self._writers):
            writer.transport.abort()

    def silence(self) -> None:
        """Keep the open connections open, but never forward anything on them again. New ones work."""
        self._silenced |= self._writers

    def drop_packets(self) -> None:
        """Like `silence`, but the kernel does not acknowledge anything either. This needs Linux."""
        # Linux drops every packet with a lower TTL. Unlike a socket filter, this needs no privileges.
        for writer in self._writers:
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_IP, IP_MINTTL, MAX_TTL)

    def throttle(self, bytes_per_second: int) -> None:
        """Limit each direction of each connection. Like a slow link, the proxy then buffers little."""
        self._bytes_per_second = bytes_per_second
        for each in (*self._server.sockets, *(writer.get_extra_info("socket") for writer in self._writers)):
            each.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)

    def block(self, *requests: str) -> None:
        """Reset all open connections, and any new one whose request contains one of these strings."""
        self._blocked = tuple(request.encode() for request in requests)
        self.cut()

    def unblock_except(self, *still_blocked: str) -> None:
        """Replace the blocked strings without resetting open connections."""
        self._blocked = tuple(request.encode() for request in still_blocked)

    def pause_responses(self) -> None:
        """Withhold data from the node until `resume_responses`."""
        self._open.clear()

    def drop_requests(self) -> None:
        """Discard data sent to the node until `cut`, and set `lost` when that first happens."""
        self._dropping = True

    def resume_responses(self) -> None:
        self._open.set()

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        """Called with each forwarded chunk. Override it to observe traffic."""

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        target = urlsplit(self.target_url)
        upstream_reader, upstream_writer = await asyncio.open_connection(target.hostname, target.port)
        self._writers |= {writer, upstream_writer}
        for source, sink, from_node in ((reader, upstream_writer, False), (upstream_reader, writer, True)):
            task = asyncio.create_task(self._copy(source, sink, from_node=from_node))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, from_node: bool
    ) -> None:
        try:
            while data := await source.read(CHUNK_BYTES):
                if self._bytes_per_second:
                    await asyncio.sleep(len(data) / self._bytes_per_second)
                if sink in self._silenced:
                    await asyncio.Event().wait()
                if from_node:
                    await self._open.wait()
                elif any(request in data for request in self._blocked):
                    break
                elif self._dropping:
                    self.lost.set()
                    continue
                self.on_data(data, from_node=from_node)
                sink.write(data)
                await sink.drain()
            if sink in self._silenced:
                await asyncio.Event().wait()
        except OSError:
            pass
        finally:
            sink.close()
            self._writers.discard(sink)


@asynccontextmanager
async def crashing(node_url: str, make: Callable[[str], ConsumerT]) -> AsyncIterator[ConsumerT]:
    """Start the consumer `make(url)`. After the block, cut its connections for good, so it cannot leave."""
    async with AsyncExitStack() as cleanup, TcpProxy(node_url) as proxy:
        consumer = make(proxy.url)
        cleanup.push_async_callback(consumer.close, 0)
        await consumer.start()
        yield consumer
