"""The Connect tab, and the Topology watch and REST API pages."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import expect

from scalable.client import AsyncProducer
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer
from tests.support.console import Console

pytestmark = pytest.mark.slow

TOPIC = "scalable/public/default/orders"


async def read_snippets(console: Console, language: str) -> str:
    await console.page.get_by_role("button", name=language, exact=True).click()
    _setup, *examples = await console.page.locator("#snippets pre").all_text_contents()
    return "\n".join(examples)


@pytest.mark.nightly
async def test_connect_names_the_role_of_a_producer_that_has_written(console: Console) -> None:
    console.call("PUT", TOPIC)
    async with AsyncProducer(console.node.url, "orders", console.node.admin_token) as producer:
        await producer.send("key", "order")
        await console.open_topic("orders", "connect")
        await expect(console.page.locator("#producers")).to_contain_text("Role admin")


@pytest.mark.nightly
async def test_connect_lists_producers_and_its_snippets_run(console: Console) -> None:
    page, url, token = console.page, console.node.url, console.node.admin_token
    console.call("PUT", TOPIC)
    async with AsyncProducer(url=url, token=token, topic="orders", name="checkout-1"):
        with RawClient(console.node.binary_url, version="Pulsar-Java-v5.0.1") as client:
            open_producer(client, "orders", producer_name="till-1")
            await console.open_topic("orders", "connect?language=java")
            await expect(page.locator("#producers")).to_contain_text("checkout-1")
            await expect(page.locator("#producers")).to_contain_text("Pulsar-Java-v5.0.1")
            await console.screenshot("connect")
    await console.check_accessibility()

    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {"PATH": path, "SCALABLE_URL": url, "SCALABLE_TOKEN": token}

    async def run(command: list[str], subscription: str) -> subprocess.CompletedProcess[bytes]:
        variables = {**env, "SUBSCRIPTION": subscription}
        return await asyncio.to_thread(
            subprocess.run, command, env=variables, capture_output=True, timeout=90
        )

    for language, interpreter, expected in (
        ("Python", [sys.executable, "-c"], b"Hello from Python"),
        ("CLI", ["bash", "-ec"], b"Hello from the CLI"),
        ("Pulsar for Python", [sys.executable, "-c"], b"Hello from pulsar-client"),
        ("curl", ["bash", "-ec"], b"Hello from curl"),
    ):
        command = [*interpreter, await read_snippets(console, language)]
        result = await run(command, language.replace(" ", "-"))
        assert expected in result.stdout, result.stderr

    script = await read_snippets(console, "JavaScript")
    async with page.expect_console_message(lambda line: line.text.startswith("snapshot")):
        await page.evaluate(f"async (process) => {{ {script} }}", {"env": env})
    assert console.call("GET", f"{TOPIC}/messages")["messages"][-1]["value"] == "Hello from JavaScript"

    # With a schema, an example sends nothing until it is given a value.
    typed = "scalable/public/default/typed"
    order = {"type": "record", "name": "Order", "fields": [{"name": "item", "type": "string"}]}
    console.call("PUT", typed)
    console.call("POST", "schemas/public/default/typed/schema", {"type": "AVRO", "schema": json.dumps(order)})
    await console.open_topic("typed", "connect")
    for language in ("CLI", "curl"):
        await run(["bash", "-ec", await read_snippets(console, language)], language)
    assert console.call("GET", f"{typed}/messages")["messages"] == []

    script = await read_snippets(console, "Python")
    result = await run([sys.executable, "-c", script.replace("YOUR_VALUE", "{'item': 'pear'}")], "mine")
    assert b"{'item': 'pear'}" in result.stdout, result.stderr


@pytest.mark.nightly
async def test_try_the_api_and_watch_a_split(working: Console) -> None:
    page = working.page
    await working.open("/docs")
    await page.wait_for_selector("#endpoints a")
    # The fixture fails the test if any endpoint cannot be rendered.
    await page.locator("#endpoints a").evaluate_all("(links) => links.forEach((link) => link.click())")
    await working.open("/docs?operation=createTopic&search=create")
    await page.fill("[name=topic]", "orders")
    await page.fill("[name=numInitialSegments]", "2")
    await page.fill("[name=bodyText]", '{"team": "sales"}')
    for outcome in ("Status 20", "topic_exists"):
        await page.get_by_role("button", name="Send request").click()
        await expect(page.locator("#response")).to_contain_text(outcome)
    assert working.call("GET", f"{TOPIC}/properties") == {"team": "sales"}
    await working.screenshot("api")
    await working.check_accessibility()

    await page.get_by_role("link", name="Topology watch").click()
    await expect(page.locator("#frames")).to_contain_text("2 segments")
    working.call("POST", f"{TOPIC}/split/0")
    await page.get_by_text("#0 sealed; #2, #3 active").click()
    await expect(page.locator("#frames pre")).to_contain_text('"type": "delta"')
    await working.screenshot("watch")
    await working.check_accessibility()
    await page.fill("[name=topic]", "missing")
    await page.keyboard.press("Enter")
    await expect(page.locator(".field-error")).to_contain_text("public/default/missing")
