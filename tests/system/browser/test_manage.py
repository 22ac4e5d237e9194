"""Lists and actions in the Django admin."""

import pytest
from playwright.async_api import expect

from tests.support.console import Console


@pytest.mark.nightly
async def test_list_of_users_leads_to_the_console(console: Console) -> None:
    await console.open("/manage/auth/user/")
    await console.screenshot("django-admin-users")

    await console.page.get_by_role("link", name="Change users in the console").click()
    await expect(console.page.locator("#access-tabs [aria-current]")).to_contain_text("Users")


@pytest.mark.nightly
async def test_split_segment(console: Console) -> None:
    page = console.page
    console.call("PUT", "scalable/public/default/orders?numInitialSegments=4")
    await console.open("/manage/scalable/segment/?q=public/default/orders")
    await page.locator("[name=_selected_action]").first.check()
    await page.select_option("[name=action]", "split")
    await page.get_by_role("button", name="Run").click()
    await expect(page.get_by_text("Split requested for 1 of 1")).to_be_visible()
    await console.screenshot("django-admin")
    await page.evaluate("() => localStorage.setItem('theme', 'dark')")
    await page.reload()
    await expect(page.locator("html")).to_contain_class("dark")
