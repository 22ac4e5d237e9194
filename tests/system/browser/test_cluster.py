"""Cluster health, periodic tasks, Spark jobs and the login link."""

import signal
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.db import OperationalError
from django.db.models import F
from playwright.async_api import Page, expect

from launch.processes.logs import DATABASE_OUTAGE, PAUSED_CLIENT
from scalable.client import AsyncStreamConsumer
from scalable.domain.jobs import Counts, JobKind, JobState
from scalable.domain.stats import Rates
from scalable.domain.usage import BusyTopic, DatabaseRates, NodeUsage
from scalable.models import Heartbeat, Schedule
from scalable.services import cluster, jobs
from scalable.services.access import users
from scalable.services.controller.sessions import heartbeat_node
from tests.support.console import Console
from tests.support.heartbeats import Repeat, report_as_spark
from tests.support.leaders import make_leader, register_node
from tests.support.processes import ProcessFactory
from tests.support.reports import pretend_load_history
from tests.support.topology import make_topic
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

RUNNER = "test"
HOSTILE = "<img src=x onerror=alert(1)>"


async def click(page: Page, name: str) -> None:
    await page.get_by_role("button", name=name, exact=True).last.click()


def age_heartbeats() -> None:
    elapsed = timedelta(seconds=25)
    with suppress(OperationalError):  # If a suspended process holds a lock, the time passes for real.
        Heartbeat.objects.update(seen_at=F("seen_at") - elapsed)
        Schedule.objects.update(last_run_at=F("last_run_at") - elapsed)


@pytest.mark.nightly
@pytest.mark.expected_errors(PAUSED_CLIENT, DATABASE_OUTAGE)
async def test_see_autoscale_schedule_and_stalled_components(
    console: Console, processes: ProcessFactory, repeat: Repeat
) -> None:
    page, celery = console.page, [processes.beat(), processes.worker(concurrency=2)]
    await console.open("/cluster?view=tasks")
    autoscale = page.locator("tr[data-key=autoscale-tick]")
    await expect(autoscale).to_contain_text("Run the autoscaler")
    await expect(autoscale.locator("td").nth(3)).not_to_have_text("–")
    await expect(autoscale).to_contain_text("in 1 s")

    name = "delete-expired-audit-events"
    row = page.locator(f"tr[data-key={name}]")
    await click(page, f"Pause: {name}")
    await expect(page.get_by_role("dialog")).to_contain_text(f"scalable-topics schedules pause {name}")
    await click(page, "Pause")
    await expect(row).to_contain_text("Paused")
    await click(page, f"Run now: {name}")
    await click(page, "Run now")
    await expect(row.locator("td").nth(3)).not_to_have_text("–")
    await run_sync(cluster.record_run, name=name, duration_ms=12, error=HOSTILE)
    await click(page, "1 failure")
    await expect(page.get_by_role("dialog")).to_contain_text(HOSTILE)
    await page.keyboard.press("Escape")
    await console.check_accessibility()
    await console.screenshot("schedules")
    console.call("POST", f"schedules/{name}/resume")

    await console.open("/cluster")
    await repeat(report_as_spark)
    batch = {"reporter": "r", "query": "rates", "queryId": "q", "batchId": 0, "durationMs": 420}
    console.call("POST", "scalable-load/progress", batch | {"late": 1_200, "missing": 3}, role="system")
    await console.refresh()
    await expect(page.locator("#health")).to_contain_text("No problems")
    await expect(page.locator("#pipeline td.numeric")).to_have_text(["–", "420 ms", "0", "1,200", "0", "3"])
    restart = {"kind": "replicator", "name": "replicator-1", "error": HOSTILE}
    console.call("POST", "scalable-cluster/restarts", restart, role="system")
    await console.refresh()
    await expect(page.locator("#summary")).to_contain_text("replicator-1 failed and was restarted")
    await expect(page.locator("#restarts tbody tr")).to_contain_text(HOSTILE)
    try:
        for process in celery:
            process.send_signal(signal.SIGSTOP)
        await run_sync(age_heartbeats)
        await console.refresh()
        for kind in ("worker", "beat", "autoscaler"):
            await expect(page.locator(f"#components tr[data-key^={kind}]")).to_contain_text("Stalled")
        await expect(page.locator("#health")).to_contain_text("Celery beat is stalled")
        await console.check_accessibility()
        await console.screenshot("cluster")
    finally:
        for process in celery:
            process.send_signal(signal.SIGCONT)


@pytest.mark.nightly
async def test_see_a_saturated_node_and_move_a_topic(console: Console, repeat: Repeat) -> None:
    page, url = console.page, "https://node-2.example:8443"
    orders, clicks = [await run_sync(make_topic, name, segments=1) for name in ("orders", "clicks")]
    node_id = await run_sync(register_node, url)
    await run_sync(make_leader, url, clicks.name)

    rates = Rates(13_400, 14_700_000, 26_800, 29_400_000)
    usage = NodeUsage(
        0.485,
        140,
        2_400,
        rates,
        is_saturated=True,
        database=DatabaseRates(900, 16_000_000),
        cpu_limit_cores=0.5,
        topics=(BusyTopic(orders.incarnation, 0.55), BusyTopic(clicks.incarnation, 0.3)),
    )
    await repeat(lambda: heartbeat_node(node_id=node_id, url=url, usage=usage))
    await console.open("/cluster")
    cells = console.page.locator(f'#nodes tr[data-key="{node_id}"] td')
    await expect(cells).to_contain_text(["Saturated", "97%", "140 ms", "2,400", "13.4k/s", "29.4 MB/s"])
    for text in ("limit of 0.5 cores", "public/default/orders (55%)", "B/s"):
        await expect(console.page.locator("#summary")).to_contain_text(text)
    shares = page.get_by_role("list", name=f"Load of {url}").locator(".node-share")
    await expect(shares).to_have_text(["55%", "30%", "12%"])

    await click(page, "Move public/default/clicks")
    await console.screenshot("move")
    await click(page, "Move")
    moved = ["public/default/clicks", url, console.node.url, "by an operator"]
    await expect(page.locator("#moves td")).to_contain_text(moved)

    await run_sync(make_topic, "unread", segments=1)  # Without consumers, it has no leader.
    await click(page, "Move a topic…")
    await page.get_by_role("dialog").get_by_label("Topic", exact=True).fill("public/default/unread")
    await page.get_by_label("To node").select_option(console.node.url)
    await click(page, "Move")
    await expect(page.locator("#toasts")).to_contain_text("The chosen node leads the topic.")
    await console.check_accessibility()
    await console.screenshot("saturated")


@pytest.mark.nightly
async def test_login_link_led_topics_and_database_outage(console: Console) -> None:
    page, node = console.page, console.node
    token = await run_sync(
        lambda: users.issue_login_link(user=User.objects.get(username="admin"), ttl_seconds=600)
    )
    await page.context.clear_cookies()
    await console.open(f"/login?next=/cluster#token={token}")
    await expect(page).to_have_url(f"{node.url}/cluster")
    assert token not in node.process.log.path.read_text()

    console.call("PUT", "scalable/public/default/orders")
    async with AsyncStreamConsumer(node.url, "orders", "billing", node.admin_token):
        await click(page, node.url)
        await page.reload()
        await expect(page.locator("#led-topics a")).to_have_text("public/default/orders")

    await page.route("**/health", lambda route: route.abort())
    await page.route("**/readyz", lambda route: route.fulfill(status=503, body="not ready\ndatabase: hung\n"))
    await console.refresh()
    await expect(page.locator("#summary")).to_contain_text("PostgreSQL is down")

    await page.goto("about:blank")
    await page.context.clear_cookies()
    await console.open(f"/login#token={token}")
    await expect(page.get_by_role("alert")).to_contain_text("already used")


def run_halfway(job_id: str) -> None:
    assert jobs.claim_job(job_id=job_id, runner=RUNNER)
    jobs.report_job(job_id=job_id, runner=RUNNER, counts=Counts(1, 2, 3, 8))


def finish_jobs() -> None:
    policy = {
        "policy": "your-policy",
        "violation_percent": 0.5,
        "segments_over_clairvoyant": None,
        "actions": 3,
    }
    results: list[tuple[JobKind, dict[str, Any]]] = [
        (JobKind.COMPACT, {"unknown": [None]}),
        (JobKind.COMPACT, {"days": 1, "files": 7, "unreadable": ["a.parquet"]}),
        (JobKind.POLICY_REPLAY, {"files": ["results.csv"], "policies": [policy], "unreadable": ["a", "b"]}),
        (JobKind.DAILY_REPORT, {"notice": "No load was recorded on 2025-01-01."}),
        (JobKind.DAILY_REPORT, {"day": "2025-01-02", "report": "topics.json"}),
    ]
    for kind, result in results:
        job_id = jobs.start_job(kind=kind, options={}, actor="beat").job_id
        run_halfway(job_id)
        jobs.end_job(job_id=job_id, runner=RUNNER, state=JobState.SUCCEEDED, result=result)


@pytest.mark.nightly
async def test_start_follow_and_cancel_job_and_read_results(console: Console) -> None:
    page, table = console.page, console.page.locator("#jobs")
    pretend_load_history()
    await run_sync(finish_jobs)
    await console.open("/cluster?view=jobs")
    await click(page, "Start Spark job…")
    await page.select_option("[name=kind]", "policy_replay")
    await page.fill("[name=policies]", '{"maxSegments": 8}')
    await page.fill("[name=day]", "2999-01-01")
    await click(page, "Start job")
    await expect(page.locator(".field:has([name=day])")).to_contain_text("in the future")
    await page.fill("[name=day]", "2025-01-01")
    await click(page, "Start job")
    await expect(table).to_contain_text("Queued")
    job = console.call("GET", "jobs")["jobs"][0]
    assert job["options"] == {"day": "2025-01-01", "policies": {"your-policy": {"maxSegments": 8}}}
    await run_sync(run_halfway, job["jobId"])
    for text in (
        "3 of 8 tasks, 1 of 2 stages",
        "1 day, 7 files",
        "1 file could not be read",
        "No recorded load",
    ):
        await expect(table).to_contain_text(text)
    await console.check_accessibility()
    await console.screenshot("jobs")
    await click(page, "Stop…")
    await expect(page.get_by_role("dialog")).to_contain_text("Policy replay · 2025-01-01")
    await click(page, "Stop job")
    await expect(table).to_contain_text("Cancelling")

    link = page.get_by_role("link", name="Open report")
    await expect(link).to_have_attribute("href", f"{console.node.url}/reports?day=2025-01-02")
    await click(page, "Compare policies")
    await expect(page.get_by_role("dialog")).to_contain_text("could not read 2 history files")
    await expect(page.locator("dialog td")).to_have_text(["Your policy", "0.50%", "–", "3"])
