"""Tenants, namespaces, access, the audit log and topic settings."""

import re
from urllib.parse import quote

import httpx
import pytest
from django.db import connection
from playwright.async_api import Locator, Page, Route, expect

from scalable.client import AsyncStreamConsumer
from scalable.models.access import ServiceToken
from tests.support.console import PASSWORD, Console
from tests.support.tokens import DAY_SECONDS, issue_aged_token
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

HOSTILE_NAME = "<img src=x onerror=alert(1)> é?#%"
ORDERS = "scalable/public/default/orders"
MESSAGES = [{"key": f"customer-{number}", "value": "x" * 1000} for number in range(50)]
START_POLL = """async () => {
  const { api } = (await import(document.getElementById("bundle").src)).kit;
  window.poll = api.exchange({ path: "identity" }).then((response) => response.status);
}"""


async def click(parent: Page | Locator, name: str) -> None:
    await parent.get_by_role("button", name=name, exact=True).click()


async def submit(page: Page, **values: str) -> None:
    for name, value in values.items():
        await page.fill(f"dialog[open] [name={name}]", value)
    await page.click("dialog[open] [type=submit]")


def field_error(page: Page, name: str) -> Locator:
    return page.locator(f"dialog [name={name}] ~ .field-error")


@pytest.mark.nightly
async def test_create_configure_and_delete_tenant_and_namespace(console: Console) -> None:
    page = console.page
    for username in ("ada", "bob"):
        console.call("PUT", f"users/{username}", {"password": PASSWORD})
    await console.open("/tenants")
    await expect(page.locator("#namespaces")).to_contain_text("public/default")
    await click(page, "Create tenant")
    await submit(page, tenant="public", adminRoles="user:ada")
    await expect(field_error(page, "tenant")).to_contain_text("already exists")
    await submit(page, tenant="acme")
    await expect(page.locator("#admin-roles")).to_contain_text("user:ada")
    await click(page, "Edit admin roles")
    console.call("POST", "tenants/acme", {"adminRoles": ["ops"]})
    await submit(page, adminRoles="user:ada, user:bob")
    await expect(page.locator("#admin-roles .pill")).to_have_text(["ops", "user:bob"])
    await click(page, "Create namespace")
    await submit(page, namespace="shop")
    await expect(page.locator("#namespaces")).to_contain_text("acme/shop")
    await page.get_by_text("limits below 50%").click()
    await click(page, "Edit limit: Namespaces")
    console.call("POST", "tenants/acme/limits", {"namespaces": 7})
    await submit(page, value="2")
    await expect(page.get_by_role("dialog")).to_contain_text("admin has changed it meanwhile")
    await click(page, "Continue anyway…")
    await submit(page)
    await expect(page.locator("#limits [data-key=namespaces]")).to_contain_text("(set here)1 of 2 (50%)")
    await page.get_by_text("limits below 50%").click()
    await expect(page.locator("#limits").get_by_role("heading")).to_have_text(["Namespaces (set here)"])
    await console.check_accessibility()
    await console.screenshot("tenants")

    console.call("PUT", "scalable/acme/shop/orders")
    console.call("POST", "scalable/acme/shop/orders/messages", MESSAGES)
    await page.get_by_role("link", name="acme/shop").click()
    await click(page, "Edit Retention")
    await submit(page, retentionSeconds="6M")
    await expect(field_error(page, "retentionSeconds")).to_contain_text("minutes or months")
    await submit(page, retentionSeconds="1.5h")
    await expect(page.locator("[data-key=retention]")).to_contain_text("90 minutesSet here")
    await click(page, "Edit Deduplication")
    await page.select_option("[name=mode]", "off")
    await click(page, "Save")
    await expect(page.locator("[data-key=deduplication]")).to_contain_text("OffSet here")
    await console.screenshot("namespace-switches")
    assert console.call("GET", "namespaces/acme/shop")["retentionSeconds"] == 5400
    await click(page, "Edit Namespace storage")
    await submit(page, totalStorageBytes="100 kB")
    await expect(page.locator("#usage")).to_contain_text("of 100 kB")
    await expect(page.locator("#usage a")).to_have_text("orders")
    await expect(page.locator("#limits [data-key=topics]")).to_contain_text("1 of 10,000")
    await console.check_accessibility()
    await console.screenshot("namespace")

    await click(page, "Delete namespace")
    await submit(page, confirmation="acme/shop")
    await expect(field_error(page, "force")).to_contain_text(re.compile("still has.*or select “Force"))
    await page.check("[name=force]")
    await submit(page)
    await click(page, "Delete tenant")
    await submit(page, confirmation="acme")
    await expect(page.locator("#tenants a")).to_have_text(["public", "system"])


@pytest.mark.nightly
async def test_replace_token_and_deactivate_its_issuer(console: Console) -> None:
    def issue_as_vera() -> None:
        issue_aged_token("billing", left_seconds=3_600, lifetime_seconds=5 * DAY_SECONDS, last_used_at=300)
        issue_aged_token("archive", left_seconds=-3_600, last_used_at=3_600, last_refused_at=600)
        ServiceToken.objects.update(issuer="user:vera")

    page, dialog, rows = (
        console.page,
        console.page.get_by_role("dialog"),
        console.page.locator("#list tbody tr"),
    )
    console.call("PUT", "users/vera", {"password": PASSWORD, "superuser": True})
    await run_sync(issue_as_vera)

    await console.open("/access?tab=tokens")
    await expect(rows).to_contain_text(["Expired", "Expires soon"])
    await console.screenshot("tokens")
    await page.get_by_label("Status").select_option("active")
    await expect(rows).to_have_count(1)
    await click(rows, "Replace")
    await expect(dialog.get_by_label("Lifetime")).to_have_value("5 d")
    await dialog.get_by_label("Lifetime").fill("6m")
    await submit(page)
    await expect(dialog).to_contain_text("minutes or months")
    await dialog.get_by_label("Lifetime").fill("5 days")
    await submit(page)
    await click(dialog, "Done")
    await expect(rows).to_contain_text(["None recorded", "Expires soon"])
    await click(page, "Expires")
    await expect(rows).to_contain_text(["Expires soon", "billing"])

    await console.open("/access?search=vera")
    await click(rows, "Manage")
    await click(rows, "Change status")
    await page.uncheck("dialog[open] [name=active]")
    await expect(dialog.locator("tbody tr")).to_contain_text(["billing"])
    await console.check_accessibility()
    await console.screenshot("ending-tokens")
    await page.check("dialog[open] [name=keepIssued]")
    await expect(dialog).not_to_contain_text("billing")


async def test_add_user_with_grant_and_mint_token(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    await console.open("/access")
    await click(page, "Add user")
    await submit(page, username="vera", password="hunter2")
    await expect(field_error(page, "password")).to_contain_text("too short")
    await expect(dialog).not_to_contain_text("hunter2")
    await submit(page, password=PASSWORD)
    await page.check("[value=consume]")
    await submit(page, scope="public/default")
    await expect(dialog).to_have_count(0)
    await console.check_accessibility()
    await console.screenshot("users")
    vera = page.locator("tbody tr", has_text="vera")
    await click(vera, "Manage")
    await click(vera, "Change status")
    console.call("POST", "users/vera", {"active": False})
    await submit(page)
    await expect(dialog).to_have_count(0)
    assert {each["username"]: each["active"] for each in console.call("GET", "users")["users"]}[
        "vera"
    ] is False
    console.call("POST", "users/vera", {"active": True})
    await page.get_by_role("link", name="View grants").click()
    await expect(page.locator("tbody tr")).to_contain_text("user:verapublic/defaultnamespaceconsume")

    await console.open("/access?tab=grants")
    await click(page, "Add grant")
    await page.check("[value=metrics]")
    await submit(page, role="prometheus", scope="/")
    await expect(page.locator("tbody tr").first).to_contain_text("prometheus/installationmetrics")

    await page.get_by_role("link", name="Tokens").click()
    await click(page, "Create token")
    await submit(page, role="user:vera")
    token = await page.get_by_role("dialog", name="Token created").locator("pre").inner_text()
    await console.screenshot("token")
    await click(dialog, "Done")
    await expect(page.locator("body")).not_to_contain_text(token)
    async with httpx.AsyncClient(headers={"Authorization": f"Bearer {token}"}, timeout=60) as client:
        url = f"{console.node.url}/admin/v2/scalable/public/default"
        assert (await client.get(url)).status_code == 200
        await click(page.locator("tr", has_text="user:vera"), "Revoke")
        await submit(page)
        await expect(page.locator("tr", has_text="user:vera")).to_contain_text("Revoked")
        assert (await client.get(url)).status_code == 401

    await console.log_in("vera")
    await console.open("/namespaces/public/default")
    await expect(page.get_by_role("button", name="Edit Retention")).to_be_disabled()


@pytest.mark.nightly
async def test_audit_log_names_and_filters_events(console: Console) -> None:
    page, actions = console.page, console.page.locator("tbody td:nth-child(3)")
    console.call("PUT", "tenants/acme")
    console.call("PUT", ORDERS, {"team": HOSTILE_NAME})
    console.call("PUT", f"{ORDERS}/subscriptions/billing")
    console.call("POST", f"{ORDERS}/subscriptions/billing/skip-all")
    with pytest.raises(httpx.HTTPStatusError):
        console.call("POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 2}, role="system")
    await console.open("/audit")
    await page.get_by_label("Target").fill("public/default/orders")
    await expect(actions).to_have_text(
        ["topic.policy", "subscription.clear_backlog", "subscription.create", "topic.create"]
    )
    await console.check_accessibility()
    await console.screenshot("audit")
    await click(page.locator("tr", has_text="topic.create"), "Details")
    await expect(page.get_by_role("dialog")).to_contain_text(HOSTILE_NAME)
    await page.keyboard.press("Escape")
    await click(page, "forbidden")
    await expect(actions).to_have_text(["topic.policy"])
    await page.fill("#to", "2020-01-01T12:00")
    await page.reload()
    await expect(page.get_by_text("No matching events")).to_be_visible()
    await expect(page.locator("#to")).to_have_value("2020-01-01T12:00")


@pytest.mark.nightly
async def test_configure_and_force_delete_topic(console: Console) -> None:
    page, properties = console.page, {"team": "sales", "note": "two\nlines"}
    console.call("PUT", ORDERS, properties)
    console.call("POST", f"{ORDERS}/messages", MESSAGES)
    console.call("POST", f"{ORDERS}/quota", {"storageBytes": 100_000, "messageTtlSeconds": 3600})
    console.call("POST", "namespaces/public/default/quota", {"messageTtlSeconds": 86_400})
    console.call("POST", "namespaces/public/default/permissions/ops", ["admin"])
    await console.open_topic("orders", "settings")
    await click(page, "Edit Message TTL")
    await page.select_option("[name=mode]", "inherit")
    await submit(page)
    await expect(page.locator("[data-key=messageTtl]")).to_contain_text("1 dayFrom namespace")
    assert console.call("GET", f"{ORDERS}/quota")["quota"] == {"storageBytes": 100_000}
    await click(page, "Edit Storage backend")
    await submit(page)
    await expect(page.locator("[data-key=storageBackend]")).to_contain_text("PostgreSQLSet here")
    await click(page, "Edit Storage backend")
    console.change_setting("public/default/orders", "storageBackend", None)
    await submit(page)
    await expect(page.locator("[data-key=storageBackend]")).to_contain_text("PostgreSQLDefault")
    await click(page, "Edit properties")
    properties["added"] = "meanwhile"
    console.call("PUT", f"{ORDERS}/properties", properties)
    await submit(page, properties=(await page.input_value("textarea")).replace("sales", "shop"))
    await expect(page.locator("#properties")).to_contain_text("shop")
    assert console.topic("orders")["properties"] == properties | {"team": "shop"}
    await click(page, "Add grant")
    await page.check("[value=produce]")
    await submit(page, role=HOSTILE_NAME)
    await expect(page.locator("#permissions tbody tr")).to_contain_text([HOSTILE_NAME, "Inherited"])
    await console.check_accessibility()
    await console.screenshot("topic-settings")
    await click(page.locator("#permissions"), "Edit")
    console.call("POST", f"{ORDERS}/permissions/{quote(HOSTILE_NAME)}", ["lookup"])
    await page.check("[value=read]")
    await submit(page)
    await expect(page.get_by_role("dialog")).to_contain_text("admin has changed it meanwhile")
    assert console.call("GET", f"{ORDERS}/permissions")[HOSTILE_NAME] == ["lookup"]
    await click(page, "Cancel")

    async with AsyncStreamConsumer(console.node.url, "orders", "billing", console.node.admin_token):
        protection = {"target": "public/default", "setting": "deletionProtection"}
        console.call("POST", "configuration/changes", {"changes": [{**protection, "new": True}]})
        await click(page.locator("#delete"), "Delete topic")
        await expect(page.get_by_role("dialog")).to_contain_text("is protected from deletion")
        removal = {"changes": [{**protection, "new": False}], "allowDisruption": True}
        console.call("POST", "configuration/changes", removal)
        await expect(page.get_by_role("dialog")).to_contain_text("1 consumer")
        await expect(page.get_by_role("list", name="Writers")).to_contain_text("admin")
        await submit(page, confirmation="orders")
        await expect(field_error(page, "confirmation")).to_contain_text("does not match")
        await submit(page, confirmation="public/default/orders")
        await expect(field_error(page, "force")).to_contain_text("is in use")
        await console.screenshot("delete-topic")
        # Without a worker, the split stays unfinished.
        console.call("POST", f"{ORDERS}/split/0", prefer="respond-async")
        await page.check("[name=force]")
        await submit(page)
        await expect(page.get_by_text("No topics yet")).to_be_visible()


def age_messages() -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")


@pytest.mark.nightly
async def test_edits_conflict_and_harm_needs_the_full_name(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)
    console.call("PUT", f"{ORDERS}/subscriptions/invoicing")
    console.call("PUT", f"{ORDERS}/subscriptions/invoicing/roles", ["billing"])
    console.call("POST", f"{ORDERS}/permissions/billing", ["consume"])
    console.call("POST", f"{ORDERS}/messages", MESSAGES)
    await run_sync(age_messages)

    await console.open_topic("orders", "settings?setting=retention")
    await expect(page.get_by_role("button", name="Edit Retention")).to_be_focused()
    await page.keyboard.press("Enter")
    await dialog.get_by_label("Value").fill("20 d")
    await expect(dialog).to_contain_text("→ 20 days")
    console.call("POST", f"{ORDERS}/retentionPolicy", {"retentionSeconds": 90 * DAY_SECONDS})
    await submit(page)
    await expect(dialog).to_contain_text("90 days → 20 days")
    await console.screenshot("conflict")
    assert console.call("GET", f"{ORDERS}/retentionPolicy")["retentionSeconds"] == 90 * DAY_SECONDS
    await click(dialog, "Replace it…")
    await submit(page)
    await expect(page.locator("[data-key=retention]")).to_contain_text("20 days")

    await click(page, "Edit Message TTL")
    await submit(page, messageTtlSeconds="6 min")
    await expect(dialog).to_contain_text("50 messages that invoicing")
    await console.check_accessibility()
    await console.screenshot("harmful-change")
    assert not console.call("GET", f"{ORDERS}/quota")["quota"]
    await submit(page, confirmation="public/default/orders")
    await expect(page.locator("[data-key=messageTtl]")).to_contain_text("6 minutes")

    await click(page, "Revoke")
    await expect(dialog).to_contain_text("Stops billing from consuming invoicing")
    await submit(page, confirmation="public/default/orders")
    await expect(page.get_by_text("No standing grants on this topic")).to_be_visible()


@pytest.mark.nightly
async def test_user_changes_own_password(console: Console) -> None:
    page, new = console.page, "another password for one test"
    await console.log_in("bob", password=PASSWORD)
    await console.open("/docs")
    await click(page, "Change password")
    await submit(page, currentPassword="forgotten", newPassword=new, repeated=new)
    await expect(field_error(page, "currentPassword")).to_contain_text("incorrect")
    await console.screenshot("change-password")

    async def poll_before_the_new_cookie(route: Route) -> None:
        sent = route.request
        async with httpx.AsyncClient(headers=await sent.all_headers(), timeout=60) as http:
            response = await http.request(sent.method, sent.url, content=sent.post_data)
        await page.evaluate(START_POLL)
        await route.fulfill(status=response.status_code, headers=dict(response.headers))

    await page.route("**/password", poll_before_the_new_cookie)
    await submit(page, currentPassword=PASSWORD)
    await expect(page.locator("dialog[open]")).to_contain_text("Password changed")
    assert await page.evaluate("poll") == 200
    async with page.expect_navigation():
        await page.keyboard.press("Escape")
    await click(page, "Log out")
    await page.fill("[name=username]", "bob")
    await page.fill("[name=password]", new)
    await click(page, "Log in")
    await expect(page.locator(".account")).to_contain_text("bob")
