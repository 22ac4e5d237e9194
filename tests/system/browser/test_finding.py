"""Every action can be found, and no page is a dead end."""

import re

import pytest
from playwright.async_api import ViewportSize, expect

from tests.support.console import PHONE
from tests.support.rest.client import drive
from tests.support.simulated_pulsar import SimulatedPulsar
from tests.support.ws.peers import run_sync

TOPIC = "scalable/public/default/orders"
LAPTOP = ViewportSize(width=1280, height=800)


async def click(console, name):
    await console.page.get_by_role("button", name=name, exact=True).click()


async def split(console, segment_id):
    operation = console.call("POST", f"{TOPIC}/split/{segment_id}", prefer="respond-async")
    await run_sync(drive, operation["operationId"])


@pytest.mark.nightly
async def test_back_and_the_breadcrumb_restore_a_list_and_an_exact_name_comes_first(console):
    page = console.page
    for name in ("orders", *(f"a{number:02}-orders" for number in range(24))):
        console.call("PUT", f"scalable/public/default/{name}")
    await page.set_viewport_size(LAPTOP)
    await console.open("/topics?search=orders&sort=name")

    link = page.get_by_role("link", name="a23-orders", exact=True)
    await link.scroll_into_view_if_needed()
    top = await page.evaluate("scrollY")
    await link.click()
    breadcrumb = page.locator(".breadcrumbs").get_by_role("link", name="Topics")
    await expect(breadcrumb).to_have_attribute("href", f"{console.node.url}/topics?search=orders&sort=name")
    await page.go_back()
    assert top > 200
    await page.wait_for_function("top => Math.abs(scrollY - top) < 5", arg=top)

    await page.keyboard.press("Control+K")
    await page.get_by_role("combobox", name="Search").fill("orders")
    await expect(page.get_by_role("dialog").get_by_role("option").first).to_have_text("orderspublic/default")


@pytest.mark.nightly
async def test_row_actions_stay_in_view(console):
    cluster = {"adminUrl": f"{console.node.url}/{'a-long-path/' * 6}", "namespaces": ["acme/shop"]}
    row = {
        **cluster,
        "name": "east",
        "state": "STALE",
        "reachable": False,
        "mode": "observe",
        "allows": ["messages", "produce", "subscriptions", "topics", "policies"],
        "brokers": [],
        "topics": 0,
        "managedTopics": 0,
    }
    await console.page.route(
        "**/admin/v2/scalable-attachments", lambda route: route.fulfill(json={"clusters": [row]})
    )
    await console.open("/pulsar")

    for size in (LAPTOP, PHONE):
        await console.page.set_viewport_size(size)
        await expect(console.page.get_by_role("button", name="Change", exact=True)).to_be_in_viewport(ratio=1)
        table = console.page.locator("#clusters .table-scroll")
        assert await table.evaluate("element => element.scrollWidth <= element.clientWidth")
    await console.screenshot("row-actions")


@pytest.mark.nightly
async def test_namespace_restores_a_setting_and_a_missing_one_has_a_plain_page(console):
    page = console.page
    console.change_setting("public/default", "retention", 864_000)
    await console.open("/namespaces/public/default")
    await click(console, "Restore…")
    await click(console, "Restore")
    await expect(page.locator("#changes")).to_contain_text("Retention no longer")

    await console.open("/namespaces/public/defualt")
    await expect(page.get_by_text("There is no namespace public/defualt.")).to_be_visible()
    await expect(page.get_by_role("button", name="Delete namespace")).to_be_hidden()
    await expect(page.locator(".state:visible")).to_have_count(1)
    await console.screenshot("missing-namespace")


@pytest.mark.nightly
async def test_open_views_name_the_children_of_a_segment_that_splits(console):
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", TOPIC)
    await console.open_topic("orders")
    await click(console, "Split segment 0")
    await dialog.get_by_label("Method").select_option("load")
    await expect(dialog).to_contain_text("the parts have equal widths")
    await split(console, 0)
    await expect(page.locator("#toasts")).to_contain_text("Its keys are now in segments 1 and 2.")
    await expect(dialog).to_have_count(0)

    await console.open_topic("orders", "messages?mode=tail&segment=1")
    await split(console, 1)
    await expect(page.locator("#list-view")).to_contain_text("Its keys are now in segments 3 and 4.")
    await console.screenshot("sealed-tail")
    await click(console, "Follow segment 4")
    await expect(page.get_by_text("No more messages will arrive here")).to_have_count(0)

    await console.open("/topics/public/default/orders?range=1700000000000-1700003600000")
    await expect(page.get_by_text("No segments in this time range")).to_be_visible()
    await expect(page.locator("#segment-card")).to_be_hidden()


@pytest.mark.nightly
async def test_key_with_a_line_break_is_traced_again_and_only_asking_counts_as_a_read(console):
    page = console.page
    console.call("PUT", TOPIC)
    console.call("POST", f"{TOPIC}/messages", {"key": "a\nb", "value": '{"n": 1}'})
    await console.open_topic("orders")
    await expect(page.get_by_role("button", name="Show busiest keys")).to_be_visible()
    assert console.call("GET", f"{TOPIC}/reads")["reads"] == []

    await click(console, "Show busiest keys")
    await page.locator(".hot-keys a").click()
    await expect(page.locator("#trace-messages tbody tr")).to_have_count(1)
    async with page.expect_response("**/trace?*") as traced:
        await click(console, "Trace")
    assert len((await (await traced.value).json())["messages"]) == 1


async def test_weak_role_is_told_which_permission_it_lacks(console):
    page = console.page
    console.call("PUT", TOPIC)
    console.call("POST", f"{TOPIC}/messages", {"key": "a", "value": '{"n": 1}'})
    console.call("POST", f"{TOPIC}/permissions/user:ada", ["read"])
    await console.log_in("ada")
    await console.open_topic("orders", "messages")
    await page.click("#open-namespace")
    await expect(page.get_by_role("dialog")).to_contain_text(
        "Requires the lookup permission on public/default."
    )

    await page.set_viewport_size(PHONE)
    await console.open_topic("orders", "messages?message=0:0")
    await page.get_by_role("button", name="Edit and resend").press("Enter")
    await expect(page.locator("#toasts:popover-open")).to_contain_text("Requires the produce permission")
    assert (await page.locator(".value-hint").bounding_box())["width"] > 100
    await console.screenshot("denied-in-dialog")


@pytest.mark.nightly
async def test_admin_of_single_topics_is_told_what_needs_the_namespace(console):
    page, dialog = console.page, console.page.get_by_role("dialog")
    for path in (TOPIC, f"{TOPIC}2"):
        console.call("PUT", path)
        console.call("POST", f"{path}/permissions/user:ada", ["admin"])
    await console.log_in("ada")
    await console.open_topic("orders2")  # Waits until the node knows the grants.

    await console.open("/topics")
    await page.get_by_label("Select all on this page").check()
    for name, scope in (("Create topic", "a namespace"), ("Clone…", "public/default")):
        button = page.get_by_role("button", name=name, exact=True)
        await expect(button).to_be_disabled()
        await expect(button).to_have_attribute("title", f"Requires the admin permission on {scope}.")

    # The role cannot list the namespace, and loses its grant with the topic.
    console.call("DELETE", f"{TOPIC}2")
    await click(console, "Set properties…")
    await expect(dialog).to_contain_text("Left out: deleted meanwhile")
    await dialog.get_by_role("textbox").fill("team=sales")
    await click(console, "Set properties")
    await expect(dialog).to_be_hidden()
    assert console.topic("orders")["properties"] == {"team": "sales"}


@pytest.mark.nightly
async def test_role_that_only_looks_up_cannot_download_messages_or_export_grants(console):
    console.call("PUT", TOPIC)
    console.call("POST", "namespaces/public/default/permissions/user:ada", ["lookup"])
    await console.log_in("ada")
    await console.open_topic("orders", "messages")
    await expect(console.page.get_by_role("button", name="Download results", disabled=False)).to_have_count(0)

    await console.open("/namespaces/public/default?action=export")
    dialog = console.page.get_by_role("dialog")
    await expect(dialog.get_by_label("Include grants")).to_be_disabled()
    await expect(dialog).to_contain_text("Requires the admin permission on public/default.")


@pytest.mark.nightly
async def test_window_of_a_topic_names_the_zone_of_its_next_opening(console):
    window = {"name": "am", "cron": "0 8 * * *", "durationSeconds": 600, "minSegments": 2}
    console.call("PUT", TOPIC)
    console.call("POST", f"{TOPIC}/scalingWindows", window | {"timeZone": "Asia/Tokyo"})

    await console.open_topic("orders", "autoscaling?tz=UTC")

    row = console.page.get_by_role("row").filter(has_text="Asia/Tokyo")
    await expect(row).to_contain_text(re.compile(r"(11:00\sPM|23:00) UTC"))


@pytest.mark.nightly
async def test_classic_list_names_a_leftover_and_keeps_a_name_whole(console, monkeypatch):
    def list_topics():
        pulsar = SimulatedPulsar(monkeypatch)
        pulsar.partitioned_names = ["orders"]
        pulsar.classic_topics = {"paymentconfirmations": None}
        pulsar.run(10)

    await run_sync(list_topics)
    await console.page.set_viewport_size(LAPTOP)
    await console.open("/topics?kind=classic")

    rows = console.page.locator("#topics tbody tr")
    await expect(rows.filter(has_text="orders")).to_contain_text("Only the name is left")
    name = rows.get_by_role("link", name="paymentconfirmations")
    assert (await name.bounding_box())["height"] < 25
    await console.screenshot("classic-leftover")
