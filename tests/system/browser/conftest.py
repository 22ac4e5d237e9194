"""Fixtures that run Chromium against a live node."""

import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import httpx
import pytest
import pytest_asyncio
from django.contrib.auth import get_user_model
from playwright.async_api import Browser, Page, async_playwright

from tests.support.processes import LiveNode, ProcessFactory

PASSWORD = "a password for one test"
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
ARGUMENTS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--force-color-profile=srgb",
]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests in this directory as browser tests, and skip them if Chromium is missing."""
    for item in items:
        if "tests/system/browser/" not in item.path.as_posix():
            continue
        item.add_marker(pytest.mark.browser)
        item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)  # Share the browser's loop.
        if CHROMIUM is None:
            item.add_marker(pytest.mark.skip(reason="Chromium not found (apt install chromium)"))


@dataclass(frozen=True)
class Console:
    """A browser page and a REST client for the same node."""

    page: Page
    node: LiveNode
    errors: list[str]

    async def open(self, path: str) -> None:
        """Open a dashboard page, logging in if necessary."""
        await self.page.goto(self.node.url + path)
        if "/login" in self.page.url:
            await self.page.fill("[name=username]", "admin")
            await self.page.fill("[name=password]", PASSWORD)
            await self.page.click("button.primary")
            await self.page.wait_for_url(self.node.url + path)

    async def open_topic(self, name: str) -> None:
        """Open a topic's page and wait until its watch is live."""
        await self.open(f"/topics/public/default/{name}")
        await self.page.wait_for_selector("#live.live")

    async def wait_for_segments(self, *ids: int) -> None:
        """Wait until the map shows exactly these segments."""
        expected = sorted(ids)
        await self.page.wait_for_function(
            "ids => JSON.stringify([...document.querySelectorAll('.segment')]"
            ".map(one => Number(one.dataset.segment)).sort((a, b) => a - b)) === JSON.stringify(ids)",
            arg=expected,
        )

    def call(
        self, method: str, path: str, body: object = None, *, role: str = "admin", prefer: str = ""
    ) -> Any:
        """Send a REST request and return the decoded response body."""
        token = self.node.admin_token if role == "admin" else self.node.system_token
        response = httpx.request(
            method,
            f"{self.node.url}/admin/v2/{path}",
            json=body,
            headers={"Authorization": f"Bearer {token}", "Prefer": prefer},
            timeout=40,
        )
        response.raise_for_status()
        return response.json() if response.content else None

    def topic(self, name: str) -> Any:
        """Read a topic's metadata."""
        return self.call("GET", f"scalable/public/default/{name}")


@pytest_asyncio.fixture(loop_scope="session", scope="session")
async def browser() -> AsyncIterator[Browser]:
    """Start one Chromium for the session. Each test gets its own context."""
    async with async_playwright() as playwright:
        running = await playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        yield running
        await running.close()


@pytest.fixture
def administrator(transactional_db: None) -> None:
    get_user_model().objects.create_superuser("admin", password=PASSWORD)


@pytest_asyncio.fixture(loop_scope="session")
async def console(administrator: None, live_node: LiveNode, browser: Browser) -> AsyncIterator[Console]:
    """Open a blank page. Script errors and CSP violations fail the test."""
    page = await browser.new_page(viewport={"width": 1400, "height": 1000})
    page.set_default_timeout(60_000)
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda line: errors.append(line.text) if "Content Security" in line.text else None)
    yield Console(page, live_node, errors)
    for context in browser.contexts:
        await context.close()
    assert errors == []


@pytest.fixture
def working(console: Console, processes: ProcessFactory) -> Console:
    """The `console` fixture with a running Celery worker."""
    processes.worker(concurrency=2)
    return console
