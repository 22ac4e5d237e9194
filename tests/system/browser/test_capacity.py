"""A platform's owner finds what runs out, who uses what, and which topics are unused."""

import csv
from datetime import date

import pytest
from msgspec import structs
from playwright.async_api import Locator, Page, expect

from scalable.domain.reports.capacity import ConsumerUsage, Outlook, Usage
from scalable.models import Topic
from scalable.services.diagnosis import runs
from tests.support.capacity import list_days, resource, running_out, store_capacity, store_recorded_day
from tests.support.console import Console
from tests.support.reports import create_topic, store_report, topic_day
from tests.support.ws.peers import run_sync
from tools.usage_history import build_topic_usage

pytestmark = pytest.mark.slow

ORDERS, CLICKS, OLD = "public/default/orders", "acme/shop/clicks", "acme/shop/old"


def record_month() -> None:
    days = list_days(28)
    billing = ConsumerUsage(name="billing", consumer_hours=420, observed_hours=168, peak_consumers=10)
    topics = [
        build_topic_usage(
            ORDERS,
            create_topic(ORDERS),
            days,
            lambda _: Usage(messages_in=900, storage_bytes=1_000),
            subscriptions=(billing,),
        ),
        build_topic_usage(
            CLICKS, create_topic(CLICKS), days, lambda day: Usage(storage_bytes=1_000 * (day // 7))
        ),
        build_topic_usage(OLD, create_topic(OLD), days, lambda _: Usage(storage_bytes=2_000), idle_days=28),
    ]
    outlooks = [
        structs.replace(running_out("disk"), growing_namespaces=("acme/shop",)),
        Outlook(resource=resource("node_cpu", limit=2), verdict="not_enough_data", used=0.5, complete_days=9),
        Outlook(resource=resource("wal"), verdict="not_measured"),
    ]
    store_capacity(days, topics, outlooks)
    runs.diagnose()


async def save_csv(page: Page, link: Locator) -> list[dict[str, str]]:
    async with page.expect_download() as download:
        await link.click()
    path = await (await download.value).path()
    return list(csv.DictReader(path.read_text("utf-8-sig").splitlines()))


@pytest.mark.nightly
async def test_owner_and_tenant_find_their_answers(console: Console) -> None:
    page = console.page
    console.call("PUT", "tenants/acme", {})
    console.call("PUT", "namespaces/acme/shop")
    await run_sync(record_month)

    await console.open("/")
    group = page.get_by_role("button", name="Capacity: runs out")
    if await group.get_attribute("aria-expanded") == "false":
        await group.click()
    await page.get_by_role("link", name="View the trend").click()
    resources, owners = page.locator("#outlooks tbody tr"), page.locator("#usage tbody a")
    await expect(resources).to_contain_text(["In about 9 days", "9 of 14 days", "Unknown"])
    await expect(page.locator("#outlook")).to_contain_text("Enlarge the disk")
    await expect(page.get_by_role("img", name="Use and limit by day")).to_have_accessible_name(
        "Use and limit by day. Each day's largest size: 900 kB. At this growth: 1.03 MB. Limit: 1 MB"
    )
    await expect(owners).to_have_text(["acme", "public"])
    await expect(page.locator("#usage tbody tr").first).to_contain_text("5 kB+25%")
    await expect(page.locator("#consumer-hours tbody td")).to_have_text(
        ["billing", "420", "10", "1,680", "75%", "168"]
    )
    await console.check_accessibility()
    await console.screenshot("capacity")

    rows = await save_csv(page, page.get_by_role("link", name="Download the consumer-hours"))
    assert [row["application"] for row in rows] == ["billing"]

    await page.locator("#measures").get_by_role("button", name="Messages in").click()
    await expect(owners).to_have_text(["public", "acme"])
    await page.locator("#outlook").get_by_role("link", name="acme/shop").click()
    await expect(owners).to_have_text(["clicks", "old"])
    rows = await save_csv(page, page.get_by_role("link", name="Download the usage"))
    assert [row["topic"] for row in rows] == [CLICKS, OLD]

    console.call("POST", f"scalable/{ORDERS}/permissions/user:ada", ["lookup"])
    await console.log_in("ada")
    await console.open_topic("orders")  # Waits until the node knows the grant.
    await page.get_by_role("link", name="Capacity and usage").click()
    await expect(owners).to_have_text(["orders"])
    await expect(page.locator("#measures strong").first).to_have_text("1 kB")
    await expect(page.locator("#outlooks")).to_contain_text("need a superuser")
    await console.screenshot("capacity-tenant")


def record_period() -> None:
    for day in (date(2025, 3, 1), date(2025, 3, 2), date(2025, 3, 5)):
        store_recorded_day(day, {ORDERS: 9_000, CLICKS: 500, OLD: 20}, {ORDERS: "sales", OLD: "sales"})
    overloaded = topic_day(ORDERS, Topic.objects.get(name="orders").pk, peak_load=1.5, overloaded_minutes=20)
    store_report(date(2025, 3, 1), overloaded)


@pytest.mark.nightly
async def test_owner_deletes_unused_topics_and_still_reports_them(console: Console) -> None:
    page = console.page
    console.call("PUT", "tenants/acme", {})
    console.call("PUT", "namespaces/acme/shop")
    await console.open("/topics?activity=unused")
    await expect(page.locator("#topics")).to_contain_text("there is no capacity report yet")
    await run_sync(record_month)
    await run_sync(record_period)
    console.call("POST", f"scalable/{OLD}/retentionPolicy", {"retentionSeconds": -1})

    await console.open("/topics")
    topics = page.locator("#topics tbody tr")
    await expect(topics).to_have_count(3)
    await console.screenshot("topics-retention")
    await page.get_by_label("Use", exact=True).select_option("unused")
    await expect(topics).to_have_count(1)
    await expect(topics).to_contain_text("Forever")
    await topics.get_by_role("checkbox").check()
    await page.get_by_role("button", name="Delete").click()
    await expect(page.get_by_role("dialog")).to_contain_text(OLD)
    await console.screenshot("topics-unused")
    await page.get_by_label("to confirm").fill("1 topic")
    await page.get_by_role("dialog").locator("[type=submit]").click()
    await expect(page.locator("#topics")).to_contain_text("No topics match these filters")

    await console.open("/reports?period=2025-03")
    card, groups = page.locator("#period-card"), page.locator("#period tbody tr")
    await expect(card).to_contain_text("Missing, and not counted: Mar 3 to Mar 4, Mar 6 to Mar 31.")
    await card.get_by_role("button", name="Property").click()
    await expect(groups).to_contain_text(["sales · 2 topics", "Not set · 1 topic"])
    await expect(groups.first).to_contain_text("≥ 150%")
    await console.check_accessibility()
    await card.scroll_into_view_if_needed()
    await console.screenshot("period-by-owner")

    await page.get_by_label("Last day of the period").fill("2025-03-01")
    await expect(page.locator("#period-totals")).to_contain_text("952 kB")
    rows = await save_csv(page, page.get_by_role("link", name="Download the period"))
    assert [(row["propertyValue"], row["messagesIn"]) for row in rows] == [("sales", "9020"), ("", "500")]

    await card.get_by_role("button", name="Topics", exact=True).click()
    await expect(groups.last).to_contain_text(f"Deleted {OLD}")
    await console.screenshot("period-by-topic")
    await card.get_by_role("button", name="Last month").click()
    await expect(card).to_contain_text("The records start on Mar 1.")
