"""Discarding dead letters in the console."""

import pytest
from playwright.async_api import expect

from tests.support.console import Console

pytestmark = pytest.mark.slow

DEAD = "scalable/public/default/orders-billing-DLQ"


async def press(scope, name):
    button = scope.get_by_role("button", name=name, exact=True)
    await expect(button).to_be_enabled()
    await button.press("Enter")


@pytest.mark.nightly
async def test_discard_by_reason_selected_and_remaining(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", f"{DEAD}?numInitialSegments=1")
    origin = {"original-topic": "topic://public/default/orders", "original-subscription": "billing"}
    letters = [
        {"key": "k", "value": "job", "properties": {**origin, "failure-reason": reason}}
        for reason in ["Timeout"] * 4 + ["Refused"]
    ]
    console.call("POST", f"{DEAD}/messages", letters)
    await console.open_topic("orders-billing-DLQ", "messages")

    await press(page.locator("#reasons tbody tr", has_text="Refused"), "Discard…")
    await expect(dialog).to_contain_text("Discards 1 dead letter")
    await console.screenshot("discard")
    await press(dialog, "Discard")
    await expect(dialog).to_be_hidden()

    for message_id in ("0:0", "0:2"):
        await page.get_by_label(f"Select {message_id}").press("Space")
    await console.screenshot("discard-selected")
    await press(page, "Discard selected")
    await press(dialog, "Discard")
    await expect(page.get_by_text("Discarded 2 dead letters.")).to_be_visible()

    await press(page, "Repair")
    await press(page, "Discard dead letters")
    await expect(dialog).to_contain_text("Discards 2 dead letters")
    await press(dialog, "Discard")
    await expect(dialog).to_be_hidden()
    assert console.call("POST", f"{DEAD}/discardDeadLetters?preview=true")["discarded"] == 0
