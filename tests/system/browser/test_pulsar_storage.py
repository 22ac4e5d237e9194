"""The problems of a topic that stores its payloads in Pulsar."""

from typing import Any

import pytest
from playwright.async_api import expect

from scalable.services.diagnosis.runs import diagnose
from scalable.services.storage import sweep_storage
from scalable.storage.pulsar import catalog
from tests.support.console import Console
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.pulsar import PulsarCluster
from tests.support.waiting import wait_until
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

TOPIC = "scalable/public/default/orders"


@pytest.fixture
def live_node(
    processes: ProcessFactory, pulsar_cluster: PulsarCluster, pulsar_namespace: str, settings: Any
) -> LiveNode:
    settings.PULSAR_URL, settings.PULSAR_ADMIN_URL = pulsar_cluster.service_url, pulsar_cluster.admin_url
    settings.SCALABLE_PULSAR_NAMESPACE = pulsar_namespace
    return processes.node(**pulsar_cluster.environment, SCALABLE_PULSAR_NAMESPACE=pulsar_namespace)


def lose_a_batch(console: Console, pulsar_cluster: PulsarCluster) -> None:
    def is_uploaded() -> bool:
        console.call("POST", f"{TOPIC}/messages", [{"value": "x" * 5_000}] * 3)
        return bool(console.call("GET", f"{TOPIC}/storagePolicy")["pulsarBytes"])

    console.call("PUT", f"{TOPIC}?numInitialSegments=1")
    console.change_setting("public/default/orders", "storageBackend", "pulsar")
    wait_until(is_uploaded)

    stored = catalog.list_segment_topics(console.call("GET", TOPIC)["incarnation"], 0, limit=1)[0]
    with pulsar_cluster.admin() as admin:
        admin.request("DELETE", f"persistent/{stored}", params={"force": True})
    sweep_storage()
    diagnose()


async def test_preview_and_skip_lost_batches(console: Console, pulsar_cluster: PulsarCluster) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    await run_sync(lose_a_batch, console, pulsar_cluster)
    await console.open_topic("orders")
    await page.locator("#diagnosis summary").click()
    await page.get_by_role("button", name="Skip lost batches…").click()
    await expect(dialog).to_contain_text("Pulsar has lost 3 messages")
    await console.screenshot("skip-lost")
    await console.check_accessibility()

    await dialog.get_by_role("button", name="Skip batches").click()
    await expect(page.get_by_text("Dropped 3 messages. Restart")).to_be_visible()
    await run_sync(diagnose)
    await expect(page.get_by_text("Pulsar has lost the payloads")).to_be_hidden()


async def test_lost_batches_are_dropped_only_once(console: Console, pulsar_cluster: PulsarCluster) -> None:
    await run_sync(lose_a_batch, console, pulsar_cluster)
    page = console.page

    await console.open_topic("orders", "messages")
    await page.get_by_role("button", name="Skip lost batches…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Pulsar has lost 3 messages")
    console.call("POST", f"{TOPIC}/skipLostBatches")

    await page.get_by_role("button", name="Skip batches").click()
    await expect(page.get_by_text("Nothing was dropped")).to_be_visible()
    await expect(page.get_by_role("button", name="Skip lost batches…")).to_be_hidden()
