"""Timeouts and size limits for request headers and bodies."""

import asyncio
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from launch.ports import free_port
from launch.services import web_spec
from launch.tls import Tls
from scalable.management.commands.serve import uvicorn_arguments
from scalable.wire.transport import client_context
from tests.support import plain_http
from tests.support.certificates import LOCAL, Authority
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.slow_requests import (
    WAIT_SECONDS,
    RawRequest,
    client_addresses,
    head,
    send_all_raw,
    send_raw,
)
from tests.support.waiting import wait_until
from tests.support.ws.peers import socket
from tools.sandbox import token

TOPIC = "/admin/v2/scalable/public/default/slow"
PUT = f"PUT {TOPIC}"
HOST = {"Host": "127.0.0.1"}
SHORT = "1"
LONG = "60"
MANY = 50

PROBE = head("GET /livez", **HOST) + b"\r\n"
HEADS = {
    "nothing": RawRequest(b""),
    "half a line": RawRequest(b"GET /li"),
    "half a header": RawRequest(head("GET /livez") + b"Host: 127"),
    "no end": RawRequest(head("GET /livez", **HOST)),
    "headers that drip": RawRequest(head("GET /livez", **HOST), b"X-A: b\r\n"),
    "one header that drips": RawRequest(head("GET /livez", **HOST) + b"X-A: ", b"b"),
    "empty lines that drip": RawRequest(b"\r\n", b"\r\n"),
    "half a handshake": RawRequest(
        head("GET /ws/v2/scalable/topics/public/default", **HOST, Upgrade="websocket")
    ),
}


def with_length(line: str = PUT, **headers: str) -> bytes:
    """Build complete headers that declare a Content-Length."""
    return head(line, **HOST, **headers, Content_Length="400") + b"\r\n"


def in_chunks(**headers: str) -> bytes:
    """Build complete headers that declare a chunked body."""
    return head(PUT, **HOST, **headers, Transfer_Encoding="chunked") + b"\r\n"


def bodies(**headers: str) -> dict[str, RawRequest]:
    """Return requests whose bodies never finish."""
    return {
        "nothing": RawRequest(with_length(**headers)),
        "a part": RawRequest(with_length(**headers) + b"{"),
        "a body that drips": RawRequest(with_length(**headers) + b"{", b" "),
        "no chunk": RawRequest(in_chunks(**headers)),
        "half a chunk": RawRequest(in_chunks(**headers) + b"20\r\n{"),
        "chunks that drip": RawRequest(in_chunks(**headers) + b"1\r\n{\r\n", b"1\r\n \r\n"),
        "a trailer that drips": RawRequest(in_chunks(**headers) + b"2\r\n{}\r\n0\r\nX-A: ", b"b"),
    }


@pytest.mark.nightly
def test_incomplete_headers_time_out(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_HEADER_TIMEOUT_SECONDS=SHORT, SCALABLE_KEEP_ALIVE_SECONDS=SHORT)
    results = asyncio.run(send_all_raw(node, HEADS))
    assert {name: end.response for name, end in results.items()} == dict.fromkeys(HEADS, b"")
    assert min(end.seconds for end in results.values()) >= float(SHORT)
    pipelined = {name: RawRequest(PROBE + raw.sent, raw.dripped) for name, raw in HEADS.items()}
    statuses = {name: end.statuses for name, end in asyncio.run(send_all_raw(node, pipelined)).items()}
    assert statuses == dict.fromkeys(HEADS, (200,))


def test_oversized_headers_are_rejected(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_HEADER_TIMEOUT_SECONDS=LONG, SCALABLE_REQUEST_BODY_SECONDS=LONG)
    much = b"x" * 40_000
    authorized = in_chunks(**node.headers)
    flood = {
        "a line": RawRequest(b"GET /", much),
        "a header": RawRequest(head("GET /livez", **HOST) + b"X-A: ", much),
        "headers": RawRequest(head("GET /livez", **HOST), b"X-A: " + much + b"\r\n"),
        "trailers": RawRequest(authorized + b"2\r\n{}\r\n0\r\n", b"X-A: " + much + b"\r\n"),
    }
    results = asyncio.run(send_all_raw(node, flood))
    assert {name: end.statuses for name, end in results.items()} == dict.fromkeys(flood, (400,))


@pytest.mark.nightly
def test_incomplete_body_times_out(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_REQUEST_BODY_SECONDS=SHORT)
    authenticated = bodies(**node.headers)
    results = asyncio.run(send_all_raw(node, authenticated))
    assert {name: (end.statuses, end.code) for name, end in results.items()} == dict.fromkeys(
        authenticated, ((408,), "body_too_slow")
    )
    assert min(end.seconds for end in results.values()) >= float(SHORT)
    unverified = {
        "session cookie": RawRequest(with_length(Cookie=f"{cookie_name(node)}=who-knows") + b"{"),
        "login form": RawRequest(with_length("POST /login") + b"username=a"),
        "unknown path": RawRequest(with_length("POST /nowhere") + b"{"),
    }
    statuses = {name: end.statuses for name, end in asyncio.run(send_all_raw(node, unverified)).items()}
    assert statuses == dict.fromkeys(unverified, (408,))
    assert is_missing(node)


def is_missing(node: LiveNode) -> bool:
    return (
        plain_http.get(node.url + TOPIC, headers=node.headers, trust_env=False, timeout=25).status_code == 404
    )


def cookie_name(node: LiveNode) -> str:
    return f"scalable_session_{node.url.rpartition(':')[2]}"


@pytest.mark.nightly
def test_unauthenticated_request_is_rejected_before_its_body(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_HEADER_TIMEOUT_SECONDS=SHORT, SCALABLE_REQUEST_BODY_SECONDS=LONG)
    credentials = {
        "nobody": {},
        "an invalid token": {"Authorization": "Bearer a.b.c"},
        "two tokens": {"Authorization": f"Bearer {node.admin_token} {node.admin_token}"},
        "a bad token beside a session": {
            "Authorization": "bearer x",
            "Cookie": f"{cookie_name(node)}=who-knows",
        },
        "another cookie": {"Cookie": "other=1"},
        "another scheme": {"Authorization": "Basic YTpi"},
    }
    raw = {
        f"{name}: {kind}": body
        for name, headers in credentials.items()
        for kind, body in bodies(**headers).items()
    }
    results = asyncio.run(send_all_raw(node, raw))
    assert {name: (end.statuses, end.code) for name, end in results.items()} == dict.fromkeys(
        raw, ((401,), "unauthenticated")
    )


@pytest.mark.nightly
def test_connection_is_reusable_after_401(live_node: LiveNode) -> None:
    with httpx.Client(base_url=live_node.url, trust_env=False, timeout=25) as client:
        for _ in range(2):
            response = client.put(TOPIC, content=b" " * 1_000_000)
            assert (response.status_code, response.json()["code"]) == (401, "unauthenticated")
        assert client.post(f"{TOPIC}/none/such/path/at/all", json={}).status_code == 404
        assert client.put(TOPIC, json={}, headers=live_node.headers).status_code == 204


@pytest.mark.nightly
def test_node_warns_without_bounded_http_protocol(
    processes: ProcessFactory, service_environment: dict[str, str]
) -> None:
    port = free_port()
    spec = web_spec(port=port, environment=service_environment)
    arguments = uvicorn_arguments("scalable.asgi:application", host="127.0.0.1", port=port)
    bare = replace(spec, argv=(sys.executable, "-m", "uvicorn", *arguments))
    warning = "Start the server with --http scalable.api.server.http:BoundedHttp"
    assert warning in processes.run(bare).log.tail()
    assert warning not in processes.node().process.log.tail()


async def steady_body(size_bytes: int, *, bytes_per_second: int) -> AsyncIterator[bytes]:
    """Yield a padded, empty JSON object at a steady rate."""
    yield b"{"
    for _ in range(0, size_bytes, bytes_per_second // 10):
        await asyncio.sleep(0.1)
        yield b" " * (bytes_per_second // 10)
    yield b"}"


@pytest.mark.nightly
def test_slow_but_healthy_requests_do_not_time_out(processes: ProcessFactory) -> None:
    """Covers a steady upload, a wait for an operation, an idle connection and a WebSocket."""
    node = processes.node(
        SCALABLE_HEADER_TIMEOUT_SECONDS=SHORT,
        SCALABLE_REQUEST_BODY_SECONDS=SHORT,
        SCALABLE_OPERATION_WAIT_SECONDS="3",
    )

    async def scenario() -> None:
        async with (
            socket(node, "topics/public/default") as peer,
            httpx.AsyncClient(base_url=node.url, headers=node.headers, timeout=40, trust_env=False) as client,
        ):
            body = steady_body(64_000, bytes_per_second=16_000)
            assert (await client.put(TOPIC, content=body)).status_code == 204
            assert (await client.post(f"{TOPIC}/split/0")).status_code == 202
            await asyncio.sleep(2 * float(SHORT))
            assert (await client.get(TOPIC)).status_code == 200
            async with asyncio.timeout(WAIT_SECONDS):
                await (await peer.connection.ping())

    asyncio.run(scenario())


@pytest.mark.nightly
def test_timed_out_connections_are_closed(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_HEADER_TIMEOUT_SECONDS=SHORT, SCALABLE_REQUEST_BODY_SECONDS=SHORT)
    assert is_missing(node)

    async def scenario() -> None:
        raw = [*HEADS.values(), *bodies(**node.headers).values(), *bodies().values()]
        await asyncio.gather(*(send_raw(node, raw[number % len(raw)]) for number in range(MANY)))

    asyncio.run(scenario())
    wait_until(lambda: not client_addresses(node), what="all connections to close")


@pytest.mark.nightly
def test_timeouts_apply_to_tls_connections(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    authority = Authority(tmp_path, "authority")
    issued = authority.issue("node", *LOCAL)
    limits = {"SCALABLE_HEADER_TIMEOUT_SECONDS": SHORT, "SCALABLE_REQUEST_BODY_SECONDS": SHORT}
    port, tls = free_port(), Tls(issued.cert, issued.key)
    process = processes.run(web_spec(port=port, environment={**service_environment, **limits}, tls=tls))
    node = LiveNode(f"https://127.0.0.1:{port}", process, token("admin"), token("system"))
    raw = {"head": HEADS["headers that drip"], "body": bodies(**node.headers)["a body that drips"]}
    results = asyncio.run(send_all_raw(node, raw, client_context(ca_file=str(authority.file))))
    assert (results["head"].response, results["body"].statuses) == (b"", (408,))
