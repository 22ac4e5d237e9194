"""Real consumers provoke each cause of lag, and the console's advice ends it."""

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio
from playwright.async_api import Locator, Route, expect

from scalable.client import AsyncStreamConsumer, Message, Reject, Worker
from scalable.db import prepared
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.models import TopicStats
from scalable.services.diagnosis.runs import diagnose
from scalable.services.stats.collector import collect_stats
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.console import Console
from tests.support.storage import append_batches
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow
ORDERS = "scalable/public/default/orders"
BILLING = f"{ORDERS}/subscriptions/billing"


class Application:
    """Workers that take `handler_seconds` per message, and always fail on the `poison` value."""

    def __init__(self, console: Console, stack: AsyncExitStack) -> None:
        self.console, self._stack, self.workers = console, stack, 0
        self.handler_seconds, self.poison = 0.1, -1
        self.unreachable: set[str] = set()
        self.sent: dict[str | None, list[int]] = defaultdict(list)
        self.handled: dict[str | None, list[int]] = defaultdict(list)

    async def send(self, keys: list[str]) -> None:
        """Store a backlog directly. A node would count it as incoming traffic for the next 30 seconds."""
        topic = await run_sync(topics.read, TopicName.resolve("orders"))
        batch = encode_batch(
            [Record(key, b"%d" % number) for number, key in enumerate(keys)], published_at_ms=0
        )
        await run_sync(
            append_batches, get_storage(), SegmentKey(topic.incarnation, 0), [batch], producer=None
        )
        for number, key in enumerate(keys):
            self.sent[key].append(number)

    def add_workers(self, count: int) -> None:
        node = self.console.node
        for _ in range(count):
            self.workers += 1
            consumer = AsyncStreamConsumer(
                node.url, "orders", "billing", node.admin_token, name=f"pod-{self.workers}"
            )
            worker = Worker(consumer, self._handle)
            self._stack.push_async_callback(asyncio.gather, asyncio.create_task(worker.run_async()))
            self._stack.callback(worker.stop)

    async def _handle(self, message: Message) -> None:
        if (number := int(message.value)) == self.poison:
            raise ValueError("This order is malformed.")
        if message.key in self.unreachable:
            raise Reject("The payment provider answered 503.", delay_seconds=3_600)
        await asyncio.sleep(self.handler_seconds)
        self.handled[message.key].append(number)

    async def expect_problem(self, text: str) -> Locator:
        await self.console.open_topic("orders", "subscriptions")
        banner = self.console.page.locator("#subscription-problem")
        await expect(banner).to_contain_text(text)
        return banner

    async def expect_recovery(self) -> None:
        await expect(self.console.page.locator("#subscription-problem")).to_be_empty()
        assert self.handled == self.sent


def measure_and_diagnose() -> None:
    TopicStats.objects.update(due_at_ms=0)
    collect_stats()
    diagnose()


@pytest_asyncio.fixture(loop_scope="session")
async def application(console: Console) -> AsyncIterator[Application]:
    """Also run the periodic task, more often than beat would."""

    async def repeat() -> None:
        while not finished.is_set():
            await run_sync(measure_and_diagnose)
            await asyncio.sleep(1)

    console.call("PUT", ORDERS)
    console.change_setting("public/default/orders", "lagThreshold", 2)
    finished = asyncio.Event()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.gather, asyncio.create_task(repeat()))
        stack.callback(finished.set)
        yield Application(console, stack)


@pytest.mark.nightly
async def test_failing_message_is_skipped(console: Console, application: Application) -> None:
    page = console.page
    application.handler_seconds, application.poison = 0, 7
    await application.send([f"customer-{number % 20}" for number in range(100)])
    application.add_workers(2)
    banner = await application.expect_problem("Message 0:7 has failed")
    await expect(banner).to_contain_text("The key is customer-7.")
    await banner.get_by_role("link", name="View message").click()
    await expect(page.get_by_role("dialog")).to_contain_text("customer-7")
    await page.go_back()
    await expect(page.locator("#blocked-keys")).to_contain_text("This order is malformed.")
    await expect(page.get_by_role("table", name="Key ranges")).to_contain_text("apart from 5 pending")
    await banner.get_by_role("button", name="Skip message").click()
    await page.locator("dialog [type=submit]").click()
    application.sent["customer-7"].remove(7)
    await application.expect_recovery()
    await expect(page.locator("#leader")).to_contain_text("1 message skipped")


@pytest.mark.nightly
async def test_failing_keys_are_listed_and_retried(console: Console, application: Application) -> None:
    page = console.page
    application.handler_seconds, application.unreachable = 0, {f"customer-{n}" for n in range(12)}
    await application.send([f"customer-{number % 40}" for number in range(200)])
    application.add_workers(2)
    banner = await application.expect_problem("Many keys are failing (12)")
    await expect(page.locator("#blocked-keys tbody tr")).to_contain_text(["answered 503"] * 8)
    await console.check_accessibility()
    await console.screenshot("failing-keys")
    application.unreachable = set()
    await page.locator("#blocked-keys").get_by_role("button", name="Retry now").first.click()
    await page.locator("dialog [type=submit]").click()
    await expect(banner).to_contain_text("Many keys are failing (11)")
    await banner.get_by_role("button", name="Retry all now").click()
    await page.locator("dialog [type=submit]").click()
    await application.expect_recovery()
    await expect(page.locator("#blocked-keys")).to_be_hidden()


@pytest.mark.nightly
async def test_hot_key_is_named(console: Console, application: Application) -> None:
    await application.send(["wholesaler" if number % 20 else f"k{number}" for number in range(1_000)])
    application.add_workers(2)
    banner = await application.expect_problem("Make its handler faster")
    await expect(banner).to_contain_text("The key is wholesaler.")
    await console.screenshot("hot-key")
    application.handler_seconds = 0
    await application.expect_recovery()


@pytest.mark.nightly
async def test_idle_consumers_get_work(console: Console, application: Application) -> None:
    console.call("PUT", f"{BILLING}?exclusive=true")
    application.handler_seconds = 0.3
    await application.send([f"k{number % 100}" for number in range(200)])
    application.add_workers(12)
    banner = await application.expect_problem("11 cannot help, because the subscription is excl")
    await banner.get_by_role("button", name="Share segments").click()
    await console.page.locator("dialog [type=submit]").click()
    await expect(console.page.locator("#consumers tbody tr")).to_contain_text(["% of #0"] * 5)
    await console.screenshot("shared-segment")
    await application.expect_recovery()


@pytest.mark.nightly
async def test_needed_consumers_catch_up(console: Console, application: Application) -> None:
    application.handler_seconds = 0.7
    await application.send([f"k{number % 100}" for number in range(1_000)])
    await run_sync(prepared.execute, "UPDATE segment_batch SET appended_at = appended_at - interval '1 min'")
    application.add_workers(1)
    banner = await application.expect_problem("It needs")

    async def follow_advice() -> bool:
        text = await banner.inner_text()
        for needed in re.findall(r"It needs (\d+) consumers", text):
            application.add_workers(int(needed) - application.workers)
        return f"and {application.workers} consumers. It is catching up." in text

    await eventually(follow_advice)
    await expect(console.page.locator("#consumers tbody tr")).to_contain_text(["% of #0"] * 2)
    application.handler_seconds = 0  # The suggestion allows five minutes.
    await application.expect_recovery()


@pytest.mark.nightly
async def test_work_on_prefetched_messages_is_not_shown_as_zero(console: Console) -> None:
    async def report_acknowledgements(route: Route) -> None:
        """A real consumer would have to work until its prefetch has left the rate's 30 seconds."""
        summary = await (await route.fetch()).json()
        summary["subscriptions"][0] |= {"consumerCount": 1, "msgAckRate": 9.9}
        await route.fulfill(json=summary)

    console.call("PUT", ORDERS)
    console.call("PUT", BILLING)
    await console.page.route("**/stats/summary", report_acknowledgements)
    await console.open_topic("orders")
    await expect(console.page.locator("#totals")).to_contain_text(re.compile(r"9\.9.*from prefetch"))
    await console.page.unroute_all(behavior="wait")
