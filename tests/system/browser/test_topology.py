"""The segment DAG, the load map and the Segments tab."""

import re
import time
from collections.abc import Mapping
from datetime import timedelta
from itertools import combinations
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from xml.etree import ElementTree

import pytest
from django.db import connection, transaction
from django.utils import timezone
from playwright.async_api import Locator, expect

from scalable.domain.load import METRICS
from scalable.models import LoadWatermark
from scalable.services.load import roll_up_history
from tests.support.console import Console
from tests.support.rest.client import drive
from tests.support.ws.peers import run_sync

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
RANDOM_LAYOUTS = """async () => {
  const base = document.querySelector('script[src*="topic/topology"]').src;
  const { Lineage, FULL_RANGE } = await import(new URL('dag/lineage.js', base));
  const { layOut } = await import(new URL('dag/layout.js', base));
  const all = new Map(), layouts = [];
  let seed = 1;
  const random = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
  const add = (start, end, createdAtEpoch) =>
    all.set(all.size, { segmentId: all.size, start, end, createdAtEpoch, state: 'ACTIVE' }).get(all.size - 1);
  const active = [add(0, 65535, 0)];
  for (let epoch = 1; epoch <= 200; epoch++) {
    const index = random(active.length), { start, end } = active[index], middle = (start + end) >> 1;
    const parents = active[index + 1] && (start === end || random(9) < 4)
      ? active.splice(index, 2, add(start, active[index + 1].end, epoch))
      : active.splice(index, 1, add(start, middle, epoch), add(middle + 1, end, epoch));
    for (const parent of parents) Object.assign(parent, { state: 'PRUNED', sealedAtEpoch: epoch });
    const selected = all.get(random(all.size));
    const options = { epoch, selected, focus: FULL_RANGE, maxLeaves: 12, generations: 4 };
    const { nodes, edges } = layOut(new Lineage(all), options);
    layouts.push({
      cells: nodes.map((node) => [node.column, node.row]),
      folded: nodes.find((node) => node.kind === 'folded')?.members.map((member) => member.segmentId),
      forward: edges.every(({ from, to }) => from.column < to.column),
      selected: nodes.some((node) => node.key === `segment-${selected.segmentId}`),
    });
  }
  return layouts;
}"""


def create_topic(console: Console, segments: int = 1) -> None:
    """Create a topic whose load reports stay fresh for the whole test."""
    console.call("PUT", f"{TOPIC}?numInitialSegments={segments}")
    console.call("POST", f"{TOPIC}/autoScalePolicy", {"enabled": False, "rateWindowSeconds": 300})


async def change_layout(console: Console, *paths: str) -> None:
    for path in paths:
        operation = console.call("POST", f"{TOPIC}/{path}", prefer="respond-async")
        await run_sync(drive, operation["operationId"])


def spread_epochs_over_time() -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")  # Triggers forbid these changes.
        cursor.execute(
            "UPDATE scalable_segment SET created_at = created_at - (10 - created_epoch) * interval '5 min',"
            " sealed_at = sealed_at - (10 - sealed_epoch) * interval '5 min'"
        )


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


def saved_zoom(url: str) -> str:
    return parse_qs(urlsplit(url).query)["camera"][0].rpartition(",")[2]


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
    await console.open_topic("orders", "topology")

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

    await node(console, 5).click()
    await click(console, "Merge segment 5")
    await expect(dialog.locator(".preview")).to_contain_text("1000–bfff")
    await submit(console, "Merge")
    await expect(node(console, 6)).to_have_attribute("data-origin", "merge")

    console.call("DELETE", "segments/public/default/orders/0000-7fff-0", role="system")
    await expect(node(console, 0)).to_contain_text("pruned")
    await page.reload()
    await expect(node(console, 0)).to_contain_text("pruned")
    edges = await page.locator(".dag-edge").evaluate_all("all => all.map(edge => edge.dataset.key)")
    assert set(edges) == {
        f"segment-{edge['parentId']} segment-{edge['childId']}"
        for edge in console.call("GET", f"{TOPIC}/lineage")["edges"]
    }


@pytest.mark.slow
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
    await expect(panel).to_contain_text("Blocked until #0 drains (10 messages).")
    await expect(page.locator(".dag-node.related")).to_contain_text(["#0", "#2", "#3", "#7", "#12"])
    console.call("POST", f"{TOPIC}/subscriptions/billing/skip?count=4")
    await console.refresh()
    await expect(panel).to_contain_text("(6 messages). Drains in about")
    await console.screenshot("dag-overview")

    await page.get_by_role("link", name="Locate key").click()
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

    await page.get_by_role("slider", name="Epoch").fill("1")
    await node(console, 0).focus()
    for key in ("ArrowRight", "ArrowDown", "Enter"):
        await page.keyboard.press(key)
    await node(console, 1).drag_to(node(console, 0))
    await page.wait_for_url(re.compile("camera="))
    dragged_zoom = saved_zoom(page.url)
    await click(console, "Zoom in")
    await page.wait_for_url(lambda url: saved_zoom(url) != dragged_zoom)
    box = await node(console, 2).bounding_box()
    await click(console, "Share this view")
    await page.goto(await page.locator("dialog pre").inner_text())
    await expect(page.locator(".dag-node")).to_have_count(3)
    await expect(node(console, 2)).to_have_attribute("aria-pressed", "true")
    restored = await node(console, 2).bounding_box()
    assert box is not None
    assert restored is not None
    assert (restored["x"], restored["width"]) == pytest.approx((box["x"], box["width"]), abs=4)

    async with page.expect_download() as download:
        await click(console, "Export SVG")
    await (await download.value).save_as(tmp_path / "dag.svg")
    image = ElementTree.parse(tmp_path / "dag.svg").getroot()
    assert {"#0", "#1", "#2"} <= set(image.itertext())
    assert all(each.attrib["stroke"].startswith("rgb") for each in image.iterfind(".//{*}path"))


@pytest.mark.slow
async def test_map_agrees_with_the_table(console: Console) -> None:
    page, rows = console.page, console.page.locator("#segments tbody tr")
    create_topic(console, segments=2)
    await run_sync(spread_epochs_over_time)
    report_load(console, {0: {"msgRateIn": 100}, 1: {"msgRateIn": 1, "bytesRateIn": 246e6}})
    await run_sync(roll_up_history, seconds=60)
    coarse = console.call("GET", f"{TOPIC}/loadMap?windowSeconds=604800")["rows"]
    assert [set(row["ratios"]) for row in coarse] == [{None, 0.01}, {None, 4.92}]
    await console.open_topic("orders", "topology")
    for pixel in ([0.5, 0.9, HOTTEST], [0.995, 0.9, HOTTEST], [0.5, 0.05, IDLE], [0.995, 0.05, IDLE]):
        await page.wait_for_function(PIXEL_IS, arg=pixel)
    await page.get_by_label("Heat within segments").check()
    for pixel in ([0.5, 0.9, IDLE], [0.5, 0.55, HOTTEST], [0.5, 0.05, IDLE]):
        await page.wait_for_function(PIXEL_IS, arg=pixel)
    await page.locator("#map-card canvas").click(position={"x": 300, "y": 10})
    await expect(page.locator(".map-tooltip")).to_contain_text("1% of threshold")
    await expect(node(console, 0)).to_have_attribute("aria-pressed", "true")
    await page.wait_for_function(PIXEL_IS, arg=[0.5, 0, OUTLINE])
    await console.open_topic("orders", "segments")
    await expect(rows).to_contain_text(["492%", "1%"])
    await console.check_accessibility()

    await run_sync(lambda: LoadWatermark.objects.update(watermark=timezone.now() - timedelta(minutes=20)))
    await click(console, "Change segment 0")
    await click(console, "Rebucket segment 0")
    await page.get_by_label("Entry buckets").fill("7")
    await submit(console, "Rebucket")
    assert len(console.topic("orders")["segments"]["2"]["entryBucketSplits"]) == 6
    await expect(rows).to_contain_text(["Unknown", "Unknown", "Sealed"])
    await console.open_topic("orders", "topology")
    await expect(node(console, 1)).to_contain_text("Waiting for load data")
    await expect(page.locator("#map-card")).to_contain_text("Hatched")
    await page.wait_for_function(PIXEL_IS, arg=[0.3, 0.9, HOTTEST])


@pytest.mark.slow
async def test_large_topics_are_folded_and_paged(console: Console) -> None:
    page, rows = console.page, console.page.locator("#segments tbody tr")
    console.call("POST", "namespaces/public/default/scalableTopicAutoScalePolicy", {"maxSegments": 1_024})
    create_topic(console, segments=1_000)
    await change_layout(console, "split/100")
    await run_sync(spread_epochs_over_time)
    report_load(console, {777: {"msgRateOut": 90_000}, 300: {"msgRateIn": 8_000}})
    await console.open_topic("orders", "topology")
    await expect(node(console, 777)).to_contain_text("180%")
    assert await page.locator(".dag-node:is(.leaf, .group)").count() <= 12
    await page.wait_for_function(PIXEL_IS, arg=[0.5, 0.1, IDLE])  # No border covers the thin rows.
    await console.screenshot("dag-large")
    await page.locator(".dag-node.group.warning").click()
    await expect(node(console, 300)).to_contain_text("80%")
    await click(console, "Collapse")
    await expect(node(console, 777)).to_be_visible()

    for layout in await page.evaluate(RANDOM_LAYOUTS):
        assert layout["forward"]
        assert layout["folded"] != [0]
        assert layout["selected"]
        assert len(layout["cells"]) <= 50
        assert all(a[0] != b[0] or abs(a[1] - b[1]) >= 1 for a, b in combinations(layout["cells"], 2))

    await console.open_topic("orders", "segments")
    await expect(rows).to_have_count(25)
    await expect(rows.first).to_contain_text("#777")
    await console.screenshot("dag-segments")
    await click(console, "Segment")
    await click(console, "Next")
    await expect(rows.first).to_contain_text("#25")
    await page.get_by_label("Search by segment id or hash").fill("ffff")
    await expect(rows).to_have_text([re.compile("#999")])
