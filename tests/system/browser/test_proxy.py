"""The console behind nginx: a proxy that drops WebSockets, and a gateway that has its own login."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from launch.ports import HOST, free_port
from launch.processes.process import ManagedProcess
from scalable.client import AsyncProducer, AsyncStreamConsumer, WebSocketRequired
from tests.support.console import Console
from tests.support.processes import ProcessFactory
from tests.system.deploy.programs import start_nginx

REMEDY = (
    "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;"
)


@pytest.mark.nightly
async def test_proxy_is_named_until_it_forwards_websockets(
    console: Console, processes: ProcessFactory, tmp_path: Path
) -> None:
    def start_proxy(directives: str = "") -> ManagedProcess:
        location = f"proxy_pass {console.node.url}; proxy_set_header Host $http_host; {directives}"
        site = f"server {{ listen {HOST}:{port}; location / {{ proxy_buffering off; {location} }} }}"
        return start_nginx(processes, tmp_path, site=site, port=port)

    page, port = console.page, free_port()
    url, token = f"http://{HOST}:{port}", console.node.admin_token
    console.call("PUT", "scalable/public/default/orders")
    proxy = start_proxy()

    for client in (AsyncProducer(url, "orders", token), AsyncStreamConsumer(url, "orders", "billing", token)):
        with pytest.raises(WebSocketRequired, match="proxy"):
            await client.start()

    await page.goto(f"{url}/topics/public/default/orders/settings")
    await expect(page.locator("#watch-notice")).to_contain_text("Configure the proxy")
    await page.goto(f"{url}/topics/public/default/orders")
    await expect(page.locator("#graph")).to_contain_text("Configure the proxy")
    await console.screenshot("websockets-blocked")

    proxy.stop()
    start_proxy(REMEDY)
    await expect(page.locator(".dag-node")).to_have_count(1)
    await expect(page.get_by_text("WebSockets are blocked")).to_have_count(0)


def start_gateway(console: Console, processes: ProcessFactory, folder: Path, directives: str) -> str:
    """Return the URL of a proxy that forwards WebSockets."""
    port = free_port()
    forwarding = f"proxy_pass {console.node.url}; proxy_set_header Host $http_host; proxy_buffering off;"
    site = f"server {{ listen {HOST}:{port}; location / {{ {forwarding} {REMEDY} {directives} }} }}"
    start_nginx(processes, folder, site=site, port=port)
    return f"http://{HOST}:{port}"


@pytest.mark.nightly
async def test_console_works_behind_basic_authentication(
    console: Console, browser: Browser, processes: ProcessFactory, tmp_path: Path
) -> None:
    (tmp_path / "users").write_text("gate:{PLAIN}keeper\n", encoding="utf-8")
    directives = "auth_basic gateway; auth_basic_user_file users; proxy_hide_header X-Request-Id;"
    url = start_gateway(console, processes, tmp_path, directives)
    console.call("PUT", "scalable/public/default/orders")

    page = await browser.new_page(
        http_credentials={"username": "gate", "password": "keeper"},
        storage_state=await console.page.context.storage_state(),
    )
    await page.goto(f"{url}/topics/public/default/orders")
    await expect(page.locator(".dag-node")).to_have_count(1)

    await page.goto(f"{url}/topics/public/default/orders/messages?action=produce")
    await page.fill("dialog [name=value]", "through the gateway")
    await page.locator("dialog [type=submit]").click()
    await expect(page.get_by_role("dialog")).to_have_count(0)


@pytest.mark.nightly
async def test_answer_of_a_gateway_is_an_ended_login(
    console: Console, processes: ProcessFactory, tmp_path: Path
) -> None:
    # The cookie `gate` selects the answer. Like some real gateways, one of them adds a request id.
    answers = {
        "redirect": "return 302 /readyz;",
        "elsewhere": "return 302 http://localhost:1/;",
        "page": "add_header X-Request-Id $request_id; return 200 '<h1>Sign in</h1>';",
        "empty": "return 204;",
        "unauthorized": "return 401;",
        "forbidden": "return 403;",
    }
    rules = "".join(f"if ($gate = {name}) {{ {answer} }}" for name, answer in answers.items())
    url = start_gateway(
        console, processes, tmp_path, f"default_type text/html; set $gate $cookie_gate; {rules}"
    )
    page, dialog = console.page, console.page.get_by_role("dialog")
    notice = page.locator(".ended-login")
    console.call("PUT", "scalable/public/default/orders")

    async def choose_answer(name: str) -> None:
        await page.context.add_cookies([{"name": "gate", "value": name, "url": url}])

    await page.goto(f"{url}/topics/public/default/orders/messages?action=produce")
    await page.fill("dialog [name=value]", "half-written")
    for name in answers:
        await choose_answer(name)
        await dialog.locator("[type=submit]").click()
        await expect(dialog.locator("[type=submit]")).to_be_enabled()
        await expect(dialog).to_contain_text("A gateway answered instead of the server.")
        await expect(dialog.get_by_role("link", name="Log in")).to_have_attribute("href", f"{url}/")
    await console.screenshot("gateway-login")

    await choose_answer("open")
    await dialog.locator("[type=submit]").click()
    await expect(page.locator("#messages tbody tr")).to_contain_text(["half-written"])
    await expect(notice).to_have_count(0)

    await choose_answer("redirect")
    await console.refresh()
    await expect(notice).to_contain_text("Your login at the gateway has ended.")
    await console.screenshot("gateway-login-page")
