"""The topic list and the Create topic dialog."""

from playwright.async_api import expect

from tests.support.console import Console

HOSTILE_NAME = "<img src=x onerror=alert(1)> é?#%"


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
    await expect(page.locator("#segments-count")).to_have_text("3")
    await page.click("[data-page=Topics]")
    await expect(page.get_by_role("row").filter(has_text=HOSTILE_NAME)).to_contain_text("team=a b")


async def test_page_offset_is_kept_in_url(console: Console) -> None:
    page, names = console.page, console.page.locator("tbody td:first-child")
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
    await page.get_by_label("Filter by name").fill("07")
    await expect(names).to_have_text(["orders-07"])
    await console.check_accessibility()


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
    await expect(page.locator("tbody td:first-child")).to_have_text(["carts", "orders"])
    await expect(page.locator("#live")).to_have_text("Live")
    await expect(link).to_be_focused()
