"""Pausing and resuming a topic's writes in the console."""

import pytest
from playwright.async_api import expect

from tests.support.console import Console

pytestmark = pytest.mark.slow
ORDERS = "scalable/public/default/orders"


@pytest.mark.nightly
async def test_writes_of_a_role_are_paused_and_resumed(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", ORDERS)

    await console.open_topic("orders")
    await page.get_by_text("Actions", exact=True).first.click()
    await page.get_by_text("Pause writes…").click()
    await dialog.get_by_label("Roles").fill("importer")
    await dialog.get_by_label("Reason").fill("<b>Bad prices</b>")
    await expect(dialog).to_contain_text("Role importer has not written to this topic recently")
    await console.screenshot("pause-writes-dialog")
    await dialog.locator("[type=submit]").click()

    notice = page.locator("#write-pauses")
    await expect(notice).to_contain_text("Writes of role importer are paused.")
    await expect(notice).to_contain_text("Reason: <b>Bad prices</b>")
    await console.screenshot("writes-paused")

    console.call("POST", f"{ORDERS}/pauseWrites", {"roles": ["importer"], "reason": "Repair"})
    await notice.get_by_role("button", name="Set an end…").click()
    await dialog.get_by_label("End the pause").select_option("15")
    await expect(dialog).to_contain_text("paused by admin without an end (Repair). This shortens that pause.")
    await console.screenshot("change-pause-dialog")
    await dialog.get_by_role("button", name="Cancel").click()

    await notice.get_by_role("button", name="Resume writes…").click()
    await expect(dialog).to_contain_text("paused by admin without an end (Repair). Resuming ends that pause.")
    await console.screenshot("resume-writes-dialog")
    await dialog.locator("[type=submit]").click()
    await expect(notice).to_be_empty()
    assert console.call("GET", f"{ORDERS}/writePauses") == {"pauses": []}
