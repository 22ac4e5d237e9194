"""See a queue's jobs in the console, and change them in a few steps."""

import asyncio
import re

import pytest
from playwright.async_api import Route, expect

from scalable.client import AsyncQueueConsumer
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.models import Node
from tests.support.console import Console
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.waiting import TIMEOUT_SECONDS
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

ORDERS = "scalable/public/default/orders"
QUEUE = f"{ORDERS}/subscriptions/mailers"
LATER_MS = 4_000_000_000_000


def send(console: Console, count: int, source: str, **fields: object) -> None:
    messages = [
        {"key": f"customer-{number}", "value": {"source": source, "order": number}, **fields}
        for number in range(count)
    ]
    console.call("POST", f"{ORDERS}/messages", messages)


async def test_single_jobs_are_listed_and_changed(console: Console) -> None:
    page, node, dialog = console.page, console.node, console.page.get_by_role("dialog")
    card, rows = page.locator("#queue-jobs"), page.locator("#job-list tbody tr")
    console.call("PUT", ORDERS)
    console.call("PUT", f"{QUEUE}?type=QUEUE")
    send(console, 4, "shop")
    send(console, 30, "reminder", deliverAtMs=LATER_MS)

    async with AsyncQueueConsumer(node.url, "orders", "mailers", node.admin_token, name="pod-7") as consumer:
        for _ in range(3):
            message = await consumer.receive(TIMEOUT_SECONDS)
            consumer.negative_acknowledge(
                message, delay_seconds=3_000, reason="SMTPError: <b>550</b> no such mailbox"
            )
        await console.open_topic("orders", "subscriptions?jobs=running")
        await expect(rows).to_have_text([re.compile("customer-3.*pod-7Held for")])
        await expect(page.locator("#key-ranges")).to_be_hidden()
        await console.screenshot("jobs-running")

    await card.get_by_role("button", name="Retrying 3").click()
    await expect(rows.first).to_contain_text("SMTPError: <b>550</b>")
    await console.screenshot("jobs-retrying")
    await console.check_accessibility()

    await rows.first.get_by_role("button", name="Dead letter…").click()
    await expect(dialog).to_contain_text("Where do this subscription's dead letters go?")
    await console.screenshot("jobs-ask")
    await dialog.get_by_role("button", name="Use the default").click()
    await expect(dialog).to_contain_text("1 job will move to public/default/orders-mailers-DLQ")
    await dialog.locator("[type=submit]").click()
    await expect(rows).to_have_count(2)

    for label, preview, left in ("Run now…", "next for the consumers", 1), ("Cancel…", "cannot be undone", 0):
        await rows.first.get_by_role("button", name=label).click()
        await expect(dialog).to_contain_text(preview)
        await console.screenshot(f"jobs-{left}")
        await dialog.locator("[type=submit]").click()
        await expect(card.get_by_role("button", name=f"Retrying {left}")).to_be_visible()
    await expect(card.get_by_role("button", name="Ready 2")).to_be_visible()


async def test_cancellation_of_a_search_is_stopped_and_continued(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)
    console.call("PUT", f"{QUEUE}?type=QUEUE")
    send(console, 5, "shop")
    for _ in range(3):
        send(console, 1_000, "backfill")

    await console.open_topic("orders", "subscriptions")
    await page.get_by_role("button", name="Cancel matching…").click()
    await expect(dialog.get_by_label("to confirm")).to_be_visible()  # It would take the whole backlog.
    await dialog.get_by_label("JSON field").fill("source=backfill")
    await expect(dialog).to_contain_text("3,000 jobs will be cancelled")
    await dialog.get_by_label("JSON field").press("Enter")
    await expect(dialog.locator("[type=submit]")).to_be_enabled()
    send(console, 7, "backfill")

    has_stopped = asyncio.Event()

    async def hold(route: Route) -> None:
        await has_stopped.wait()
        await route.continue_()

    await page.route("**/jobs/cancel", hold)
    await dialog.locator("[type=submit]").click()
    await dialog.get_by_role("button", name="Stop").click()
    has_stopped.set()
    await expect(dialog).to_contain_text(re.compile("Stopped with [0-9,]+ of 3,000 jobs done"))
    await console.screenshot("jobs-stopped")
    assert console.call("GET", QUEUE)["msgBacklog"] > 12

    await dialog.get_by_role("button", name="Continue").click()
    await expect(page.get_by_text("3,000 jobs cancelled.")).to_be_visible()
    await expect(page.get_by_role("button", name="Ready 12")).to_be_visible()


async def test_blocked_message_becomes_a_dead_letter(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)
    console.call("PUT", f"{ORDERS}-s-DLQ")
    send(console, 2, "shop")

    def block() -> None:
        group = Group(topics.read(TopicName.resolve("orders")), exclusive=False)
        Node.objects.exclude(url=console.node.url).update(
            url="http://127.0.0.1:1"
        )  # Requests try the leader.
        group.join("a")
        block_keys(group, ["customer-1"])

    await run_sync(block)
    await console.open_topic("orders", "subscriptions")
    await page.get_by_role("button", name="Dead letter…").click()
    await expect(dialog).to_contain_text("It will move to public/default/orders-s-DLQ")
    await console.screenshot("jobs-key")
    await dialog.locator("[type=submit]").click()
    await expect(dialog).to_be_hidden()
    assert [letter["key"] for letter in console.call("GET", f"{ORDERS}-s-DLQ/messages")["messages"]] == [
        "customer-1"
    ]
