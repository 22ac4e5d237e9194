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
