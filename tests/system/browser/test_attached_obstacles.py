"""What the console says and offers if a change in Pulsar would be unsafe, or a cursor is missing."""

import asyncio
from collections.abc import AsyncIterator

import httpx
import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.attached import find_problems, poll
from tests.support.console import Console
from tests.support.native_topics import NativeTopic, network
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import Rest

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar]

CLUSTER = "scalable-attachments/prod"


@pytest_asyncio.fixture(loop_scope="session")
async def topic(
    console: Console, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> AsyncIterator[NativeTopic]:
    with pulsar_cluster.admin() as admin:
        rest = await asyncio.to_thread(Rest)
        topic = NativeTopic(rest, pulsar_cluster, admin, f"{pulsar_namespace}/orders")
        console.call("PUT", CLUSTER, {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace]})
        await asyncio.to_thread(poll)
        yield topic


async def refresh(topic: NativeTopic) -> None:
    await asyncio.to_thread(poll)
    await asyncio.to_thread(find_problems, topic.rest)


async def choose_manage(console: Console, topic: NativeTopic) -> None:
    await console.open(f"/topics/pulsar.prod.{topic.path}")
    await console.page.get_by_role("button", name="Pulsar · ").click()
    await console.page.locator("dialog").get_by_role("combobox").select_option("manage")


async def test_mode_dialog_sets_the_missing_retention(console: Console, topic: NativeTopic) -> None:
    dialog = console.page.locator("dialog")
    console.call("POST", CLUSTER, {"allows": ["policies"]})
    await choose_manage(console, topic)
    await dialog.get_by_label("Set the topic's retention to").fill("2 days")
    await console.screenshot("pulsar-mode-retention")
    await dialog.get_by_role("button", name="Save").click()
    await expect(dialog).to_have_count(0)

    await refresh(topic)
    assert topic.call("GET", "/autoScalePolicy") == {"enabled": False}
    await choose_manage(console, topic)
    await expect(dialog).to_contain_text("covers a lag of up to 2 days")
    await expect(dialog.get_by_label("Set the topic's retention to")).to_be_hidden()
    await console.screenshot("pulsar-mode-cover")


async def test_mode_dialog_never_shortens_a_retention(console: Console, topic: NativeTopic) -> None:
    dialog = console.page.locator("dialog")
    console.call("POST", CLUSTER, {"allows": ["policies"]})
    await choose_manage(console, topic)
    topic.set_namespace_retention(minutes=-1)

    await dialog.get_by_role("button", name="Save").click()
    await expect(dialog.get_by_role("alert")).not_to_be_empty()
    assert topic.admin.get(f"topic/{topic.path}/retention") is None


async def test_topic_says_why_it_is_not_managed(console: Console, topic: NativeTopic) -> None:
    page = console.page
    await choose_manage(console, topic)
    await expect(page.locator("dialog")).to_contain_text("Manage waits until it has one")
    await page.locator("dialog").get_by_role("button", name="Save").click()
    await expect(page.locator("dialog")).to_have_count(0)

    await refresh(topic)
    await page.reload()
    await expect(page.locator("#attachment")).to_contain_text("because Pulsar has no retention")
    await console.screenshot("pulsar-no-retention")


async def test_superuser_confirms_hidden_brokers_until_an_old_one_answers(
    console: Console, topic: NativeTopic
) -> None:
    page = console.page
    with network(lambda method, path, call: httpx.Response(200, json=[]) if path == "brokers" else call()):
        await refresh(topic)
    await console.open("/pulsar")
    await console.screenshot("pulsar-unconfirmed")
    await page.get_by_role("button", name="Confirm…").click()
    await page.locator("dialog").get_by_role("button", name="Confirm").click()
    await expect(page.locator("#problems")).to_be_empty()

    old_version = httpx.Response(200, text="5.0.1")
    with network(lambda method, path, call: old_version if path == "brokers/version" else call()):
        await refresh(topic)
    await page.reload()
    await expect(page.locator("#clusters")).to_contain_text("5.0.1")
    await expect(page.locator("#problems")).to_contain_text("can lose backlogs")
    await console.screenshot("pulsar-outdated")


async def test_problem_creates_the_missing_cursors(
    console: Console, topic: NativeTopic, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = console.page
    monkeypatch.setattr("scalable.domain.attached.cursors.CONFIRMATION_MS", 0)
    console.call("POST", CLUSTER, {"allows": ["subscriptions"]})
    topic.leave_backlog()
    topic.call("POST", "/split/0")
    topic.publish(1, 3)
    topic.delete_cursor("billing", 1)
    await refresh(topic)

    await console.open(f"/topics/pulsar.prod.{topic.path}")
    await expect(page.locator("#content")).to_contain_text("A cursor is missing")
    await page.get_by_text("has no cursor in segment 1").first.click()
    await console.screenshot("pulsar-missing-cursors")
    await page.get_by_role("button", name="Create cursors…").click()
    await page.locator("dialog").get_by_role("button", name="Create").click()
    await expect(page.locator("dialog")).to_have_count(0)
    assert topic.backlogs()["billing"] == {0: 5, 1: 3, 2: 0}


async def test_names_in_pulsar_work_in_filters_and_forms(console: Console, topic: NativeTopic) -> None:
    page = console.page
    console.call("POST", CLUSTER, {"allows": ["topics"]})
    await asyncio.to_thread(topic.leave_backlog)
    await refresh(topic)

    await console.open("/topics")
    await page.get_by_label("Filter by name").fill(f"topic://{topic.path}")
    await expect(page.get_by_role("link", name="orders", exact=True)).to_be_visible()
    async with page.expect_download() as download:
        await page.get_by_role("button", name="Export CSV").click()
    assert '"entries","at least"' in (await (await download.value).path()).read_text()

    namespace = topic.path.rpartition("/")[0]
    await page.get_by_role("button", name="Create topic").first.click()
    await page.locator("dialog [name=topic]").fill("refunds")
    await page.locator("dialog [name=namespace]").fill(namespace)
    await page.locator("dialog").get_by_role("button", name="Create topic").click()
    await page.wait_for_url(f"**/topics/pulsar.prod.{namespace}/refunds*")
