"""An administrator chooses the visible fields, and a member of support works with them."""

import re

import pytest
from playwright.async_api import expect

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

TOPIC = "scalable/public/default/orders"


def order(number):
    value = {"id": number, "status": "paid", "customer": {"name": "Ada Secret", "country": "NO"}}
    return {"key": f"secret-{number}", "value": value, "properties": {"region": "eu", "mail": "secret@b"}}


async def test_preview_then_search_pin_tail_and_download(console):
    page, rows = console.page, console.page.locator("#messages tbody tr")
    dialog = page.get_by_role("dialog")
    console.call("PUT", f"{TOPIC}?numInitialSegments=2")
    console.call("POST", f"{TOPIC}/messages", [{"key": "k", "value": "plain secret"}])
    console.call("POST", f"{TOPIC}/messages", [order(number) for number in range(5)])
    console.call("POST", f"{TOPIC}/messages", order(5))

    await console.open_topic("orders", "settings")
    await page.get_by_role("button", name="Edit Visible fields").click()
    await dialog.get_by_label("Fields").fill("status")
    await expect(dialog).to_contain_text("Write key, properties.NAME or value.PATH")
    await dialog.get_by_label("Fields").fill(
        "value.id\nvalue.status\nvalue.customer.country\nproperties.region"
    )
    await expect(dialog).to_contain_text("A recent message of public/default/orders")
    await expect(dialog).to_contain_text('"country": "NO"')
    await expect(dialog).not_to_contain_text("Secret")
    await console.screenshot("masking-editor")
    await dialog.get_by_role("button", name="Save").click()
    await expect(page.locator("#privacy-settings")).to_contain_text("value.status")
    await console.screenshot("masking-settings")

    await console.log_in("sam")
    console.call("POST", f"{TOPIC}/permissions/user:sam", ["inspect"])
    await console.open_topic("orders", "messages?columns=status,customer.name")
    await expect(rows).to_have_count(7)
    await expect(page.get_by_label("Exact key")).to_be_disabled()
    await expect(page.locator("main")).not_to_contain_text(re.compile("secret", re.IGNORECASE))
    await console.screenshot("masking-list")
    await console.check_accessibility()

    await page.get_by_role("button", name="More filters").click()
    await page.get_by_label("JSON field").fill("customer.name=Ada")
    await expect(page.get_by_text("the field is hidden")).to_be_visible()
    await page.get_by_label("JSON field").fill("id=3")
    await expect(rows).to_have_count(1)
    await rows.get_by_role("link").click()
    await dialog.get_by_role("button", name='"country"').click()
    await console.screenshot("masking-message")
    link = page.url
    await page.keyboard.press("Escape")
    await expect(rows.locator(".message-field").last).to_have_text("NO")

    await page.get_by_role("button", name="Download results").click()
    async with page.expect_download() as download:
        await dialog.get_by_role("button", name="Download", exact=True).click()
    saved = (await (await download.value).path()).read_text(encoding="utf-8-sig")
    assert ("paid" in saved, "(hidden)" in saved, "secret" in saved.lower()) == (True, True, False)

    await console.open_topic("orders", "messages?mode=tail")
    await expect(rows).to_have_count(7)
    console.call("POST", f"{TOPIC}/messages", order(6))
    await expect(rows).to_have_count(8)
    console.change_setting("public/default/orders", "visibleFields", ["value.id"])
    await expect(page.locator("#messages")).not_to_contain_text("paid")

    await console.log_in("rita", superuser=True)
    await page.goto(link)
    await expect(dialog).to_contain_text("Ada Secret")
