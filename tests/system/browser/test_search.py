"""Search, download, redrive and trace messages, and name hot keys."""

import asyncio
import base64
import csv
import gzip
import json
import re
from typing import Any

import pulsar
import pytest
from playwright.async_api import Locator, Page, Route, expect
from pulsar.schema import AvroSchema

from tests.support.classic import connect, receive
from tests.support.console import Console
from tests.support.processes import LiveNode
from tests.support.schemas import BILLS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

TOPIC = "scalable/public/default/orders"
DEAD = f"{TOPIC}-billing-DLQ"


def orders(count: int) -> list[dict[str, Any]]:
    return [{"key": f"customer-{n % 10}", "value": {"order": n, "item": "lamp"}} for n in range(count)]


def values(console: Console) -> list[str]:
    return [each["value"] for each in console.call("GET", f"{TOPIC}/messages")["messages"]]


async def press(scope: Page | Locator, name: str) -> None:
    button = scope.get_by_role("button", name=name, exact=True)
    await expect(button).to_be_enabled()
    await button.press("Enter")


async def save(page: Page, file_format: str) -> str:
    await press(page, "Download results")
    await page.get_by_label("Format").select_option(file_format)
    async with page.expect_download() as download:
        await press(page, "Download")
    return (await (await download.value).path()).read_text(encoding="utf-8-sig")


@pytest.mark.nightly
async def test_search_stop_continue_and_download(console: Console) -> None:
    page, rows = console.page, console.page.locator("#messages tbody tr")
    zipped = base64.b64encode(gzip.compress(b'{"order": -1, "item": "Piano"}')).decode()
    console.call("PUT", f"{TOPIC}?numInitialSegments=1")
    console.call("POST", f"{TOPIC}/messages", [{"key": "ada", "valueBase64": zipped}, *orders(500)])
    console.call("POST", f"{TOPIC}/messages", [{"key": "=1+1", "value": "piano"}, {"value": "piano stool"}])
    await console.open_topic("orders", "messages")
    released = asyncio.Event()

    async def one_match_per_step(route: Route) -> None:
        if "cursor=" in route.request.url:
            await released.wait()
        await route.continue_(url=re.sub(r"count=\d+", "count=1", route.request.url))

    await page.route(re.compile("/admin/v2/.*text=piano"), one_match_per_step)
    await page.get_by_label("Contains text").fill("piano")
    await expect(page.get_by_text("Searching 1 of 503 messages, found 1.")).to_be_visible()
    await console.screenshot("search")
    await console.check_accessibility()
    await press(page, "Stop")
    released.set()
    await expect(page.get_by_text("Stopped after 2 of 503 messages")).to_be_visible()
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("Searched 503 messages, found 3.")).to_be_visible()
    await expect(rows.last).to_contain_text('"item": "Piano"')

    table = list(csv.DictReader((await save(page, "csv")).splitlines()))
    assert [(row["key"], row["encoding"]) for row in table] == [
        ("ada", "decoded"),
        ("'=1+1", "text"),
        ("", "text"),
    ]
    assert json.loads((await save(page, "jsonl")).splitlines()[0])["valueBase64"] == zipped

    await page.get_by_label("Contains text").fill("")
    await press(page, "More filters")
    await page.get_by_label("JSON field").fill("order")
    await expect(page.get_by_text("Enter a condition, such as customer")).to_be_visible()
    await page.get_by_label("JSON field").fill("order=41")
    await expect(rows).to_contain_text(['"order":41'])
    await rows.get_by_role("link", name="0:42").press("Enter")
    await press(page, "Edit and resend")
    await page.fill("dialog [name=value]", '{"order": 41, "item": "desk"}')
    await press(page, "Resend")
    await expect(rows).to_contain_text(["desk", "lamp"])


@pytest.mark.nightly
async def test_malformed_search_offers_no_retry(console: Console) -> None:
    page = console.page
    console.call("PUT", TOPIC)
    await console.open_topic("orders", "messages")

    await press(page, "More filters")
    await page.get_by_label("JSON field").fill("order=~4")

    await expect(page.get_by_text("Check your input")).to_be_visible()
    await expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    await console.screenshot("search-malformed")


@pytest.mark.nightly
async def test_pinned_columns_show_exact_values_or_unknown(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    rows = page.locator("#messages tbody tr")
    texts = [
        '{"a.b":"dotted","a":{"b":"nested"},"total":12345678901234567891,"items":[{"n":1.10},{"n":2}]}',
        json.dumps({"padding": "x" * 10_000, "total": -5}),
        json.dumps({"total": 1, "padding": "x" * 300_000})[:-1] + ', "total": 2}',
        "plain text",
    ]
    console.call("PUT", f"{TOPIC}?numInitialSegments=1")
    messages = [{"key": "ada", "value": text, "properties": {"x,y": "<img>"}} for text in texts]
    console.call("POST", f"{TOPIC}/messages", [*messages, {"key": "bob", "value": {"total": 3}}])

    await console.open_topic("orders", "messages?key=ada&mode=oldest&message=0:0")
    for name in ('"total"', '"a.b"', '"b"', "x,y"):
        await press(dialog, name)
    await press(dialog, "Close")
    await press(page, "Columns")
    await dialog.get_by_label("items.n").check()
    await press(dialog, "Done")
    await expect(rows.nth(1).get_by_role("cell").nth(3)).to_have_text("-5")

    await page.reload()
    await expect(rows).to_have_count(4)
    cells = [(await row.get_by_role("cell").all_text_contents())[3:-2] for row in await rows.all()]
    absent = "\N{EN DASH}"
    assert cells == [
        ["12345678901234567891", "dotted", "nested", "<img>", "[1.10,2]"],
        ["-5", absent, absent, "<img>", absent],
        ["unknown", "unknown", "unknown", "<img>", "unknown"],
        [absent, absent, absent, "<img>", absent],
    ]

    await press(page, "Unpin a.b")
    header, *lines = (await save(page, "csv")).splitlines()
    assert header.endswith(r'''"value.total","value.a\.b","properties.x,y","value.items.n"''')
    assert [line.split('","')[-4] for line in lines] == ["12345678901234567891", "-5", "2", ""]


@pytest.mark.nightly
async def test_redrive_by_reason_selected_edited_and_remaining(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    for topic in (TOPIC, DEAD):
        console.call("PUT", f"{topic}?numInitialSegments=1")
    console.call("PUT", f"{TOPIC}/subscriptions/billing?type=QUEUE")
    origin = {"original-topic": "topic://public/default/orders", "original-subscription": "billing"}
    reasons = {"f": "TimeoutError: order 17", "g": "TimeoutError: order 18"}
    letters = [
        {"key": "k", "value": value, "properties": {**origin, "failure-reason": reasons.get(value, "")}}
        for value in "abcdefg"
    ]
    console.call("POST", f"{DEAD}/messages", letters)
    await console.open_topic("orders-billing-DLQ", "messages")

    counts, rows = page.locator("#reasons tbody tr"), page.locator("#messages tbody tr")
    await expect(counts).to_contain_text(["(no reason)5", "TimeoutError: order *2"])
    await press(counts, "TimeoutError: order *")
    await expect(rows).to_have_text([re.compile("order 18"), re.compile("order 17")])
    await press(page, "Redrive all of this reason…")
    await expect(dialog).to_contain_text("Publishes 2 dead letters to public/default/orders")
    await press(dialog, "Redrive")
    await expect(counts.last).to_contain_text("TimeoutError: order *22")
    await press(counts, "TimeoutError: order *")

    for message_id in ("0:1", "0:3"):
        await page.get_by_label(f"Select {message_id}").press("Space")
    await expect(page.get_by_text("2 dead letters selected")).to_be_visible()
    await console.screenshot("dead-letters")
    await console.check_accessibility()
    await press(page, "Redrive selected")
    await press(dialog, "Redrive")
    await expect(counts.first).to_contain_text("(no reason)52")

    await page.get_by_role("link", name="0:2").press("Enter")
    await expect(dialog).to_contain_text("This is a dead letter")
    await console.screenshot("dead-letter")
    await press(page, "Edit and resend")
    await page.fill("dialog [name=value]", "fixed")
    await console.screenshot("resend")
    await press(page, "Resend")
    await expect(page.get_by_text("Redrove the edited copy.")).to_be_visible()

    await press(page, "Repair")
    await press(page, "Redrive dead letters")
    await expect(dialog).to_contain_text("orders-billing-DLQ and publishes to public/default/orders.")
    console.call("PUT", f"{TOPIC}/subscriptions/audit")
    await dialog.get_by_label("Deliver to all subscriptions").check()
    await console.screenshot("redrive")
    await press(dialog, "Redrive")
    await expect(page.get_by_text("Redrove 2 messages, 0 remaining.")).to_be_visible()
    assert values(console) == ["f", "g", "b", "d", "fixed", "a", "e"]
    assert console.call("GET", f"{TOPIC}/subscriptions/audit")["msgBacklog"] == 2


@pytest.mark.nightly
async def test_edited_avro_dead_letter_reaches_apaches_typed_consumer(
    console: Console, live_node: LiveNode
) -> None:
    page, failed = console.page, "scalable/public/default/failed"
    old, new = (AvroSchema(None, json.loads(each)) for each in BILLS[:2])
    for topic in (TOPIC, failed):
        console.call("PUT", f"{topic}?numInitialSegments=1")
    with connect(live_node) as client:
        producer = client.create_producer("orders", schema=old)
        client.create_producer("orders", schema=new)
        policy = pulsar.ConsumerDeadLetterPolicy(1, "failed")
        consumer = client.subscribe(
            "orders",
            "billing",
            pulsar.ConsumerType.Shared,
            new,
            negative_ack_redelivery_delay_ms=100,
            dead_letter_policy=policy,
        )
        producer.send({"price": -50, "discount": 5})
        for _ in range(2):
            consumer.negative_acknowledge(*receive(consumer, 1))
        wait_until(lambda: console.call("GET", f"{failed}/messages")["messages"])

        await console.open_topic("failed", "messages?message=0:0")
        await press(page, "Edit and resend")
        value = page.locator("dialog [name=value]")
        await expect(value).to_have_value('{"price":-50,"discount":5}')
        await page.fill("dialog [name=subscription]", "billing")
        await value.fill('{"price":"fifty","discount":5}')
        await press(page, "Resend")
        await expect(page.get_by_role("dialog")).to_contain_text("the field price must be an int")
        await console.screenshot("resend-avro")
        await value.fill('{"price":50,"discount":5}')
        await press(page, "Resend")
        await expect(page.get_by_text("Redrove the edited copy.")).to_be_visible()

        assert receive(consumer, 1)[0].value() == {"tip": 0, "price": 50, "discount": 5}

    console.call("POST", f"{TOPIC}/messages", {"value": "not Avro", "schemaVersion": 0})
    await console.open_topic("orders", "messages")
    await save(page, "csv")
    await expect(page.get_by_role("dialog")).to_contain_text("Could not decode 1 message: 0:2.")


@pytest.mark.nightly
async def test_hot_key_leads_to_its_trace(working: Console) -> None:
    console, page = working, working.page
    hot = [{"key": "acme-corp", "value": {"order": n, "status": "paid"}} for n in range(6)]
    console.call("PUT", f"{TOPIC}?numInitialSegments=1")
    console.call("PUT", f"{TOPIC}/subscriptions/billing?type=QUEUE")
    console.call("PUT", f"{TOPIC}/subscriptions/audit")
    console.call("POST", f"{TOPIC}/messages", [*hot, *orders(4)])
    console.call("POST", f"{TOPIC}/subscriptions/billing/skip?count=2")
    await console.open("/topics/public/default/orders?segment=0")
    assert console.call("GET", f"{TOPIC}/reads")["reads"] == []
    await press(page, "Show busiest keys")
    await expect(page.locator(".hot-keys li").first).to_have_text("acme-corp60%")
    await console.screenshot("hot-keys")
    await console.check_accessibility()

    console.call("POST", f"{TOPIC}/split/0")
    console.call("POST", f"{TOPIC}/messages", [hot[0], {**hot[1], "deliverAtMs": 4_000_000_000_000}])
    transaction_id = console.call("POST", "transactions", {"timeoutSeconds": 600})["transactionId"]
    console.call("POST", f"{TOPIC}/messages?transactionId={transaction_id}", hot[2])
    console.call("POST", f"{TOPIC}/messages", hot[3])
    await console.open_topic("orders", "messages?view=trace&key=customer-1")
    rows = page.locator("#trace-messages tbody tr")
    await expect(rows).to_have_count(1)
    await page.get_by_label("Key", exact=True).fill("acme-corp")
    await page.keyboard.press("Enter")
    await expect(rows).to_have_count(10)
    await expect(rows).to_contain_text(
        ["Acknowledged", "Waiting for parent", "Delayed", "Uncommitted", "Blocked"]
    )
    await expect(page.get_by_role("list", name="Segments of the key").get_by_role("link")).to_have_count(2)
    await console.screenshot("trace")
    await console.check_accessibility()
    await press(page, "Browse")
    await expect(page.get_by_label("Exact key")).to_have_value("acme-corp")

    await console.log_in("support")
    console.call("POST", f"{TOPIC}/permissions/user:support", ["lookup"])
    await console.open("/topics/public/default/orders?segment=0")
    await expect(page.get_by_role("heading", name="Segment 0")).to_be_visible()
    await expect(page.get_by_role("button", name="Show busiest keys")).to_have_count(0)
