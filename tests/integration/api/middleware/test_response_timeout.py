"""Clients that do not read their responses hold no database connections and time out."""

import socket
import struct
from collections.abc import Sequence
from urllib.parse import urlsplit

import httpx
import pytest

from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.slow_requests import client_addresses, head
from tests.support.waiting import wait_until

TOPIC = "/admin/v2/scalable/public/default/large"
SEGMENTS = 6_000
"""Makes each response larger than 1 MB, so that a few of them fill the kernel's buffers."""
WAIT_SECONDS = 60
SHORT, LONG = "1", "600"


def connect(node: LiveNode) -> socket.socket:
    """Connect with a small receive buffer."""
    address = urlsplit(node.url)
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    sock.settimeout(WAIT_SECONDS)
    sock.connect((address.hostname, address.port))
    return sock


def get(path: str, **headers: str) -> bytes:
    return head(f"GET {path}", Host="127.0.0.1", **headers) + b"\r\n"


def probe_pool(node: LiveNode) -> Sequence[int]:
    """Send more requests than the pool has connections, and return their statuses."""
    with httpx.Client(
        base_url=node.url, headers=node.headers, timeout=WAIT_SECONDS, trust_env=False
    ) as client:
        return [client.get("/admin/v2/tenants").status_code for _ in range(4)]


def make_large(node: LiveNode) -> None:
    with httpx.Client(
        base_url=node.url, headers=node.headers, timeout=WAIT_SECONDS, trust_env=False
    ) as client:
        policy = "/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy"
        assert client.post(policy, json={"maxSegments": SEGMENTS}).status_code == 204
        assert client.put(TOPIC, params={"numInitialSegments": SEGMENTS}).status_code == 204


@pytest.mark.nightly
@pytest.mark.parametrize("requests", [1, 2, 5])
def test_disconnecting_clients_leak_no_database_connections(processes: ProcessFactory, requests: int) -> None:
    """Each request looks up an unknown session in the database and disconnects mid-response."""
    node = processes.node(SCALABLE_REQUEST_CONNECTIONS="2", SCALABLE_EXECUTOR_THREADS="1")
    name = f"scalable_session_{urlsplit(node.url).port}"
    payload = get("/admin/v2/tenants", Cookie=f"{name}=abcdefghijklmnopqrstuvwxyz012345") * requests
    for number in range(40):
        sock = connect(node)
        sock.sendall(payload)
        if number % 2:
            sock.recv(1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.close()
    assert probe_pool(node) == [200] * 4


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("requests", [2, 6])
def test_slow_reader_holds_no_database_connection(processes: ProcessFactory, requests: int) -> None:
    node = processes.node(
        SCALABLE_REQUEST_CONNECTIONS="2",
        SCALABLE_EXECUTOR_THREADS="1",
        SCALABLE_RESPONSE_TIMEOUT_SECONDS=LONG,
    )
    make_large(node)
    socks = [connect(node) for _ in range(4)]
    for sock in socks:
        sock.sendall(get(TOPIC, **node.headers) * requests)
        assert sock.recv(1) == b"H"
    assert probe_pool(node) == [200] * 4
    for sock in socks:
        sock.close()


@pytest.mark.nightly
@pytest.mark.slow
def test_slow_reader_is_disconnected(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_RESPONSE_TIMEOUT_SECONDS=SHORT)
    make_large(node)
    with connect(node) as sock:
        sock.sendall(get(TOPIC, **node.headers) * 6)
        assert sock.recv(1) == b"H"
        assert sock.getsockname() in client_addresses(node)
        wait_until(lambda: sock.getsockname() not in client_addresses(node), what="the connection to close")
