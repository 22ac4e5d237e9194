"""Disconnect a consumer, and start a subscription at another one's position, in the console."""

import asyncio
import re
import threading

import pytest
from playwright.async_api import expect

from scalable.client import AsyncQueueConsumer, AsyncStreamConsumer, Message, Worker
from scalable.models import AttachedCluster
from scalable.pulsar.client import import_pulsar
from tests.support.console import Console
from tests.support.rest.changes import CHANGES, rate_limit
from tests.support.rest.client import Rest
from tests.support.simulated_pulsar import MIRRORS, SimulatedPulsar
from tests.support.waiting import TIMEOUT_SECONDS
from tests.support.ws.peers import run_sync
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


async def test_hung_worker_is_disconnected_from_its_problem(
    console: Console, application: Application
) -> None:
    page, node = console.page, console.node
    application.handler_seconds = 0
    await application.send([f"customer-{number % 20}" for number in range(100)])
    hangs, ends = threading.Event(), threading.Event()

    def hang(_: Message) -> None:
        hangs.set()
        ends.wait()

    worker = Worker(AsyncStreamConsumer(node.url, "orders", "billing", node.admin_token, name="hung"), hang)
    running = asyncio.create_task(worker.run_async())
    try:
        assert await asyncio.to_thread(hangs.wait, TIMEOUT_SECONDS)
        application.add_workers(1)
        banner = await application.expect_problem("Disconnect it if it hangs")
        await banner.get_by_role("button", name="Disconnect").click()
        await expect(page.get_by_role("dialog")).to_contain_text("The application of hung")
        await page.locator("dialog [type=submit]").click()
        await application.expect_recovery()
    finally:
        worker.stop()
        ends.set()
        await running


async def test_attached_topic_offers_no_action_that_pulsar_lacks(
    console: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    def attach_and_try() -> list[str]:
        pulsar = SimulatedPulsar(monkeypatch)
        pulsar.add("orders", backlogs={"blue": 100, "green": 100})
        pulsar.run(10)
        # Only this process simulates the cluster, so keep the node from looking for its host.
        AttachedCluster.objects.update(allows=["subscriptions"], admin_url=console.node.url)

        blue = f"{MIRRORS}/orders/subscriptions/blue"
        responses = [
            Rest().call("POST", f"{MIRRORS}/orders/pauseWrites", {}),
            Rest().call(
                "POST",
                CHANGES,
                {"changes": [rate_limit(f"{MIRRORS.removeprefix('/admin/v2/scalable/')}/orders", "blue", 1)]},
            ),
            Rest().call("POST", f"{blue}/disconnect?consumer=pod&registeredAtMs=1700000000000"),
            Rest().call("POST", f"{blue}/seek?positionOf=green"),
            Rest().call("PUT", f"{MIRRORS}/orders/subscriptions/new?positionOf=green"),
        ]
        return [response.json()["code"] for response in responses]

    assert set(await run_sync(attach_and_try)) == {"owned_by_pulsar"}

    page = console.page
    await console.open("/topics/pulsar.prod.acme/shop/orders/subscriptions?subscription=blue")
    await expect(page.locator("#subscription-header")).to_contain_text("blue")
    await page.get_by_role("button", name="Create subscription").first.click()
    await expect(page.get_by_label("Name", exact=True)).to_be_visible()
    await expect(page.get_by_role("dialog")).not_to_contain_text("Another subscription")
    actions = page.locator("button").filter(has_text=re.compile("Pause writes|Limit rate|Disconnect"))
    await expect(actions).to_have_count(0)
    await console.screenshot("attached-actions")


async def test_hung_queue_consumer_is_disconnected_from_its_problem(console, application):
    page, node = console.page, console.node
    console.call("PUT", f"{ORDERS}/subscriptions/mail?type=QUEUE")
    await application.send(["customer"])

    def connect():
        return AsyncQueueConsumer(node.url, "orders", "mail", node.admin_token, name="mailer")

    async with connect() as hung:
        await hung.receive(TIMEOUT_SECONDS)
        async with connect() as namesake:
            await console.open("/topics/public/default/orders/subscriptions?subscription=mail")
            banner = page.locator(".problem", has_text="Consumer mailer has held job")
            await expect(banner).to_be_visible()
            await console.screenshot("hung-queue-consumer")

            await banner.get_by_role("button", name="Disconnect").click()
            await expect(page.get_by_role("dialog")).to_contain_text("1 unacknowledged message will go")
            await page.locator("dialog [type=submit]").click()
            assert (await namesake.receive(TIMEOUT_SECONDS)).key == "customer"


@pytest.mark.pulsar
async def test_hung_shared_consumer_is_disconnected_from_its_problem(console, application):
    page, node, pulsar = console.page, console.node, import_pulsar()
    console.call("PUT", f"{ORDERS}/subscriptions/mail?type=QUEUE")
    await application.send(["customer", "prefetched"])

    client = pulsar.Client(node.binary_url, pulsar.AuthenticationToken(node.admin_token))
    try:
        hung = await asyncio.to_thread(
            client.subscribe, "orders", "mail", pulsar.ConsumerType.Shared, consumer_name="apache"
        )
        await asyncio.to_thread(hung.receive, TIMEOUT_SECONDS * 1_000)
        async with AsyncQueueConsumer(node.url, "orders", "mail", node.admin_token) as healthy:
            await console.open("/topics/public/default/orders/subscriptions?subscription=mail&jobs=running")
            banner = page.locator(".problem", has_text="Consumer apache has held job 0:0")
            await expect(banner).to_be_visible()
            await console.screenshot("hung-shared-consumer")

            await banner.get_by_role("button", name="Disconnect").click()
            await expect(page.get_by_role("dialog")).to_contain_text("2 unacknowledged messages will go")
            await page.locator("dialog [type=submit]").click()
            assert (await healthy.receive(TIMEOUT_SECONDS)).key == "customer"
    finally:
        await asyncio.to_thread(client.close)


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
    await expect(page.get_by_role("dialog")).to_contain_text("green will be a stream subscription")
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
