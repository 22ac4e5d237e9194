"""The Messages tab: browse, tail, produce and redrive."""

import base64
import re
from typing import Any

import pytest
from playwright.async_api import Page, expect

from scalable.pulsar.protocol.commands import EncryptionKey
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer, send, single_entry
from tests.support.client.corrupt_batches import corrupt_batch
from tests.support.console import Console
from tests.support.schemas import BILLS, ORDER, PRICED_ORDER, encode_avro
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

TOPIC = "scalable/public/default/orders"
MESSAGES = f"{TOPIC}/messages"
HOSTILE = "<img src=x onerror=alert(1)>\u202e"
LONG_NUMBER = "12345678901234567891"
TRANSLATABLE_TEXT = """() => [...document.body.querySelectorAll(":not(script)")]
  .filter((element) => element.translate)
  .flatMap((element) => [...element.childNodes].map((node) => node.data ?? ""))
  .join(" ")"""


def orders(count: int) -> list[dict[str, Any]]:
    return [{"key": f"customer-{n % 10}", "value": {"order": n, "item": "lamp"}} for n in range(count)]


def newest(console: Console) -> tuple[int, str | None, str | None]:
    (message,) = console.call("GET", f"{MESSAGES}?order=newest&count=1")["messages"]
    return message["offset"], message["key"], message["value"]


async def click(page: Page, name: str) -> None:
    await page.get_by_role("button", name=name, exact=True).click()


@pytest.mark.nightly
async def test_browser_does_not_translate_keys_values_and_names(console: Console) -> None:
    page, topic = console.page, "scalable/public/default/lamps"
    console.call("PUT", f"{topic}?numInitialSegments=1")
    console.call("PUT", f"{topic}/subscriptions/shipping")
    message = {"key": "red", "value": {"colour": "green"}, "properties": {"shade": "blue"}}
    console.call("POST", f"{topic}/messages", message)

    pages = {
        "/topics": "lamps",
        "/applications": "shipping",
        "/topics/public/default/lamps/subscriptions?subscription=shipping": "shipping",
        "/topics/public/default/lamps/messages?columns=colour,@shade&message=0:0": "blue",
    }
    for path, last_to_load in pages.items():
        await console.open(path)
        container = page.get_by_role("dialog") if "message=" in path else page.locator("tbody").first
        await expect(container).to_contain_text(last_to_load)

        words = set(re.findall(r"\w+", await page.evaluate(TRANSLATABLE_TEXT)))
        assert "Topics" in words
        assert not words & {"lamps", "shipping", "red", "colour", "green", "shade", "blue"}, path


@pytest.mark.nightly
async def test_details_of_a_dead_letter_show_its_reason(console: Console) -> None:
    reason = f"ValueError: {'https://example.com/' * 8} did not answer"
    origin = {"original-topic": "topic://public/default/jobs", "original-subscription": "billing"}
    console.call("PUT", TOPIC)
    console.call("POST", MESSAGES, [{"value": "lamp", "properties": {**origin, "failure-reason": reason}}])
    await console.open_topic("orders", "messages")
    await console.page.get_by_role("link", name="0:0").press("Enter")
    await expect(console.page.get_by_role("dialog")).to_contain_text(f"Why it failed{reason}")
    await console.screenshot("failure-reason")
    await console.check_accessibility()


@pytest.mark.nightly
async def test_copying_and_editing_keep_every_other_byte(console: Console) -> None:
    page = console.page
    values = ['{"item":\r\n"lamp"}\r\n', "\ufefflamp\r\n\u240d\n\r\0" + "x " * 35_000]
    console.call("PUT", TOPIC)
    console.call("POST", MESSAGES, [{"value": value} for value in values])
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    for offset, value in enumerate(values):
        await console.open_topic("orders", f"messages?message=0:{offset}")
        if offset:  # As over plain HTTP.
            await page.evaluate("navigator.clipboard.writeText = undefined")
        await click(page, "Copy value")
        await expect(page.get_by_text("Press Ctrl+C" if offset else "Copied to the")).to_be_attached()
        if offset:
            await page.keyboard.press("ControlOrMeta+C")
        assert await page.evaluate("navigator.clipboard.readText()") == value
        await click(page, "Edit and resend")
        field = page.locator("dialog [name=value]")
        await field.fill((await field.input_value()).replace("lamp", "desk"))
        await console.screenshot("edit-value")
        await click(page, "Resend")
        await expect(page.get_by_text("Stored in segment")).to_be_visible()
        (copy,) = console.call("GET", f"{MESSAGES}?order=newest&count=1&maxValueBytes=100000")["messages"]
        assert copy["value"] == value.replace("lamp", "desk")


@pytest.mark.nightly
async def test_origin_in_another_namespace_must_be_entered(console: Console) -> None:
    page, dialog, foreign = console.page, console.page.get_by_role("dialog"), "public/default-2/payments"
    for path in (
        TOPIC,
        "namespaces/public/default-2",
        f"scalable/{foreign}",
        f"scalable/{foreign}/subscriptions/s",
    ):
        console.call("PUT", path)
    origin = {"original-topic": f"topic://{foreign}", "original-subscription": "s"}
    console.call("POST", MESSAGES, [{"value": "refund", "properties": origin}])
    await console.open_topic("orders", "messages?message=0:0")
    await expect(dialog).to_contain_text("in another namespace")
    await expect(dialog.get_by_role("link", name="Redrive")).to_have_count(0)
    await click(page, "Edit and resend")
    await expect(dialog.get_by_label("Publish to topic")).to_have_value("")
    await console.screenshot("foreign-origin")

    await page.fill("dialog [name=target]", foreign)
    await page.fill("dialog [name=subscription]", "s")
    await click(page, "Resend")
    await expect(page.get_by_text("Redrove the edited copy.")).to_be_visible()


async def test_send_browse_and_tail_messages(console: Console) -> None:
    page = console.page
    rows, dialog = page.locator("#messages tbody tr"), page.get_by_role("dialog")
    console.call("PUT", TOPIC)
    await console.open_topic("orders", "messages")
    await click(page, "Send a test message")
    await dialog.get_by_label("Key", exact=True).fill("ada")
    await dialog.get_by_label("Value type").select_option("json")
    await page.fill("[name=value]", "{")
    await click(page, "Send")
    await expect(dialog).to_contain_text("Invalid JSON")
    await page.fill("[name=value]", f'{{"id":{LONG_NUMBER}}}')
    await click(page, "Send")
    await rows.get_by_role("link", name="0:0").click()
    await expect(dialog).to_contain_text(f'"id": {LONG_NUMBER}')
    await click(page, "Close")

    huge = HOSTILE + "x" * 1_000_000
    hostile = {"key": HOSTILE, "value": huge, "properties": {HOSTILE: HOSTILE}, "eventTimeMs": 2**62}
    console.call("POST", MESSAGES, [*orders(50), {"value": None}, {"valueBase64": "/wA="}, hostile])
    await click(page, "Refresh")
    await expect(rows).to_contain_text(["onerror=alert(1)>\\u202e", "binary ff 00", "null"])
    await console.screenshot("messages")
    await click(page, "Next")
    await expect(rows).to_have_count(4)
    await page.get_by_label("Exact key").fill("customer-3")
    await expect(rows).to_have_count(5)
    await console.check_accessibility()
    await click(page, "More filters")
    await page.get_by_label("Stored from").fill("2999-01-01T00:00")
    await expect(page.get_by_text("No messages match")).to_be_visible()

    await console.open_topic("orders", "messages?segment=0&offset=52&message=0:53")
    await expect(page.get_by_label("From offset")).to_be_visible()
    await expect(rows).to_have_count(2)
    await expect(dialog).to_contain_text("Showing the first 64 kB of 1 MB")
    await expect(page.locator("img")).to_have_count(0)
    await console.screenshot("message")
    async with page.expect_download() as download:
        await click(page, "Download")
    assert (await (await download.value).path()).read_text() == huge
    await click(page, "Close")

    await click(page, "Live tail")
    await expect(page.get_by_text("The tail keeps")).to_be_visible()
    await click(page, "Hold still")
    console.call("POST", MESSAGES, orders(2))
    async with page.expect_response("**/scalable-problems?*"):
        await console.refresh()
    await expect(rows).to_have_count(2)
    await click(page, "Hold still")
    await expect(rows).to_contain_text(["0:55", "0:54", "0:53", "0:52"])
    console.call("POST", MESSAGES, orders(500))
    await expect(page.get_by_text("skipped ahead")).to_be_visible()
    console.call("POST", MESSAGES, {"value": "the last one"})
    await expect(rows.first).to_contain_text("the last one")
    await expect(rows).to_have_count(100)


@pytest.mark.nightly
async def test_redrive_a_dead_letter(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", TOPIC)
    console.call("PUT", f"{TOPIC}/subscriptions/billing?type=QUEUE")
    console.call("PUT", f"{TOPIC}-failed")
    origin = {"original-topic": "topic://public/default/orders", "original-subscription": "billing"}
    console.call("POST", f"{TOPIC}-failed/messages", {"value": "try again", "properties": origin})
    await console.open_topic("orders-failed", "messages?message=0:0")
    await click(page, "Redrive this message")
    await dialog.get_by_role("button", name="Redrive", exact=True).click()
    await expect(page.locator("#messages tbody tr").first).to_contain_text("Redriven")
    assert [message["value"] for message in console.call("GET", MESSAGES)["messages"]] == ["try again"]

    await page.get_by_role("link", name="0:0").click()
    await expect(dialog.get_by_role("button", name="Edit and resend")).to_be_disabled()
    await console.screenshot("redriven")


@pytest.mark.nightly
async def test_skip_a_corrupt_batch(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", f"{TOPIC}?numInitialSegments=1")
    for count in (2, 3):
        console.call("POST", MESSAGES, orders(count))
    await run_sync(corrupt_batch, console.call("GET", TOPIC)["incarnation"], 2, "body")
    await console.open_topic("orders", "messages?segment=0")
    await expect(page.get_by_text("Some messages may be missing")).to_be_visible()
    await click(page, "Skip a corrupt batch…")
    await dialog.get_by_label("Offset").fill("2")
    await console.screenshot("skip-corrupt")
    await click(page, "Skip batch")
    await expect(page.get_by_text("Dropped 3 messages")).to_be_visible()
    await expect(page.get_by_text("Some messages may be missing")).to_be_hidden()


@pytest.mark.nightly
async def test_encrypted_message_is_labelled(console: Console) -> None:
    rows, dialog = console.page.locator("#messages tbody tr"), console.page.get_by_role("dialog")
    console.call("PUT", TOPIC)
    with RawClient(console.node.binary_url) as client:
        open_producer(client, "orders", producer_name="till-1")
        key = EncryptionKey(key="public", value=b"sealed")
        send(client, single_entry(b"\xff", encryption_keys=[key], schema_version=bytes(8)))
    await console.open_topic("orders", "messages?message=0:0")
    await expect(rows).to_contain_text(["encrypted"])
    await expect(dialog).to_contain_text("The producer encrypted this value")
    await expect(dialog).to_contain_text("till-1")
    await console.screenshot("encrypted-message")


@pytest.mark.nightly
async def test_binary_value_states_its_schema_version(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", TOPIC)
    for definition in BILLS[:2]:
        console.call("POST", "schemas/public/default/orders/schema", {"type": "AVRO", "schema": definition})

    await console.open_topic("orders", "messages")
    await click(page, "Send a test message")
    await dialog.get_by_label("Value type").select_option("binary")
    await dialog.get_by_label("Value", exact=True).fill("AgQ=")
    await click(page, "Send")
    await expect(dialog).to_contain_text("The value has no schema version")
    await console.screenshot("schema-version")

    await dialog.get_by_label("Schema version").fill("0")
    await click(page, "Send")
    await expect(page.get_by_text("Stored in segment")).to_be_visible()
    assert [message["schemaVersion"] for message in console.call("GET", MESSAGES)["messages"]] == [0]


@pytest.mark.nightly
async def test_avro_value_is_decoded_and_its_schema_can_evolve(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    value = encode_avro(ORDER, {"item": "pear", "count": 3, "note": None})
    console.call("PUT", TOPIC)
    console.call("POST", "schemas/public/default/orders/schema", {"type": "AVRO", "schema": ORDER})
    console.call("POST", MESSAGES, {"valueBase64": base64.b64encode(value).decode()})

    await console.open_topic("orders", "messages?message=0:0&columns=count")

    await expect(page.locator("#messages tbody tr")).to_contain_text('3{"item":"pear"')
    await expect(page.get_by_role("dialog")).to_contain_text('"count": 3')
    await console.screenshot("decoded-message")
    await click(page, "Edit and resend")
    await dialog.get_by_label("Value type").select_option("binary")
    await expect(dialog.get_by_label("Value", exact=True)).to_have_value(base64.b64encode(value).decode())

    await console.open_topic("orders", "schema")
    await expect(page.get_by_role("row", name="note")).to_contain_text("null | string")
    await expect(page.locator("#strategy")).to_contain_text("FULLThe server's default")
    await click(page, "Check a new version")
    await dialog.get_by_label("Definition").fill(PRICED_ORDER)
    await expect(dialog).to_contain_text("it cannot read the values of version 0 (price")
    await expect(dialog.get_by_role("button", name="Register")).to_be_disabled()
    await click(page, "Cancel")

    await click(page, "Change strategy")
    await dialog.get_by_label("Strategy").select_option("ALWAYS_COMPATIBLE")
    await click(page, "Save")
    await expect(page.locator("#strategy")).to_contain_text("ALWAYS_COMPATIBLESet on this topic")
    await click(page, "Check a new version")
    await dialog.get_by_label("Definition").fill(PRICED_ORDER)
    await expect(dialog).to_contain_text("Compatible under ALWAYS_COMPATIBLE")
    await click(page, "Register")

    await expect(page.get_by_role("heading", name="Version 1")).to_be_visible()
    await click(page, "Changes")
    await expect(page.locator(".diff ins").first).to_contain_text('"name": "price"')
    await console.screenshot("schema")
    await console.check_accessibility()
