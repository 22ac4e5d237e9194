"""The Upload file dialog."""

import json
import re

import pytest
from playwright.async_api import expect

from tests.support.schemas import record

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
async def test_cancelled_upload_says_how_much_is_stored(console, tmp_path):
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
    await page.keyboard.press("Escape")
    await dialog.get_by_role("button", name="Cancel").click()

    await expect(dialog).to_contain_text("To send the rest")
    numbers = [value for _, value in read_messages(console)]
    assert numbers == [-n for n in range(len(numbers))]
    await expect(dialog).to_contain_text(f"Sent {len(numbers):,} of 2,100 messages.")
    await console.screenshot("upload-cancelled")

    await dialog.get_by_role("button", name="Continue upload").click()
    await expect(dialog).to_contain_text(f"Upload sends the other {COUNT - len(numbers):,}.")


@pytest.mark.nightly
async def test_interrupted_upload_continues_after_a_reload(console, tmp_path):
    page = console.page
    dialog, submit = await open_upload(console)
    definition = json.dumps(record("Order", customer="string", price="double"))
    console.call("POST", "schemas/public/default/orders/schema", {"type": "JSON", "schema": definition})
    console.call("POST", f"{TOPIC}/quota", {"storageBytes": 1})
    path, other = tmp_path / "orders.csv", tmp_path / "other.csv"
    path.write_bytes("".join(f"Zoë {n};1.250\n" for n in range(COUNT)).encode("cp1252"))
    other.write_text("customer,price\nStraße,1.250\n", "utf-8")

    await page.set_input_files("[name=file]", path)
    await dialog.get_by_label("Encoding").fill("cp1252")
    await expect(dialog).to_contain_text("looks like data")
    await dialog.get_by_label("Column names").fill("customer, price")
    await expect(dialog).to_contain_text("could mean 1.25 or 1250")
    await console.screenshot("upload-ambiguous")
    await dialog.get_by_label("Decimal mark").select_option(",")
    await expect(dialog).to_contain_text('{"customer":"Zoë 2099","price":1250.0}')
    await submit.click()
    await expect(dialog).to_contain_text("Sent 2,000 of 2,100 messages.")

    console.call("POST", f"{TOPIC}/quota", {"storageBytes": 10**9})
    await console.open_topic("orders", "messages")
    await expect(page.locator("#unfinished-uploads")).to_contain_text("Sent 2,000 of 2,100 messages.")
    await console.screenshot("upload-unfinished")
    await page.get_by_role("button", name="Continue upload").click()
    await expect(dialog).to_contain_text("orders.csv is not finished")
    await page.set_input_files("[name=file]", path)
    await expect(dialog).to_contain_text("Upload sends the other 100.")
    await console.screenshot("upload-continued")
    await submit.click()
    await expect(page.get_by_text("Sent 2,100 of 2,100 messages")).to_be_visible()
    await expect(page.locator("#unfinished-uploads")).to_be_hidden()
    assert [value["customer"] for _, value in read_messages(console)] == [f"Zoë {n}" for n in range(COUNT)]

    await page.get_by_role("button", name="Upload file").click()
    await dialog.get_by_label("Encoding").fill("cp1252")
    await dialog.get_by_label("Column names").fill("customer, price")
    await dialog.get_by_label("Decimal mark").select_option(",")
    await page.set_input_files("[name=file]", path)
    await expect(dialog).to_contain_text("You have already uploaded this file")
    await expect(dialog.get_by_label("Type again to confirm")).to_be_visible()
    await console.screenshot("upload-again")

    await page.set_input_files("[name=file]", other)
    await expect(dialog).to_contain_text('{"customer":"Straße","price":1.25}')
