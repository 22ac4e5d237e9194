"""Watch a topic's segment DAG in a browser while the demo runs."""

import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import httpx
from playwright.sync_api import Page, sync_playwright

from tests.support import plain_http
from tests.support.chromium import ARGUMENTS, CHROMIUM

POLL_INTERVAL_MS = 300
SEGMENT_NODES = ".dag-node[data-segment]"
ORIGINS_SCRIPT = "all => all.map(one => one.dataset.origin)"
SEGMENT_IDS_SCRIPT = "all => all.map(one => Number(one.dataset.segment))"


@dataclass
class DagHistory:
    """Everything that the segment DAG displayed, and whether the page was reloaded."""

    segments: set[int] = field(default_factory=set)
    origins: set[str] = field(default_factory=set)
    reloaded: bool = False

    def sample(self, page: Page) -> None:
        self.segments |= set(page.eval_on_selector_all(SEGMENT_NODES, SEGMENT_IDS_SCRIPT))
        self.origins |= set(page.eval_on_selector_all(".dag-node[data-origin]", ORIGINS_SCRIPT))
        self.reloaded = self.reloaded or not page.evaluate("() => window.untouched === true")


def watch_topic(process: subprocess.Popen[str], *, url: str, path: str, data_directory: Path) -> DagHistory:
    """Log in once the topic exists, and sample its page until the process exits."""
    history = DagHistory()
    if CHROMIUM is None or not _wait_for_topic(process, f"{url}/admin/v2/scalable/{path}", data_directory):
        return history
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        page = browser.new_page(reduced_motion="reduce")
        page.goto(f"{url}/topics/{path}")
        page.fill("[name=username]", "admin")
        page.fill("[name=password]", (data_directory / "admin-password").read_text().strip())
        page.click("#enter")
        page.wait_for_selector(SEGMENT_NODES)
        page.evaluate("() => { window.untouched = true; }")
        while process.poll() is None:
            history.sample(page)
            page.wait_for_timeout(POLL_INTERVAL_MS)
        browser.close()
    return history


def _wait_for_topic(process: subprocess.Popen[str], url: str, data_directory: Path) -> bool:
    """Poll until the topic exists. Return False if the process exits first."""
    while process.poll() is None:
        try:
            token = (data_directory / "admin-token").read_text().strip()
            if plain_http.get(url, headers={"Authorization": f"Bearer {token}"}).is_success:
                return True
        except OSError, httpx.TransportError:
            pass
        try:
            process.wait(POLL_INTERVAL_MS / 1000)
        except subprocess.TimeoutExpired:
            continue
    return False
