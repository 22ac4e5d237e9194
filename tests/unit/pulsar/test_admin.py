"""The admin client's redirects, limits and errors, with canned responses in place of the network."""

import json
import socket
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from itertools import repeat

import httpx
import pytest

from scalable.domain.errors import PulsarNotConfigured, PulsarRefused, PulsarUnavailable, ScalableError
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig

TOKEN = "a-secret-token"


@pytest.fixture(scope="module")
def admin() -> Iterator[PulsarAdmin]:
    with PulsarAdmin(PulsarConfig(admin_url="https://first", token=TOKEN), timeout_seconds=300) as client:
        yield client


def respond(monkeypatch: pytest.MonkeyPatch, handler: Callable[[httpx.Request], httpx.Response]) -> None:
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", staticmethod(handler))


def response(status: int, body: str = "", **headers: str) -> httpx.Response:
    return httpx.Response(status, headers=headers, content=iter([body.encode()]))


def test_redirect_keeps_token_and_body(admin: PulsarAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    def broker(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/admin/v2/brokers":
            return response(200, '["first:8080", "owner:8080"]')
        if request.url.host == "first":
            return response(307, Location="https://owner/admin/v2/x")
        seen = [request.method, request.headers["Authorization"], request.content.decode()]
        return response(200, json.dumps(seen))

    respond(monkeypatch, broker)
    assert admin.request("POST", "x", json=0).json() == ["POST", f"Bearer {TOKEN}", "0"]


@pytest.mark.parametrize(
    ("location", "is_followed"),
    [
        ("https://broker-1.pulsar.example/admin/v2/x", True),
        ("https://broker-1.pulsar.example/admin/v2/../../internal", False),
        ("https://pulsar.example.evil.example/admin/v2/x", False),
        ("https://first:9000/admin/v2/x", False),
        ("https://first/internal", False),
    ],
)
def test_token_follows_redirects_only_to_the_admin_api_of_known_brokers(
    monkeypatch: pytest.MonkeyPatch, location: str, is_followed: bool
) -> None:
    def cluster(request: httpx.Request) -> httpx.Response:
        if request.url == "https://first/admin/v2/brokers":
            return response(401)
        return (
            response(307, Location=location) if request.url == "https://first/admin/v2/x" else response(204)
        )

    respond(monkeypatch, cluster)
    config = PulsarConfig(admin_url="https://first", token=TOKEN, broker_hosts=(".pulsar.example",))
    outcome = nullcontext() if is_followed else pytest.raises(PulsarUnavailable, match="redirected to")
    with PulsarAdmin(config, timeout_seconds=300) as client, outcome:
        client.get("x")


@pytest.mark.parametrize(("port", "is_followed"), [(8081, True), (8080, False), (9000, False)])
def test_token_follows_a_plain_redirect_only_to_the_port_of_that_broker(
    monkeypatch: pytest.MonkeyPatch, port: int, is_followed: bool
) -> None:
    reached = []

    def cluster(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/admin/v2/brokers":
            return response(200, '["first:8080", "owner:8081"]')
        if request.url.host == "first":
            return response(307, Location=f"http://owner:{port}/admin/v2/x")
        reached.append(request.url.port)
        return response(204)

    respond(monkeypatch, cluster)
    with PulsarAdmin(PulsarConfig(admin_url="http://first:8080")) as client, suppress(PulsarUnavailable):
        client.get("x")
    assert reached == [port] * is_followed


@pytest.mark.parametrize(
    ("answer", "error", "message"),
    [
        (lambda _: response(307, Location="http://owner/"), PulsarUnavailable, "from https to http"),
        (lambda _: response(307, Location="/admin/v2/again"), PulsarUnavailable, "too many redirects"),
        (lambda _: httpx.Response(200, content=repeat(bytes(2**20))), PulsarUnavailable, "exceeds"),
        (lambda _: response(200, "<html>"), PulsarUnavailable, "did not return JSON"),
        (lambda _: response(200, "[" * 100_000), PulsarUnavailable, "did not return JSON"),
        (lambda _: response(500, "[" * 100_000), PulsarUnavailable, "status 500"),
        (lambda _: response(503, "<html>"), PulsarUnavailable, "status 503"),
        (lambda _: response(401, json.dumps({"reason": f"Expired {TOKEN}"})), PulsarRefused, "401: Expired"),
    ],
)
def test_bad_response_raises_a_named_error(
    admin: PulsarAdmin,
    monkeypatch: pytest.MonkeyPatch,
    answer: Callable[[httpx.Request], httpx.Response],
    error: type[ScalableError],
    message: str,
) -> None:
    respond(monkeypatch, answer)
    with pytest.raises(error, match=message) as raised:
        admin.get("x")
    assert TOKEN not in str(raised.value.to_json())


def test_many_small_values_are_refused_before_they_take_memory(
    admin: PulsarAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = b"[" + b"[]," * 10_000_000 + b"[]]"
    respond(monkeypatch, lambda _: httpx.Response(200, content=iter([body])))

    tracemalloc.start()
    try:
        with pytest.raises(PulsarUnavailable, match="values"):
            scalable_topics.list_tenants(admin)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 3 * len(body)


@pytest.mark.parametrize("has_deadline", [False, True])
@pytest.mark.parametrize(
    ("start", "drop"),
    [(b"HTTP/1.1 200 OK\r\nServer: ", b"x"), (b"HTTP/1.1 200 OK\r\n\r\n", b" " * 1_000)],
    ids=["headers", "body"],
)
def test_response_that_trickles_is_given_up(start: bytes, drop: bytes, has_deadline: bool) -> None:
    def trickle() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.sendall(start)
            for _ in range(1_000):
                connection.sendall(drop)
                time.sleep(0.01)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=trickle, daemon=True).start()
        config = PulsarConfig(admin_url=f"http://127.0.0.1:{listener.getsockname()[1]}")
        started_at = time.monotonic()
        deadline = started_at + 0.3 if has_deadline else None

        client = PulsarAdmin(config, timeout_seconds=0.2, deadline=deadline)
        with client, pytest.raises(PulsarUnavailable, match="timed out"):
            client.request("GET", "x", extra_seconds=60 if has_deadline else 0.1)

    assert time.monotonic() - started_at < 5


def test_invalid_certificate_is_reported() -> None:
    with pytest.raises(PulsarNotConfigured, match="certificate"):
        PulsarAdmin(PulsarConfig(admin_url="https://first", tls_ca_pem="not PEM"))
