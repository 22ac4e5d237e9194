"""Forms meet a lost response, a likely slip and a change after their preview."""

import re
from pathlib import Path

import pytest
from playwright.async_api import Page, Route, expect

from tests.support.console import PASSWORD, Console

pytestmark = pytest.mark.slow

ORDERS = "scalable/public/default/orders"
BILLING = f"{ORDERS}/subscriptions/billing"


async def press(page: Page, *names: str) -> None:
    for name in names:
        button, link = (page.get_by_role(role, name=name, exact=True) for role in ("button", "link"))
        await button.or_(link).first.click()


async def submit(page: Page, values: dict[str, str | bool] | None = None) -> None:
    for name, value in (values or {}).items():
        control = page.locator(f"dialog[open] {name if value is True else f'[name={name}]'}")
        if isinstance(value, bool):
            await control.check()
        elif await control.evaluate("control => control.matches('select')"):
            await control.select_option(value)
        else:
            await control.fill(value)

    # A preview either enables the button or shows why it does not.
    await page.wait_for_selector(
        "dialog[open] :is([type=submit]:enabled, .field-error:not(:empty), .alert.danger)"
    )
    await page.locator("dialog[open] form").evaluate("form => form.requestSubmit()")


async def test_second_attempt_saves_and_stores_once(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)
    console.call("PUT", BILLING)

    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    await console.open_topic("orders", "messages?action=produce")
    await page.route("**/admin/v2/**/messages", lose_response, times=1)
    await submit(page, {"key": " padded ", "value": "once"})
    await expect(dialog).to_contain_text("did not respond")
    await submit(page)
    await expect(dialog).to_be_hidden()
    assert [message["key"] for message in console.call("GET", f"{ORDERS}/messages")["messages"]] == [
        " padded "
    ]

    await console.open_topic("orders", "settings")
    await press(page, "Edit Retention")
    await page.route("**/configuration/changes*", lambda route: route.abort())
    await submit(page, {"retentionSeconds": "3 d"})
    await expect(dialog).to_contain_text("Nothing was changed.")
    await page.unroute_all()
    await press(page, "Save")
    await expect(page.locator("[data-key=retention]")).to_contain_text("3 days")


@pytest.mark.nightly
async def test_likely_slips_get_a_question(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", "users/ada", {"password": PASSWORD})

    await console.open("/access?tab=grants")
    await press(page, "Add grant")
    await submit(page, {"role": "user:adda", "scope": "public/default", "[value=read]": True})
    await expect(dialog).to_contain_text("Did you mean user:ada?")
    await submit(page, {"role": "user:ada"})
    await expect(dialog).to_be_hidden()
    assert console.call("GET", "namespaces/public/default/permissions") == {"user:ada": ["read"]}

    await console.open("/access?tab=tokens")
    await press(page, "Create token")
    await submit(page, {"role": "admin"})
    await expect(dialog).to_contain_text("The role admin is a superuser.")
    await console.screenshot("superuser-question")
    await dialog.get_by_label("Use it anyway").check()
    await submit(page)
    await expect(page.get_by_role("dialog", name="Token created")).to_be_visible()


@pytest.mark.nightly
async def test_forms_apply_what_they_have_shown(console: Console, tmp_path: Path) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    for path in (ORDERS, f"{ORDERS}2", BILLING):
        console.call("PUT", path)
    console.call("POST", "namespaces/public/default/retentionPolicy", {"retentionSeconds": 86_400})
    console.call("POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 2})
    console.call("POST", f"{ORDERS}/messages", [{"value": "old"}] * 20)

    await console.open_topic("orders", "subscriptions?subscription=billing")
    await console.choose_subscription_action("Clear backlog…")
    await expect(dialog).to_contain_text("from 20 to 0")
    console.call("POST", f"{ORDERS}/messages", [{"value": "new"}] * 5)
    await submit(page)
    await expect(page.locator("#subscription-roles")).to_contain_text("(20 messages)")
    assert console.call("GET", BILLING)["msgBacklog"] == 5

    await console.open("/scaling?view=windows")
    await press(page, "Add window…")
    await dialog.get_by_label("Namespace or topic").fill("public/default")
    await dialog.get_by_label("Name", exact=True).fill("peak")
    await dialog.get_by_label("Opens", exact=True).select_option("recurring")
    await expect(dialog).to_contain_text(re.compile(r"caps this window for 1 topic.*orders \(2\)"))
    await console.screenshot("capped-window")

    await console.open("/topics")
    await page.get_by_label("Select all on this page").check()
    console.call("DELETE", f"{ORDERS}2")
    await press(page, "Set properties…")
    await expect(dialog).to_contain_text("Left out: deleted meanwhile")
    await dialog.get_by_role("textbox").fill("team=sales")
    await dialog.locator("[type=submit]").click()
    await expect(dialog).to_be_hidden()
    assert console.topic("orders")["properties"] == {"team": "sales"}

    file, document = (
        tmp_path / "shop.yaml",
        "version: 1\nnamespace: public/default\nsettings:\n  retention: {}\n",
    )
    await console.open("/namespaces/public/default?action=apply")
    file.write_text(document.format("9 days"))
    await dialog.get_by_label("File", exact=True).set_input_files(file)
    await expect(dialog).to_contain_text("9 days")
    file.write_text(document.format("12 days"))
    await submit(page)
    await expect(dialog).to_contain_text("The file has changed since you chose it.")
    await dialog.get_by_label("File", exact=True).set_input_files(file)
    await expect(dialog).to_contain_text("12 days")
    await submit(page)
    await expect(page.locator("[data-key=retention]")).to_contain_text("12 days")
