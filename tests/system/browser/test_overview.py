"""The cluster and topic overviews."""

import asyncio
import math
import re
import time

import pytest
from django.db import connection, transaction
from playwright.async_api import expect

from scalable.domain.stats import Levels, Measurement, Rates, SubscriptionLevels, Traffic
from scalable.domain.timelines import LostRange
from scalable.metadata import losses, stats
from scalable.models import Subscription
from scalable.services.diagnosis.runs import diagnose
from scalable.services.stats.collector import collect_stats, record_traffic
from tests.support.console import Console
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow
ORDERS = "scalable/public/default/orders"


def record_history() -> None:
    """Record five minutes in which `billing` falls behind, then measure the real backlog."""
    billing = Subscription.objects.get(name="billing")
    now_ms = round(time.time() * 1000)
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '5 minutes'")
        for step in (*range(1, 10), *range(20, 30)):  # The server is off in between.
            at_ms, count = (
                now_ms - (30 - step) * 10_000,
                round(90_000 + 1_500 * step + 9_000 * math.sin(step / 2)),
            )
            record_traffic(
                traffic={billing.topic_id: Traffic(count, count * 400, count * 2, count * 800)}, at_ms=at_ms
            )
            stats.record_run(at_ms)
            progress = {billing.pk: SubscriptionLevels(step**2, step * 10_000, {})}
            stats.store_measurements(
                {billing.topic_id: Measurement(Rates(), Levels(step**2, step * 400, 1), progress)},
                at_ms=at_ms,
            )
    collect_stats()
    diagnose()
    connection.close()


@pytest.mark.nightly
async def test_chart_history_and_find_lagging_subscription(console: Console) -> None:
    page = console.page
    for path in (ORDERS, f"{ORDERS}/subscriptions/billing", "scalable/public/default/carts"):
        console.call("PUT", path)
    console.call("POST", f"{ORDERS}/messages", [{"value": "order"}] * 900)
    console.call("PUT", f"{ORDERS}/subscriptions/audit?initialPosition=latest")
    await asyncio.to_thread(record_history)

    await console.open("/overview")
    await expect(page.locator("#slowest tbody a")).to_have_text(["billing", "audit"])
    await expect(page.get_by_role("img", name="Backlog. Total: 900")).to_be_visible()
    await page.get_by_role("button", name="Bytes").click()
    await expect(page.get_by_role("img", name=re.compile("Throughput. In: .*B.s"))).to_be_visible()
    trend = page.locator(".kpi", has_text="Backlog").locator(".sparkline path").last
    await expect(trend).to_have_attribute("d", re.compile("M.*M"))
    await console.screenshot("overview")
    await console.check_accessibility()

    await console.open("/applications?view=subscriptions&lagging=true")
    await expect(page.locator("#subscriptions tbody tr")).to_have_text([re.compile("billing.*Lagging.*900")])
    await console.check_accessibility()
    await expect(page.get_by_role("columnheader", name="Suggested")).to_be_visible()
    await expect(page.locator("main")).to_contain_text("catch up in 5 minutes, at 80% load")
    await page.keyboard.press("Control+k")
    await page.keyboard.insert_text("billing of public/default/orders")
    await page.keyboard.press("Enter")
    await expect(
        page.get_by_role("img", name=re.compile("Lag: .* min.*Suggested: 1. Consumers: 0"))
    ).to_be_visible()
    await console.screenshot("topic-subscriptions")

    await console.open("/topics?sort=-lag")
    await expect(page.locator("tbody tr")).to_have_text(
        [re.compile("orders.*900.* min"), re.compile("carts")]
    )
    await console.screenshot("topics-by-lag")
    await console.open_topic("orders")
    await expect(page.locator("#diagnosis")).to_contain_text("900 unacknowledged messages and no consumers")
    await expect(page.get_by_role("img", name="Backlog. audit: 0. billing: 900")).to_be_in_viewport(ratio=1)
    await expect(page.locator(".dag-node")).to_be_in_viewport()
    await console.screenshot("topic-overview")
    await console.check_accessibility()


@pytest.mark.nightly
async def test_lost_messages_are_shown_until_acknowledged(console: Console) -> None:
    page = console.page
    console.call("PUT", ORDERS)
    await run_sync(losses.write, console.topic("orders")["incarnation"], 1, [LostRange(0, 100, 119)])
    await run_sync(diagnose)
    await console.open_topic("orders")
    await expect(page.locator("#diagnosis")).to_contain_text("at least 0:100 to 0:119")
    line = await page.locator("#diagnosis").bounding_box()
    assert line is not None
    assert line["height"] <= 56
    await page.locator("#diagnosis summary").click()
    await console.screenshot("lost-messages")
    await page.get_by_role("button", name="Acknowledge…").click()
    await page.get_by_role("dialog").get_by_role("button", name="Acknowledge", exact=True).click()
    await expect(page.get_by_text("Acknowledged the loss.")).to_be_visible()
    await run_sync(diagnose)
    assert console.call("GET", "scalable-problems?kind=loss")["problems"] == []


@pytest.mark.nightly
async def test_banner_explains_blocked_split_and_fixes_it(console: Console) -> None:
    page, banner = console.page, console.page.locator("#diagnosis")
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    policy = {"enabled": False, "maxSegments": 1, "splitMsgRateInThreshold": 10_000}
    console.call("PUT", ORDERS)
    console.call("POST", f"{ORDERS}/autoScalePolicy", policy)
    await console.open_topic("orders")
    await expect(banner).to_contain_text("This topic has no messages.")
    console.call("POST", f"{ORDERS}/messages", [{"key": key, "value": "order"} for key in "aab" * 10])
    load = {
        "topic": "topic://public/default/orders",
        "incarnation": console.topic("orders")["incarnation"],
        "segmentId": 0,
        "msgRateIn": 13_400,
        **dict.fromkeys(("bytesRateIn", "msgRateOut", "bytesRateOut"), 0),
    }
    report = {"reporter": "test", "watermarkMs": round(time.time() * 1000), "loads": [load]}
    console.call("POST", "scalable-load/reports", report, role="system")
    batch = {"reporter": "r", "query": "rates", "queryId": "q", "batchId": 0, "durationMs": 420}
    console.call(
        "POST", "scalable-load/progress", batch | {"watermarkMs": report["watermarkMs"]}, role="system"
    )

    async def rediagnose() -> None:
        await expect(page.locator("dialog[open]")).to_have_count(0)
        await run_sync(diagnose)
        await console.refresh()

    await rediagnose()
    await expect(banner).to_contain_text(
        "autoscaling is off. It receives 13,400 messages per second, and the split threshold is 10,000."
    )
    await expect(banner).to_contain_text("The key a has 67% of the segment's recent messages.")
    await banner.locator("summary").click()
    await console.screenshot("hot-key-banner")
    await banner.get_by_role("button", name="Turn on autoscaling").click()
    await page.locator("dialog [type=submit]").click()
    await rediagnose()
    await expect(banner).to_contain_text("reached its segment limit.")
    await banner.get_by_role("button", name="Raise limit").click()
    await page.get_by_label("Maximum segments").fill("4")
    await page.keyboard.press("Enter")
    await rediagnose()
    await expect(banner).not_to_contain_text("overloaded")
    assert console.call("GET", f"{ORDERS}/autoScalePolicy") == policy | {"enabled": True, "maxSegments": 4}
    assert not any(url.endswith(f"{ORDERS}/stats") for url in requests)

    # The node reports throughput itself, so this needs no worker.
    async with asyncio.timeout(60):
        while not any(
            point["msgRateIn"] == 3 for point in console.call("GET", f"{ORDERS}/stats/history")["points"]
        ):
            await page.wait_for_timeout(500)
