"""Create a daily report, read it and apply its recommendation."""

import csv
import time
from datetime import date

import pytest
from msgspec import structs
from playwright.async_api import expect

from scalable.domain.jobs import Counts, JobState
from scalable.domain.reports.daily import KeyShare, Point
from scalable.services import jobs
from tests.support.console import Console
from tests.support.reports import (
    AT_LIMIT,
    RAISE_LIMIT,
    blame_key,
    create_topic,
    job_result,
    pretend_load_history,
    store_report,
    topic_day,
    verdict,
)
from tests.support.scaling import record_history
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

ORDERS, CLICKS = "public/default/orders", "public/default/clicks"
UNCHECKED = "public/default/views"
WINDOW = {"name": "Peak, at :10 & =", "cron": "8,38 * * * *", "durationSeconds": 300, "minSegments": 4}
RATES = [34_500.0] * 20
KEY = "<b>big-customer</b>"


def record_day(day: date) -> None:
    """Store the last minutes of a topic at its limit, and of one with a hot key."""
    to_ms = int(time.time() // 60) * 60_000
    from_ms = to_ms - len(RATES) * 60_000
    rates = [*RATES[:-1], 100.0]  # The history does not have all of the last minute yet.
    points = tuple(Point(from_ms + n * 60_000, rate, rate, 23_000, 2, 1.5) for n, rate in enumerate(rates))
    load = {**AT_LIMIT, "points": points, "peak_rate": max(RATES)}
    orders = topic_day(
        ORDERS, create_topic(ORDERS, maxSegments=2, splitCooldownSeconds=30), messages=9_000, **load
    )
    clicks = topic_day(CLICKS, create_topic(CLICKS), keys=(KeyShare(KEY, 0.7, 0.8),), **load)
    record_history("orders", RATES)
    create_topic(UNCHECKED)
    advice = structs.replace(RAISE_LIMIT, changes={"maxSegments": 4, "schedules": [WINDOW]})
    verdicts = [
        verdict(ORDERS, advice),
        verdict(CLICKS, blame_key(KEY)),
        verdict(UNCHECKED, reason="time_limit"),
    ]
    times = {"fromMs": from_ms, "toMs": to_ms, "createdAtMs": to_ms}
    store_report(day, orders, clicks, verdicts=verdicts, unreadable=["a"], **times)


@pytest.mark.nightly
async def test_create_report_and_apply_its_recommendation(console: Console) -> None:
    page = console.page
    pretend_load_history()
    await console.open("/reports")
    await page.get_by_role("button", name="Create report").click()
    await expect(page.locator("#job")).to_contain_text("Waiting for a worker")
    (job,) = console.call("GET", "jobs")["jobs"]
    owned = {"job_id": job["jobId"], "runner": "test"}
    await run_sync(lambda: jobs.claim_job(**owned))
    await run_sync(lambda: jobs.report_job(**owned, counts=Counts(1, 2, 3, 8)))
    await expect(page.locator("#job")).to_contain_text("3 of 8 tasks")
    await run_sync(record_day, date.fromisoformat(job["options"]["day"]))
    await run_sync(lambda: jobs.end_job(**owned, state=JobState.SUCCEEDED))

    await expect(page.locator("#totals strong")).to_have_text(["10k", "150%", "40 min"])
    await expect(page.get_by_role("img", name="Messages in: 34.5k/s. Capacity: 23k/s")).to_be_visible()
    await expect(page.locator("#unreadable")).to_contain_text("This result is incomplete")
    await page.locator("#topics").get_by_role("link", name=CLICKS).click()
    await expect(page.locator("#topic-facts li")).to_have_text(f"{KEY}70% to 80%")
    await expect(page.locator(".recommendation td.numeric")).to_have_text(["20 min", "30 s", "2", "3.9"])
    await expect(page.locator("#recommendations")).to_contain_text("Based on 20 min of recorded load")
    await expect(page.locator(".without-advice")).to_contain_text("time for replays ran out (1 topic)")
    await console.check_accessibility()
    await console.screenshot("reports")

    await page.get_by_role("button", name="Download").click()
    async with page.expect_download() as download:
        await page.get_by_role("button", name="CSV").click()
    rows = csv.DictReader((await (await download.value).path()).read_text("utf-8-sig").splitlines())
    assert [(row["messages"], row["complete"]) for row in rows] == [("9000", "false"), ("1000", "false")]

    await page.get_by_role("link", name="Simulate and apply").click()
    await expect(page.get_by_label("Maximum segments")).to_have_value("4")
    await expect(
        page.locator("#simulation-rows tr", has_text="Most segments").locator("td").last
    ).to_have_text("4")
    assert console.topic("orders")["autoScalePolicy"]["maxSegments"] == 2
    await page.get_by_role("button", name="Review and save").click()
    await page.get_by_role("button", name="Save policy").click()
    await expect(page.get_by_text("2 unsaved changes")).to_be_hidden()
    assert console.topic("orders")["autoScalePolicy"] == {
        "maxSegments": 4,
        "splitCooldownSeconds": 30,
        "schedules": [WINDOW],
    }
    await page.get_by_role("link", name="Capacity and usage").click()
    await expect(page.locator(".recommendation h3")).to_have_text(["Spread the busiest key"])
    await expect(page.locator("#recommendations")).to_contain_text("Outdated advice")


@pytest.mark.nightly
async def test_tenant_sees_its_own_topic_without_keys(console: Console) -> None:
    page = console.page
    await run_sync(record_day, date(2025, 3, 5))
    console.call("POST", f"scalable/{CLICKS}/permissions/user:ada", ["lookup"])
    await console.log_in("ada")
    await console.open_topic("clicks")  # Waits until the node knows the grant.
    await page.get_by_role("link", name="Capacity and usage").click()
    await expect(page.locator("#topics tbody a")).to_have_text([CLICKS])
    await expect(page.locator("#topic-facts")).to_contain_text("Keys require the read permission")
    await page.get_by_role("button", name="Previous day").click()
    await expect(page.locator("#no-report")).to_contain_text("No report for Tuesday, March 4")


@pytest.mark.nightly
async def test_peak_of_the_last_minute_is_shown_although_the_segments_changed(console: Console) -> None:
    def record() -> None:
        to_ms = int(time.time() // 60) * 60_000
        points = tuple(Point(to_ms - n * 60_000, 9, 9, 9, 1, load) for n, load in ((3, 1), (2, 1), (1, 2.94)))
        orders = topic_day(ORDERS, create_topic(ORDERS), points=points, peak_load=2.94, skew=None)
        store_report(date(2025, 3, 5), orders, fromMs=to_ms - 180_000, toMs=to_ms, createdAtMs=to_ms)

    await run_sync(record)
    await console.open("/reports")
    await expect(console.page.locator("#topic-facts")).to_contain_text("Busiest segmentUp to 294%")
    await expect(console.page.get_by_role("img", name="Busiest segment: 294%")).to_be_visible()


@pytest.mark.nightly
async def test_load_without_thresholds_is_shown_as_unknown(console: Console) -> None:
    def record() -> None:
        from_ms = job_result(date(2025, 3, 5))["fromMs"]
        unjudged = [Point(from_ms + n * 60_000, 9, 9, 0, 1, 0, judged_minutes=0) for n in range(60)]
        judged = [Point(from_ms + n * 60_000, 9, 9, 18, 1, 0.5) for n in range(30, 60)]
        unknown = {"points": tuple(unjudged), "peak_load": 0, "unjudged_minutes": 60, "messages": 5_000}
        partly = {"points": (*unjudged[:30], *judged), "peak_load": 0.5, "unjudged_minutes": 30}
        store_report(
            date(2025, 3, 5),
            topic_day(ORDERS, create_topic(ORDERS), **unknown),
            topic_day(CLICKS, create_topic(CLICKS), **partly),
        )

    await run_sync(record)
    await console.open("/reports")
    await expect(console.page.locator("#topic-facts")).to_contain_text("Busiest segmentUnknown")
    await expect(console.page.locator("#topics tbody tr").first).to_contain_text("UnknownUnknown")
    await expect(console.page.locator("#totals")).to_contain_text("whose threshold is unknown")
    await console.screenshot("report-unknown-load")
