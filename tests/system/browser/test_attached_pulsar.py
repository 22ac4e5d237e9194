"""A native Pulsar topic in the console, from Apache's Java producer through Spark to a split."""

import asyncio
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from playwright.async_api import expect

from launch.java import java_environment
from launch.processes.process import ProcessSpec
from tests.support.console import Console
from tests.support.processes import ProcessFactory
from tests.support.pulsar import PulsarCluster, java_command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PIPELINE_TIMEOUT_MS = 180_000
POLICY = {
    "profile": "pip-483",
    "splitMsgRateInThreshold": 0.5,
    "mergeMsgRateInThreshold": 0,
    "maxSegments": 2,
    "rateWindowSeconds": 50,
    "autoScaleIntervalSeconds": 1,
}


@pytest.fixture
def busy_topic(
    console: Console,
    processes: ProcessFactory,
    pulsar_cluster: PulsarCluster,
    pulsar_namespace: str,
    tmp_path: Path,
) -> str:
    """Start a producer on a native topic, and all of the server's processes. Return the topic's name."""
    topic, token = f"{pulsar_namespace}/orders", tmp_path / "token"
    with pulsar_cluster.admin() as admin:
        retention = {"retentionTimeInMinutes": 60, "retentionSizeInMB": -1}
        admin.request("POST", f"namespaces/{pulsar_namespace}/retention", json=retention)
        admin.request("PUT", f"scalable/{topic}")
        admin.request("PUT", f"scalable/{topic}/subscriptions/billing")
    source = Path(__file__).with_name("NativeProducer.java")
    producer = java_command(source, pulsar_cluster.service_url, f"topic://{topic}")
    processes.run(ProcessSpec(name="producer", argv=tuple(producer), environment={}))
    token.write_text(console.node.system_token)
    spark = (
        *(sys.executable, "-m", "spark.streaming.load_report", "--url", console.node.url),
        *("--token-file", str(token), "--history-days", "0"),
        *("--trigger-ms", "2000", "--rollup-trigger-ms", "15000", "--partitions", "1"),
    )
    environment = {**java_environment(), "SCALABLE_DATA_DIR": str(tmp_path)}
    processes.run(ProcessSpec(name="spark", argv=spark, environment=environment))
    processes.worker(SCALABLE_ATTACHED_POLL_SECONDS="1")
    processes.beat()
    return topic


async def wait_for_spark(processes: ProcessFactory, condition: Callable[[], object]) -> None:
    """Wait for a result of the load pipeline, but fail as soon as a process exits."""
    while not condition():
        for process in processes.processes:
            if process.returncode is not None:
                # Spark gives a new Python process ten seconds to connect, which a busy machine can exceed.
                assert "failed to connect back" in process.log.tail(400), process.log.tail(100)
                process.start()
        await asyncio.sleep(1)


async def attach(console: Console, admin_url: str, namespace: str) -> None:
    """Attach the cluster in advise mode, and open its topic."""
    page, dialog = console.page, console.page.locator("dialog")
    await console.open("/pulsar")
    await page.get_by_role("button", name="Attach cluster").click()
    for label, value in {"Name": "prod", "Admin URL": admin_url, "Namespaces": namespace}.items():
        await dialog.get_by_label(label, exact=True).fill(value)
    await dialog.get_by_label("Mode").select_option("advise")
    await dialog.get_by_role("button", name="Attach cluster").click()
    await expect(page.locator("#clusters")).to_contain_text("Connected")
    await console.screenshot("pulsar-clusters")
    await page.get_by_role("link", name=namespace).click()
    await page.get_by_role("link", name="orders").click()


@pytest.mark.nightly
async def test_autoscaler_splits_a_native_topic(
    console: Console,
    pulsar_cluster: PulsarCluster,
    pulsar_namespace: str,
    busy_topic: str,
    processes: ProcessFactory,
) -> None:
    page, dialog, mirror = console.page, console.page.locator("dialog"), f"pulsar.prod.{busy_topic}"
    page.on(
        "response",
        lambda each: (
            console.errors.append(each.url) if each.status == 412 and each.request.method == "GET" else None
        ),
    )
    await attach(console, pulsar_cluster.admin_url, pulsar_namespace)
    console.call("POST", f"scalable/{mirror}/autoScalePolicy", POLICY)
    for tab, text in {
        "Subscriptions": "#0",
        "Settings": "Permissions",
        "Autoscaling": "Inherit all",
        "Overview": "Segment 0",
    }.items():
        await page.locator(".tabs").get_by_role("link", name=tab).click()
        await expect(page.locator("#content")).to_contain_text(text)
        refused = re.compile("^(Produce message|Create subscription|Delete topic|Split…)$")
        await expect(page.get_by_role("button", name=refused, disabled=False)).to_have_count(0)
        await console.screenshot(f"pulsar-{tab.lower()}")
    await wait_for_spark(processes, lambda: console.call("GET", f"scalable/{mirror}/loadMap")["rows"])
    await expect(page.locator("#activity-card")).to_contain_text(
        "Would split segment 0", timeout=PIPELINE_TIMEOUT_MS
    )

    await page.get_by_role("button", name="Pulsar · Advise").click()
    await dialog.get_by_role("combobox").select_option("manage")
    await dialog.get_by_role("button", name="Save").click()
    await expect(page.locator(".dag-node")).to_contain_text(["#0", "#1", "#2"], timeout=PIPELINE_TIMEOUT_MS)
    await expect(page.get_by_role("button", name="Split segment")).to_be_visible()
    (operation,) = console.call("GET", f"scalable/{mirror}/operations")["operations"]
    assert (operation["actor"], operation["reason"]) == ("autoscaler", "msgRateIn")
    assert console.call("GET", f"scalable/{mirror}/backlogs")["segments"][0]["msgBacklog"] > 0
    assert console.call("GET", f"scalable/{mirror}/subscriptions/billing")["consumers"]
    await console.screenshot("pulsar-split")

    console.call("DELETE", "scalable-attachments/prod")
    await expect(page.get_by_text("Topic unavailable")).to_be_visible()
    with pulsar_cluster.admin() as admin:
        native = admin.get(f"scalable/{busy_topic}")
    assert (native["epoch"], native.get("autoScalePolicy")) == (1, None)
