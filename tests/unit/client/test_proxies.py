"""Requests and WebSockets take the same route for the same proxy variables."""

import asyncio
import os

import pytest

from scalable.client import AsyncAdmin, ConnectionLost, ServiceAddress
from scalable.client.connection import open_connection
from scalable.client.proxies import find_proxy
from scalable.wire.frames import PROTOCOL_VERSION, Hello


@pytest.fixture(autouse=True)
def _no_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("url", "no_proxy", "expected"),
    [
        ("https://node.example", "", "http://secure:1"),
        ("http://node.example", "", "http://other:2"),
        ("https://node.example", "fd00::/8, .example", None),
        ("https://node.example", "node.example:443", None),
        ("https://node.example", "node.example:80,ample", "http://secure:1"),
        ("https://[fd00::1]:8080/mq", "fd00::1", None),
        ("https://node.example", "*", None),
        ("https://localhost", "", None),
        ("https://[::1]", "", None),
    ],
)
def test_proxy_depends_on_the_scheme_and_the_host(
    monkeypatch: pytest.MonkeyPatch, url: str, no_proxy: str, expected: str | None
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://secure:1")
    monkeypatch.setenv("ALL_PROXY", "other:2")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    assert find_proxy(url) == expected


@pytest.mark.parametrize(
    ("variable", "no_proxy", "is_proxied"),
    [
        ("HTTP_PROXY", "", True),
        ("ALL_PROXY", "", True),
        ("HTTPS_PROXY", "", False),
        ("HTTP_PROXY", "127.1,fd00::/8", False),
    ],
)
async def test_requests_and_sockets_take_the_same_route(
    monkeypatch: pytest.MonkeyPatch, variable: str, no_proxy: str, is_proxied: bool
) -> None:
    """One server stands in for the node and the proxy. Only a request to a proxy names the node."""
    targets: list[bytes] = []

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        targets.append(head.split()[1])
        writer.write(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        monkeypatch.setenv(variable, f"127.0.0.1:{port}")
        monkeypatch.setenv("NO_PROXY", no_proxy)
        url = f"http://127.1:{port}/mq"  # The SDK does not take this spelling for a loopback address.

        async with AsyncAdmin(url, "token") as admin:
            with pytest.raises(ConnectionLost):
                await admin.get_topic("orders")
        hello = Hello(protocol=PROTOCOL_VERSION, client="python")
        with pytest.raises(Exception, match="502"):
            await open_connection(ServiceAddress(url, "token"), "transactions", None, hello=hello)

    assert [b"127.1" in target for target in targets] == [is_proxied, is_proxied]
