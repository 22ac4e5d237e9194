"""The HTTP handler responds exactly as Django's handler does."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import httpx
import psycopg
import pytest
from django.core.handlers.asgi import ASGIHandler
from pytest_django import Settings

from scalable.api.core.handler import HttpHandler
from scalable.db import prepared
from scalable.node import executor
from scalable.services.access.authorization import mint_token
from scalable.utils import log_context
from tests.support.rest.client import NAMESPACE
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.django_db(transaction=True)


def connect(application: Any, role: str = "admin") -> httpx.AsyncClient:
    headers = {"Authorization": f"Bearer {mint_token(role=role)}"} if role else {}
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(application), base_url="http://localhost", headers=headers
    )


@pytest.mark.parametrize(
    ("role", "path", "headers", "status"),
    [
        ("admin", NAMESPACE, {}, 200),
        ("admin", NAMESPACE, {"Host": "evil.example"}, 400),
        ("", NAMESPACE, {}, 401),
        ("guest", NAMESPACE, {}, 403),
        ("admin", "/admin/v2/unknown", {}, 404),
        ("", NAMESPACE, {"Authorization": "bearer"}, 401),
    ],
)
async def test_response_matches_django(role: str, path: str, headers: dict[str, str], status: int) -> None:
    async with connect(HttpHandler(), role) as pooled, connect(ASGIHandler(), role) as standard:
        actual = await pooled.get(path, headers=headers)
        assert not log_context.current().actor
        expected = await standard.get(path, headers=headers)
    assert (actual.status_code, actual.headers, actual.content) == (
        status,
        expected.headers,
        expected.content,
    )


@pytest.mark.parametrize(
    ("role", "method", "path", "status"),
    [
        ("", "GET", "/livez", 200),
        ("", "HEAD", "/readyz", 503),  # The test has not started the node.
        ("admin", "GET", "/metrics", 200),
        ("", "GET", "/metrics", 401),
        ("admin", "POST", "/metrics", 400),
        ("admin", "GET", "/metrics/", 400),
        ("admin", "GET", f"/livez/%2E%2E{NAMESPACE}", 400),
        ("", "GET", "/login", 400),
    ],
)
async def test_only_probes_and_metrics_accept_any_host(
    role: str, method: str, path: str, status: int, settings: Settings
) -> None:
    settings.SECURE_SSL_REDIRECT = True
    async with connect(HttpHandler(), role) as client:
        for host in ("10.1.2.3:8080", "[fd00::1]", "pod_name.example"):
            assert (await client.request(method, path, headers={"Host": host})).status_code == status


async def test_error_page_renders_without_a_session() -> None:
    async with connect(HttpHandler()) as client:
        response = await client.get("/admin/v2/unknown", headers={"Accept": "text/html"})
    assert (response.status_code, response.headers["Vary"]) == (404, "origin")


async def test_slow_body_holds_no_thread(settings: Settings) -> None:
    settings.SCALABLE_REQUEST_CONNECTIONS = 1
    reading, release = asyncio.Event(), asyncio.Event()

    async def slow_body() -> AsyncIterator[bytes]:
        reading.set()
        await release.wait()
        yield b"{}"

    async with connect(HttpHandler()) as client:
        slow = asyncio.create_task(client.put(f"{NAMESPACE}/orders", content=slow_body()))
        await reading.wait()
        assert (await client.get(NAMESPACE)).status_code == 200
        release.set()
        assert (await slow).status_code == 204


async def test_get_and_stats_take_one_round_trip_even_after_a_lost_connection(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a slow machine, these timers would add round trips.
    settings.SCALABLE_ACCESS_RESYNC_SECONDS = 3_600
    monkeypatch.setattr(executor, "HEALTH_CHECK_IDLE_SECONDS", 3_600)
    execute, pids = psycopg.Cursor.execute, []

    def record(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        pids.append(cursor.connection.info.backend_pid)
        return execute(cursor, *args, **kwargs)

    async with connect(HttpHandler()) as client:
        topic = f"{NAMESPACE}/orders"
        await client.put(f"{topic}?numInitialSegments=4")
        for kind in ("STREAM", "QUEUE", "CHECKPOINT"):
            (await client.put(f"{topic}/subscriptions/{kind}?type={kind}")).raise_for_status()
        await client.get(topic)
        monkeypatch.setattr(psycopg.Cursor, "execute", record)  # This also sees the pool's checks.
        for path in (topic, f"{topic}/stats"):
            pids.clear()
            assert (await client.get(path)).status_code == 200
            assert len(pids) == 1
        await run_sync(prepared.execute, "SELECT pg_terminate_backend(%s, 60000)", pids[:1])
        assert (await client.get(topic)).status_code == 200
