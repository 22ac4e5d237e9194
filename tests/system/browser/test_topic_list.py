"""The lists of topics and subscriptions, the application's page and the Create topic dialog."""

import csv
import re

import pytest
from playwright.async_api import expect

from tests.support.console import PHONE, Console

HOSTILE_NAME = "<img src=x onerror=alert(1)> é?#%"


@pytest.mark.nightly
async def test_create_topic_explains_errors_and_keeps_input(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", "scalable/public/default/orders")
    await console.open("/topics?action=create")
    name, properties = dialog.get_by_label("Name", exact=True), dialog.get_by_label("Properties")
    await name.fill("orders")
    await dialog.get_by_label("Initial segments").fill("3")
    await properties.fill("team")
    await name.press("Enter")
    await expect(dialog.locator("[name=properties] ~ .field-error")).to_contain_text("expected key=value")
    await properties.fill("team=a b")
    await name.press("Enter")
    await expect(dialog.locator("[name=topic] ~ .field-error")).to_contain_text("already exists")
    await dialog.get_by_text("CLI and curl").click()
    await expect(dialog).to_contain_text("create public/default/orders --segments 3 --property 'team=a b'")
    await console.check_accessibility()
    await console.screenshot("create-topic")
    await name.fill(HOSTILE_NAME)
    await name.press("Enter")
    await expect(page.locator("#segment-counts")).to_have_text("3 active")
    await page.click("[data-page=Topics]")
    await expect(page.get_by_role("row").filter(has_text=HOSTILE_NAME)).to_contain_text("team=a b")


@pytest.mark.nightly
async def test_list_pages_selects_and_exports_all_matches(console: Console) -> None:
    page, names = console.page, console.page.locator("tbody td:first-child a")
    for number in range(26):
        console.call("PUT", f"scalable/public/default/orders-{number:02}", {"team": "sales"})
    await console.open("/topics")
    await expect(names).to_have_count(25)
    await console.screenshot("topics")
    await page.get_by_role("button", name="Topic", exact=True).click()
    await expect(names.first).to_have_text("orders-25")
    await page.get_by_role("button", name="Next").click()
    await page.reload()
    await expect(names).to_have_text(["orders-00"])

    await page.get_by_role("button", name="Select all 26 matching").click()
    await page.get_by_role("button", name="Set retention").click()
    await page.get_by_label("Retention", exact=True).fill("2 d")
    await expect(page.get_by_role("dialog").get_by_role("listitem")).to_contain_text(["→ 2 days"] * 26)
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("Done for 26 topics.")).to_be_visible()
    assert (
        console.call("GET", "scalable/public/default/orders-13/retentionPolicy")["retentionSeconds"]
        == 172_800
    )

    console.call("PUT", "scalable/public/default/=1+1")
    async with page.expect_download() as download:
        await page.get_by_role("button", name="Export CSV").click()
    lines = (await (await download.value).path()).read_text().splitlines()
    rows = list(csv.reader(lines[1:]))
    assert sorted(row[1] for row in rows) == ["'=1+1", *(f"orders-{number:02}" for number in range(26))]

    await page.get_by_label("Filter by name").fill(" topic://public/default/orders-07")
    await expect(names).to_have_text(["orders-07"])
    await console.check_accessibility()
    await page.set_viewport_size(PHONE)
    await expect(page.get_by_role("columnheader", name="Lag")).to_be_in_viewport(ratio=1)


@pytest.mark.nightly
async def test_stale_list_shows_its_age(console: Console) -> None:
    page, link = console.page, console.page.get_by_role("link", name="orders")
    console.call("PUT", "scalable/public/default/orders")
    await console.open("/topics")
    await link.focus()
    await page.route("**/scalable-topics?*", lambda route: route.abort())
    await console.refresh()
    await expect(page.get_by_text("This data may be out of date. Last updated")).to_be_visible()
    await expect(page.locator("#live")).to_have_text("Out of date")
    await page.unroute_all()
    console.call("PUT", "scalable/public/default/carts")
    await console.refresh()
    await expect(page.locator("tbody td:first-child a")).to_have_text(["carts", "orders"])
    await expect(page.locator("#live")).to_be_empty()
    await expect(link).to_be_focused()


async def test_bulk_actions_report_each_topic(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    long_name = "x" * 255
    for name in ("carts", "orders", long_name):
        console.call("PUT", f"scalable/public/default/{name}", {"team": "sales", "note": "y" * 100})
    console.call("POST", "scalable/public/default/orders/quota", {"messageTtlSeconds": 600})
    console.call("POST", "scalable/public/default/orders/autoScalePolicy", {"maxSegments": 5})
    console.call("PUT", "scalable/public/default/orders/schemaCompatibilityStrategy", "FORWARD")
    await console.open("/topics")
    await expect(page.get_by_role("columnheader", name="Storage")).to_be_in_viewport(ratio=1)
    await page.get_by_label("Select all on this page").press("Space")
    await console.screenshot("topics-selected")
    await console.check_accessibility()

    await page.get_by_role("button", name="Clone").press("Enter")
    await expect(dialog.get_by_role("alert")).to_contain_text("260 characters")
    await page.keyboard.press("Escape")
    await page.get_by_label(f"Select public/default/{long_name}").uncheck()
    await page.get_by_role("button", name="Clone").click()
    await dialog.locator("[type=submit]").click()
    await expect(dialog).to_be_hidden()
    topics = console.call("GET", "namespaces/public/default/config")["topics"]
    assert topics["orders-copy"] == topics["orders"]

    await page.get_by_label("Select public/default/carts", exact=True).check()
    await page.get_by_role("button", name="Clone").click()
    await expect(dialog.get_by_role("alert")).to_contain_text("carts-copy already exists")
    await page.keyboard.press("Escape")
    await page.get_by_label("Select public/default/carts", exact=True).uncheck()

    await page.get_by_label(f"Select public/default/{long_name}").check()
    await page.get_by_label("Select public/default/carts-copy").check()
    await page.get_by_role("button", name="Delete").click()
    await dialog.get_by_label("to confirm").fill("2 topics")
    await page.route(re.compile(r"/carts-copy\?force"), lambda route: route.abort())
    await dialog.locator("[type=submit]").click()
    await expect(dialog.get_by_role("alert")).to_contain_text("Not done for 1 topic.")
    await expect(dialog.get_by_role("listitem")).to_contain_text(["Failed", "Done"])
    await console.screenshot("bulk-errors")
    await console.check_accessibility()

    await page.unroute_all()
    await dialog.locator("[type=submit]").click()
    await expect(page.locator("tbody td:first-child a")).to_have_text(["carts", "orders", "orders-copy"])

    await page.get_by_label("Select public/default/carts").check()
    await page.get_by_role("button", name="Set properties").click()
    await dialog.get_by_role("textbox").fill("note=short")
    await dialog.get_by_role("button", name="Set properties").click()
    await expect(dialog).to_be_hidden()
    assert console.topic("carts")["properties"] == {"team": "sales", "note": "short"}

    await page.get_by_label("Select public/default/carts", exact=True).check()
    await page.get_by_role("button", name="Change setting").click()
    await dialog.get_by_label("Change", exact=True).select_option("messageTtl")
    await dialog.get_by_role("textbox").fill("2 h")
    await dialog.locator("[type=submit]").click()
    await expect(dialog).to_be_hidden()
    assert console.call("GET", "scalable/public/default/carts/quota")["quota"] == {"messageTtlSeconds": 7_200}


@pytest.mark.nightly
async def test_clear_and_delete_several_subscriptions(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    paths = [f"scalable/public/default/{name}" for name in ("carts", "orders" * 20)]
    subscription = "billing" * 20
    for path in paths:
        console.call("PUT", path)
        console.call("PUT", f"{path}/subscriptions/{subscription}")

    def publish() -> None:
        for path in paths:
            console.call("POST", f"{path}/messages", {"value": "one"})

    def read_backlogs() -> list[int]:
        return [console.call("GET", f"{path}/subscriptions/{subscription}")["msgBacklog"] for path in paths]

    async def apply_to_all(action: str, confirmation: str, note: str) -> None:
        await page.get_by_label("Select all on this page").check()
        await page.get_by_role("button", name=action).click()
        await expect(dialog).to_contain_text(note)
        await dialog.get_by_label("to confirm").fill(confirmation)
        await dialog.locator("[type=submit]").click()
        await expect(dialog).to_be_hidden()

    for noun, page_path in (("topics", "/topics"), ("subscriptions", "/applications?view=subscriptions")):
        publish()
        assert read_backlogs() == [1, 1]
        await console.open(page_path)
        await apply_to_all("Clear backlog", f"2 {noun}", "skips 1 message")
        assert read_backlogs() == [0, 0]
    await expect(page.get_by_role("columnheader", name="Lag")).to_be_in_viewport(ratio=1)
    await console.screenshot("subscriptions-long-names")

    # Without the record of its redrives, a dead-letter topic would have them redriven again.
    console.call("PUT", f"{paths[0]}/subscriptions/dlq-redrive-all")
    await page.reload()
    await apply_to_all("Delete", "2 subscriptions", "0 consumers")
    await expect(page.locator("#subscriptions tbody tr")).to_have_text([re.compile("dlq-redrive-all")])


@pytest.mark.nightly
async def test_application_is_paused_reset_and_resumed_in_production_only(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    topics = ["public/shop-prod/orders", "acme/shop-staging/orders", "public/default/refunds"]
    paths = [f"scalable/{topic}/subscriptions/eu%2F%3Cb%3E" for topic in topics]
    console.call("PUT", "tenants/acme")
    for namespace in ("public/shop-prod", "acme/shop-staging"):
        console.call("PUT", f"namespaces/{namespace}")
    for topic, path in zip(topics, paths, strict=True):
        console.call("PUT", f"scalable/{topic}", {"env": "production"} if "default" in topic else {})
        console.call("POST", f"scalable/{topic}/messages", [{"value": "one"}] * 3)
        console.call("PUT", f"{path}?initialPosition=latest")
    console.call("PUT", f"{paths[0]}/roles", ["admin"])

    def read_states() -> list[tuple[int, bool]]:
        subscriptions = [console.call("GET", path) for path in paths]
        return [(found["msgBacklog"], found["pause"] is not None) for found in subscriptions]

    async def confirm() -> None:
        await dialog.locator("[type=submit]").click()
        await expect(dialog).to_be_hidden()

    await console.open("/applications")
    await page.get_by_role("link", name="eu/<b>").click()
    await page.get_by_label("Select all on this page").check()
    await page.get_by_role("button", name="Pause…").click()
    await expect(dialog).to_contain_text("mixes environments: 1 in staging, 2 in prod")
    await expect(dialog).to_contain_text("mixes tenants: 1 in acme, 2 in public")
    await expect(dialog.get_by_label("to confirm")).to_be_visible()
    await page.keyboard.press("Escape")

    await page.get_by_role("button", name="Select prod (2)").press("Enter")
    for _ in range(4):
        await page.keyboard.press("Tab")
    await expect(page.get_by_role("button", name="Pause…")).to_be_focused()
    await page.keyboard.press("Enter")
    await dialog.get_by_label("End the pause").select_option("15")
    console.call("POST", f"{paths[0]}/pause")
    await confirm()
    assert console.call("GET", paths[0])["pause"]["untilMs"] is None

    await page.get_by_role("button", name="Reset…").click()
    await dialog.get_by_label("Reset to").select_option("age")
    await expect(dialog).to_contain_text("This replays 6 messages on 2 topics.")
    await expect(dialog.get_by_role("listitem")).to_contain_text(["replays 3 · backlog 0 → 3"] * 2)
    await console.check_accessibility()
    await confirm()
    assert read_states() == [(3, True), (0, False), (3, True)]

    await page.get_by_role("button", name="Reset…").click()
    await dialog.get_by_label("Reset to").select_option("latest")
    await expect(dialog.get_by_label("Type 2 subscriptions to confirm")).to_be_visible()
    await page.keyboard.press("Escape")
    await console.refresh()
    await expect(page.locator("#written")).to_contain_text("refunds")

    await page.get_by_role("button", name="Resume…").click()
    await expect(dialog).to_contain_text("is paused by admin without an end")
    await dialog.get_by_label("Type 2 subscriptions to confirm").fill("2 subscriptions")
    await console.screenshot("resume-colleagues-pause")
    await confirm()
    assert read_states() == [(3, False), (0, False), (3, False)]
    await page.get_by_role("button", name="2 of 2 done").click()
    await expect(dialog.get_by_role("listitem")).to_contain_text(["Done"] * 2)
    await page.keyboard.press("Escape")

    await page.get_by_role("button", name="Undo…").click()
    await expect(dialog).to_contain_text("This undoes the last move of 2 subscriptions.")
    await expect(dialog).to_contain_text("It skips 6 waiting messages.")
    await dialog.get_by_label("to confirm").fill("2 subscriptions")
    await confirm()
    assert read_states() == [(0, False)] * 3
