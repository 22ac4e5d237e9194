"""The console says which installation it shows, and whom to call about a problem."""

from datetime import timedelta

import pytest
from django.db.models import F
from playwright.async_api import expect

from scalable.metadata.clock import database_now
from scalable.models import Problem, Topic, TopicWriter
from scalable.services.diagnosis import runs
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.nightly

ORDERS = "scalable/public/default/orders"
RUNBOOK = "https://wiki.example/runbooks/orders"


def make_orders_idle():
    long_ago = database_now() - timedelta(hours=3)
    orders = Topic.objects.filter(name="orders")
    orders.update(created_at=long_ago)
    TopicWriter.objects.create(
        topic=orders.get(), role="shop", roles=["shop"], permission="produce", last_write_at=long_ago
    )
    runs.diagnose()
    Problem.objects.update(found_at_ms=F("found_at_ms") - 60_000)
    runs.diagnose()


async def test_idle_topic_shows_its_owner_in_a_named_installation(console, processes):
    node = await run_sync(lambda: processes.node(SCALABLE_INSTALLATION_NAME="Production"))
    console = await console.on_node(node)
    page = console.page
    console.call("PUT", ORDERS)
    console.call("PUT", f"{ORDERS}/properties", {"a": "1", "b": "2", "owner": "#shop", "runbook": RUNBOOK})
    console.change_setting("public/default/orders", "idleThreshold", "1 hour")
    await run_sync(make_orders_idle)

    await console.open_topic("orders")
    await expect(page.locator("#sidebar .installation")).to_have_text("Production")
    assert (await page.title()).startswith("[Production] orders")
    await expect(page.locator("#topic-properties a")).to_have_attribute("href", RUNBOOK)
    await page.locator(".problem-line > summary").click()
    await expect(page.locator(".problem").first).to_contain_text("Owner: #shop")
    await console.screenshot("on-call-topic")
    await console.check_accessibility()

    await console.open("/topics/public/default/orders/settings?action=delete")
    await expect(page.locator("dialog .installation")).to_be_visible()
    await console.screenshot("on-call-delete")


async def test_grant_with_an_end_is_listed_beside_the_standing_one(console):
    page = console.page
    console.call("PUT", ORDERS)
    console.call("POST", f"{ORDERS}/permissions/support", ["lookup"])

    await console.open_topic("orders", "settings")
    await page.get_by_role("button", name="Add grant").click()
    await page.get_by_label("Role", exact=True).fill("support")
    await page.get_by_label("read", exact=True).check()
    await page.get_by_label("Ends after").fill("1 h")
    await expect(page.get_by_role("dialog")).to_contain_text("also has lookup there without an end")
    await console.screenshot("temporary-grant-dialog")
    await page.locator("dialog [type=submit]").click()
    await expect(page.locator("#temporary-grants")).to_contain_text("support")
    await page.locator("#temporary-grants").scroll_into_view_if_needed()
    await console.screenshot("temporary-grant-topic")

    await console.open("/access?tab=grants")
    await expect(page.locator("#temporary-grants")).to_contain_text("support")
    await console.screenshot("temporary-grant-list")
    await page.get_by_role("button", name="End now").click()
    await page.locator("dialog [type=submit]").click()
    await expect(page.locator("#temporary-grants")).to_be_hidden()
    assert console.call("GET", f"{ORDERS}/permissions") == {"support": ["lookup"]}
