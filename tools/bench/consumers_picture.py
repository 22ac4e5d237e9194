"""Take the guide's picture of a subscription's consumers, on temporary servers.

The server's own rule scales a simulated queue through an hour with a slow rise and a spike.

    .venv/bin/python -m tools.bench.consumers_picture
"""

import secrets
from collections import deque
from time import time_ns

from scalable.client import Admin
from scalable.domain.stats import HOUR_MS, STEP_MS, Levels, Measurement, Rates, SubscriptionLevels, step_start
from tools.bench.browser import DRAWN, IMAGES, open_console
from tools.bench.runner import open_bench
from tools.sandbox import LiveNode

TOPIC = "public/default/orders"
CONSUMER_RATE = 20
SCALE_DOWN_STEPS = 120_000 // STEP_MS


def find_rate(minute: float) -> float:
    """Return the incoming messages per second."""
    if minute < 25:
        return 15 + 3 * minute
    if minute < 32:
        return 90
    return 200 if minute < 40 else 50


def record_hour() -> None:
    from scalable.metadata import stats  # These need Django's setup.
    from scalable.models import Subscription

    rows = Subscription.objects.filter(name="billing")
    billing = rows.get()
    start_ms = step_start(time_ns() // 1_000_000) - HOUR_MS
    suggestions = deque([1], maxlen=SCALE_DOWN_STEPS)
    backlog = acknowledged = 0

    for at_ms in range(start_ms, start_ms + HOUR_MS + 1, STEP_MS):
        consumers = max(suggestions)
        rows.update(remote_consumers=consumers)

        rate = find_rate((at_ms - start_ms) / 60_000)
        backlog += round(rate * STEP_MS / 1000)
        handled = min(backlog, consumers * CONSUMER_RATE * STEP_MS // 1000)
        backlog -= handled
        acknowledged += handled

        levels = SubscriptionLevels(backlog, round(backlog / rate * 1000), {"0": acknowledged})
        measurement = Measurement(Rates(msg_rate_in=rate), Levels(backlog, 0, 1), {billing.pk: levels})
        stats.store_measurements({billing.topic_id: measurement}, at_ms=at_ms)
        stats.record_run(at_ms)
        suggestions.append(rows.values_list("stats__suggested_consumers", flat=True).get())


def capture(node: LiveNode) -> None:
    from django.contrib.auth.models import User

    password = secrets.token_urlsafe()
    User.objects.create_superuser("owner", password=password)

    with open_console(node.url, "owner", password) as context:
        page = context.new_page()
        page.goto(f"{node.url}/topics/{TOPIC}/subscriptions?subscription=billing&range=1h")
        page.wait_for_selector("#lag-chart [aria-label*='Consumers:']")
        page.evaluate(DRAWN)
        page.locator(".card", has=page.locator("#lag-chart")).screenshot(path=IMAGES / "consumers.png")


def main() -> None:
    with open_bench(quick=True) as bench:
        node = bench.node()
        with Admin(node.url, node.admin_token) as admin:
            admin.create_topic(TOPIC)
            admin.create_subscription(TOPIC, "billing", kind="QUEUE")
        record_hour()
        capture(node)


if __name__ == "__main__":
    main()
