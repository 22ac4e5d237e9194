"""The Upload file dialog."""

import json
import re

import pytest
from playwright.async_api import expect

pytestmark = pytest.mark.slow

TOPIC = "scalable/public/default/orders"
COUNT = 2_100


def read_messages(console):
    messages, cursor = [], ""
    while True:
        page = console.call("GET", f"{TOPIC}/messages?count=1000{cursor}")
        messages += [(message["key"], json.loads(message["value"])) for message in page["messages"]]
        if not page["hasMore"]:
            return messages
        cursor = f"&cursor={page['cursor']}"


async def open_upload(console):
    console.call("PUT", f"{TOPIC}?numInitialSegments=1")
    await console.open_topic("orders", "messages?action=upload")
    dialog = console.page.get_by_role("dialog")
    return dialog, dialog.get_by_role("button", name="Upload", exact=True)


@pytest.mark.nightly
async def test_spreadsheet_is_previewed_and_sent_once(console, tmp_path):
    page = console.page
    dialog, submit = await open_upload(console)
    path = tmp_path / "orders.csv"
    rows = "".join(f"Zoë {n};lamp, <b>{n}</b>\r\n" for n in range(COUNT))
    path.write_bytes(f"customer;item\r\n{rows};\r\n".encode("cp1252"))

    await page.set_input_files("[name=file]", path)
    await expect(dialog.get_by_label("Encoding")).to_have_accessible_description(
        "Line 2 is not valid UTF-8. Enter the file's encoding. Excel on Windows often uses cp1252."
    )
    await expect(submit).to_be_disabled()
    await dialog.get_by_label("Encoding").fill("cp1252")
    await dialog.get_by_label("Key column").select_option("customer")
    await expect(dialog).to_contain_text("2,100 messages from CSV with semicolons.")
    await expect(dialog.get_by_role("cell", name="Zoë 0", exact=True)).to_be_visible()
    await console.screenshot("upload")
    await console.check_accessibility()
    assert read_messages(console) == []

    console.call("POST", f"{TOPIC}/quota", {"storageBytes": 1})
    await submit.click()
    await expect(dialog).to_contain_text("Sent 2,000 of 2,100 messages. Select Upload to continue")
    await console.screenshot("upload-interrupted")

    async def lose_response(route):
        await route.fetch(post_data=path.read_bytes())
        await route.abort()

    console.call("POST", f"{TOPIC}/quota", {"storageBytes": 10**9})
    await page.route("**/uploads/**", lose_response, times=2)
    await submit.click()
    await expect(dialog).to_contain_text("It is not known how many messages were sent.")
    await submit.click()
    await expect(page.get_by_text("Sent 2,100 of 2,100 messages")).to_be_visible()

    assert read_messages(console) == [
        (f"Zoë {n}", {"customer": f"Zoë {n}", "item": f"lamp, <b>{n}</b>"}) for n in range(COUNT)
    ]


@pytest.mark.nightly
async def test_cancelled_upload_says_where_the_rest_starts(console, tmp_path):
    page = console.page
    dialog, submit = await open_upload(console)
    # The rate limit makes the upload last.
    console.call("POST", "namespaces/public/default/limits", {"publishMessagesPerSecond": 10})
    path = tmp_path / "numbers.jsonl"
    path.write_text("".join(f"{n}\n" for n in range(COUNT)))
    await page.set_input_files("[name=file]", path)
    await expect(submit).to_be_enabled()

    path.write_text("".join(f"{-n}\n" for n in range(COUNT)))
    await submit.click()
    await expect(dialog).to_contain_text("The file has changed since you chose it.")
    await page.set_input_files("[name=file]", path)
    await expect(dialog.get_by_role("cell", name="-1", exact=True)).to_be_visible()

    await submit.click()
    await expect(dialog.get_by_text(re.compile(r"Sent [1-9]\d* messages…"))).to_be_visible()
    await console.screenshot("upload-progress")
    await dialog.get_by_role("button", name="Cancel").click()

    await expect(dialog).to_contain_text("To send the rest")
    numbers = [value for _, value in read_messages(console)]
    assert numbers == [-n for n in range(len(numbers))]
    await expect(dialog).to_contain_text(f"start at line {len(numbers) + 1}.")
