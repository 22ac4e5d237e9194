"""An operator finds a classic topic in the list, learns what is in the way, and migrates it."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.attached import poll
from tests.support.console import Console
from tests.support.in_place_migration import ClassicTopic, attach_classic_topic, run_worker
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import Rest

pytestmark = pytest.mark.pulsar


@pytest_asyncio.fixture(loop_scope="session")
async def topic(
    console: Console, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> AsyncIterator[ClassicTopic]:
    attachment = attach_classic_topic(await asyncio.to_thread(Rest), pulsar_cluster, pulsar_namespace)
    topic = await asyncio.to_thread(attachment.__enter__)
    await asyncio.to_thread(poll)
    yield topic
    attachment.__exit__(None, None, None)


@pytest.mark.nightly
async def test_refusal_is_shown_until_its_cause_is_gone(console: Console, topic: ClassicTopic) -> None:
    page = console.page
    dialog = page.get_by_role("dialog", name="Migrate in place")
    submit = dialog.get_by_role("button", name="Migrate in place")
    topic.publish_classic(5)

    with topic.classic_producer():
        await console.open("/topics?kind=classic")
        await page.locator("#topics").get_by_text("orders").click()
        await page.get_by_role("button", name="Migrate…").click()
        await expect(dialog).to_contain_text("producer checkout")
        await expect(submit).to_be_disabled()
        await console.screenshot("migrate-in-place-refused")

    await dialog.get_by_role("button", name="Check again").click()
    await dialog.get_by_label("Type orders to confirm").fill("orders")
    await console.screenshot("migrate-in-place")
    await submit.click()

    migrations = page.locator("#migrations")
    await expect(migrations).to_contain_text("Preparing segments")
    await console.screenshot("migrate-in-place-progress")
    await asyncio.to_thread(run_worker)
    await expect(migrations).to_contain_text("2 segments, verified")

    await page.go_back()
    await expect(page.locator("#topics")).to_be_visible()
    await expect(page.get_by_role("dialog")).to_have_count(0)
    await page.go_forward()

    await migrations.get_by_role("link", name=topic.name).click()
    await expect(page.locator(".dag-node")).to_have_count(4)
    await console.screenshot("migrate-in-place-graph")
