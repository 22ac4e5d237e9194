"""Each kind of problem appears everywhere on a real instance, and disappears after its fix."""

import asyncio
import json
import re
import subprocess
import sys
import time

import httpx
import pytest
from playwright.async_api import Locator, expect

from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from tests.support.console import Console
from tests.support.heartbeats import Repeat, report_as_spark
from tests.support.problems import Runs, finding
from tests.support.processes import ProcessFactory
from tests.support.services.replication import add_link
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

ROOT = "scalable/public/default"
TOPICS = {
    "lag": ("orders", "Lagging", "Subscription billing is"),
    "transaction": ("payments", "Blocked", "with 100 messages waiting behind it"),
    "overload": ("clicks", "Overloaded", "the topic has reached its segment limit"),
    "dead_letters": ("jobs-mail-DLQ", "Dead letters", "3 dead letters"),
    "quota": ("logs", "Quota", "has reached its storage quota"),
    "replication": ("ledger", "Replication", "Replication to west has a gap"),
}
"""The topic that has each kind of problem, its status in the list, and a part of the sentence."""


def send(console: Console, topic: str, count: int, query: str = "") -> None:
    console.call("POST", f"{ROOT}/{topic}/messages{query}", [{"key": "k", "value": "v" * 100}] * count)


def report_load(console: Console, topic: str, rate: float) -> None:
    load = {
        "topic": f"topic://public/default/{topic}",
        "incarnation": console.topic(topic)["incarnation"],
        "segmentId": 0,
        "msgRateIn": rate,
        **dict.fromkeys(("bytesRateIn", "msgRateOut", "bytesRateOut"), 0),
    }
    report = {"reporter": "test", "watermarkMs": round(time.time() * 1000), "loads": [load]}
    console.call("POST", "scalable-load/reports", report, role="system")


async def provoke_problems(console: Console) -> None:
    console.change_setting("public/default", "blockedThreshold", 1)
    console.change_setting("public/default", "lagThreshold", "off")
    for name in (*(each[0] for each in TOPICS.values()), "jobs"):
        console.call("PUT", f"{ROOT}/{name}")
    for path in ("orders/subscriptions/billing", "payments/subscriptions/audit"):
        console.call("PUT", f"{ROOT}/{path}")
    console.call("PUT", f"{ROOT}/jobs/subscriptions/mail?type=QUEUE")
    send(console, "orders", 5)
    key = console.call("POST", "transactions", {"timeoutSeconds": 600})["transactionId"]
    send(console, "payments", 1, f"?transactionId={key}")
    send(console, "payments", 100)
    console.call(
        "POST", f"{ROOT}/clicks/autoScalePolicy", {"maxSegments": 1, "splitMsgRateInThreshold": 10_000}
    )
    report_load(console, "clicks", 13_400)
    console.call("POST", f"{ROOT}/jobs/quota", {"storageBytes": 10**9})
    console.call("POST", "schemas/public/default/jobs-mail-DLQ/schema", {"type": "STRING", "schema": ""})
    send(console, "jobs-mail-DLQ", 3)
    console.call("PUT", f"{ROOT}/logs/subscriptions/archive")
    send(console, "logs", 10)
    console.call("POST", f"{ROOT}/logs/quota", {"storageBytes": 1})
    await run_sync(lambda: add_link(topics.read(TopicName.resolve("ledger"))))
    console.call("POST", f"{ROOT}/ledger/quota", {"messageTtlSeconds": 1})
    send(console, "ledger", 2)  # They expire before the peer has them.


def read_cli(console: Console) -> tuple[int, list[str]]:
    options = ["--url", console.node.url, "--token", console.node.admin_token, "--output", "json"]
    command = [sys.executable, "-m", "scalable.cli", *options, "problems"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.returncode, sorted(problem["kind"] for problem in json.loads(result.stdout))


async def expect_outside_the_console(console: Console, kinds: list[str]) -> None:
    """Check the CLI, which uses the SDK and REST, and the metrics, which a node caches briefly."""
    async with asyncio.timeout(120), httpx.AsyncClient(headers=console.node.headers, timeout=60) as client:
        while True:
            text = (await client.get(f"{console.node.url}/metrics")).text
            exported = sorted(re.findall(r'^scalable_problems\{kind="(\w+)".* [1-9]', text, re.MULTILINE))
            if exported == kinds and await asyncio.to_thread(read_cli, console) == (int(bool(kinds)), kinds):
                return
            await console.page.wait_for_timeout(1_000)


async def press(control: Locator) -> None:
    await control.focus()
    await control.page.keyboard.press("Enter")


async def look_back(console: Console) -> None:
    """The Problems page has every ended problem, the changes before it, and the silence."""
    page = console.page
    groups = page.locator("#problems .problem-group")
    await expect(groups.filter(has_text="Transaction: blocks consumers")).to_have_count(1)
    await expect(page.locator("#changes")).to_contain_text("Maximum segments from 1 to 2")
    await expect(groups.filter(has_text="Dead letters")).not_to_contain_text("before:")
    await expect(groups.filter(has_text="Quota: storage")).to_contain_text("Topic storage set to")

    await page.get_by_role("searchbox").fill("billing")
    await expect(groups).to_have_count(1)
    await expect(groups).to_contain_text("before: Problem thresholds changed: Lag")
    await expect(groups.locator(".timeline-bar")).to_be_visible()
    await expect(groups.get_by_role("link")).to_have_attribute(
        "href", re.compile("range=.*subscription=billing")
    )
    await expect(page.locator("#silences")).to_contain_text("The consumer is retired.")
    await console.check_accessibility()

    await press(page.locator("#silences").get_by_role("button", name="End…"))
    await press(page.locator("dialog [type=submit]"))
    await expect(page.locator("#silences")).to_contain_text("Nothing is silenced.")


async def test_problem_appears_with_its_fix_and_clears(console: Console) -> None:
    page = console.page

    def diagnose() -> None:
        collect_stats()
        runs.diagnose()

    console.call("PUT", f"{ROOT}/logs")
    console.call("PUT", f"{ROOT}/logs/subscriptions/archive")
    send(console, "logs", 10)
    console.call("POST", f"{ROOT}/logs/quota", {"storageBytes": 1})
    await run_sync(diagnose)

    await console.open("/problems")
    problem = page.locator("#problems .problem-group", has_text="public/default/logs")
    await expect(problem).to_contain_text("Quota: storage")
    await console.open_topic("logs")
    await expect(page.locator("#diagnosis")).to_contain_text("Subscription archive has the largest backlog.")

    console.call("DELETE", f"{ROOT}/logs/quota")
    await run_sync(diagnose)
    await console.refresh()
    await expect(page.locator("#diagnosis")).not_to_contain_text("storage quota")


@pytest.mark.nightly
@pytest.mark.timeout(600)
async def test_each_problem_appears_everywhere_and_clears(
    console: Console, processes: ProcessFactory, repeat: Repeat
) -> None:
    page = console.page
    attention, health = page.locator("#attention"), page.locator("#health")
    await repeat(report_as_spark)
    processes.beat()
    worker = processes.worker(concurrency=2)
    await provoke_problems(console)

    await console.open_topic("orders", "settings")
    await press(page.get_by_role("button", name="Edit Lag", exact=True))
    await page.get_by_role("dialog").get_by_label("Setting").select_option("custom")
    await page.get_by_role("dialog").get_by_label("Value").fill("1 s")
    await expect(page.get_by_role("dialog")).to_contain_text(
        "settings set public/default/orders lagThreshold"
    )
    await page.keyboard.press("Enter")
    await expect(page.locator("[data-key=lagThreshold]")).to_contain_text("Set here")
    await expect(page.locator("[data-key=blockedThreshold]")).to_contain_text("From namespace")
    await console.screenshot("thresholds")

    await console.open("/overview")
    await expect(page.locator("#problem-count")).to_have_text("6")
    await expect(attention.locator(".problem-toggle")).to_have_count(len(TOPICS))
    for toggle in await attention.locator(".problem-toggle").all():
        # A group that was the only one at first is already expanded.
        if await toggle.get_attribute("aria-expanded") == "false":
            await press(toggle)
    for _, _, sentence in TOPICS.values():
        await expect(attention).to_contain_text(sentence)
    await expect(health).to_contain_text("Services are running")
    await console.check_accessibility()
    await console.screenshot("needs-attention")
    await expect_outside_the_console(console, sorted(TOPICS))
    await console.open("/topics")
    for name, status, _ in TOPICS.values():
        await expect(page.locator(f"tr[data-key='public/default/{name}']")).to_contain_text(status)
    await console.screenshot("topic-statuses")
    await console.open("/applications?view=subscriptions")
    await expect(page.locator("tr[data-key$=billing]")).to_contain_text("Lagging")
    await expect(page.locator("tr[data-key$=audit]")).to_contain_text("Blocked")
    for name, _, sentence in TOPICS.values():
        await console.open_topic(name)
        await expect(page.locator("#diagnosis")).to_contain_text(sentence)

    await console.open_topic("logs")
    await expect(page.locator("#diagnosis")).to_contain_text("Subscription archive has the largest backlog.")
    await press(page.locator("#diagnosis summary"))
    await console.screenshot("full-topic")
    await page.locator("#diagnosis").get_by_role("link", name="Manage subscription").click()
    await expect(page).to_have_url(re.compile("subscription=archive"))

    await console.open_topic("payments")
    await expect(page.locator("#totals")).to_contain_text("Behind a transaction")
    await console.screenshot("blocked-topic")
    await press(page.locator("#diagnosis summary"))
    await press(page.locator("#diagnosis").get_by_role("button", name="Abort"))
    await press(page.locator("dialog [type=submit]"))
    await expect(page.get_by_text("Aborted the transaction.")).to_be_visible()
    await console.open("/overview")
    lag = attention.locator(".problem-group", has_text="billing")
    await press(lag.get_by_role("button", name="Silence…"))
    await page.get_by_role("dialog").get_by_label("Note").fill("The consumer is retired.")
    await page.keyboard.press("Enter")
    await expect(attention.get_by_role("link", name="1 silenced problem")).to_be_visible()
    await expect(lag).to_have_count(0)
    await expect(page.locator("#problem-count")).to_have_text("4")
    await press(attention.get_by_role("button", name="Overload: segment limit"))
    await press(attention.get_by_role("button", name="Raise limit"))
    await press(page.locator("dialog [type=submit]"))
    console.call("POST", f"{ROOT}/orders/subscriptions/billing/skip-all")
    console.call("POST", f"{ROOT}/jobs/subscriptions/mail/redrive")
    console.call("DELETE", f"{ROOT}/logs/quota")
    console.call("DELETE", f"{ROOT}/ledger/replication/peers/west/gaps")
    await expect(attention).to_contain_text("Nothing needs attention.")
    await expect(health).to_contain_text("No problems")
    await expect(page.locator("#recent-scaling")).to_contain_text("clicks")
    await console.screenshot("all-clear")
    await expect_outside_the_console(console, [])
    await health.click()
    await look_back(console)
    await console.open("/topics")
    await expect(page.locator("tbody tr")).to_contain_text(["Healthy"] * (len(TOPICS) + 1))

    await asyncio.to_thread(worker.stop)
    await expect(health).to_contain_text("The Celery worker is down")
    await expect(page.locator("tbody tr")).to_contain_text(["Unknown"] * (len(TOPICS) + 1))
    await expect_outside_the_console(console, ["service"])
    await console.open_topic("orders")
    await expect(page.locator("#diagnosis")).to_contain_text("The Celery worker is down")
    await console.open("/overview")
    await expect(attention).to_contain_text("so they may have other problems")
    await console.screenshot("worker-down")
    await asyncio.to_thread(processes.worker, concurrency=2)
    await expect(attention).to_contain_text("Nothing needs attention.")


@pytest.mark.nightly
async def test_long_list_starts_with_the_critical_problem_and_is_searched_whole(
    console: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    page, orders = console.page, "public/default/orders"
    lines = page.locator("#problems .problem-group", has_text=orders)
    console.call("PUT", f"scalable/{orders}")
    console.change_setting(orders, "storageQuota", 1_000)
    console.change_setting(orders, "deletionProtection", False)

    def diagnose() -> None:
        diagnosis = Runs(monkeypatch)
        lag = finding(orders)
        full = finding(orders, "storage", kind="quota", severity="critical", subject="")
        diagnosis.find(full, lag)
        diagnosis.find(full, lag, *(lag._replace(subject=f"new-{number}") for number in range(1_000)))

    await run_sync(diagnose)
    await console.open("/problems")
    await expect(lines.first).to_contain_text("Quota: storage")
    await expect(lines.first).to_contain_text("before: Quota changed: Topic storage")
    await expect(page.locator("#problems")).not_to_contain_text("Deletion protection")
    await expect(page.locator("#problems")).to_contain_text("This list covers 1,000 of 1,0")
    await expect(page.locator("#problem-count")).to_contain_text("1,0")

    await page.get_by_role("searchbox").fill("billing")
    await expect(lines).to_have_text([re.compile("billing · Lag")])
