"""Logins through an independent OpenID Connect provider, and role mappings."""

import asyncio
from pathlib import Path

import httpx
import pytest
from playwright.async_api import Page, expect
from websockets.asyncio.client import connect
from websockets.typing import Origin

from tests.support.console import Console
from tests.support.oidc.provider import IdentityProvider
from tests.support.processes import LiveNode, ProcessFactory

pytestmark = pytest.mark.slow

ACCOUNTS = {
    "u-1": {"preferred_username": "ada", "groups": ["writers", "readers"]},
    "admin": {"preferred_username": "admin", "groups": ["admin"]},
}
ORDERS = "scalable/public/default/orders"


@pytest.fixture
def provider(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> IdentityProvider:
    return IdentityProvider(processes, service_environment, tmp_path, ACCOUNTS)


@pytest.fixture
def live_node(provider: IdentityProvider) -> LiveNode:
    return provider.node


async def submit(page: Page, **values: str) -> None:
    for name, value in values.items():
        await page.fill(f"dialog[open] [name={name}]", value)
    await page.click("dialog[open] [type=submit]")


async def log_in(console: Console, account: str, path: str = "/topics") -> None:
    await console.page.goto("about:blank")
    await console.page.context.clear_cookies()
    await console.open(path)
    await console.page.get_by_role("link", name="Log in with single sign-on").click()
    await console.page.fill("[name=account]", account)
    await console.page.get_by_role("button", name="Continue").click()
    await console.page.wait_for_url(f"{console.node.url}/**")


async def get_status(console: Console, path: str) -> int:
    return (await console.page.request.get(f"{console.node.url}/admin/v2/{path}")).status


@pytest.mark.nightly
async def test_user_logs_in_and_gets_the_permissions_of_the_groups(
    console: Console, provider: IdentityProvider
) -> None:
    page = console.page
    console.call("PUT", ORDERS)
    console.call("PUT", "scalable/public/default/salaries")
    await console.open("/access?tab=mappings")
    for group, action in (("writers", "produce"), ("readers", "consume")):
        console.call("POST", f"{ORDERS}/permissions/may-{action}", [action])
        await page.get_by_role("button", name="Add mapping").click()
        await submit(page, name=group, role=f"may-{action}")
        await expect(page.locator("#list")).to_contain_text(f"may-{action}")
    await console.screenshot("role-mappings")

    # Neither the name of a local superuser nor that of a built-in role gives access.
    await log_in(console, "admin")
    await expect(page.get_by_role("alert")).to_contain_text("none of the groups [admin] has a role")
    await console.screenshot("login-refused")
    await log_in(console, "stranger")
    await expect(page.get_by_role("alert")).to_contain_text("denied the login")
    assert await get_status(console, "identity") == 401

    await log_in(console, "u-1", "/topics/public/default/orders")
    await page.wait_for_selector("#live[data-status=live]")
    await expect(page.locator(".account")).to_contain_text("ada")
    found = await (await page.request.get(f"{console.node.url}/admin/v2/identity")).json()
    assert (found["role"], found["superuser"]) == ("user:oidc:u-1", False)
    assert [grant["scope"] for grant in found["grants"]] == ["public/default/orders"]
    assert {"produce", "consume"} <= set(found["grants"][0]["permissions"])
    assert [await get_status(console, path) for path in ("scalable/public/default/salaries", "users")] == [
        403,
        403,
    ]
    await console.open("/oidc/callback?error=access_denied&state=forged")
    assert await get_status(console, ORDERS) == 200
    events = console.call("GET", "audit?action=login")["events"]
    assert [(event["target"], event["outcome"], event["address"]) for event in events] == [
        ("users/oidc:u-1", "done", "127.0.0.1"),
        ("users/", "unauthenticated", "127.0.0.1"),
        ("users/oidc:admin", "login_refused", "127.0.0.1"),
    ]

    await page.goto("about:blank")
    console.call("DELETE", "roleMappings?kind=group&name=writers")
    assert await get_status(console, ORDERS) == 200
    console.call("DELETE", "roleMappings?kind=group&name=readers")
    assert await get_status(console, ORDERS) == 401

    console.call("PUT", "roleMappings", {"kind": "group", "name": "operators", "role": "admin"})
    provider.set_account("u-1", preferred_username="ada", groups=["operators"])
    earlier = await page.context.cookies(console.node.url)
    await log_in(console, "u-1", "/access")
    await expect(page.locator("#list tr", has_text="In operators")).to_contain_text("Superuser")
    await console.screenshot("external-users")
    await console.open("/audit")
    await expect(page.get_by_role("button", name="ada (user:oidc:u-1)").first).to_be_visible()
    cookie = "; ".join(f"{each['name']}={each['value']}" for each in earlier)
    stale = await asyncio.to_thread(
        httpx.get, f"{console.node.url}/admin/v2/identity", headers={"Cookie": cookie}, timeout=60
    )
    assert stale.status_code == 401

    await console.open("/livez")
    cookie = "; ".join(
        f"{each['name']}={each['value']}" for each in await page.context.cookies(console.node.url)
    )
    url = f"{console.node.socket_url}/ws/v2/scalable/lookup/public/default/orders"
    async with connect(
        url, origin=Origin(console.node.url), additional_headers={"Cookie": cookie}, open_timeout=60
    ) as socket:
        await socket.send('{"type": "hello", "protocol": 3}')
        console.call("POST", "users/oidc:u-1", {"active": False})
        await socket.wait_closed()
    assert socket.close_code == 4401
    assert await get_status(console, "identity") == 401
    await log_in(console, "u-1")
    await expect(page.get_by_role("alert")).to_contain_text("the account is inactive")
