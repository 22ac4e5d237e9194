"""The problems of Apache's Java consumers on a real broker, from the poll to the console and their fix."""

import asyncio
import shlex
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import expect

from launch.processes.process import ManagedProcess, ProcessSpec
from tests.support.console import Console
from tests.support.processes import ProcessFactory
from tests.support.pulsar import PulsarCluster, java_command, run_java

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(600)]

CAUSES = {
    "stopped": "no_consumers",
    "abandoned": "no_consumers",
    "hung-stream": "stalled_consumer",
    "hung-queue": "stalled_consumer",
    "slow-stream": "slow_consumers",
    "slow-queue": "slow_consumers",
    "reminders-DLQ": "unhandled",
}


@pytest.fixture
def namespace(
    processes: ProcessFactory, pulsar_cluster: PulsarCluster, pulsar_namespace: str, console: Console
) -> str:
    with pulsar_cluster.admin() as admin:
        admin.request("PUT", f"scalable/{pulsar_namespace}/orders", params={"numInitialSegments": 2})
        admin.request("PUT", f"scalable/{pulsar_namespace}/reminders")

    processes.worker()
    processes.beat()

    body = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace]}
    console.call("PUT", "scalable-attachments/prod", body)
    return pulsar_namespace


def start_clients(
    processes: ProcessFactory, cluster: PulsarCluster, namespace: str, state: str
) -> ManagedProcess:
    command = java_command(
        Path(__file__).with_name("TroubledConsumers.java"), cluster.service_url, namespace, state
    )
    return processes.run(ProcessSpec(name="clients", argv=command))


async def wait_for_causes(
    console: Console, namespace: str, causes: Mapping[str, str], *, allowed: Set[str]
) -> dict[str, Any]:
    """Return the problems by subscription or topic. Only those in `allowed` may appear meanwhile."""
    async with asyncio.timeout(330):
        while True:
            listed = console.call("GET", f"scalable-problems?namespace=pulsar.prod.{namespace}")["problems"]
            problems = {
                problem["subscription"] or problem["topic"].rpartition("/")[2]: problem
                for problem in listed
                if problem["topic"]
            }
            assert problems.keys() <= allowed, problems
            if {name: problem["details"]["cause"] for name, problem in problems.items()} == causes:
                return problems
            await asyncio.sleep(2)


async def test_only_troubled_consumers_are_problems_until_they_are_fixed(
    console: Console, processes: ProcessFactory, namespace: str, pulsar_cluster: PulsarCluster, tmp_path: Path
) -> None:
    page = console.page
    orders = f"pulsar.prod.{namespace}/orders"
    clients = start_clients(processes, pulsar_cluster, namespace, "troubled")
    problems = await wait_for_causes(console, namespace, CAUSES, allowed=CAUSES.keys())
    assert problems["hung-stream"]["details"]["consumer"] == "hung-stream-1"

    await console.open("/problems")
    await expect(page.locator("#content")).to_contain_text("Lag: stalled consumer")
    await console.screenshot("pulsar-problems")

    await console.open(f"/topics/{orders}/subscriptions?subscription=hung-stream")
    await expect(page.locator("#subscriptions")).to_contain_text("at least")
    await expect(page.get_by_text("exposeSubscriptionBacklogAgeInPrometheus")).to_be_visible()
    await expect(page.locator("#consumers")).to_contain_text("Pulsar-Java")
    await expect(page.locator("#drain-state")).to_contain_text("hung-stream-1")
    await console.screenshot("pulsar-stalled-consumer")

    await console.open(f"/topics/{orders}")
    await expect(page.locator("#segment-card")).to_contain_text("Broker")
    await page.locator(".tabs").get_by_role("link", name="Connect").click()
    await expect(page.locator("#producers")).to_contain_text("127.0.0.1:")
    await console.screenshot("pulsar-clients")

    await console.open(f"/topics/{orders}/settings")
    await expect(page.locator("#threshold-settings h3")).to_have_text(["Lag", "Overload", "Dead letters"])
    await console.screenshot("pulsar-thresholds")
    await page.get_by_role("button", name="Edit Lag").click()
    await expect(page.locator("dialog")).to_contain_text("oldest unacknowledged message")

    _, _, command = problems["abandoned"]["fix"].partition("pulsar-admin ")
    configuration = tmp_path / "client.conf"
    configuration.write_text(f"webServiceUrl={pulsar_cluster.admin_url}\n")
    tool = Path("org.apache.pulsar.admin.cli.PulsarAdminTool")
    stats_path = f"scalable/{namespace}/orders/stats"
    with pulsar_cluster.admin() as admin:
        before = admin.get(stats_path)["subscriptions"]["abandoned"]["msgBacklog"]
        await asyncio.to_thread(run_java, tool, str(configuration), *shlex.split(command))
        assert admin.get(stats_path)["subscriptions"]["abandoned"]["msgBacklog"] < before / 2

    # The abandoned subscription falls behind again, so it needs a threshold of its own.
    change = {"target": orders, "subscription": "abandoned", "setting": "lagThreshold", "new": "off"}
    console.call("POST", "configuration/changes", {"changes": [change]})

    # During the restart, `failing` has no consumer, so Pulsar does not show that its message is delayed.
    await asyncio.to_thread(clients.stop)
    start_clients(processes, pulsar_cluster, namespace, "repaired")
    await wait_for_causes(console, namespace, {}, allowed={*CAUSES, "failing"})
