"""User management in the Django admin."""

from tests.system.browser.conftest import Console


async def test_create_edit_and_list_users(console: Console) -> None:
    page, root = console.page, f"{console.node.url}/manage/"
    page.on("console", lambda line: console.errors.append(line.text) if line.type == "error" else None)
    await page.goto(f"{root}auth/user/add/")
    await page.fill("#id_username", "bob")
    await page.fill("#id_password1", "a long secret 1")
    await page.fill("#id_password2", "a long secret 1")
    await page.click("input[name=_save]")
    assert "was added successfully" in await page.inner_text(".messagelist")
    await page.check("#id_is_superuser")
    await page.click("input[name=_save]")
    assert "was changed successfully" in await page.inner_text(".messagelist")
    assert "bob" in await page.inner_text("#result_list")
    await page.goto(f"{root}scalable/auditevent/?q=users/bob")
    shown = await page.inner_text("#result_list")
    assert "user.create" in shown
    assert "user.change" in shown


async def test_add_grant(console: Console) -> None:
    page = console.page
    await console.open("/manage/")
    await page.click("#content-main a[href='/manage/scalable/grant/add/']")
    await page.fill("#id_tenant", "public")
    await page.fill("#id_role", "worker")
    await page.select_option("#id_actions", ["consume"])
    await page.click("input[name=_save]")
    assert "was added successfully" in await page.inner_text(".messagelist")
