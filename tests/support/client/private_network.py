"""Nodes that reach each other, but whose advertised URLs do not work in the test's process."""

import asyncio
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any, Literal

import pytest

from tests.support.client.proxy import TcpProxy

PRIVATE_HOST = "localhost"
"""The nodes advertise this name. The test reaches them by their IP address."""

Fault = Literal["unresolved", "refused", "dropped"]


@contextmanager
def hide_private_host(fault: Fault) -> Iterator[None]:
    """Give this process another view of the DNS, in which `PRIVATE_HOST` leads nowhere."""
    resolve = socket.getaddrinfo

    def resolve_outside(host: Any, port: Any, *arguments: Any, **options: Any) -> Any:
        if host == PRIVATE_HOST:
            if fault == "unresolved":
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            host, port = dead_end.getsockname()
        return resolve(host, port, *arguments, **options)

    with socket.socket() as dead_end, socket.socket() as filler, pytest.MonkeyPatch.context() as patch:
        dead_end.bind(("127.0.0.1", 0))
        if fault == "dropped":  # The kernel drops the packets of new connections while the backlog is full.
            dead_end.listen(0)
            filler.connect(dead_end.getsockname())

        patch.setattr(socket, "getaddrinfo", resolve_outside)
        yield


class PrivateLink(TcpProxy):
    """The way to a node from the other nodes. It overhears the forwarded identities."""

    def __init__(self) -> None:
        super().__init__()
        self.identities: list[str] = []

    @property
    def private_url(self) -> str:
        return self.url.replace("127.0.0.1", PRIVATE_HOST)

    def on_data(self, data: bytes, *, from_node: bool) -> None:
        self.identities += re.findall(r"X-Scalable-Forwarded: (\S+:\S+)", data.decode("latin-1"))


class LoadBalancer(TcpProxy):
    """Sends each connection to the next node."""

    def __init__(self, *urls: str) -> None:
        super().__init__()
        self._urls = cycle(urls)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.target_url = next(self._urls)
        await super()._accept(reader, writer)
