"""Take screenshots of a sample topic in the light and dark themes.

Start `./run` and wait for the sample traffic that follows the demo. Then run:

    .venv/bin/python -m tools.bench.screenshots --data-dir .data
"""

import argparse
import json
from pathlib import Path

from tools.bench.browser import open_console

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
TOPIC = "public/demo/orders"
TIMEOUT_MS = 900_000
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data-dir", type=Path, default=Path(".data"))
    parser.add_argument("--topic", default=TOPIC)
    parser.add_argument("--into", type=Path, default=IMAGES)
    options = parser.parse_args()
    capture(options.data_dir, options.topic, options.into)


if __name__ == "__main__":
    main()
