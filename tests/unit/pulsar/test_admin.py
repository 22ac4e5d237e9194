"""The admin client's redirects, limits and errors, with canned responses in place of the network."""

import json
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import repeat

import httpx
import pytest

from scalable.domain.errors import PulsarNotConfigured, PulsarRefused, PulsarUnavailable, ScalableError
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


@pytest.mark.parametrize(
    ("answer", "error", "message"),
    [
        (lambda _: response(307, Location="http://owner/"), PulsarUnavailable, "from https to http"),
        (lambda _: response(307, Location="/admin/v2/again"), PulsarUnavailable, "too many redirects"),
        (lambda _: httpx.Response(200, content=repeat(bytes(2**20))), PulsarUnavailable, "exceeds"),
        (lambda _: response(200, "<html>"), PulsarUnavailable, "did not return JSON"),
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


def test_invalid_certificate_is_reported() -> None:
    with pytest.raises(PulsarNotConfigured, match="certificate"):
        PulsarAdmin(PulsarConfig(admin_url="https://first", tls_ca_pem="not PEM"))
