"""Take screenshots of a sample topic in the light and dark themes, and one of its load report.

Start `./run` and wait for the sample traffic that follows the demo. Then run:

    .venv/bin/python -m tools.bench.screenshots --data-dir .data
"""

import argparse
import json
import re
from pathlib import Path

from playwright.sync_api import FloatRect, Page

from tools.bench.browser import open_console

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
TOPIC = "public/demo/orders"
TIMEOUT_MS = 900_000
MARGIN_PX = 16
READY = """() => document.querySelectorAll('.dag-node:is(.leaf, .group) .fill:not([width="0"])').length >= 4
  && document.querySelector('.dag-edge')
  && document.querySelector('.sparkline')
  && document.querySelector('.hot-keys')
  && document.querySelector('#live').dataset.status === 'live'"""
BELOW = "selector => Math.round(document.querySelector(selector).getBoundingClientRect().bottom) + 12"
DRAWN = "() => new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))"


def capture(data_directory: Path, topic: str, directory: Path) -> None:
    """Wait until the graph shows at least four segments with traffic, then capture both themes."""
    url = json.loads((data_directory / "services.json").read_text())["url"]
    password = (data_directory / "admin-password").read_text().strip()
    with open_console(url, "admin", password) as context:
        page = context.new_page()
        page.goto(f"{url}/topics/{topic}?range=15m")
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            page.wait_for_function(READY, timeout=TIMEOUT_MS, polling=500)
            page.set_viewport_size({"width": 1440, "height": page.evaluate(BELOW, "#map-card")})
            page.evaluate(DRAWN)
            page.screenshot(path=directory / f"console-{scheme}.png")
        capture_report(page, f"{url}/reports?topic={topic}", directory)


def capture_report(page: Page, url: str, directory: Path) -> None:
    """Bring the latest load report up to date, or create the first, and capture it."""
    page.emulate_media(color_scheme="light")
    page.goto(url)
    page.get_by_role("button", name=re.compile("Create report|Update$")).click()
    page.wait_for_selector("#job progress")
    page.wait_for_selector("#job progress", state="detached", timeout=TIMEOUT_MS)
    page.reload()
    page.wait_for_selector(".heat-strip")
    capture_part(page, "#daily", ".card:has(#topics)", directory / "load-report.png")


def capture_part(page: Page, first: str, last: str, path: Path) -> None:
    """Capture the page from one element to another, without the sidebar."""
    bottom = page.evaluate(BELOW, last)
    page.set_viewport_size({"width": 1440, "height": bottom})
    page.evaluate(DRAWN)

    content, start = page.locator("#content").bounding_box(), page.locator(first).bounding_box()
    assert content is not None
    assert start is not None
    top = max(0, start["y"] - MARGIN_PX)
    page.screenshot(
        path=path, clip=FloatRect(x=content["x"], y=top, width=content["width"], height=bottom - top)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data-dir", type=Path, default=Path(".data"))
    parser.add_argument("--topic", default=TOPIC)
    parser.add_argument("--into", type=Path, default=IMAGES)
    options = parser.parse_args()
    capture(options.data_dir, options.topic, options.into)


if __name__ == "__main__":
    main()
