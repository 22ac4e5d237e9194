"""What the main pages request, and what is loaded ahead of a click. `./run bench console` has the times."""

import asyncio
from collections import Counter

import pytest
from playwright.async_api import Page, expect

from tests.support.console import Console
from tests.support.growth import make_old_topic
from tests.support.ws.peers import run_sync
from tools.bench.page_visits import PAGES, TOPIC, TOPIC_PATH

MAX_API_REQUESTS = {"Overview": 10, "Topics": 5, "DAG": 20, "Messages": 9, "Subscriptions": 13}
MAX_FILES = 13
MAX_KILOBYTES = 560
OBSERVE = """
// Without long timers, no poll repeats and no wait gives up, however slow the machine is.
const { setTimeout: start, fetch: send } = window;
window.setTimeout = (callback, ms, ...rest) => (ms >= 1000 ? 0 : start(callback, ms, ...rest));

window.sent = [];
window.fetch = (url, options) => {
  const request = { url, isEarly: document.readyState === "loading" };
  sent.push(request);
  return send(url, options).then((response) => (request.response = response));
};
"""
ALL_READ = "() => sent.every(({response}) => response?.bodyUsed)"
RESOURCES = """() => ["navigation", "resource"].flatMap((type) => performance.getEntriesByType(type))
  .map(({initiatorType, transferSize}) => [initiatorType, transferSize])"""


@pytest.fixture
def topic(console: Console) -> None:
    path = f"scalable/public/default/{TOPIC}"
    console.call("PUT", path)
    console.call("PUT", f"{path}/subscriptions/billing")
    console.call("POST", f"{path}/messages", [{"key": "customer", "value": "first"}])


async def test_main_pages_limit_their_requests_and_bytes(console: Console, topic: None) -> None:
    page = console.page
    await page.add_init_script(OBSERVE)
    session = await page.context.new_cdp_session(page)

    for main_page in PAGES:
        await session.send("Network.clearBrowserCache")
        await console.open(main_page.path)
        for selector in (*main_page.main_data, "#live[data-status=live]", "#health b"):
            await page.wait_for_selector(selector, state="attached")
        # This fails if the page has asked for other data than its first script.
        await page.wait_for_function(ALL_READ)

        sent = await page.evaluate("() => sent.map(({url, isEarly}) => [url, isEarly])")
        counts = Counter(url for url, _ in sent)
        assert [url for url, count in counts.items() if count > 1] == []
        assert any(is_early for _, is_early in sent), main_page.label
        assert len(sent) <= MAX_API_REQUESTS[main_page.label], sent

        resources = await page.evaluate(RESOURCES)
        assert sum(kind != "fetch" for kind, _ in resources) <= MAX_FILES, resources
        assert sum(size for _, size in resources) <= MAX_KILOBYTES * 1000, resources


async def load_ahead(page: Page, selector: str) -> None:
    """Point at a link until the browser has fetched its page."""
    fetched = asyncio.Event()
    session = await page.context.new_cdp_session(page)
    session.on("Preload.prefetchStatusUpdated", lambda event: event["status"] == "Ready" and fetched.set())
    await session.send("Preload.enable")

    await page.hover(selector)
    await asyncio.wait_for(fetched.wait(), 60)


async def test_page_that_was_loaded_ahead_has_no_data_and_ends_with_the_login(
    console: Console, topic: None
) -> None:
    page = console.page
    await page.add_init_script(OBSERVE)
    await console.open(f"{TOPIC_PATH}/connect")
    events = console.call("GET", "audit")

    await load_ahead(page, ".tabs [href$=messages]")
    assert console.call("GET", "audit") == events
    console.call("POST", f"scalable/public/default/{TOPIC}/messages", [{"value": "meanwhile"}])
    await page.click(".tabs [href$=messages]")
    await expect(page.locator("#messages")).to_contain_text("meanwhile")
    delivery = await page.evaluate("() => performance.getEntriesByType('navigation')[0].deliveryType")
    assert delivery == "navigational-prefetch"

    await page.go_back()
    await expect(page.locator(".tabs [aria-current]")).to_have_text("Connect")

    # A topic's page would leave by itself, because the logout ends its watch.
    await console.open("/topics")
    await page.wait_for_selector("#health b", state="attached")
    await page.wait_for_function(ALL_READ)
    await load_ahead(page, "#sidebar [data-page=Overview]")
    await page.evaluate("""() => {
      const form = document.querySelector("form.account");
      return fetch(form.action, { method: "POST", body: new FormData(form) }).then(() => null);
    }""")
    async with page.expect_event("framenavigated") as navigation:
        await page.click("#sidebar [data-page=Overview]")
    assert (await navigation.value).url.endswith("/login?next=/overview")


@pytest.mark.nightly
async def test_large_layout_arrives_compressed(console: Console) -> None:
    frames = []

    def record(frame: str | bytes) -> None:
        frames.append(frame)

    console.page.on("websocket", lambda socket: socket.on("framereceived", record))
    await run_sync(lambda: make_old_topic(TOPIC, segments=300))

    await console.open_topic(TOPIC, "?view=table")

    await expect(console.page.locator("#segments .pager")).to_contain_text("of 30")
    assert isinstance(frames[1], bytes)
    assert len(frames[1]) < 15_000
