"""A filter or a search finds what the user means, or says why it cannot."""

import pytest
from playwright.async_api import expect

from tests.support.console import PHONE, Console

pytestmark = pytest.mark.nightly

ROOT = "scalable/public/default"


async def test_filters_and_links_say_what_they_cannot_find(console: Console) -> None:
    page = console.page
    console.call("PUT", f"{ROOT}/orders", {"team": "sales", "env": "prod"})
    console.call("PUT", f"{ROOT}/orders-eu")

    await console.open("/topics")
    await page.get_by_label("Filter by property").fill("team:sales")
    await expect(page.get_by_text("Write the property as key=value")).to_be_visible()
    await expect(page.get_by_role("button", name="matching")).to_have_count(0)
    await page.get_by_label("Filter by property").fill(" team = sales, env=prod")
    await expect(page.locator("#topics tbody tr")).to_have_count(1)

    await console.open_topic("orders-eu", "subscriptions?subscription=gone")
    await expect(page.get_by_text("This topic has no subscription named gone.")).to_be_visible()
    await page.keyboard.press("Control+k")
    await page.keyboard.type("orders\n")
    await page.wait_for_url("**/topics/public/default/orders")

    await console.open("/tenants?tenant=nope")
    await expect(page.get_by_text("There is no tenant nope")).to_be_visible()
    await expect(page.get_by_role("button", name="Delete tenant")).to_have_count(0)


async def test_access_of_a_role_is_shown_in_full(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", "tenants/globex", {"adminRoles": ["user:tina"]})
    console.call("POST", "tokens", {"role": "billing-app"})

    await console.open("/access?tab=grants&search=user:tina%20")
    await expect(page.get_by_text("user:tina of globex")).to_be_visible()
    await console.screenshot("tenant-admins")

    await console.open("/audit?target=billing-app")
    await expect(page.locator("#events tbody tr")).to_contain_text(["of billing-app"])

    await page.set_viewport_size(PHONE)
    await console.open("/access?tab=tokens&search=billing-app")
    await page.get_by_role("button", name="Revoke").wait_for()
    await console.screenshot("tokens-phone")
    async with page.expect_response("**/endingTokens?*"):
        await page.get_by_role("button", name="Revoke").click()
    await expect(dialog).not_to_contain_text("This revokes")


async def test_slash_in_a_webhooks_name_is_refused_beside_the_field(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    await console.open("/notifications")

    await page.get_by_role("button", name="Add webhook").first.click()
    await dialog.get_by_label("Name", exact=True).fill("team/alerts")
    await dialog.get_by_label("URL").fill(console.node.url)
    await dialog.locator("[type=submit]").click()

    await expect(dialog.locator(".field-error", has_text="A name cannot contain '/'")).to_be_visible()
