"""Disconnect a consumer, and start a subscription at another one's position, in the console."""

import pytest
from playwright.async_api import expect

from scalable.client import AsyncStreamConsumer
from tests.support.console import Console
from tests.support.waiting import TIMEOUT_SECONDS
from tests.system.browser.test_lag import BILLING, ORDERS, Application, application

__all__ = ["application"]

pytestmark = pytest.mark.nightly


async def test_hung_consumer_is_disconnected(console: Console, application: Application) -> None:
    page, node = console.page, console.node
    application.handler_seconds = 0
    await application.send([f"customer-{number % 20}" for number in range(100)])

    async with AsyncStreamConsumer(node.url, "orders", "billing", node.admin_token, name="hung") as hung:
        await hung.receive(TIMEOUT_SECONDS)
        application.add_workers(1)
        banner = await application.expect_problem("Disconnect it if it hangs")
        await expect(page.get_by_role("button", name="Disconnect hung")).to_be_visible()
        await console.screenshot("hung-consumer")

        await banner.get_by_role("button", name="Disconnect").click()
        dialog = page.get_by_role("dialog")
        await expect(dialog).to_contain_text("may still finish its message, and will reconnect")
        await expect(dialog).to_contain_text("will go to 1 other consumer")
        await console.check_accessibility()
        await console.screenshot("disconnect")
        await page.locator("dialog [type=submit]").click()
        await application.expect_recovery()

        await page.get_by_role("button", name="Disconnect pod-1").click()
        await expect(dialog).to_contain_text("No other consumer is connected")


async def test_subscription_starts_and_resets_at_another_position(
    console: Console, application: Application
) -> None:
    page, green = console.page, f"{ORDERS}/subscriptions/green"
    await application.send(["customer"] * 10)
    console.call("PUT", BILLING)
    console.call("POST", f"{BILLING}/skip?segmentId=0&offset=3")

    await console.open_topic("orders", "subscriptions")
    await expect(page.locator("#subscription-header")).to_contain_text("billing")
    await page.get_by_role("button", name="Create subscription").first.click()
    await page.get_by_label("Name", exact=True).fill("green")
    await page.get_by_label("Start from").select_option("subscription")
    await console.screenshot("create-at-position")
    await page.locator("dialog [type=submit]").click()
    await expect(page.locator("#subscription-header")).to_contain_text("green")
    assert console.call("GET", green)["msgBacklog"] == 9

    console.call("POST", f"{green}/skip-all")
    await console.choose_subscription_action("Reset…")
    await page.get_by_label("Reset to").select_option("subscription")
    await expect(page.get_by_role("dialog")).to_contain_text("from 0 to 9 messages")
    await console.screenshot("reset-to-position")
    await page.locator("dialog [type=submit]").click()
    await expect(page.get_by_role("dialog")).to_be_hidden()
    assert console.call("GET", green)["msgBacklog"] == 9

    await console.open("/applications?view=subscriptions&withoutConsumers=true")
    await expect(page.get_by_role("table", name="Subscriptions")).to_contain_text("green")
    await console.screenshot("without-consumers")
