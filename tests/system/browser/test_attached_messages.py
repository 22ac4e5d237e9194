"""The Avro messages of Apache's Java producer in the console and the CLI, from a broker that reports ages."""

import asyncio
import re
import time
from functools import partial
from pathlib import Path

import pytest
from playwright.async_api import expect

from launch.embedded.pulsar import embedded_pulsar
from tests.support.attached import poll
from tests.support.cli import Command, command, offline_command
from tests.support.console import Console
from tests.support.processes import ProcessFactory
from tests.support.pulsar import BROKER_SETTINGS, PulsarCluster, run_java

__all__ = ["command", "offline_command"]

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar, pytest.mark.timeout(600)]

TOPIC = "public/default/orders"
MIRROR = f"pulsar.prod.{TOPIC}"
AGE_SETTINGS = {
    "exposeSubscriptionBacklogAgeInPrometheus": "true",
    "preciseTimeBasedBacklogQuotaCheck": "true",
    "backlogQuotaCheckIntervalInSeconds": "1",
}


def send_orders(cluster: PulsarCluster, first: int, last: int) -> None:
    source = Path(__file__).with_name("NativeOrders.java")
    run_java(source, cluster.service_url, f"topic://{TOPIC}", str(first), str(last))


@pytest.fixture
def cluster(console: Console, processes: ProcessFactory, tmp_path: Path) -> PulsarCluster:
    """Attach a topic with 200 orders. The subscription `billing` waits at order 100."""
    broker = embedded_pulsar(
        directory=tmp_path / "pulsar", report=print, settings=BROKER_SETTINGS | AGE_SETTINGS
    )
    processes.run(broker.spec)
    cluster = PulsarCluster(broker.service_url, broker.admin_url)

    with cluster.admin() as admin:
        admin.request("PUT", f"scalable/{TOPIC}", params={"numInitialSegments": 2})
        admin.request("PUT", f"scalable/{TOPIC}/subscriptions/billing")
        send_orders(cluster, 0, 99)
        admin.request("POST", f"scalable/{TOPIC}/subscriptions/billing/skip-all")
        time.sleep(4)  # Ages have a margin of three seconds.
        send_orders(cluster, 100, 199)

    console.call("PUT", "scalable-attachments/prod", {"adminUrl": cluster.admin_url})
    poll()
    return cluster


async def test_operator_allows_and_reads_messages(
    console: Console, cluster: PulsarCluster, command: Command
) -> None:
    page, dialog, rows = (
        console.page,
        console.page.locator("dialog"),
        console.page.locator("#messages tbody tr"),
    )
    await console.open(f"/topics/{MIRROR}/messages")
    await expect(page.locator("#content")).to_contain_text("pulsar update prod --allow messages")
    await console.screenshot("pulsar-messages-refused")

    await console.open("/pulsar")
    await page.get_by_role("button", name="Change").click()
    await page.get_by_role("button", name="Edit").click()
    await dialog.get_by_label("Read messages and schemas").check()
    await dialog.get_by_label("Service URL").fill(cluster.service_url)
    await console.screenshot("pulsar-allow")
    await dialog.get_by_role("button", name="Save").click()
    await expect(page.locator("#clusters")).to_contain_text("messages")

    await console.open(f"/topics/{MIRROR}/messages")
    await expect(rows).to_have_count(50)
    await console.screenshot("pulsar-messages")
    await page.get_by_label("Exact key").fill("customer-7")
    await expect(rows).to_have_count(20)
    await rows.first.get_by_role("link").click()
    await expect(dialog).to_contain_text('"number": 197')
    await console.screenshot("pulsar-message")

    await console.open(f"/topics/{MIRROR}/schema")
    await expect(page.locator("#version")).to_contain_text("customer")
    await console.screenshot("pulsar-schema")

    await console.open(f"/topics/{MIRROR}/subscriptions")
    await page.get_by_role("link", name="Next message").click()
    await expect(rows.first).to_contain_text(re.compile(r'"number": ?10\d'))
    await expect(page.get_by_text("cannot be marked")).to_be_visible()
    await console.screenshot("pulsar-backlog-start")

    await console.open(f"/topics/{MIRROR}/messages?mode=tail&key=customer-0")
    await expect(rows).to_have_count(20)
    await asyncio.to_thread(send_orders, cluster, 200, 200)
    await expect(rows).to_have_count(21)

    run = partial(asyncio.to_thread, command)
    assert "customer-2" in (await run("messages", "search", MIRROR, "--field", "number=42")).text
    assert (await run("messages", "export", MIRROR)).text.count('"key"') == 201
    assert (await run("consume", MIRROR, "--count", "3")).text.count("customer-") >= 3
    assert "customer-0" in (await run("messages", "tail", MIRROR, "-n", "1", "--idle", "1s")).text
    assert "customer-" in (await run("subscriptions", "peek", MIRROR, "-s", "billing")).text
