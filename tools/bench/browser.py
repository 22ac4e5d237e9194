"""Open the console in Chromium."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, BrowserContext, sync_playwright

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
BELOW = "selector => Math.round(document.querySelector(selector).getBoundingClientRect().bottom) + 12"
DRAWN = "() => new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))"
PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")


@contextmanager
def open_browser() -> Iterator[Browser]:
    chromium = next(filter(None, map(shutil.which, PROGRAMS)), None)
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"]) as browser,
    ):
        yield browser


def log_in(context: BrowserContext, url: str, username: str, password: str) -> None:
    with context.new_page() as page:
        page.goto(f"{url}/login")
        page.fill("[name=username]", username)
        page.fill("[name=password]", password)
        page.click("#enter")
        page.wait_for_selector("#live", state="attached")


@contextmanager
def open_console(url: str, username: str, password: str) -> Iterator[BrowserContext]:
    """Yield a browser context that is logged in and has no open page."""
    with open_browser() as browser:
        context = browser.new_context(viewport={"width": 1440, "height": 1160})
        log_in(context, url, username, password)
        yield context
