"""An operator finds the classic topics of an attached cluster, and what a migration would need."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.attached import poll
from tests.support.classic_topics import ClassicTopics, list_in_every_poll
from tests.support.console import PHONE, Console
from tests.support.pulsar import PulsarCluster

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar]


@pytest_asyncio.fixture(loop_scope="session")
async def classic(
    console: Console, pulsar_cluster: PulsarCluster, pulsar_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ClassicTopics]:
    """An attached namespace with only classic topics. `payments` has a hot partition and Python clients."""
    list_in_every_poll(monkeypatch)
    settings = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace], "allows": ["topics"]}
    console.call("PUT", "scalable-attachments/prod", settings)

    with ClassicTopics(pulsar_cluster, pulsar_namespace) as classic:
        classic.create("archive" + "_" * 150, partitions=3)
        classic.create("emails")
        classic.leave_backlog("emails", messages=5)
        classic.create("payments", partitions=4)
        classic.start_skewed_traffic("payments", consumers=6)

        async with asyncio.timeout(30):
            while "hot_partition" not in str(console.call("GET", "scalable-classic-topics")):
                await asyncio.sleep(0.5)
                await asyncio.to_thread(poll)
        yield classic


async def test_overview_leads_to_the_hot_partition_and_the_clients_in_the_way(
    console: Console, classic: ClassicTopics
) -> None:
    page, dialog = console.page, console.page.locator("dialog")
    await console.open("/overview")
    await expect(page.locator("#classic-notice")).to_contain_text("leaves out 3 classic topics")
    await expect(page.locator("#classic-notice")).to_contain_text("The busiest is payments.")
    await expect(page.locator("#attach-offer")).to_be_empty()
    await console.screenshot("classic-overview")

    await page.get_by_role("link", name="View classic topics").click()
    rows = page.locator("#topics tbody tr")
    await expect(rows).to_have_count(3)
    for text in ("payments", "Hot partition", "Idle consumers", "No V5 client"):
        await expect(rows.first).to_contain_text(text)
    await expect(rows.filter(has_text="archive")).to_contain_text("Unknown")
    await console.screenshot("classic-list")
    await console.check_accessibility()

    await page.get_by_role("link", name="payments").click()
    await expect(dialog.get_by_role("table", name="Load by partition").locator(".meter")).to_have_count(4)
    await expect(dialog).to_contain_text("That does not help if one key has the load.")
    await expect(dialog).to_contain_text("Only Java has a V5 client")
    await expect(dialog.get_by_role("table", name="Clients")).to_contain_text("worker-0")
    await console.screenshot("classic-details")
    await console.check_accessibility()

    await page.set_viewport_size(PHONE)
    await dialog.get_by_role("button", name="Close").click()
    await expect(rows.first.locator("td:visible").last).to_be_in_viewport(ratio=0.99)

    await page.get_by_label("Filter by name").fill("mail")
    await expect(rows).to_have_count(1)
    await page.get_by_role("link", name="emails").click()
    await expect(dialog).to_contain_text("5 entries")


async def test_topic_list_and_cluster_page_count_what_they_leave_out(
    console: Console, classic: ClassicTopics
) -> None:
    page = console.page
    await console.open("/topics")
    await expect(page.locator("#classic-notice")).to_contain_text("This list leaves out 3 classic topics")
    await expect(page.locator("#topics")).to_contain_text("No scalable topics yet")
    await console.screenshot("classic-topics-notice")

    await console.open("/pulsar")
    await expect(page.locator("#problems")).to_contain_text("Cluster prod also has 3 classic topics.")
    await console.screenshot("classic-cluster-notice")
    await page.get_by_role("link", name="View classic topics").click()
    await expect(page.locator("#topics tbody tr")).to_have_count(3)


async def test_deletion_warns_of_the_shared_schema(console: Console, classic: ClassicTopics) -> None:
    classic.admin.request("PUT", f"scalable/{classic.namespace}/emails")
    await asyncio.to_thread(poll)

    await console.open(f"/topics/pulsar.prod.{classic.namespace}/emails/settings?action=delete")

    await expect(console.page.locator("dialog")).to_contain_text("A classic topic has the same name.")
