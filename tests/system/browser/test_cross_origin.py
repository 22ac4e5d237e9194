"""The topology watch example and the REST API, used by a page on another origin."""

import asyncio
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.async_api import Browser, Page

from scalable.client import AsyncAdmin
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, ProcessFactory

PUBLISH = """([url, token, credentials]) => fetch(`${url}/admin/v2/scalable/public/default/orders/messages`, {
    method: "POST",
    credentials,
    headers: {"Authorization": `Bearer ${token}`, "Content-Type": "application/json", "Idempotency-Key": "a"},
    body: JSON.stringify({value: "hello"}),
}).then(response => [response.status, response.headers.has("X-Request-Id")], () => "blocked")"""


@pytest.fixture
def port() -> Iterator[int]:
    """The port of a static server for the example."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(ROOT / "examples/topology_watch"))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


async def watch(page: Page, origin: str, node: LiveNode) -> None:
    await page.goto(origin)
    await page.get_by_label("Server").fill(node.url)
    await page.get_by_label("Token").fill(node.admin_token)
    await page.get_by_role("button").click()


@pytest.mark.slow
async def test_only_configured_origin_has_access(
    browser: Browser, processes: ProcessFactory, port: int
) -> None:
    origin = f"http://localhost:{port}"
    node = await asyncio.to_thread(processes.node, SCALABLE_CORS_ORIGINS=origin)
    await asyncio.to_thread(processes.worker, concurrency=1)
    async with AsyncAdmin(node.url, node.admin_token) as admin, await browser.new_page() as page:
        page.set_default_timeout(60_000)
        await admin.create_topic("orders")
        await watch(page, origin, node)
        await page.get_by_text("Segment 0: 0000-ffff ACTIVE").wait_for()
        await admin.split("orders", 0)
        await page.get_by_text("Segment 0: 0000-ffff SEALED").wait_for()
        await page.get_by_text("Segment 2: 8000-ffff ACTIVE").wait_for()
        assert await page.evaluate(PUBLISH, [node.url, node.admin_token, "omit"]) == [200, True]
        assert await page.evaluate(PUBLISH, [node.url, "forged", "omit"]) == [401, True]
        assert await page.evaluate(PUBLISH, [node.url, node.admin_token, "include"]) == "blocked"

        await watch(page, f"http://127.0.0.1:{port}", node)
        await page.get_by_text("SCALABLE_CORS_ORIGINS").wait_for()
        assert await page.evaluate(PUBLISH, [node.url, node.admin_token, "omit"]) == "blocked"
