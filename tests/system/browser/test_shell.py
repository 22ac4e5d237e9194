"""Login, navigation, search, health, themes and the live topic header."""

import re

import pytest
from playwright.async_api import WebSocketRoute, expect

from tests.support.console import PASSWORD, PHONE, Console
from tests.support.processes import ProcessFactory

ORDERS = "scalable/public/default/orders"
FONT_BYTES = """async () => {
  await document.fonts.ready;
  const fonts = performance.getEntriesByType('resource').filter(({name}) => name.endsWith('.woff2'));
  return fonts.reduce((sum, font) => sum + font.encodedBodySize, 0);
}"""


@pytest.mark.nightly
async def test_search_finds_a_topic_in_another_namespace(console: Console) -> None:
    page = console.page
    console.call("PUT", "namespaces/public/shop")
    console.call("PUT", "scalable/public/shop/orders?numInitialSegments=3", {"team": "sales"})
    await console.open("/topics?namespace=public/default")
    await expect(page.get_by_text("No topics yet")).to_be_visible()
    await page.keyboard.press("Control+k")
    await page.keyboard.type("ORD")
    await expect(page.get_by_role("dialog").get_by_role("option")).to_have_text(["orderspublic/shop"])
    await console.screenshot("search")
    await page.keyboard.press("Enter")
    await expect(page.locator("#segment-counts")).to_have_text("3 active")
    await expect(page.locator("#topic-properties")).to_have_text("team=sales")
    await expect(page.locator("#switch-namespace")).to_have_text("public/default")
    await page.select_option("#time-range", "24h")
    await page.select_option("#time-range", "7d")
    await page.go_back()
    await expect(page.locator("#time-range")).to_have_value("24h")

    await page.get_by_role("button", name="Choose dates and time zone").click()
    await page.get_by_label("Time zone").fill("Asia/Kolkata")
    await page.keyboard.press("Enter")
    for query, zone in (("&tz=Europe/Berlin", "Europe/Berlin"), ("", "Asia/Kolkata")):
        await console.open(f"/topics/public/shop/orders?namespace=public/default{query}")
        await expect(page.locator("#time-zone")).to_have_text(zone)

    await page.select_option("#time-range", "6h")
    await expect(page.locator(".tabs a", has_text="Autoscaling")).to_have_attribute(
        "href", re.compile("range=6h")
    )
    await page.click("#switch-namespace")
    await page.get_by_role("option", name="public/default").click()
    await expect(page.get_by_text("No topics yet")).to_be_visible()

    console.call("POST", "namespaces/public/shop/permissions/till-app", ["produce"])
    await console.open("/topics")
    await page.keyboard.press("Control+k")
    for text, found in (
        ("token", "Tokens"),
        ("till", "till-app"),
        ("dead letter", "Problem threshold"),
        ("retention", "Retention"),
    ):
        await page.get_by_role("combobox", name="Search").fill(text)
        await expect(page.get_by_role("dialog").get_by_role("option", name=found)).to_be_visible()
    await page.keyboard.press("Enter")
    await page.get_by_role("option", name="public/shop").click()
    await expect(page).to_have_url(re.compile("/namespaces/public/shop.*setting=retention"))


@pytest.mark.nightly
async def test_user_logs_in_and_switches_to_their_namespace(console: Console) -> None:
    page = console.page
    console.call("PUT", "namespaces/public/shop")
    console.call("POST", "namespaces/public/shop/permissions/user:vera", ["produce", "consume"])
    await console.log_in("vera", password=PASSWORD)
    await page.context.clear_cookies()
    await console.open("/")
    await page.get_by_label("Username").fill("vera")
    await page.get_by_label("Password").fill("wrong")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_have_text("Incorrect username or password.")
    await console.screenshot("login")
    await page.get_by_label("Password").fill(PASSWORD)
    await page.keyboard.press("Enter")
    await expect(page.locator("#switch-namespace")).to_have_text("All namespaces")
    await page.wait_for_load_state()
    await page.click("#switch-namespace")
    await page.get_by_role("option", name="public/shop").click()
    await expect(page.locator("#switch-namespace")).to_have_text("public/shop")
    await expect(page.get_by_role("link", name="Audit log")).to_have_count(0)
    await page.click("[data-page=Topics]")
    await expect(page.locator("#actions button")).to_have_attribute(
        "title", "Requires the admin permission on public/shop."
    )

    await page.get_by_role("button", name="Namespace settings").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("public/shop")
    await console.open("/topics")
    await page.get_by_role("button", name="Namespace settings").click()
    await expect(page.get_by_role("dialog").get_by_role("option")).to_have_text(["public/shop"])

    await page.keyboard.press("Escape")
    await page.keyboard.press("Control+k")
    await page.get_by_role("combobox", name="Search").fill("public/")
    await expect(page.get_by_role("dialog").get_by_role("option")).to_have_text(["public/shopNamespace"])
    await console.screenshot("search-namespace")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", level=1)).to_have_text("public/shop")

    console.call("PUT", "scalable/public/shop/orders")
    await console.open("/topics/public/shop/orders/messages?action=produce")
    await page.fill("dialog [name=value]", "half-written")
    await page.context.clear_cookies()
    await console.refresh()
    async with page.context.expect_page() as opened:
        await page.get_by_role("dialog").get_by_role("link", name="Log in").click()
    login = await opened.value
    await expect(login.get_by_role("status")).to_contain_text("Your login has ended.")
    await login.get_by_label("Username").fill("vera")
    await login.get_by_label("Password").fill(PASSWORD)
    await login.keyboard.press("Enter")
    await login.wait_for_url("**/messages")
    await login.close()
    await page.locator("dialog [type=submit]").click()
    await expect(page.locator("#messages")).to_contain_text("half-written")
    await page.keyboard.press("Escape")

    await page.context.clear_cookies()
    # The next poll finds that the session has ended. Any action here would race with its redirect.
    await expect(page).to_have_url(re.compile(r"/login\?next="))


@pytest.mark.nightly
async def test_watch_reconnects_and_ends_with_the_topic(console: Console) -> None:
    page, status = console.page, console.page.locator("#topic-status")
    sockets: list[WebSocketRoute] = []

    def forward(socket: WebSocketRoute) -> None:
        socket.connect_to_server()
        sockets.append(socket)

    await page.route_web_socket("**/lookup/**", forward)
    console.call("PUT", ORDERS)
    await console.open_topic("orders", "connect")
    async with page.expect_websocket() as reconnection:
        await sockets[0].close(code=1011)
    await reconnection.value
    console.call("POST", f"{ORDERS}/autoScalePolicy", {"enabled": False})
    await expect(status).to_have_text("Autoscaling off")
    await expect(page.locator("#live")).to_be_empty()
    console.call("DELETE", ORDERS)
    await expect(page.get_by_text("This topic was deleted.")).to_be_visible()
    await expect(page.locator("#actions")).to_be_hidden()
    await page.reload()
    await expect(page.get_by_text("Topic unavailable")).to_be_visible()


@pytest.mark.nightly
async def test_health_theme_and_phone_navigation(console: Console) -> None:
    page = console.page
    starting = {"status": "starting", "stale": True, "counts": {"service": 0}, "problems": [], "total": 0}
    await page.route("**/scalable-problems?*", lambda route: route.fulfill(json=starting))
    await console.open("/topics")
    await expect(page.locator("#health")).to_contain_text("Starting")
    await page.dblclick("#theme")
    await page.route("**/scalable-problems?*", lambda route: route.abort())
    await page.set_viewport_size({"width": 390, "height": 800})
    await page.reload()
    await expect(page.locator("html")).to_have_css("color-scheme", "dark")
    await expect(page.locator("#sidebar")).to_be_hidden()
    await page.get_by_role("button", name="Menu").click()
    await expect(page.get_by_text("Health unknown")).to_be_visible()
    await page.get_by_role("link", name="REST API").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("REST API")


@pytest.mark.nightly
async def test_read_only_mode_disables_controls(console: Console, processes: ProcessFactory) -> None:
    read_only = await console.on_node(processes.node(SCALABLE_READ_ONLY="true"))
    await read_only.open("/topics")
    create = console.page.locator("#actions").get_by_role("button", name="Create topic")
    await expect(create).to_be_disabled()
    await expect(create).to_have_attribute("title", "The server is in read-only mode.")


@pytest.mark.nightly
async def test_navigation_stays_in_view(console: Console) -> None:
    page = console.page
    console.call("PUT", "scalable/public/default/orders")
    await page.set_viewport_size({"width": 1440, "height": 700})
    await console.open_topic("orders", "connect")
    await expect(page.locator("pre .token-keyword").first).to_have_text("export")
    await page.get_by_text("Set up more features").press("Enter")
    await expect(page.get_by_role("link", name="Migrations")).to_be_visible()
    await expect(page.get_by_role("button", name="Log out")).to_be_in_viewport(ratio=1)
    await console.screenshot("navigation")
    assert 0 < await page.evaluate(FONT_BYTES) < 150_000
    await page.set_viewport_size(PHONE)
    await expect(page.locator(".tabs [aria-current]")).to_be_in_viewport(ratio=0.9)


@pytest.mark.nightly
async def test_grant_form_suggests_scopes(console: Console) -> None:
    page, suggestions = console.page, console.page.locator("dialog datalist option")
    console.call("PUT", "scalable/public/default/orders")
    await console.open("/access?tab=grants")
    await page.get_by_role("button", name="Add grant").click()
    await expect(suggestions.and_(page.locator("[value='public/default']"))).to_be_attached()
    await page.get_by_role("dialog").get_by_label("Scope").fill("public/default/or")
    await expect(suggestions.first).to_have_attribute("value", "public/default/orders")
