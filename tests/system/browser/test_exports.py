"""Upload the files that the console and the CLI have exported."""

import asyncio
import base64
import gzip
import json
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import expect

from tests.support.cli import Command, command, offline_command
from tests.support.console import Console
from tests.support.schemas import ORDER, encode_avro, record

__all__ = ["command", "offline_command"]
pytestmark = pytest.mark.slow

TOPICS = "scalable/public/default"
SCHEMAS = "schemas/public/default"
SHORT_ORDER = json.dumps(record("Order", item="string", count="int"))
COPIED_FIELDS = ("key", "value", "valueBase64", "properties", "eventTimeMs", "deliverAtMs", "schemaVersion")


def binary(value: bytes) -> dict[str, str]:
    return {"valueBase64": base64.b64encode(value).decode()}


def create_topic(console: Console, name: str, *schemas: str, strategy: str = "ALWAYS_COMPATIBLE") -> None:
    console.call("PUT", f"{TOPICS}/{name}?numInitialSegments=1")
    console.call("PUT", f"{TOPICS}/{name}/schemaCompatibilityStrategy", strategy)
    for schema in schemas:
        console.call("POST", f"{SCHEMAS}/{name}/schema", {"type": "AVRO", "schema": schema})


def publish_with_schemas(console: Console) -> None:
    """Publish one message in each of two schema versions."""
    orders = {ORDER: {"item": "pear", "count": 3, "note": None}, SHORT_ORDER: {"item": "fig", "count": 1}}
    for schema, order in orders.items():
        registered = console.call("POST", f"{SCHEMAS}/orders/schema", {"type": "AVRO", "schema": schema})
        value = binary(encode_avro(schema, order))
        version = registered["version"]["version"]
        console.call("POST", f"{TOPICS}/orders/messages", {"key": "k", "schemaVersion": version, **value})


def read_messages(console: Console, name: str) -> list[dict[str, Any]]:
    messages = console.call("GET", f"{TOPICS}/{name}/messages")["messages"]
    return [{field: message.get(field) for field in COPIED_FIELDS} for message in messages]


def read_schemas(console: Console, name: str) -> list[tuple[str, bool]]:
    versions = console.call("GET", f"{SCHEMAS}/{name}/history")["versions"]
    return [(version["data"], version["deleted"]) for version in versions]


async def download(console: Console, path: Path) -> Path:
    page = console.page
    await console.open_topic("orders", "messages")
    await page.get_by_role("button", name="Download results").click()
    await page.get_by_label("Format").select_option(path.suffix.removeprefix("."))
    assert "Only JSON Lines can be uploaded again" in await page.get_by_role("dialog").inner_text()
    await console.screenshot("download")
    async with page.expect_download() as started:
        await page.get_by_role("button", name="Download", exact=True).click()
    await (await started.value).save_as(path)
    return path


async def choose(console: Console, name: str, path: Path, *, first_line: int = 1) -> None:
    page = console.page
    await console.open_topic(name, "messages?action=upload")
    await page.set_input_files("[name=file]", path)
    await page.get_by_label("Start at line").fill(str(first_line))


async def upload(console: Console, name: str, path: Path, *, first_line: int = 1) -> None:
    await choose(console, name, path, first_line=first_line)
    await expect(console.page.get_by_role("dialog")).to_contain_text("from an export")
    await console.screenshot("upload-export")
    await console.page.get_by_role("button", name="Upload", exact=True).click()


@pytest.mark.nightly
async def test_download_is_uploaded_unchanged(console: Console, command: Command, tmp_path: Path) -> None:
    create_topic(console, "orders")
    plain = [
        {"key": "ada", "value": '{"id": 12345678901234567891}', "properties": {"città": "a\nb"}},
        {"key": "", "value": None, "eventTimeMs": 7},
        {"key": "zipped", **binary(gzip.compress(b"pear")), "deliverAtMs": 4_000_000_000_000},
        {"value": ""},
    ]
    console.call("POST", f"{TOPICS}/orders/messages", plain)
    publish_with_schemas(console)

    exported = tmp_path / "exported.txt"
    result = await asyncio.to_thread(command, "messages", "export", "orders", "-f", str(exported))
    assert result.status == 0, result.err
    files = {"downloaded": await download(console, tmp_path / "orders.jsonl"), "exported": exported}

    for name, path in files.items():
        create_topic(console, name)
        await upload(console, name, path)
        await expect(console.page.get_by_text("Sent 6 of 6 messages")).to_be_visible()

        create_topic(console, f"{name}-cli")
        result = await asyncio.to_thread(command, "messages", "import", f"{name}-cli", "-f", str(path))
        assert result.status == 0, result.err
        assert read_messages(console, name) == read_messages(console, f"{name}-cli")
        assert read_messages(console, name) == read_messages(console, "orders")
        assert read_schemas(console, name) == read_schemas(console, "orders")

    await choose(console, "orders", await download(console, tmp_path / "orders.csv"))
    await expect(console.page.get_by_role("dialog")).to_contain_text("is a CSV export")
    assert len(read_messages(console, "orders")) == 6


@pytest.mark.nightly
async def test_upload_renumbers_schemas_as_the_cli_does(
    console: Console, command: Command, tmp_path: Path
) -> None:
    page = console.page
    create_topic(console, "orders")
    publish_with_schemas(console)
    path = await download(console, tmp_path / "orders.jsonl")

    for name in ("uploaded", "imported"):
        create_topic(console, name, SHORT_ORDER)
    await upload(console, "uploaded", path)
    await expect(page.get_by_text("Sent 2 of 2 messages")).to_be_visible()
    await asyncio.to_thread(command, "messages", "import", "imported", "-f", str(path))

    assert [message["schemaVersion"] for message in read_messages(console, "uploaded")] == [1, 0]
    assert read_messages(console, "uploaded") == read_messages(console, "imported")
    assert read_schemas(console, "uploaded") == read_schemas(console, "imported")

    # The schemas are in the line that is skipped.
    create_topic(console, "resumed")
    await upload(console, "resumed", path, first_line=2)
    await expect(page.get_by_text("Sent 1 of 1 message")).to_be_visible()
    assert read_messages(console, "resumed") == read_messages(console, "orders")[1:]

    create_topic(console, "incompatible", ORDER.replace("item", "product"), strategy="FULL")
    await choose(console, "incompatible", path)
    await expect(page.get_by_role("dialog")).to_contain_text("Line 1 needs schema version 0")
    assert read_messages(console, "incompatible") == []
