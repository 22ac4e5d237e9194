"""The Migrations page."""

from collections.abc import Iterator

import pytest
from playwright.async_api import expect

from tests.support.console import Console
from tests.support.migration import Source, advance, new_source
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.pulsar import PulsarCluster
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

PARENTS_SHARE_A_COLUMN = """() => {
  const nodes = document.querySelectorAll('[data-segment][data-state="SEALED"]');
  const [a, b, c] = [...nodes].map((node) => node.getBoundingClientRect());
  return c.left < a.right && a.bottom <= b.top && b.bottom <= c.top;
}"""


@pytest.fixture
def live_node(processes: ProcessFactory, pulsar_cluster: PulsarCluster) -> LiveNode:
    return processes.node(**pulsar_cluster.environment)


@pytest.fixture
def source(pulsar_cluster: PulsarCluster) -> Iterator[Source]:
    with new_source(pulsar_cluster) as source:
        source.request("PUT", "/partitions", 3)
        source.request("PUT", "/subscription/billing", {"ledgerId": -1, "entryId": -1})
        source.send(range(30), batch_size=5)
        yield source


async def test_preview_copy_and_cut_over(console: Console, source: Source) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    await console.open("/migrations")
    await page.get_by_role("button", name="Copy a topic here").click()
    await dialog.get_by_label("New topic").fill("public/default/orders")
    await dialog.get_by_label("Pulsar topic").fill(source.name)
    await expect(dialog).to_contain_text("billing (unknown type)")
    await console.screenshot("migration-preview")
    await dialog.get_by_role("button", name="Start copying").click()
    row = page.get_by_role("row").filter(has_text=source.name)
    await expect(row).to_contain_text("Copying")
    await run_sync(advance)
    await expect(row).to_contain_text("100% copied · 30 messages")
    await console.check_accessibility()
    await console.screenshot("migrations")

    await row.get_by_role("button", name="Cut over").click()
    await expect(dialog).to_contain_text("This cannot be undone")
    await dialog.get_by_role("combobox", name="billing").select_option("QUEUE")
    await dialog.get_by_label("Subscription billing has a backlog").check()
    await dialog.get_by_label("The source's retention").check()
    await dialog.get_by_label("to confirm").fill("orders")
    await console.screenshot("migration-cut-over")
    await dialog.get_by_role("button", name="Terminate source").click()
    await expect(row).to_contain_text("Verifying")
    assert (await run_sync(advance)).details.subscriptions == {"billing": "QUEUE"}
    await row.get_by_role("link", name="public/default/orders").click()
    await expect(page.get_by_text("migratedFrom").first).to_be_visible()
    parents = page.locator('[data-segment][data-state="SEALED"]')
    await expect(parents).to_have_count(3)
    await expect(page.locator('[data-origin="migration"]')).to_have_count(3)
    await page.wait_for_function(PARENTS_SHARE_A_COLUMN)
    await console.screenshot("migrated-topic")
