"""The network between two installations."""

import asyncio
from contextlib import closing, suppress
from typing import Self
from urllib.parse import urlsplit

from launch.ports import HOST

CHUNK_BYTES = 65_536


class Route:
    """A TCP proxy at `url` that can fail. With `drops_responses`, requests still reach the target."""

    def __init__(self, target_url: str) -> None:
        self.url = ""
        self.drops_responses = False
        self._target = urlsplit(target_url)
        self._is_cut = False
        self._writers: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, HOST, 0)
        self.url = f"http://{HOST}:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        self.cut()

    def cut(self) -> None:
        """Reset all connections, and reject new ones until `repair`."""
        self._is_cut = True
        for writer in self._writers:
            writer.transport.abort()

    def repair(self) -> None:
        self._is_cut = self.drops_responses = False

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError), closing(writer):
            responses, upstream = await asyncio.open_connection(self._target.hostname, self._target.port)
            await asyncio.gather(
                self._copy(reader, upstream, is_response=False),
                self._copy(responses, writer, is_response=True),
            )

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, is_response: bool
    ) -> None:
        self._writers.add(sink)
        with suppress(OSError), closing(sink):
            while not self._is_cut and (data := await source.read(CHUNK_BYTES)):
                if is_response and self.drops_responses:
                    break
                sink.write(data)
                await sink.drain()
        self._writers.discard(sink)
