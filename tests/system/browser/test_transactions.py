"""The Transactions page."""

import pytest
from playwright.async_api import expect

from tests.support.console import Console
from tests.support.services.aged_topics import subscribe
from tests.support.services.transactions import begin, write
from tests.support.topology import make_topic
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow


def block_subscriptions() -> None:
    topic = make_topic("orders")
    subscribe(topic, "billing")
    subscribe(topic, "shipping")
    write(begin(label="enrich-orders", epoch=42), topic)
    begin()


@pytest.mark.nightly
async def test_find_and_abort_a_blocking_transaction(console: Console) -> None:
    page = console.page
    await run_sync(block_subscriptions)
    await console.open("/transactions")
    row = page.get_by_role("row").filter(has_text="enrich-orders, epoch 42")
    await expect(row.get_by_role("link", name="billing on orders")).to_have_attribute(
        "href", f"{console.node.url}/topics/public/default/orders/subscriptions?subscription=billing"
    )
    await console.check_accessibility()
    await console.screenshot("transactions")

    await row.get_by_role("button", name="Abort").click()
    await page.get_by_role("dialog").locator("[type=submit]").click()
    await expect(row).to_have_count(0)
    await page.locator("#states").get_by_text("Aborted").click()
    await expect(row).to_contain_text("Aborted by an administrator")
