"""The segment DAG, the load map and the table of segments."""

import re
import time
from collections.abc import Mapping
from datetime import datetime, timedelta
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from xml.etree import ElementTree
from zoneinfo import ZoneInfo

import pytest
from django.db import connection, transaction
from django.utils import timezone
from playwright.async_api import Locator, ViewportSize, expect

from scalable.domain.load import METRICS
from scalable.domain.names import TopicName
from scalable.domain.stats import Levels, Measurement, Rates, SubscriptionLevels, Traffic
from scalable.metadata import stats
from scalable.models import AuditEvent, LoadWatermark, Subscription
from scalable.services.load import roll_up_history
from scalable.services.stats.collector import record_traffic
from tests.support.console import DESKTOP, PHONE, Console
from tests.support.rest.client import drive
from tests.support.ws.peers import run_sync
from tools.old_topic import add_history

TOPIC = "scalable/public/default/orders"
MINUTE_MS = 60_000
HOTTEST = [201, 47, 28]
IDLE = [241, 245, 251]
OUTLINE = [67, 71, 217]
PIXEL_IS = """([x, y, expected]) => {
  const canvas = document.querySelector('#map-card canvas');
  const { data } = canvas.getContext('2d').getImageData(x * canvas.width, y * canvas.height, 1, 1);
  return expected.every((value, index) => value === data[index]);
}"""
IS_READABLE = """(isInWindow) => {
  const frame = document.querySelector('.dag').getBoundingClientRect();
  const lowest = isInWindow ? Math.min(frame.bottom, innerHeight - scrollY) : frame.bottom;
  const fits = (box) => box.left >= frame.left && box.right <= frame.right && box.bottom <= lowest;
  const fontSize = (text) => parseFloat(getComputedStyle(text).fontSize) * text.getScreenCTM().a;
  return [...document.querySelectorAll('.dag-node .box')].every((box) => fits(box.getBoundingClientRect()))
    && [...document.querySelectorAll('.dag :is(text, tspan)')].every((text) => fontSize(text) >= 11);
}"""


def create_topic(console: Console, segments: int = 1) -> None:
    """Create a topic whose load reports stay fresh for the whole test."""
    console.call("PUT", f"{TOPIC}?numInitialSegments={segments}")
    console.call(
        "POST", f"{TOPIC}/autoScalePolicy", {"profile": "pip-483", "enabled": False, "rateWindowSeconds": 300}
    )


async def change_layout(console: Console, *paths: str) -> None:
    for path in paths:
        operation = console.call("POST", f"{TOPIC}/{path}", prefer="respond-async")
        await run_sync(drive, operation["operationId"])


def spread_epochs_over_time(epochs: int = 10) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")  # Triggers forbid these changes.
        cursor.execute(
            "UPDATE scalable_segment"
            " SET created_at = created_at - (%(epochs)s - created_epoch) * %(step)s::interval,"
            " sealed_at = sealed_at - (%(epochs)s - sealed_epoch) * %(step)s::interval",
            {"epochs": epochs, "step": f"{50 / epochs} min"},
        )
        # Past load is judged by the policy of its time.
        AuditEvent.objects.filter(action="topic.policy").update(at=timezone.now() - timedelta(hours=1))


def record_past() -> None:
    """Give the topic an hour of traffic and lag, and a scaling window that a policy change ended."""
    billing, now = Subscription.objects.get(name="billing"), timezone.now()
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute("UPDATE scalable_topic SET created_at = created_at - interval '55 min'")
        window = {"name": "rush", "cron": "*/20 * * * *", "durationSeconds": 300, "minSegments": 2}
        before = {"profile": "pip-483", "maxSegments": 8, "schedules": [window]}
        AuditEvent.objects.filter(action="topic.policy").update(at=now - timedelta(minutes=8), before=before)
        for minutes in range(55, 0, -1):
            at_ms, count = (
                round(now.timestamp() * 1000) - minutes * MINUTE_MS,
                1_000 * min(minutes, 70 - minutes),
            )
            levels = {billing.pk: SubscriptionLevels(count, count * 60, {})}
            record_traffic(traffic={billing.topic_id: Traffic(count)}, at_ms=at_ms)
            measurement = Measurement(Rates(), Levels(count, count * 90, 2), levels)
            stats.store_measurements({billing.topic_id: measurement}, at_ms=at_ms)


def report_load(console: Console, rates: Mapping[int, Mapping[str, float]]) -> None:
    """Report constant rates since each segment began. Messages fall in the first quarter of its range."""
    topic, now_ms = console.topic("orders"), round(time.time() * 1000)
    loads, rollups = [], []
    for segment_id, values in rates.items():
        target = {"topic": topic["name"], "incarnation": topic["incarnation"], "segmentId": segment_id}
        load = {**target, **dict.fromkeys(METRICS, 0), **values}
        loads.append(dict(load))
        parts = [load.pop("msgRateIn") / 8] * 8 + [0] * 24
        first_ms = topic["segments"][str(segment_id)]["createdAtMs"] // MINUTE_MS * MINUTE_MS
        rollups += [
            {**load, "minuteMs": minute_ms, "mean": parts, "max": parts}
            for minute_ms in range(first_ms, now_ms, MINUTE_MS)
        ]
    console.call("POST", "scalable-load/loadHistory", {"rollups": rollups}, role="system")
    report = {"reporter": "test", "watermarkMs": now_ms, "loads": loads}
    console.call("POST", "scalable-load/reports", report, role="system")
    batch = {"reporter": "r", "query": "rates", "queryId": "q", "batchId": 0, "durationMs": 420}
    console.call(
        "POST", "scalable-load/progress", batch | {"watermarkMs": report["watermarkMs"]}, role="system"
    )


def node(console: Console, segment_id: int) -> Locator:
    return console.page.locator(f'.dag-node[data-segment="{segment_id}"]')


def saved_range(url: str) -> tuple[int, ...]:
    return tuple(map(int, parse_qs(urlsplit(url).query).get("range", ["0-0"])[0].split("-")))


async def click(console: Console, name: str) -> None:
    await console.page.get_by_role("button", name=name, exact=True).click()


async def submit(console: Console, name: str) -> None:
    """Submit a dialog and run its operation in place of a worker."""
    await click(console, name)
    while not (pending := console.call("GET", f"{TOPIC}/operations?unfinished=true")["operations"]):
        assert await console.page.locator("dialog .alert").all_inner_texts() == []
        await console.page.wait_for_timeout(50)
    await run_sync(drive, pending[0]["operationId"])
    await expect(console.page.get_by_role("dialog")).to_have_count(0)


@pytest.mark.essential
async def test_split_and_merge_from_the_graph(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    create_topic(console, segments=2)
    report_load(console, {0: {"msgRateIn": 12_000}})
    await console.open_topic("orders")

    await click(console, "Split segment 0")
    await expect(dialog).to_contain_text("0000–3fff: about 12k msg/s (120%)")
    await dialog.get_by_label("Method").select_option("boundaries")
    boundaries = dialog.get_by_label("Boundaries", exact=True)
    await boundaries.fill("9000")
    await click(console, "Split")
    await expect(boundaries).to_have_accessible_description(re.compile("not a hash from 0001 to 7fff"))
    await boundaries.fill("2000, 0800")
    await expect(dialog).to_contain_text("0800–1fff: about 9k msg/s")
    await dialog.get_by_label("Method").select_option("load")
    await expect(dialog).to_contain_text("0000–0fff: about 6k msg/s")
    await expect(dialog).to_contain_text("segments split public/default/orders -s 0 --boundary 4096")

    await change_layout(console, "split/1")
    await click(console, "Split")
    await expect(dialog).to_contain_text("The layout changed, so nothing was applied.")
    await submit(console, "Split")
    await expect(node(console, 4)).to_contain_text("0000–0fff")
    await expect(node(console, 4)).to_have_attribute("aria-pressed", "true")

    await node(console, 5).click()
    await click(console, "Merge segment 5")
    await expect(dialog.locator(".preview")).to_contain_text("1000–bfff")
    await submit(console, "Merge")
    await expect(node(console, 6)).to_have_attribute("data-origin", "merge")

    console.call("DELETE", "segments/public/default/orders/0000-7fff-0", role="system")
    await expect(node(console, 0)).to_contain_text("pruned")
    await page.reload()
    await node(console, 0).click()
    await expect(page.locator(".segment-explanation")).to_contain_text("Split by user:admin")
    await expect(node(console, 0)).to_contain_text("pruned")
    edges = await page.locator(".dag-edge").evaluate_all("all => all.map(edge => edge.dataset.key)")
    assert set(edges) == {
        f"segment-{edge['parentId']} segment-{edge['childId']}"
        for edge in console.call("GET", f"{TOPIC}/lineage")["edges"]
    }


@pytest.mark.slow
@pytest.mark.nightly
async def test_inspect_locate_share_and_export(console: Console, tmp_path: Path) -> None:
    page, panel = console.page, console.page.locator("#segment-card")
    create_topic(console)
    console.call("PUT", f"{TOPIC}/subscriptions/billing")
    console.call("POST", f"{TOPIC}/messages", [{"key": "a", "value": "b"}] * 10)
    await change_layout(
        console, "split/0", "split/2", "split/1", "split/3", "split/6", "merge/5/9", "split/7"
    )
    await run_sync(spread_epochs_over_time)
    rates = (
        11_000,
        9_000,
        12_000,
        10_000,
        3_800,
        900,
        10_500,
        11_000,
        5_200,
        600,
        8_100,
        1_700,
        13_400,
        4_600,
    )
    report_load(console, {key: {"msgRateIn": rate} for key, rate in enumerate(rates)})
    await console.open_topic("orders")
    await expect(panel).to_contain_text("134% of threshold")
    await expect(panel).to_contain_text("Autoscaling is off.")
    await expect(panel).to_contain_text("Blocked until #0 drains (10 messages).")
    await expect(page.locator(".dag-node.related")).to_contain_text(["#0", "#3", "#7", "#12"])
    console.call("POST", f"{TOPIC}/subscriptions/billing/skip?count=4")
    await console.refresh()
    await expect(panel).to_contain_text("(6 messages).")
    await console.screenshot("dag-overview")

    await click(console, "Locate key")
    await expect(page.get_by_label("Message key")).to_be_focused()
    await page.keyboard.type("<b>key\n")
    holder = console.call("GET", f"{TOPIC}/locate?key=<b>key")["segment"]["segmentId"]
    await expect(page.locator("#locator")).to_contain_text(f"is in segment {holder}.")
    await expect(node(console, holder)).to_have_attribute("aria-pressed", "true")
    await click(console, "Consumers")
    await expect(node(console, 12)).to_contain_text("No consumer")
    await click(console, "Backlog")
    await expect(node(console, 0)).to_contain_text("6 left")
    await console.check_accessibility()

    slider = page.get_by_role("slider", name="Time of the DAG")
    await slider.press("Home")
    await expect(page.locator("#segment-counts")).to_have_text("1 active")
    while await page.locator("#segment-counts").inner_text() == "1 active":
        await slider.press("ArrowRight")
    await expect(page.locator("#segment-counts")).to_have_text("2 active, 1 sealed")
    await node(console, 0).focus()
    for key in ("ArrowRight", "ArrowDown", "Enter"):
        await page.keyboard.press(key)

    await click(console, "Share or export")
    await click(console, "Share this view")
    await page.goto(await page.locator("dialog pre").inner_text())
    await expect(page.locator(".dag-node")).to_have_count(3)
    await expect(node(console, 2)).to_have_attribute("aria-pressed", "true")
    await expect(node(console, 2)).to_contain_text("120%")

    await click(console, "Share or export")
    async with page.expect_download() as download:
        await click(console, "Export SVG")
    await (await download.value).save_as(tmp_path / "dag.svg")
    image = ElementTree.parse(tmp_path / "dag.svg").getroot()
    assert {"#0", "#1", "#2"} <= set(image.itertext())
    assert all(each.attrib["stroke"].startswith("rgb") for each in image.iterfind(".//{*}path"))


@pytest.mark.nightly
@pytest.mark.slow
async def test_map_agrees_with_the_table(console: Console) -> None:
    page, rows = console.page, console.page.locator("#segments tbody tr")
    create_topic(console, segments=2)
    await run_sync(spread_epochs_over_time)
    report_load(console, {0: {"msgRateIn": 100}, 1: {"msgRateIn": 1, "bytesRateIn": 246e6}})
    await run_sync(roll_up_history, seconds=60)
    coarse = console.call("GET", f"{TOPIC}/loadMap?windowSeconds=604800")["rows"]
    assert [set(row["ratios"]) for row in coarse] == [{None, 0.01}, {None, 4.92}]
    await console.open_topic("orders")
    for pixel in ([0.5, 0.9, HOTTEST], [0.995, 0.9, HOTTEST], [0.5, 0.05, IDLE], [0.995, 0.05, IDLE]):
        await page.wait_for_function(PIXEL_IS, arg=pixel)
    await page.get_by_label("Heat within segments").check()
    for pixel in ([0.5, 0.9, IDLE], [0.5, 0.55, HOTTEST], [0.5, 0.05, IDLE]):
        await page.wait_for_function(PIXEL_IS, arg=pixel)
    await page.locator("#map-card canvas").click(position={"x": 300, "y": 10})
    await expect(page.locator(".map-tooltip")).to_contain_text("1% of threshold")
    await expect(node(console, 0)).to_have_attribute("aria-pressed", "true")
    await expect(node(console, 1)).to_contain_text("492%")
    assert "at=" in page.url
    await page.wait_for_function(PIXEL_IS, arg=[0.5, 0, OUTLINE])
    await console.open_topic("orders", "?view=table")
    await expect(rows).to_contain_text(["492%", "1%"])
    await console.check_accessibility()

    await run_sync(lambda: LoadWatermark.objects.update(watermark=timezone.now() - timedelta(minutes=20)))
    await expect(rows).to_contain_text(["Unknown", "Unknown"])  # A row that moves would close its menu.
    await click(console, "Change segment 0")
    await click(console, "Rebucket segment 0")
    await page.get_by_label("Entry buckets").fill("7")
    await submit(console, "Rebucket")
    assert len(console.topic("orders")["segments"]["2"]["entryBucketSplits"]) == 6
    await expect(rows).to_contain_text(["Unknown", "Unknown", "Sealed"])
    await console.open_topic("orders")
    await expect(node(console, 1)).to_contain_text("No load data yet")
    await expect(page.locator("#map-card")).to_contain_text("Hatched")
    await page.wait_for_function(PIXEL_IS, arg=[0.3, 0.9, HOTTEST])


@pytest.mark.nightly
@pytest.mark.slow
async def test_large_topics_are_folded_and_paged(console: Console) -> None:
    page, rows = console.page, console.page.locator("#segments tbody tr")
    console.call("POST", "namespaces/public/default/scalableTopicAutoScalePolicy", {"maxSegments": 1_024})
    create_topic(console, segments=1_000)
    await change_layout(console, "split/100")
    await run_sync(spread_epochs_over_time)
    report_load(console, {777: {"msgRateOut": 90_000}, 300: {"msgRateIn": 8_000}})
    await console.open_topic("orders")
    await expect(node(console, 777)).to_contain_text("180%")
    assert await page.locator(".dag-node:is(.leaf, .group)").count() <= 32
    await page.wait_for_function(PIXEL_IS, arg=[0.5, 0.1, IDLE])  # No border covers the thin rows.
    await console.screenshot("dag-large")
    await page.locator(".dag-node.group.warning").click()
    await expect(node(console, 300)).to_contain_text("80%")
    await expect(page.locator(".dag")).to_contain_text("No load data yet")  # The others have no report.
    await click(console, "All ranges")
    await expect(node(console, 777)).to_be_visible()

    await click(console, "Table")
    await expect(rows).to_have_count(25)
    await expect(rows.first).to_contain_text("#777")
    await console.screenshot("dag-segments")
    await click(console, "Segment")
    await click(console, "Next")
    await expect(rows.first).to_contain_text("#25")
    await page.get_by_label("Search by segment id or hash").fill("ffff")
    await expect(rows).to_have_text([re.compile("#999")])


@pytest.mark.nightly
@pytest.mark.slow
async def test_drained_segment_needs_no_consumer(console: Console) -> None:
    create_topic(console)
    console.call("PUT", f"{TOPIC}/subscriptions/billing")
    await change_layout(console, "split/0")
    await console.open_topic("orders", "?segment=0")
    await expect(console.page.locator(".segment-subscription")).to_contain_text("Drained.")


@pytest.mark.nightly
@pytest.mark.slow
async def test_64_segments_are_drawn_individually_and_fit_a_phone(console: Console) -> None:
    page = console.page
    create_topic(console, segments=61)
    await change_layout(console, "split/3", "split/61", "split/40")
    report_load(console, {key: {"msgRateIn": 170 * key} for key in range(65) if key not in {3, 40, 61}})
    await console.open_topic("orders")
    await page.wait_for_function(IS_READABLE, arg=True)
    await click(console, "Full size")
    await expect(page.locator(".dag-node.leaf")).to_have_count(64)
    await expect(node(console, 64)).to_contain_text("109%")
    await console.screenshot("dag-64")
    await console.check_accessibility()
    await page.set_viewport_size(PHONE)
    await page.wait_for_function(IS_READABLE, arg=False)


@pytest.mark.nightly
@pytest.mark.slow
async def test_old_topic_stays_readable(console: Console) -> None:
    page = console.page
    create_topic(console, segments=24)
    console.call("PUT", f"{TOPIC}/subscriptions/billing")
    name = TopicName("public", "default", "orders")
    old = await run_sync(lambda: add_history(name, segments=800))
    await run_sync(spread_epochs_over_time, old.topic.epoch)
    await run_sync(record_past)
    report_load(console, {each.segment_id: {"msgRateIn": 6_000} for each in old.topic.layout.active})
    await console.open_topic("orders")
    marks = page.locator(".map-marks > span")
    await expect(marks.first).to_be_visible()
    counts = [int(text[1:] or 1) for text in await marks.all_inner_texts()]
    assert len(counts) < 50 < old.topic.epoch <= sum(counts)
    await console.screenshot("dense-marks")

    # The oldest segments hold up the subscription, and are drawn at every size.
    for window in (ViewportSize(width=1366, height=768), PHONE, DESKTOP):
        await page.set_viewport_size(window)
        await expect(page.locator(".dag-node.ancestor.blocking").first).to_be_visible()
        await page.wait_for_function(IS_READABLE, arg=window != PHONE)
    await expect(page.locator("#graph")).to_contain_text("more sealed segments with a backlog")
    await expect(page.locator(".dag-node.ancestor.blocking").first).to_contain_text(re.compile(r"#1?\d\D"))

    await page.locator(".dag-node.folded").click()
    await expect(page.locator(".segment-explanation")).to_contain_text("Why and by whom is unknown.")
    await expect(page.locator(".dag-node.leaf[aria-pressed=true]")).to_have_attribute("data-state", "SEALED")
    await click(console, "Back to now")
    await expect(page.locator(".dag-node.leaf[aria-pressed=true]")).to_have_attribute("data-state", "ACTIVE")


@pytest.mark.nightly
@pytest.mark.slow
async def test_busy_topic_leaves_room_for_others_in_recent_scaling(console: Console) -> None:
    quiet = "scalable/public/default/quiet"
    console.call("PUT", quiet)
    operation = console.call("POST", f"{quiet}/split/0", prefer="respond-async")
    await run_sync(drive, operation["operationId"])
    create_topic(console)
    await change_layout(console, "split/0", "split/1", "merge/3/4")
    await console.open("/")
    await expect(console.page.locator(".recent-topic")).to_contain_text(["orders", "quiet"])
    await expect(console.page.locator(".recent-topic").first).to_contain_text("Merge")
    await expect(console.page.locator(".small-dag").first.locator("text")).to_have_text(["#3", "#4", "#5"])


@pytest.mark.nightly
@pytest.mark.slow
async def test_look_back_at_an_incident(console: Console) -> None:
    page, dialog, events = (
        console.page,
        console.page.get_by_role("dialog"),
        console.page.locator("#annotations"),
    )
    create_topic(console)
    console.call("PUT", f"{TOPIC}/subscriptions/billing")
    await change_layout(console, "split/0", "split/1", "merge/3/4")
    await run_sync(spread_epochs_over_time)
    report_load(
        console,
        {0: {"msgRateIn": 14_000}, 1: {"msgRateIn": 12_000}, 2: {"msgRateIn": 3_000}, 5: {"msgRateIn": 900}},
    )
    await run_sync(record_past)
    split_ms = console.topic("orders")["segments"]["1"]["createdAtMs"]
    await console.open_topic("orders")
    await expect(events).to_contain_text(
        re.compile("Split.*Merge.*Policy change.*Scaling window.*No autoscaling")
    )
    await console.screenshot("incident-live")

    await page.get_by_role("button", name="Choose dates and time zone").press("Enter")
    await dialog.get_by_label("Time zone").fill("Asia/Kolkata")
    from_ms, to_ms = (
        split_ms // MINUTE_MS * MINUTE_MS - 4 * MINUTE_MS,
        split_ms // MINUTE_MS * MINUTE_MS + 3 * MINUTE_MS,
    )
    start, end = (datetime.fromtimestamp(ms / 1000, ZoneInfo("Asia/Kolkata")) for ms in (from_ms, to_ms))
    await dialog.get_by_label("From").fill(f"{start:%Y-%m-%dT%H:%M}")
    await dialog.get_by_label("To", exact=True).fill(f"{end:%Y-%m-%dT%H:%M}")
    await dialog.get_by_role("button", name="Apply").press("Enter")
    await page.wait_for_url(lambda url: saved_range(url) == (from_ms, to_ms))
    await page.reload()
    await expect(page.locator(".dag-node.leaf")).to_have_text(
        [re.compile("#1.*peak.*120%"), re.compile("#2.*30%")]
    )
    await expect(page.locator(".map-times span").first).to_contain_text(f"{start:%H:%M}")
    await events.locator("summary").press("Enter")
    await expect(events).to_contain_text("Split #0 into #1 and #2")
    await expect(events).not_to_contain_text("Merge")
    await console.screenshot("incident")
    await console.check_accessibility()

    await page.get_by_role("button", name="Longer range").press("Enter")
    await page.wait_for_url(lambda url: saved_range(url) == (from_ms - 210_000, to_ms + 210_000))
    await page.locator(".tabs").get_by_role("link", name="Overview").click()
    await expect(page.locator("#range-bar")).to_contain_text("Asia/Kolkata")
    await expect(page.locator(".map-times span")).to_have_count(5)
    canvas = page.locator("#map-card canvas")
    await canvas.scroll_into_view_if_needed()
    width = await canvas.evaluate("canvas => canvas.clientWidth")
    await canvas.drag_to(
        canvas, source_position={"x": width / 4, "y": 50}, target_position={"x": width * 3 / 4, "y": 50}
    )
    await page.wait_for_url(lambda url: saved_range(url) == pytest.approx((from_ms, to_ms), abs=5_000))
    await page.get_by_role("button", name="Back to now").press("Enter")
    await expect(page.locator(".dag-node.leaf")).to_have_text([re.compile("#5"), re.compile("#2")])

    await console.open_topic("orders", f"subscriptions?range={from_ms}-{to_ms}")
    chart = page.get_by_role("img", name=re.compile("Lag and consumers. Lag: "))
    await chart.drag_to(chart, source_position={"x": 150, "y": 50}, target_position={"x": 350, "y": 50})
    await page.wait_for_url(lambda url: from_ms < saved_range(url)[0] < saved_range(url)[1] < to_ms)
    await console.open_topic("orders", "subscriptions")
    await expect(chart).to_be_visible()
    ticks = await chart.evaluate("canvas => Chart.getChart(canvas).scales.y.ticks.map(tick => tick.label)")
    assert ticks == ["0 s", "10 min", "20 min", "30 min", "40 min"]
    await console.screenshot("incident-subscriptions")


@pytest.mark.nightly
async def test_link_to_an_earlier_time_shows_the_load_of_that_time(console: Console) -> None:
    page, panel = console.page, console.page.locator("#segment-card")
    create_topic(console)
    await run_sync(spread_epochs_over_time)
    report_load(console, {0: {"msgRateIn": 5_200}})
    at_ms = round(time.time() * 1000) - 20 * MINUTE_MS

    await console.open(f"/topics/public/default/orders?range=5m&at={at_ms}")
    await expect(node(console, 0)).to_contain_text("52%")
    await expect(panel).to_contain_text("52% of threshold")

    await console.open(f"/topics/public/default/orders?range=5m&at={at_ms - 120 * MINUTE_MS}")
    await expect(panel).to_contain_text("No load recorded")

    await click(console, "Share or export")
    await click(console, "Share this view")
    await expect(page.locator("dialog pre")).to_have_text(re.compile(r"range=\d+-\d+&"))
