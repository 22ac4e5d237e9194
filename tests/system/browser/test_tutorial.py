"""Follow the tutorial in Python and in the browser."""

import asyncio
import re

import pytest
from playwright.async_api import expect

from tests.support.console import Console
from tests.system.docs import pages


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
async def test_tutorial(
    console: Console, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SCALABLE_URL", console.node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", console.node.admin_token)
    page = console.page
    dialog = page.get_by_role("dialog")
    segments = page.locator(".dag-node")
    variables: dict[str, object] = {}

    async def run_python(heading: str) -> None:
        text = pages.section(pages.page("tutorial"), heading)
        blocks = dict(re.findall(r"```(\w+)\n(.*?)```", text, re.DOTALL))
        await asyncio.to_thread(exec, blocks["python"], variables)
        assert capsys.readouterr().out == blocks.get("text", "")

    await run_python("Create a topic")
    await run_python("Send a message")
    await console.open("/topics")
    await page.get_by_role("link", name="parcels").click()

    await segments.filter(has_text="#0").click()
    await page.get_by_text("Split…").click()
    await expect(dialog.locator(".preview")).to_contain_text("8000")
    await dialog.get_by_role("button", name="Split", exact=True).click()
    await expect(segments).to_have_count(3)
    await run_python("Split the segment")

    await segments.filter(has_text="#1").click()
    await page.get_by_text("Merge…").click()
    await expect(dialog.locator(".preview")).to_contain_text("ffff")
    await dialog.get_by_role("button", name="Merge", exact=True).click()
    await expect(segments).to_have_count(4)
    await expect(dialog).to_be_hidden()
    await run_python("Merge the children")

    await run_python("Read the messages")
    await console.open("/topics")
    await run_python("Clean up")
