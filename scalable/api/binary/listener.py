"""Accept the connections of Pulsar's clients, on the node's event loop."""

import asyncio
import contextvars
import ssl
from functools import partial
from importlib import import_module

from django.conf import settings

from scalable.api.binary import moves
from scalable.api.binary.connection import Connection
from scalable.node import certificates, fairness, metrics
from scalable.node.runtime import repeat
from scalable.wire.certificates import TlsFiles

SUBJECTS = (
    "lookups",
    "watches",
    "patterns",
    "schemas",
    "producers",
    "consumers.subscribe",
    "consumers.seek",
    "controller",
    "transactions",
)
"""The modules that handle commands."""
READ_BUFFER_BYTES = 64 * 1024
BACKLOG = 2_048

for subject in SUBJECTS:
    import_module(f"scalable.api.binary.{subject}")


class Listener:
    def __init__(self) -> None:
        self._servers: list[asyncio.Server] = []
        self._connections: dict[Connection, asyncio.Task[None]] = {}
        self._following: asyncio.Task[None] | None = None
        metrics.BINARY_CONNECTIONS.set_function(lambda: len(self._connections))

    async def start(self) -> None:
        """Listen on the configured ports, if any. Raises OSError if one is taken."""
        if not settings.SCALABLE_TOPICS_ENABLED:
            return

        if settings.SCALABLE_BINARY_URL:
            await self._listen(settings.SCALABLE_BINARY_PORT, None)
        if settings.SCALABLE_BINARY_TLS_URL:
            await self._listen(settings.SCALABLE_BINARY_TLS_PORT, _tls_context())

        if self._servers:
            following = repeat("moves", partial(moves.follow_moves, self._connections), moves.CHECK_SECONDS)
            context = fairness.shared_context(fairness.NODE.allocation)
            self._following = asyncio.create_task(following, name="moves", context=context)

    async def stop(self) -> None:
        """Disconnect all clients, and wait until their resources are released."""
        while self._servers:
            self._servers.pop().close()
        certificates.stop_serving("binary")
        if self._following is not None:
            self._following.cancel()
            self._following = None

        while self._connections:
            for connection in self._connections:
                connection.disconnect()
            await asyncio.wait(self._connections.values())

    async def _listen(self, port: int, tls: ssl.SSLContext | None) -> None:
        timeout_seconds = settings.SCALABLE_SOCKET_HELLO_SECONDS if tls else None
        server = await asyncio.start_server(
            self._accept,
            None if settings.SCALABLE_BINARY_HOST == "*" else settings.SCALABLE_BINARY_HOST,
            port,
            limit=READ_BUFFER_BYTES,
            backlog=BACKLOG,
            ssl=tls,
            ssl_handshake_timeout=timeout_seconds,
        )
        self._servers.append(server)

    def _accept(self, reader: asyncio.StreamReader, stream: asyncio.StreamWriter) -> None:
        if stream.transport.is_closing():
            return

        connection = Connection(reader, stream)
        task = asyncio.create_task(connection.serve(), name="binary", context=contextvars.Context())
        self._connections[connection] = task
        task.add_done_callback(lambda _: self._connections.pop(connection))


def _tls_context() -> ssl.SSLContext:
    files = TlsFiles(
        settings.SCALABLE_BINARY_TLS_CLIENT_CA,
        settings.SCALABLE_BINARY_TLS_CERT,
        settings.SCALABLE_BINARY_TLS_KEY,
    )
    return certificates.serve("binary", files, partial(_load_context, files))


def _load_context(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert_file, files.key_file or None, password="")  # OpenSSL must not prompt.
    if files.ca_file:
        context.load_verify_locations(files.ca_file)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


listener = Listener()
