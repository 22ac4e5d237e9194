"""A proxy that drops WebSockets, as nginx does by default."""

from pathlib import Path

import pytest
from playwright.async_api import expect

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
