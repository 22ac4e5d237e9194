"""Browser CPU time of the console's topic page with 1,000 segments, compared with 20."""

import secrets
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import httpx
from django.contrib.auth import get_user_model
from django.db import connection, connections, transaction
from django.db.models import F
from playwright.sync_api import BrowserContext

from scalable.domain.load import METRICS, MINUTE_MS
from scalable.models import Segment
from scalable.services.load import advance_watermark, report_load_history
from scalable.wire.load import ROLLUP_PARTS
from tools.bench.browser import open_console
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.sandbox import LiveNode

FEW_SEGMENTS = 20
MANY_SEGMENTS = 1_000
HISTORY_MINUTES = 60
UPDATES = 5
UPDATE_INTERVAL_MS = 2_000
TABS = {
    "Overview tab": ("", ".dag-node"),
    "Segment table": ("?view=table", "#segments tbody tr"),
}
Topic = dict[str, Any]


def create_topic(node: LiveNode, segments: int) -> Topic:
    """Create a topic with a subscription and an hour of load in every segment."""
    url = f"{node.url}/admin/v2/scalable/public/default/console-{segments}"
    with httpx.Client(headers=node.headers, timeout=120, trust_env=False) as client:
        policy = f"{node.url}/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy"
        client.post(policy, json={"maxSegments": MANY_SEGMENTS}).raise_for_status()
        client.put(url, params={"numInitialSegments": segments}).raise_for_status()
        client.put(f"{url}/subscriptions/billing").raise_for_status()
        topic: Topic = client.get(url).json()
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")  # Skip the layout triggers.
        Segment.objects.filter(topic_id=topic["incarnation"]).update(
            created_at=F("created_at") - timedelta(minutes=HISTORY_MINUTES)
        )
    for age in range(HISTORY_MINUTES):
        minute_ms = (topic["createdAtMs"] // MINUTE_MS - age) * MINUTE_MS
        rollups = make_loads(topic, age)
        for rollup in rollups:
            parts = [rollup.pop("msgRateIn") / ROLLUP_PARTS] * ROLLUP_PARTS
            rollup.update(minuteMs=minute_ms, mean=parts, max=parts)
        report_load_history(entries=rollups)
    return topic


def make_loads(topic: Topic, step: int) -> list[dict[str, Any]]:
    """Return loads that differ between segments and change materially with every step."""
    target = {"topic": topic["name"], "incarnation": topic["incarnation"]}
    return [
        {**target, "segmentId": key, **dict.fromkeys(METRICS, (100 + key * 7_919 % 4_000) * (1 + step % 3))}
        for key in map(int, topic["segments"])
    ]


def publish_watermark(watermark_ms: int) -> None:
    """Use another thread, because Django refuses queries on the one that runs Playwright's event loop."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(advance_watermark, reporter="bench", watermark_ms=watermark_ms).result()
        thread.submit(connections.close_all).result()


def measure_page(context: BrowserContext, node: LiveNode, topic: Topic, path: str, content: str) -> float:
    """Return the main thread's CPU seconds for loading a tab and following ten seconds of load updates."""
    page = context.new_page()
    session = context.new_cdp_session(page)
    session.send("Performance.enable", {"timeDomain": "threadTicks"})
    page.goto(f"{node.url}/topics/{topic['name'].removeprefix('topic://')}{path}")
    page.wait_for_selector(content)
    page.wait_for_selector("#live[data-status=live]")
    for step in range(UPDATES):
        now_ms = round(time.time() * 1000)
        httpx.post(
            f"{node.url}/admin/v2/scalable-load/reports",
            json={
                "reporter": "bench",
                "watermarkMs": now_ms,
                "loads": make_loads(topic, step),
            },
            headers={"Authorization": f"Bearer {node.system_token}"},
            timeout=60,
            trust_env=False,
        ).raise_for_status()
        publish_watermark(now_ms)
        page.wait_for_timeout(UPDATE_INTERVAL_MS)
    metrics = {each["name"]: each["value"] for each in session.send("Performance.getMetrics")["metrics"]}
    page.close()
    return float(metrics["TaskDuration"])


def run(bench: Bench) -> Iterator[Comparison]:
    node, password = bench.node(), secrets.token_urlsafe()
    get_user_model().objects.create_superuser("bench", password=password)
    few, many = create_topic(node, FEW_SEGMENTS), create_topic(node, MANY_SEGMENTS)
    with open_console(node.url, "bench", password) as context:
        for label, tab in TABS.items():
            yield bench.compare(
                label,
                unit="s",
                required="<= 2",
                goal="<= 1.2",
                sides=(f"{FEW_SEGMENTS} segments", f"{MANY_SEGMENTS:,} segments"),
                baseline=partial(measure_page, context, node, few, *tab),
                product=partial(measure_page, context, node, many, *tab),
            )
