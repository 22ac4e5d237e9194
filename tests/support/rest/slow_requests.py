"""Send incomplete or malformed HTTP requests over raw sockets."""

import asyncio
import json
import re
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

import psutil

from tests.support.processes import LiveNode

WAIT_SECONDS = 20
DRIP_SECONDS = 0.1


@dataclass(frozen=True)
class RawRequest:
    """`sent` is written once. `dripped` is then written repeatedly."""

    sent: bytes
    dripped: bytes = b""


@dataclass(frozen=True)
class RawResult:
    """The bytes received before the server closed the connection, and the elapsed time."""

    response: bytes
    seconds: float

    @property
    def statuses(self) -> tuple[int, ...]:
        return tuple(int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3})", self.response))

    @property
    def code(self) -> str:
        """The error code of a single response."""
        return str(json.loads(self.response.partition(b"\r\n\r\n")[2])["code"])


def head(line: str, **headers: str) -> bytes:
    """Build a request line and headers, without the terminating blank line."""
    fields = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"{line} HTTP/1.1\r\n{fields}".encode()


def client_addresses(node: LiveNode) -> set[tuple[str, int]]:
    """Return the remote addresses of a node's open client connections."""
    address = urlsplit(node.url)
    connections = psutil.Process(node.process.pid).net_connections("tcp4")
    return {tuple(each.raddr) for each in connections if each.raddr and each.laddr.port == address.port}


def stop_and_read_log(node: LiveNode) -> str:
    node.process.stop()
    return node.process.log.tail(100_000)


async def send_raw(node: LiveNode, raw: RawRequest, context: ssl.SSLContext | None = None) -> RawResult:
    """Send a request and read until the server closes the connection. Raises TimeoutError."""
    address = urlsplit(node.url)
    started_at = time.monotonic()
    reader, writer = await asyncio.open_connection(address.hostname, address.port, ssl=context)
    dripping = asyncio.create_task(_drip(writer, raw))
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            response = await _read(reader)
    finally:
        dripping.cancel()
        writer.close()
    return RawResult(response, time.monotonic() - started_at)


async def send_all_raw(
    node: LiveNode, requests: Mapping[str, RawRequest], context: ssl.SSLContext | None = None
) -> dict[str, RawResult]:
    """Send requests concurrently, each on its own connection."""
    results = await asyncio.gather(*(send_raw(node, raw, context) for raw in requests.values()))
    return dict(zip(requests, results, strict=True))


async def _drip(writer: asyncio.StreamWriter, raw: RawRequest) -> None:
    with suppress(OSError):
        writer.write(raw.sent)
        while raw.dripped:
            await asyncio.sleep(DRIP_SECONDS)
            writer.write(raw.dripped)
            await writer.drain()


async def _read(reader: asyncio.StreamReader) -> bytes:
    parts = []
    with suppress(OSError):  # Writing to a closed connection resets it.
        while part := await reader.read(65_536):
            parts.append(part)
    return b"".join(parts)
