"""Fixtures that run Chromium against a live node."""

import socket
from collections.abc import AsyncIterator, Iterator
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Request, Response, async_playwright, expect

from launch.processes.process import ManagedProcess
from tests.support.chromium import ARGUMENTS, CHROMIUM, NO_CHROMIUM
from tests.support.console import DESKTOP, PASSWORD, Console
from tests.support.form_trials import Trials
from tests.support.heartbeats import Repeat
from tests.support.processes import LiveNode

TIMEOUT_MS = 60_000


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests in this directory as browser tests, and skip them if Chromium is missing."""
    for item in items:
        if "tests/system/browser/" not in item.path.as_posix():
            continue
        item.add_marker(pytest.mark.browser)
        item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)  # Share the browser's loop.
        if CHROMIUM is None:
            item.add_marker(pytest.mark.skip(reason=NO_CHROMIUM))


@pytest_asyncio.fixture(loop_scope="session", scope="session")
async def browser() -> AsyncIterator[Browser]:
    """Start one Chromium for the session. Each test gets its own context."""
    async with async_playwright() as playwright:
        running = await playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        yield running
        await running.close()


def _collect_errors(page: Page) -> list[str]:
    errors: list[str] = []

    def check_request(request: Request) -> None:
        if urlsplit(request.url).hostname not in {None, "127.0.0.1", "localhost"}:
            errors.append(f"External request: {request.url}")

    def check_response(response: Response) -> None:
        if response.status == 404 and response.url.endswith((".js", ".css", ".svg", ".woff2")):
            errors.append(f"Missing asset: {response.url}")

    page.on("pageerror", lambda error: errors.append(error.stack or error.message))
    page.on("console", lambda line: errors.append(line.text) if "Content Security" in line.text else None)
    page.on("request", check_request)
    page.on("response", check_response)
    return errors


@pytest_asyncio.fixture(loop_scope="session")
async def console(transactional_db: None, live_node: LiveNode, browser: Browser) -> AsyncIterator[Console]:
    """Open a blank page as a superuser. Script errors, CSP violations and missing assets fail the test."""
    page = await browser.new_page(viewport=DESKTOP, reduced_motion="reduce")
    page.set_default_timeout(TIMEOUT_MS)
    expect.set_options(timeout=TIMEOUT_MS)
    errors = _collect_errors(page)
    opened = Console(page, live_node, errors)
    await opened.log_in("admin", superuser=True)
    yield opened
    for context in browser.contexts:
        await context.close()
    assert errors == []


@pytest_asyncio.fixture(loop_scope="session")
async def repeat(console: Console) -> AsyncIterator[Repeat]:
    """Keep a simulated process alive for the rest of the test."""
    repeating = Repeat()
    yield repeating
    await repeating.stop()


@pytest_asyncio.fixture(loop_scope="session")
async def trials(console: Console, browser: Browser) -> AsyncIterator[Trials]:
    """Two tabs of one superuser. The faults of the forms that they have tried fail the test."""
    context = await browser.new_context(viewport=DESKTOP, reduced_motion="reduce")
    context.set_default_timeout(TIMEOUT_MS)
    context.on("weberror", lambda failure: console.errors.append(str(failure.error.stack)))
    tabs = [Console(await context.new_page(), console.node, console.errors) for _ in range(2)]
    await tabs[0].log_in("root", superuser=True, password=PASSWORD)

    running = Trials(*tabs)
    yield running
    if running.faults:
        pytest.fail("\n".join(running.faults), pytrace=False)


@pytest.fixture
def closed_url() -> Iterator[str]:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{closed.getsockname()[1]}"


@pytest.fixture
def working(console: Console, celery_worker_process: ManagedProcess) -> Console:
    """The `console` fixture with a running Celery worker."""
    return console
