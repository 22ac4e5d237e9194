"""The topic map matches the REST data and supports keyboard and mouse navigation."""

import time
from typing import Any

import pytest

from tests.system.browser.conftest import Console
from tests.system.browser.picture import Axes, colour, expected_edges, expected_marks

PIXEL = 1.5
BOXES = """() => Object.fromEntries([...document.querySelectorAll('.segment')].map(one => {
  const sides = ['x', 'y', 'width', 'height'].map(side => [side, Number(one.getAttribute(side))]);
  return [one.dataset.segment, Object.fromEntries(sides)]; }))"""
PAINTED = """([x, y]) => { const canvas = document.querySelector('#map canvas');
  const dots = canvas.width / canvas.clientWidth;
  return [...canvas.getContext('2d').getImageData(x * dots, y * dots, 1, 1).data].slice(0, 3); }"""
BACKGROUND = """() => { const one = document.querySelector('#map .ground');
  return { x: one.offsetLeft, y: one.offsetTop, width: one.offsetWidth, height: one.offsetHeight }; }"""
# Checks that the background starts at the topic's creation time. The axis spans one hour plus a 2% margin.
BEGINS_AT = """bornMs => { const map = document.querySelector('#map'), left = 52, right = 14;
  const wide = (map.clientWidth - left - right) * (Date.now() - bornMs) / (3600000 * 1.02);
  return Math.abs(map.querySelector('.ground').offsetWidth - wide) <= 2; }"""
RATES = {3: 9_500.0, 4: 5_000.0, 5: 400.0, 6: 12_000.0}


def grow(console: Console, name: str) -> None:
    """Create a topic with seven segments by splitting segment 0 and both of its children."""
    console.call("PUT", f"scalable/public/default/{name}")
    for segment_id in (0, 1, 2):
        console.call("POST", f"scalable/public/default/{name}/split/{segment_id}")


def report(console: Console, name: str, rates: dict[int, float]) -> None:
    """Post a load report with these message rates by segment id."""
    incarnation = console.topic(name)["incarnation"]
    loads = [
        {
            "topic": f"topic://public/default/{name}",
            "incarnation": incarnation,
            "segmentId": segment_id,
            "msgRateIn": rate,
            "bytesRateIn": rate * 10,
            "msgRateOut": rate,
            "bytesRateOut": rate * 10,
        }
        for segment_id, rate in rates.items()
    ]
    body = {"reporter": "test", "watermarkMs": int(time.time() * 1000), "loads": loads}
    console.call("POST", "scalable-load/reports", body, role="system")


async def segment_boxes(console: Console) -> dict[int, dict[str, float]]:
    found: dict[str, dict[str, float]] = await console.page.evaluate(BOXES)
    return {int(segment_id): box for segment_id, box in found.items()}


def covers(box: dict[str, float], point: dict[str, float]) -> bool:
    return (
        box["x"] <= point["x"] <= box["x"] + box["width"]
        and box["y"] <= point["y"] <= box["y"] + box["height"]
    )


async def background_box(console: Console) -> dict[str, float]:
    """Return the bounding box of the map's background."""
    found: dict[str, float] = await console.page.evaluate(BACKGROUND)
    return found


async def freeze(console: Console) -> None:
    """Freeze the page's clock so that the map does not move while it is measured."""
    await console.page.evaluate("() => { const now = Date.now(); Date.now = () => now; }")
    await console.page.click("#reset")


async def test_rectangles_match_hash_range_and_time(working: Console) -> None:
    grow(working, "drawn")
    working.call("POST", "scalable/public/default/drawn/merge/4/5")
    await working.open_topic("drawn")
    await working.wait_for_segments(*range(8))
    await freeze(working)
    topic, boxes = working.topic("drawn"), await segment_boxes(working)
    axes = Axes(topic, boxes)
    for one in topic["segments"].values():
        box = boxes[one["segmentId"]]
        assert box["x"] == pytest.approx(axes.x(one["createdAtMs"]), abs=PIXEL)
        assert box["y"] == pytest.approx(axes.y(one["hashRange"]["end"] + 1), abs=PIXEL)
        assert box["y"] + box["height"] == pytest.approx(axes.y(one["hashRange"]["start"]), abs=PIXEL)
        if one["state"] == "SEALED":
            assert box["x"] + box["width"] == pytest.approx(axes.x(one["sealedAtMs"]), abs=PIXEL)


async def test_edges_and_markers_match_dag(working: Console) -> None:
    grow(working, "linked")
    working.call("POST", "scalable/public/default/linked/merge/4/5")
    working.call("POST", "scalable/public/default/linked/rebucket/7?bucketCount=3")
    await working.open_topic("linked")
    await working.wait_for_segments(*range(9))
    edges = await working.page.eval_on_selector_all(
        ".edge", "all => all.map(one => [Number(one.dataset.parent), Number(one.dataset.child)])"
    )
    topic = working.topic("linked")
    assert {tuple(edge) for edge in edges} == expected_edges(topic)
    assert await working.page.locator(".mark").count() == expected_marks(topic) == 5
    assert await working.page.locator(".mark.merge").count() == 1
    assert await working.page.locator(".mark.rebucket").get_attribute("data-children") == "8"


async def test_pruned_segments_show_background(working: Console) -> None:
    grow(working, "pruned")
    for descriptor in ("0000-ffff-0", "8000-ffff-2"):
        working.call("DELETE", f"segments/public/default/pruned/{descriptor}", role="system")
    await working.open_topic("pruned")
    await working.wait_for_segments(*range(1, 7))
    background = working.page.locator("#map .ground")
    assert "repeating-linear-gradient" in await background.evaluate(
        "one => getComputedStyle(one).backgroundImage"
    )
    await freeze(working)
    boxes = await segment_boxes(working)
    hole = {"x": boxes[1]["x"] + boxes[1]["width"] / 2, "y": boxes[6]["y"] + 5}
    assert await working.page.evaluate(PAINTED, [hole["x"], hole["y"]]) == [0, 0, 0]
    assert [segment_id for segment_id, box in boxes.items() if covers(box, hole)] == [2]
    assert await working.page.get_attribute('.segment[data-segment="2"]', "data-state") == "PRUNED"
    assert covers(await background_box(working), hole)
    await working.page.select_option("#span", "3600000")
    await working.page.wait_for_function(BEGINS_AT, arg=working.topic("pruned")["createdAtMs"])


async def test_colours_match_load(working: Console) -> None:
    grow(working, "coloured")
    report(working, "coloured", RATES)
    await working.open_topic("coloured")
    await working.wait_for_segments(*range(7))
    await working.page.wait_for_function(
        "() => document.querySelector('.segment[data-segment=\"6\"]').dataset.colour !== 'unknown'"
    )
    await freeze(working)
    loads = working.call("GET", "scalable/public/default/coloured/loads")["segments"]
    effective = working.call("GET", "scalable/public/default/coloured/autoScalePolicy/effective")
    policy, boxes = effective["policy"], await segment_boxes(working)
    expected = {segment_id: colour(loads[str(segment_id)], policy) for segment_id in RATES}
    for segment_id, (red, green, blue) in expected.items():
        shape = working.page.locator(f'.segment[data-segment="{segment_id}"]')
        assert await shape.get_attribute("data-colour") == f"rgb({red}, {green}, {blue})"
        box = boxes[segment_id]
        painted = await working.page.evaluate(
            PAINTED, [box["x"] + box["width"] / 2, box["y"] + box["height"] / 2]
        )
        assert painted == [red, green, blue]
    assert len(set(expected.values())) == len(RATES)


async def test_segments_without_load_show_as_sealed_or_unknown(
    working: Console,
) -> None:
    grow(working, "still")
    report(working, "still", {segment_id: rate for segment_id, rate in RATES.items() if segment_id != 5})
    await working.open_topic("still")
    await working.wait_for_segments(*range(7))
    await working.page.wait_for_function(
        "() => document.querySelector('.segment[data-segment=\"6\"]').dataset.colour !== 'unknown'"
    )
    await freeze(working)
    boxes, painted = await segment_boxes(working), {}
    for segment_id, expected in {0: "sealed", 1: "sealed", 2: "sealed", 5: "unknown"}.items():
        shape = working.page.locator(f'.segment[data-segment="{segment_id}"]')
        assert await shape.get_attribute("data-colour") == expected
        text = await shape.get_attribute("aria-label") or ""
        await shape.focus()
        await working.page.keyboard.press("Enter")
        for words in (text, await working.page.inner_text("#spoken")):
            assert ("load unknown" in words) is (expected == "unknown"), words
            assert "sealed" in words or expected == "unknown"
        box = boxes[segment_id]
        middle = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        points = [[middle[0], middle[1] + step] for step in range(-8, 9)]
        painted[segment_id] = {tuple(await working.page.evaluate(PAINTED, position)) for position in points}
    swatch = working.page.locator("#legend .hatch.sealed")
    colour_of_legend = await swatch.evaluate("one => getComputedStyle(one).backgroundColor")
    assert all(painted[each] == painted[0] for each in (1, 2))
    assert [f"rgb{shade}" for shade in painted[0]] == [colour_of_legend]
    assert len(painted[5]) > 1, "expected a hatched pattern"


async def test_rollups_colour_parts_of_segment(console: Console) -> None:
    console.call("PUT", "scalable/public/default/tiled")
    topic = console.topic("tiled")
    rates = [0.0] * 16 + [10_000 / 32] * 16
    tile: dict[str, Any] = {
        "topic": "topic://public/default/tiled",
        "incarnation": topic["incarnation"],
        "segmentId": 0,
        "minuteMs": topic["createdAtMs"] // 60_000 * 60_000,
        "mean": rates,
        "max": rates,
    }
    console.call("POST", "scalable-load/loadHistory", {"rollups": [tile]}, role="system")
    await console.open_topic("tiled")
    await console.wait_for_segments(0)
    box = (await segment_boxes(console))[0]
    left = box["x"] + 2
    await console.page.wait_for_function(
        f"() => JSON.stringify(({PAINTED})([{left}, {box['y'] + 20}])) === '[253,231,37]'"
    )
    painted = await console.page.evaluate(PAINTED, [left, box["y"] + box["height"] - 20])
    assert painted == [68, 1, 84]


async def test_keyboard_navigates_dag(working: Console) -> None:
    grow(working, "walked")
    await working.open_topic("walked")
    await working.wait_for_segments(*range(7))
    await working.page.focus('.segment[tabindex="0"]')
    focused = "() => Number(document.activeElement.dataset.segment)"
    walk = [("ArrowLeft", 1), ("ArrowLeft", 0), ("ArrowRight", 2), ("ArrowRight", 6), ("ArrowDown", 5)]
    for key, expected in walk:
        await working.page.keyboard.press(key)
        assert await working.page.evaluate(focused) == expected
    spoken = await working.page.inner_text("#spoken")
    assert spoken.startswith("Segment 5, active, 0x8000 to 0xbfff")
    assert "parents 2" in spoken
    assert await working.page.locator(".edge.related").count() == 2


async def test_drag_zooms_and_r_resets(working: Console) -> None:
    grow(working, "zoomed")
    await working.open_topic("zoomed")
    await working.wait_for_segments(*range(7))
    position = await working.page.locator("#map svg").bounding_box()
    assert position is not None
    await working.page.mouse.move(position["x"] + 200, position["y"] + 20)
    await working.page.mouse.down()
    await working.page.mouse.move(position["x"] + position["width"] - 60, position["y"] + 90, steps=4)
    await working.page.mouse.up()
    shown = await segment_boxes(working)
    assert 6 in shown
    assert 3 not in shown
    await working.page.focus('.segment[data-segment="6"]')
    await working.page.keyboard.press("r")
    await working.wait_for_segments(*range(7))
