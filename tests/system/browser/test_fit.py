"""Page layout with long names and many segments, the initial theme, and the 404 page."""

from urllib.parse import quote

from tests.system.browser.conftest import Console
from tests.system.browser.test_pages import OVERFLOW

NAME = "w" * 255
SUBSCRIPTION = "a-long-subscription-" * 12
ROOT = "scalable/public/default"
TOPIC = f"/topics/public/default/{NAME}"
PAGES = {
    "/topics": "#rows a",
    f"/topics?namespace={NAME}/{NAME}": "#empty:not([hidden]), #banner:not([hidden])",
    TOPIC: "#subscription-rows tr",
    "/topics/public/default/unknown": "#live.gone",
    "/nodes": "#rows tr",
    "/jobs": "#empty:not([hidden])",
    "/no/such/page": "main h1",
}
WIDTHS = (320, 390, 1400)
# Measures outline width relative to segment height, and the table's scrolling.
MEASURE_DENSITY = """() => { const table = document.querySelector('#segments').parentElement;
  return { strokes: Math.max(...[...document.querySelectorAll('.segment')].map(one =>
      2 * parseFloat(getComputedStyle(one).strokeWidth) / Number(one.getAttribute('height')))),
    hidden: table.scrollHeight - table.clientHeight,
    head: getComputedStyle(table.querySelector('th')).position }; }"""


async def overflowing(console: Console) -> list[tuple[str, int]]:
    """Return each (page, viewport width) that overflows horizontally."""
    page, found = console.page, []
    for path, drawn in PAGES.items():
        await page.goto(console.node.url + path)
        await page.wait_for_selector(drawn)
        for width in WIDTHS:
            await page.set_viewport_size({"width": width, "height": 900})
            if await page.evaluate(OVERFLOW) > 0:
                found.append((path[:60], width))
    return found


async def test_long_names_do_not_overflow(console: Console) -> None:
    page = console.page
    console.call("PUT", f"{ROOT}/{NAME}?numInitialSegments=2")
    console.call("PUT", f"{ROOT}/{NAME}/subscriptions/{quote(SUBSCRIPTION)}")
    await page.set_viewport_size({"width": WIDTHS[0], "height": 900})
    await page.goto(f"{console.node.url}/login")
    assert await page.evaluate(OVERFLOW) <= 0
    await console.open("/topics")
    assert await overflowing(console) == []
    await page.goto(console.node.url + TOPIC)
    for control in ("toggle", "delete"):
        await page.click(f'#subscription-rows [data-role="{control}"]')
        assert await page.evaluate(OVERFLOW) <= 0
    await page.set_viewport_size({"width": WIDTHS[0], "height": 900})
    box = await page.locator("#confirm").bounding_box()
    assert box is not None
    assert box["x"] >= 0
    assert box["x"] + box["width"] <= WIDTHS[0]


async def test_map_and_table_stay_readable_with_200_segments(console: Console) -> None:
    console.call("PUT", f"{ROOT}/crowded?numInitialSegments=200")
    await console.open_topic("crowded")
    await console.wait_for_segments(*range(200))
    found = await console.page.evaluate(MEASURE_DENSITY)
    assert found["strokes"] < 0.75
    assert found["hidden"] > 1000
    assert found["head"] == "sticky"


async def test_theme_applies_before_first_paint(console: Console) -> None:
    page = console.page
    await page.add_init_script("""localStorage.setItem('theme', 'dark'); window.early = [];
      new MutationObserver(() => window.early.push([document.documentElement?.dataset.theme, !document.body]))
        .observe(document, { subtree: true, attributes: true, attributeFilter: ['data-theme'] });""")
    await page.goto(f"{console.node.url}/login")
    assert (await page.evaluate("() => window.early"))[0] == ["dark", True]
    assert await page.inner_text("#theme") == "Theme: dark"


async def test_not_found_is_html_or_json_by_accept_header(console: Console) -> None:
    page = console.page
    await console.open("/topics")
    response = await page.goto(f"{console.node.url}/no/such/page")
    assert response is not None
    assert response.status == 404
    await page.click("main a[href='/topics']")
    await page.wait_for_url("**/topics")
    api_response = await page.request.get(f"{console.node.url}/no/such/page", headers={"Accept": "*/*"})
    assert (api_response.status, (await api_response.json())["code"]) == (404, "unknown_path")
