"""A topic's Subscriptions tab."""

import asyncio
import re

import pytest
from django.db import connection
from playwright.async_api import expect

from scalable.client import AsyncQueueConsumer, AsyncStreamConsumer
from scalable.domain.names import TopicName
from scalable.metadata import topics
from tests.support.console import Console
from tests.support.rest.client import drive
from tests.support.schemas import ORDER
from tests.support.services.subscriptions import divide
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow
ORDERS = "scalable/public/default/orders"


def split(console: Console) -> None:
    drive(console.call("POST", f"{ORDERS}/split/0", prefer="respond-async")["operationId"])
    connection.close()


@pytest.mark.nightly
async def test_rate_is_limited_and_released(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    billing = f"{ORDERS}/subscriptions/billing"
    console.call("PUT", ORDERS)
    console.call("PUT", billing)
    console.call("POST", f"{ORDERS}/messages", [{"value": "order"}] * 200)
    console.call("POST", f"{ORDERS}/quota", {"messageTtlSeconds": 120})

    await console.open_topic("orders", "subscriptions?subscription=billing")
    await page.get_by_role("button", name="Limit rate…").click()
    await dialog.get_by_label("Value").fill("1")
    await expect(dialog).to_contain_text("TTL deletes unread messages")
    await console.screenshot("rate-limit-dialog")
    await dialog.locator("[type=submit]").click()

    await expect(page.get_by_text("billing receives at most 1 message per second.")).to_be_visible()
    await console.screenshot("rate-limit")
    await page.get_by_role("button", name="Remove limit…").click()
    await dialog.locator("[type=submit]").click()
    await expect(page.get_by_role("button", name="Limit rate…")).to_be_visible()
    assert console.call("GET", billing)["rateLimit"] is None


@pytest.mark.nightly
async def test_backlog_and_blocked_segments_update(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)
    console.call("POST", f"{ORDERS}/messages", [{"value": "order"}] * 40)
    await asyncio.to_thread(split, console)
    await console.open_topic("orders", "subscriptions?action=create")
    await dialog.get_by_label("Name").fill("..")
    await page.keyboard.press("Enter")
    await expect(dialog.get_by_label("Name")).to_have_attribute("aria-invalid", "true")
    await dialog.get_by_label("Name").fill("shop/billing")
    await page.keyboard.press("Enter")
    await expect(page.locator("#leader")).to_have_text("No leader is needed until a consumer connects")
    await console.check_accessibility()

    console.call("POST", f"{ORDERS}/quota", {"messageTtlSeconds": 7_200})
    await page.get_by_role("button", name="Pause…").click()
    await expect(dialog).to_contain_text("TTL deletes unread messages in about")
    await dialog.get_by_label("End the pause").select_option(label="In 1 hour")
    await expect(dialog).to_contain_text("No TTL or quota is reached")
    await dialog.locator("[type=submit]").click()
    await expect(page.locator("#subscriptions")).to_contain_text("Paused")
    await expect(page.locator("#subscription-problem")).to_contain_text(re.compile("Paused by .* until"))

    for action, before, after, state in (
        ("Skip…", 40, 39, "Blocked until #0 drains (39 messages)"),
        ("Clear backlog…", 39, 0, "Drained"),
        ("Reset…", 0, 40, "Blocked until #0 drains (40 messages)"),
    ):
        await console.choose_subscription_action(action)
        await expect(dialog).to_contain_text(f"The backlog goes from {before} to {after} messages.")
        assert console.call("GET", f"{ORDERS}/subscriptions/shop%2Fbilling")["msgBacklog"] == before
        if action == "Clear backlog…":  # The tests' retention period is 0.
            await expect(dialog).to_contain_text("Retention or the TTL will delete")
            await dialog.get_by_label("to confirm").fill("shop/billing")
        await dialog.locator("[type=submit]").press("Enter")
        await expect(dialog).to_be_hidden()
        await expect(page.locator("#drain-state")).to_contain_text(state)

    # The second message is finished before the clearing, so the undo repeats it.
    console.call("POST", f"{ORDERS}/subscriptions/shop%2Fbilling/skip?segmentId=0&offset=1")
    console.call("POST", f"{ORDERS}/subscriptions/shop%2Fbilling/skip-all")
    await console.refresh()
    await expect(page.locator("#subscription-roles")).to_contain_text("Backlog cleared")
    await page.get_by_role("button", name="Undo…").click()
    await expect(dialog).to_contain_text("This repeats 1 of the messages")
    await dialog.get_by_label("to confirm").fill("shop/billing")
    await page.keyboard.press("Enter")
    await expect(dialog).to_be_hidden()
    assert console.call("GET", f"{ORDERS}/subscriptions/shop%2Fbilling")["msgBacklog"] == 40

    await page.get_by_role("button", name="Resume…").click()
    await dialog.locator("[type=submit]").click()
    await expect(page.get_by_role("button", name="Pause…")).to_be_visible()

    await page.get_by_role("button", name="Alert after 30").click()
    await dialog.get_by_label("Value").fill("1 day")
    await expect(dialog).to_contain_text("--subscription shop/billing lagThreshold")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("button", name="Alert after 1")).to_be_visible()

    await page.get_by_role("button", name="At least 1 consumer").click()
    await dialog.get_by_label("Value").fill("0")
    await expect(dialog).to_contain_text("--subscription shop/billing minConsumers 0")
    await page.keyboard.press("Enter")
    await expect(dialog).to_be_hidden()
    await console.screenshot("consumer-limits")

    await console.choose_subscription_action("Roles…")
    await dialog.get_by_label("Roles", exact=True).fill("billing-app, user:admin")
    console.call("PUT", f"{ORDERS}/subscriptions/shop%2Fbilling/roles", ["audit"])
    await page.keyboard.press("Enter")
    await expect(page.locator("#subscription-roles")).to_contain_text("Belongs toauditbilling-appuser:admin")

    await console.choose_subscription_action("Delete…")
    await dialog.get_by_label("to confirm").fill("shop/billing")
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("No subscriptions yet")).to_be_visible()


@pytest.mark.nightly
async def test_subscription_leads_to_its_next_message_and_skips_only_that(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    subscription = f"{ORDERS}/subscriptions/billing"
    console.call("PUT", ORDERS)
    console.call("PUT", subscription)
    console.call("POST", "schemas/public/default/orders/schema", {"type": "AVRO", "schema": ORDER})
    orders = [{"value": {"item": item, "count": 1}} for item in ("poison", "apple", "pear")]
    console.call("POST", f"{ORDERS}/messages", orders)

    await console.open_topic("orders", "subscriptions")
    await page.get_by_role("link", name="Next message").click()
    await expect(dialog).to_contain_text(re.compile("billing gets this message next.*poison", re.DOTALL))
    link = page.url
    await console.screenshot("next-message")
    await dialog.get_by_role("button", name="Skip…").click()
    confirmation = page.get_by_role("dialog", name="Skip message")
    await expect(confirmation).to_contain_text("poison")
    await confirmation.locator("[type=submit]").click()
    await expect(page.locator("#leader")).to_contain_text("1 message skipped")

    # Someone else acknowledges the message while the dialog shows it.
    await console.choose_subscription_action("Skip…")
    await expect(dialog).to_contain_text("apple")
    await console.screenshot("skip")
    console.call("POST", f"{subscription}/skip?count=1")
    await dialog.locator("[type=submit]").click()
    await expect(dialog).to_contain_text("The message has left the backlog")
    assert console.call("GET", subscription)["msgBacklog"] == 1

    await page.goto(link)
    await expect(dialog).to_contain_text(re.compile("no longer the next.*Next now: 0:2.*poison", re.DOTALL))

    await console.open_topic("orders", "messages?action=produce")
    await expect(dialog.get_by_label("Value", exact=True)).to_have_value(re.compile('"item": "example"'))
    await console.screenshot("produce-example")
    await dialog.locator("[type=submit]").click()
    await expect(page.get_by_text("Stored in segment 0 at offset 3.")).to_be_visible()


@pytest.mark.nightly
async def test_consumers_are_shown_with_assignments(console: Console) -> None:
    page, url, token = console.page, console.node.url, console.node.admin_token
    rows = page.locator("#consumers tbody tr")
    console.call("PUT", ORDERS)
    console.call("PUT", f"{ORDERS}/subscriptions/jobs?type=QUEUE")
    console.call("PUT", f"{ORDERS}/subscriptions/billing?exclusive=true")
    await console.open_topic("orders", "subscriptions")
    await expect(page.get_by_text("No consumers connected")).to_be_visible()
    async with (
        AsyncQueueConsumer(url, "orders", "jobs", token, name="worker"),
        AsyncStreamConsumer(url, "orders", "billing", token, name="anna"),
        AsyncStreamConsumer(url, "orders", "billing", token, name="ben"),
        AsyncStreamConsumer(url, "orders", "shared", token, name="carl"),
        AsyncStreamConsumer(url, "orders", "shared", token, name="dora"),
    ):
        await console.refresh()
        await expect(page.locator("#subscriptions td:nth-child(4)")).to_have_text(["2", "1", "2"])
        for name, patterns in {
            "jobs": ["workerConnectedAll.*127.0.0.1admin"],
            "billing": ["annaConnected#0.*127.0.0.1admin", "benConnectedStanding by"],
            "shared": ["carlConnected50% of #0", "doraConnected50% of #0"],
        }.items():
            await page.get_by_role("link", name=name, exact=True).click()
            await expect(rows).to_have_text([re.compile(pattern) for pattern in patterns])
        await expect(page.locator("#leader")).to_contain_text(f"Leader: {url}")

        ranges = page.get_by_role("table", name="Key ranges")
        await expect(ranges).to_be_hidden()
        await console.screenshot("consumers")
        await rows.get_by_role("link", name="dora").click()
        await expect(ranges.get_by_role("link", name=re.compile("carl|dora"))).to_have_text(["dora"])
        await page.get_by_role("button", name="Show all consumers").click()
        await expect(ranges.get_by_role("link", name=re.compile("carl|dora"))).to_have_count(2)
        await page.get_by_role("link", name="billing", exact=True).click()
        await expect(rows).to_contain_text(["anna", "ben"])
        await expect(ranges).to_be_hidden()


@pytest.mark.nightly
async def test_hundreds_of_key_ranges_and_their_blocking_segment_are_shown(console: Console) -> None:
    page, messages = console.page, [{"key": f"k{number}", "value": "v"} for number in range(1_000)]
    console.call("PUT", ORDERS)
    console.call("PUT", f"{ORDERS}/subscriptions/s")
    console.call("POST", f"{ORDERS}/messages", messages)
    await run_sync(lambda: divide(topics.read(TopicName.resolve("orders")), "s", range(0, 65_536, 219)))
    await asyncio.to_thread(split, console)
    console.call("POST", f"{ORDERS}/messages", messages)
    await console.open_topic("orders", "subscriptions")
    await page.get_by_role("heading", name="Key ranges").click()
    await expect(page.locator("#drain-state .pager")).to_contain_text("of 302")
    await console.screenshot("key-ranges")
    await console.open_topic("orders")
    await expect(page.get_by_role("button", name="holds up its children")).to_contain_text("#0")
    await console.screenshot("blocking-segment")


@pytest.mark.nightly
async def test_job_is_shown_instead_of_consumers(console: Console) -> None:
    console.call("PUT", ORDERS)
    console.call("POST", f"{ORDERS}/messages", [{"value": "order"}] * 40)
    hold = {"incarnation": console.topic("orders")["incarnation"], "positions": {}, "engine": "spark"}
    console.call("PUT", f"{ORDERS}/subscriptions/hourly/checkpoint", hold)
    await console.open_topic("orders", "subscriptions?subscription=hourly")
    await expect(console.page.get_by_role("cell", name="Spark job Seen").first).to_be_visible()
    await expect(console.page.locator("#consumers")).to_contain_text("Held by a Spark job")
    await console.screenshot("subscription-job")


@pytest.mark.nightly
async def test_replay_that_fills_a_quota_needs_a_confirmation(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)
    console.call("POST", f"{ORDERS}/retentionPolicy", {"retentionSeconds": -1})
    console.call("POST", f"{ORDERS}/messages", [{"value": "order"}] * 40)
    console.call("POST", f"{ORDERS}/quota", {"backlogBytes": 10, "action": "drop_oldest"})

    await console.open_topic("orders", "subscriptions?action=create")
    await dialog.get_by_label("Name").fill("billing")
    await page.keyboard.press("Enter")
    await expect(dialog).to_contain_text("that billing has not acknowledged")
    await expect(dialog.get_by_label("Type billing to confirm")).to_be_focused()
    await console.screenshot("create-subscription-over-quota")
    await dialog.get_by_label("Start from").select_option("latest")
    await dialog.locator("[type=submit]").click()
    await expect(dialog).to_be_hidden()

    await console.choose_subscription_action("Reset…")
    await expect(dialog).to_contain_text("the oldest messages are deleted for all subscriptions")
    await expect(dialog.get_by_label("Type billing to confirm")).to_be_visible()
    await console.screenshot("reset-over-quota")
