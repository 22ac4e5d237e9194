"""Forms and actions in the Django admin."""

from playwright.async_api import expect

from tests.support.console import Console


async def test_create_edit_and_list_users(console: Console) -> None:
    page, root = console.page, f"{console.node.url}/manage/"
    page.on("console", lambda line: console.errors.append(line.text) if line.type == "error" else None)
    await page.goto(f"{root}auth/user/add/")
    await page.fill("#id_username", "bob")
    await page.fill("#id_password1", "a long secret 1")
    await page.fill("#id_password2", "a long secret 1")
    await page.click("[name=_save]")
    await expect(page.get_by_text("was added successfully")).to_be_visible()
    await page.check("#id_is_superuser")
    await page.click("[name=_save]")
    await expect(page.get_by_text("was changed successfully")).to_be_visible()
    assert "bob" in await page.inner_text("#result_list")
    await page.goto(f"{root}scalable/auditevent/?q=users/bob")
    shown = await page.inner_html("#result_list")
    assert "user.create" in shown
    assert "user.change" in shown


async def test_add_grant_and_split_segment(console: Console) -> None:
    page = console.page
    await console.open("/manage/")
    await page.click("#content a[href='/manage/scalable/grant/add/']")
    await page.fill("#id_tenant", "public")
    await page.fill("#id_role", "worker")
    await page.select_option("#id_actions", ["consume"])
    await page.click("[name=_save]")
    await expect(page.get_by_text("was added successfully")).to_be_visible()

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
