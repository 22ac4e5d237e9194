"""Take the pictures of the README and the guides.

Fill an instance that runs Spark with `tools.company`, and let its traffic flow for 15 minutes. Then run:

    .venv/bin/python -m tools.company.pictures --data-dir /tmp/company
"""

import argparse
import json
from contextlib import suppress
from pathlib import Path

from playwright.sync_api import Page

from scalable.client import Admin, Producer, SubscriptionNotFound
from tools.bench.browser import BELOW, DRAWN, IMAGES, open_console
from tools.company import plan

WIDTH = 1440
HEIGHT = 900
TUTORIAL_HEIGHT = 720
SCALING_TIMEOUT_MS = 900_000
HAS_SCALED = """() =>
  document.querySelectorAll('.dag-node:is(.leaf, .group) .fill:not([width="0"])').length >= 4
  && document.querySelector('.dag-edge')
  && document.querySelector('.sparkline')
  && document.querySelector('.hot-keys')
  && !document.body.innerText.includes('legacy-export')
  && document.querySelector('#live').dataset.status === 'live'"""
GUIDE_PAGES = {
    "problems": ("/problems?range=7d", "#problems .problem-group"),
    "application": ("/application?name=billing-service", "#subscriptions tbody tr"),
    "old-topic": (f"/topics/{plan.OLD_TOPIC}", ".dag-edge"),
    "dead-letters": (
        f"/topics/{plan.ORDERS}-{plan.MAILER.name}-DLQ/messages?columns=data.customer.id,data.total",
        "#messages tbody tr",
    ),
}
"""By file name, the path of a page, and an element that shows that it has loaded."""


def capture_scaling(page: Page, url: str, token: str) -> None:
    """Wait until the load has split a topic into four segments, and capture it in both themes."""
    # The backlog of a retired application would mark every sealed segment as blocking.
    with Admin(url, token) as admin, suppress(SubscriptionNotFound):
        admin.delete_subscription(plan.ORDERS, "legacy-export")

    page.set_viewport_size({"width": WIDTH, "height": HEIGHT})
    page.goto(f"{url}/topics/{plan.ORDERS}?range=15m")
    page.get_by_role("button", name="Show busiest keys").click()

    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.wait_for_function(HAS_SCALED, timeout=SCALING_TIMEOUT_MS, polling=500)
        page.set_viewport_size({"width": WIDTH, "height": page.evaluate(BELOW, "#map-card")})
        page.evaluate(DRAWN)
        page.screenshot(path=IMAGES / f"console-{scheme}.png")


def capture_guides(page: Page, url: str) -> None:
    page.emulate_media(color_scheme="light")
    page.set_viewport_size({"width": WIDTH, "height": HEIGHT})

    for name, (path, selector) in GUIDE_PAGES.items():
        page.goto(url + path)
        page.wait_for_selector(selector, state="attached")
        page.wait_for_load_state("networkidle")
        page.screenshot(path=IMAGES / f"{name}.png")


def capture_tutorial(page: Page, url: str, token: str) -> None:
    topic = "public/default/parcels"
    page.set_viewport_size({"width": WIDTH, "height": TUTORIAL_HEIGHT})

    with Admin(url, token) as admin:
        admin.create_topic(topic)
        with Producer(url, topic, token) as producer:
            producer.send("customer-1", "ordered")
            page.goto(f"{url}/topics/{topic}")
            page.get_by_text("Split…").click()
            page.locator("dialog .preview", has_text="8000").wait_for()
            page.screenshot(path=IMAGES / "tutorial-split.png")

            admin.split(topic, 0)
            producer.send("customer-1", "shipped")
            admin.merge(topic, [1, 2])
            page.reload()
            page.locator(".dag-node", has_text="#3").click()
            page.wait_for_load_state("networkidle")
            page.screenshot(path=IMAGES / "tutorial-dag.png")
        admin.delete_topic(topic)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data-dir", type=Path, required=True, help="that of the running instance")
    directory = parser.parse_args().data_dir

    url = json.loads((directory / "services.json").read_text())["url"]
    password = (directory / "admin-password").read_text().strip()
    token = (directory / "admin-token").read_text().strip()
    with open_console(url, "admin", password) as context:
        page = context.new_page()
        page.emulate_media(reduced_motion="reduce")
        page.set_viewport_size({"width": WIDTH, "height": HEIGHT})
        capture_guides(page, url)
        capture_tutorial(page, url, token)
        capture_scaling(page, url, token)


if __name__ == "__main__":
    main()
