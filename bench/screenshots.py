"""Take the README screenshots of the demo topic in the light and dark themes.

Start the demo with `./run`, then run:

    .venv/bin/python -m bench.screenshots --data-dir .data
"""

import argparse
import asyncio
import json
import shutil
from pathlib import Path

from playwright.async_api import Browser, Page, async_playwright

IMAGES = Path(__file__).resolve().parents[1] / "docs" / "images"
TOPIC = "/topics/public/default/flights"
MERGES = 3
TIMEOUT_MS = 900_000
READY = """merges => document.querySelectorAll('.mark.merge').length >= merges
  && document.querySelectorAll('.mark.split').length > 0
  && !document.querySelector('.segment[data-state=ACTIVE][data-colour=unknown]')
  && document.querySelector('#live').classList.contains('live')"""
DRAWN = "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))"


async def log_in(page: Page, url: str, password: str) -> None:
    await page.goto(f"{url}/login?next={TOPIC}")
    await page.fill("[name=username]", "admin")
    await page.fill("[name=password]", password)
    await page.click("button.primary")
    await page.wait_for_selector("#live[data-status=live]")


async def capture(browser: Browser, url: str, password: str, directory: Path) -> None:
    """Wait until the map shows splits, merges and load, then capture both themes."""
    page = await browser.new_page(viewport={"width": 1400, "height": 860})
    await log_in(page, url, password)
    async with page.expect_response(lambda response: "/loadHistory" in response.url):
        await page.reload()
    await page.wait_for_function(READY, arg=MERGES, timeout=TIMEOUT_MS)
    for scheme in ("light", "dark"):
        await page.emulate_media(color_scheme=scheme)
        await page.wait_for_function(READY, arg=MERGES, timeout=TIMEOUT_MS)
        await page.evaluate(DRAWN)
        await page.screenshot(path=directory / f"map-{scheme}.png")


async def run(data_directory: Path, directory: Path) -> None:
    url = json.loads((data_directory / "services.json").read_text())["url"]
    password = (data_directory / "admin-password").read_text().strip()
    chromium = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        await capture(browser, url, password, directory)
        await browser.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data-dir", type=Path, default=Path(".data"))
    parser.add_argument("--into", type=Path, default=IMAGES)
    options = parser.parse_args()
    asyncio.run(run(options.data_dir, options.into))


if __name__ == "__main__":
    main()
