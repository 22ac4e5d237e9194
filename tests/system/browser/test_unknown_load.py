"""Stale load is shown as unknown, while the load history stays visible."""

import time
from datetime import timedelta

from django.utils import timezone

from scalable.models import LoadWatermark, Segment
from tests.support.processes import ProcessFactory
from tests.support.ws.peers import run_sync
from tests.system.browser.conftest import Console
from tests.system.browser.test_map import PAINTED, freeze, segment_boxes

ROOT = "scalable/public/default"
NAME = "silent"
MINUTE_MS = 60_000
Colours = set[tuple[int, ...]]
BUSY: Colours = {(253, 231, 37)}
IDLE: Colours = {(68, 1, 84)}
HATCH: Colours = {(138, 147, 163), (201, 206, 214)}
AGE = timedelta(minutes=10)
SILENCE = timedelta(minutes=5)
CELLS = "() => [...document.querySelectorAll('#segment-rows td')].map(one => one.innerText.trim())"
TITLES = "all => all.map(one => one.title)"
SHOWN = """wanted =>
  ['in', 'out'].every(one => document.getElementById(`figure-${one}`).textContent === wanted) &&
  document.querySelector('.segment').dataset.colour.startsWith(wanted === 'unknown' ? wanted : 'rgb')"""
RATES = ("msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut")


def report(console: Console, *, age: timedelta) -> None:
    """Report zero load with a watermark that is `age` old."""
    incarnation = console.topic(NAME)["incarnation"]
    target = {"topic": f"topic://public/default/{NAME}", "incarnation": incarnation, "segmentId": 0}
    load = {**target, **dict.fromkeys(RATES, 0.0)}
    watermark_ms = round((time.time() - age.total_seconds()) * 1000)
    body = {"reporter": "test", "watermarkMs": watermark_ms, "loads": [load]}
    console.call("POST", "scalable-load/reports", body, role="system")


def report_minute(console: Console) -> int:
    """Report a busy minute two minutes after the topic's creation, and return its start time."""
    topic = console.topic(NAME)
    minute_ms: int = topic["segments"]["0"]["createdAtMs"] // MINUTE_MS * MINUTE_MS + 2 * MINUTE_MS
    tile = {
        "topic": f"topic://public/default/{NAME}",
        "incarnation": topic["incarnation"],
        "segmentId": 0,
        "minuteMs": minute_ms,
        "mean": [10_000 / 32] * 32,
        "max": [10_000 / 32] * 32,
    }
    console.call("POST", "scalable-load/loadHistory", {"rollups": [tile]}, role="system")
    return minute_ms


def backdate_segment() -> None:
    Segment.objects.update(created_at=timezone.now() - AGE)


def backdate_watermark() -> None:
    LoadWatermark.objects.update(watermark=timezone.now() - SILENCE)


async def painted(console: Console, at_ms: float) -> Colours:
    """Return the colours along a short vertical line at `at_ms`. The page's clock must be frozen."""
    box = (await segment_boxes(console))[0]
    now_ms = await console.page.evaluate("Date.now()")
    born_ms = console.topic(NAME)["segments"]["0"]["createdAtMs"]
    x = box["x"] + box["width"] * (at_ms - born_ms) / (now_ms - born_ms)
    points = [[x, box["y"] + 20 + step] for step in range(17)]
    return {tuple(await console.page.evaluate(PAINTED, target)) for target in points}


async def wait_for_colours(console: Console, at_ms: float, expected: Colours) -> None:
    """Wait until the map shows the expected colours at `at_ms`."""
    deadline = time.monotonic() + 30
    others = (BUSY | IDLE | HATCH) - expected
    while not (found := await painted(console, at_ms)) & expected or found & others:
        assert time.monotonic() < deadline, (found, expected)
        await console.page.wait_for_timeout(200)


async def test_topic_page_shows_stale_load_as_unknown(console: Console) -> None:
    page = console.page
    console.call("PUT", f"{ROOT}/{NAME}")
    await run_sync(backdate_segment)
    report(console, age=SILENCE)
    busy_ms = report_minute(console) + MINUTE_MS / 2
    await console.open_topic(NAME)
    await page.wait_for_function(SHOWN, arg="unknown")
    await freeze(console)
    now_ms = await page.evaluate("Date.now()")
    lately_ms, before_ms = now_ms - MINUTE_MS, now_ms - 6 * MINUTE_MS
    cells = await page.evaluate(CELLS)
    assert cells[4:9] == ["–", "–", "–", "–", "unknown"]
    for target in ("#figure-in", "#figure-out", "#segment-rows td:nth-child(n+5):nth-child(-n+9)"):
        titles = await page.eval_on_selector_all(target, TITLES)
        assert set(titles) == {"There is no recent load report"}
    assert "load unknown" in (await page.get_attribute(".segment", "aria-label") or "")
    await wait_for_colours(console, lately_ms, HATCH)
    await wait_for_colours(console, before_ms, IDLE)
    await wait_for_colours(console, busy_ms, BUSY)
    await page.focus(".segment")
    await page.keyboard.press("Enter")
    assert "load unknown" in await page.inner_text("#spoken")

    report(console, age=timedelta())  # Only the watermark changes.
    await page.wait_for_function(SHOWN, arg="0")
    cells = await page.evaluate(CELLS)
    assert (cells[4], cells[8]) == ("0", "0 %")
    await wait_for_colours(console, lately_ms, IDLE)
    assert set(await page.eval_on_selector_all("#figure-in, #segment-rows td", TITLES)) >= {""}
    assert "no recent load report" not in await page.inner_text("#decision")

    await run_sync(backdate_watermark)
    await page.wait_for_function(SHOWN, arg="unknown")
    await wait_for_colours(console, lately_ms, HATCH)
    await wait_for_colours(console, before_ms, IDLE)


async def test_topic_list_shows_stale_load_as_unknown(working: Console, processes: ProcessFactory) -> None:
    page = working.page
    processes.beat()
    working.call("PUT", f"{ROOT}/{NAME}")
    working.call("POST", f"{ROOT}/{NAME}/autoScalePolicy", {"autoScaleIntervalSeconds": 1})
    report(working, age=SILENCE)
    await working.open("/topics")
    await page.wait_for_selector('#rows td:nth-child(3)[title]:text-is("unknown")')
    assert "held by load unknown" in await page.inner_text("#rows td:nth-child(6)")
    report(working, age=timedelta())
    await page.wait_for_selector('#rows td:nth-child(3):not([title]):text-is("0")')
