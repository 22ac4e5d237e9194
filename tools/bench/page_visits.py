"""Time visits to the console's main pages in Chromium, over an emulated network.

A page is *ready* when the frame with its main data is drawn. A placeholder does not count.
"""

import json
from typing import NamedTuple

from playwright.sync_api import BrowserContext
from playwright.sync_api import Page as Tab

TOPIC = "checkout"
TOPIC_PATH = f"/topics/public/default/{TOPIC}"
NETWORK = {"offline": False, "latency": 50, "downloadThroughput": 2.5e6, "uploadThroughput": 2.5e6}
HOVER_MS = 300
SETTLE_MS = 400
"""The time that a loaded page gets for its last requests, which would otherwise slow down the next visit."""


class Page(NamedTuple):
    """`link` selects the link to the page on the one before it in `PAGES`."""

    label: str
    path: str
    main_data: tuple[str, ...]
    link: str = ""


class Visit(NamedTuple):
    """The requests are those that started before the page was ready, and that the cache did not answer."""

    ready_ms: float
    requests: int
    kilobytes: float


PAGES = (
    Page(
        "Overview",
        "/overview",
        ("#totals .kpi", "#attention > *", "#throughput-chart canvas[width]"),
        "#sidebar [data-page=Overview]",
    ),
    Page("Topics", "/topics", ("#topics tbody a",), "#sidebar [data-page=Topics]"),
    Page("DAG", TOPIC_PATH, ("#graph .dag-node",), f"#topics a[href$='/{TOPIC}']"),
    Page("Messages", f"{TOPIC_PATH}/messages", ("#messages tbody td",), ".tabs [href$=messages]"),
    Page(
        "Subscriptions",
        f"{TOPIC_PATH}/subscriptions",
        ("#subscriptions tbody td",),
        ".tabs [href$=subscriptions]",
    ),
)
DJANGO_ADMIN = Page("Django admin", "/manage/scalable/topic/", ("tbody tr a",))

_SELECTORS = json.dumps({page.path: page.main_data for page in (*PAGES, DJANGO_ADMIN)})
WATCH_READINESS = f"""new MutationObserver((_, observer) => {{
  const selectors = {_SELECTORS}[location.pathname];
  if (!selectors?.every((selector) => document.querySelector(selector))) return;
  observer.disconnect();
  requestAnimationFrame(() => (window.readyAt = performance.now()));
}}).observe(document, {{ childList: true, subtree: true, attributeFilter: ["width"] }})"""
IS_LOADED = """path => location.pathname === path && window.readyAt
  && document.getElementById("live")?.dataset.status !== "connecting"
"""
READ_VISIT = """() => {
  const all = ["navigation", "resource"].flatMap((type) => performance.getEntriesByType(type));
  const sent = all.filter((entry) => entry.transferSize > 0 && entry.startTime < readyAt);
  return [readyAt, sent.length, sent.reduce((sum, entry) => sum + entry.transferSize, 0) / 1000];
}"""


def open_tab(context: BrowserContext) -> Tab:
    tab = context.new_page()
    tab.add_init_script(WATCH_READINESS)

    session = context.new_cdp_session(tab)
    session.send("Network.enable")
    session.send("Network.emulateNetworkConditions", NETWORK)
    return tab


def visit(tab: Tab, url: str, page: Page) -> Visit:
    tab.goto("about:blank")
    tab.goto(url + page.path, wait_until="commit")
    return _finish(tab, page)


def click(tab: Tab, page: Page) -> Visit:
    """Follow the link to a page as a user does. The time counts from the click."""
    tab.hover(page.link)
    tab.wait_for_timeout(HOVER_MS)
    tab.mouse.down()
    tab.mouse.up()

    tab.wait_for_url(f"**{page.path}*", wait_until="commit")
    return _finish(tab, page)


def _finish(tab: Tab, page: Page) -> Visit:
    tab.wait_for_function(IS_LOADED, arg=page.path, polling=100)
    tab.wait_for_timeout(SETTLE_MS)
    return Visit(*tab.evaluate(READ_VISIT))
