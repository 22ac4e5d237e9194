"""A message means the same after each path, although its schema changes before and after it."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from django.db import connection, transaction
from msgspec.structs import asdict
from playwright.async_api import async_playwright
from pyspark import TaskContext
from pyspark.sql.pandas.types import from_arrow_schema

from scalable import outbox
from scalable.client import Admin, OutgoingMessage, Producer, QueueConsumer, Serializer
from scalable.domain.migration import parse_source
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema, SchemaType
from scalable.domain.subscriptions.dead_letters import ORIGIN_PROPERTIES
from scalable.outbox.models import Message, Topic
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.schemas.registry import get_schema, register_schema
from scalable.spark import ScalableTopicSource
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes
from tests.support import migration, replication
from tests.support.chromium import ARGUMENTS, CHROMIUM, NO_CHROMIUM
from tests.support.cli import Command
from tests.support.console import DESKTOP, Console
from tests.support.processes import LiveNode
from tests.support.schemas import BILL, BILLS, ENCODED_BILL, bill
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.core

Result = Iterator[tuple[TopicName, int]]

ORDERS, DEAD, COPY = map(TopicName.resolve, ("orders", "orders-s-DLQ", "copy"))
KEY, PROPERTIES, EVENT_MS, DUE_MS = "clé", {"é": "ü"}, 1_500_000_000_123, 1_600_000_000_000
DUE = datetime.fromtimestamp(DUE_MS / 1000, UTC)
SENT = {
    "key": KEY,
    "value": ENCODED_BILL,
    "properties": PROPERTIES,
    "event_time_ms": EVENT_MS,
    "schema_version": BILLS[0],  # Each topic has its own number for it.
    "deliver_at_ms": DUE_MS,
    "sequence": 7,
    "producer_name": "till",
    "is_unbatched": True,
}
OPTIONS: dict[str, Any] = {"properties": PROPERTIES, "event_time_ms": EVENT_MS, "deliver_at": DUE}
AS_JSON = {
    "key": KEY,
    "value": BILL,
    "properties": PROPERTIES,
    "eventTimeMs": EVENT_MS,
    "deliverAtMs": DUE_MS,
    "schemaVersion": 0,
}


def register(version: int, topic: TopicName = ORDERS) -> None:
    register_schema(topic=topic, schema=Schema(SchemaType.AVRO, BILLS[version].encode()), role="test")


def store_original(topic: TopicName = ORDERS) -> None:
    """Store the message without a version, and change the schema."""
    register(0, topic)
    record, attributes = (
        Record(KEY, ENCODED_BILL, 7, EVENT_MS, PROPERTIES),
        BatchAttributes("till", None, True),
    )
    publish(name=topic, messages=[NewMessage(record, DUE_MS, attributes)])
    register(1, topic)


@dataclass
class Paths:
    """Each path yields the topic of its result, and the number of messages that this should have."""

    admin: Admin
    command: Command
    fixture: Callable[[str], Any]

    def run(self, *arguments: object) -> None:
        result = self.command(*map(str, arguments))
        assert result.status == 0, result.err

    def sdk(self) -> Result:
        with Producer(topic=ORDERS, serializer=Serializer.avro(BILLS[0])) as producer:
            producer.send(KEY, BILL, sequence=7, **OPTIONS)
        yield ORDERS, 2

    def rest(self) -> Result:
        self.admin.publish_messages(ORDERS, [AS_JSON])
        yield ORDERS, 2

    def cli(self) -> Result:
        (path := self.fixture("tmp_path") / "typed.jsonl").write_text(json.dumps(AS_JSON))
        self.run("produce", ORDERS, "-f", path, "--format", "messages")
        yield ORDERS, 2

    def console(self) -> Result:
        if CHROMIUM is None:
            pytest.skip(NO_CHROMIUM)
        path = self.fixture("tmp_path") / "download.jsonl"
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(resend_and_download(self.fixture("live_node"), path))
        self.admin.create_topic(COPY)
        self.run("messages", "import", COPY, "-f", path)
        yield COPY, 2

    def outbox(self) -> Result:
        with connection.schema_editor() as editor:
            editor.create_model(Message)
            editor.create_model(Topic)
        try:
            with transaction.atomic():
                outbox.publish(ORDERS, KEY, BILL, serializer=Serializer.avro(BILLS[0]), **OPTIONS)
            outbox.drain()
        finally:
            with connection.schema_editor() as editor:
                editor.delete_model(Message)
                editor.delete_model(Topic)
        yield ORDERS, 2

    def spark(self) -> Result:
        """Call the sink as an executor does, which needs no JVM."""
        timestamp, context = pa.timestamp("us", "UTC"), object.__new__(TaskContext)
        context._partitionId = 0
        self.fixture("monkeypatch").setattr(TaskContext, "_taskContext", context)
        columns = {
            "key": [KEY],
            "value": [ENCODED_BILL],
            "properties": pa.array([list(PROPERTIES.items())], pa.map_(pa.string(), pa.string())),
            "event_time": pa.array([EVENT_MS * 1_000], timestamp),
            "deliver_at": pa.array([DUE], timestamp),
            "schema_version": [0],
            "schema_topic": ["orders"],
        }
        self.admin.create_topic(COPY)
        register(1, COPY)
        rows, node = pa.record_batch(columns), self.fixture("live_node")
        source: Any = ScalableTopicSource(
            {"url": node.url, "token": node.admin_token, "topic": "copy", "orderBy": "key"}
        )
        writer = source.writer(from_arrow_schema(rows.schema), False)
        writer.commit([writer.write(iter([rows]))])
        yield COPY, 1

    def resend(self) -> Result:
        self.run("messages", "resend", ORDERS, "0:0")
        yield ORDERS, 2

    def edit(self) -> Result:
        self.run("messages", "resend", ORDERS, "0:0", "--value", json.dumps(BILL))
        yield ORDERS, 2

    def dead_letter(self) -> Result:
        with QueueConsumer(
            topic=ORDERS, subscription="s", max_deliveries=1, serializer=Serializer.avro(BILLS[1])
        ) as consumer:
            consumer.negative_acknowledge(consumer.receive(TIMEOUT_SECONDS))
            wait_until(lambda: not self.admin.peek(ORDERS, "s"))
        yield DEAD, 1

    def redrive(self) -> Result:
        list(self.dead_letter())
        self.admin.redrive(ORDERS, "s")
        yield ORDERS, 2

    def export(self) -> Result:
        self.admin.create_topic(COPY)
        register(1, COPY)
        self.run("messages", "export", ORDERS, "-f", path := self.fixture("tmp_path") / "export.jsonl")
        self.run("messages", "import", COPY, "-f", path)
        yield COPY, 1

    def replication(self) -> Result:
        with contextmanager(replication.running_sites)(
            self.fixture("sandbox"), self.fixture("monkeypatch")
        ) as sites:
            east, west = sites.add("east"), sites.add("west")
            east.create_topic()
            west.create_topic()
            link = east.replicate_to(west)
            with east:
                store_original(replication.TOPIC)
            with west:
                register(1, replication.TOPIC)
                link.drain()
                yield replication.TOPIC, 1

    def pulsar_migration(self) -> Result:
        self.admin.delete_topic(ORDERS, force=True)
        with migration.new_source(self.fixture("pulsar_cluster")) as source:
            producer = source.client.create_producer(source.name, producer_name="till")
            path = f"schemas/{parse_source(source.name).path}/schema"
            for definition in (bill("tax", "price"), *BILLS[:2]):
                source.admin.request(
                    "POST", path, json={"type": "AVRO", "schema": definition, "properties": {}}
                )
                if definition == BILLS[0]:
                    producer.send(
                        ENCODED_BILL,
                        PROPERTIES,
                        KEY,
                        sequence_id=7,
                        event_timestamp=EVENT_MS,
                        deliver_at=DUE_MS,
                    )
            producer.close()
            migration.migrate(source, "retention")
        yield migration.TARGET, 1


async def resend_and_download(node: LiveNode, path: Path) -> None:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        page = await browser.new_page(viewport=DESKTOP)
        page.set_default_timeout(TIMEOUT_SECONDS * 1_000)
        console = Console(page, node, [])
        await console.log_in("admin", superuser=True)
        await console.open_topic("orders", "messages?message=0:0")
        async with page.expect_download() as download:
            for name in ("Edit and resend", "Resend", "Download results", "Download"):
                await page.get_by_role("button", name=name, exact=True).click()
        await (await download.value).save_as(path)
        await browser.close()


CONTENT = "key value properties event_time_ms schema_version"
BATCHING = "sequence is_unbatched"
SLOW = pytest.mark.slow


@pytest.mark.parametrize(
    ("path", "kept", "replaced"),
    [
        (Paths.sdk, "deliver_at_ms sequence", "producer_name is_unbatched"),
        (Paths.rest, "deliver_at_ms", f"producer_name {BATCHING}"),
        (Paths.cli, "deliver_at_ms", f"producer_name {BATCHING}"),
        (Paths.outbox, "deliver_at_ms", f"producer_name {BATCHING}"),
        (Paths.spark, "deliver_at_ms", f"producer_name {BATCHING}"),
        (Paths.resend, "producer_name", f"deliver_at_ms {BATCHING}"),
        (Paths.edit, "producer_name", f"deliver_at_ms {BATCHING}"),
        (Paths.dead_letter, "", f"producer_name deliver_at_ms {BATCHING}"),
        (Paths.redrive, "producer_name", f"deliver_at_ms {BATCHING}"),
        (Paths.export, "deliver_at_ms", f"producer_name {BATCHING}"),
        pytest.param(Paths.console, "", f"producer_name deliver_at_ms {BATCHING}", marks=pytest.mark.browser),
        pytest.param(Paths.replication, "producer_name deliver_at_ms is_unbatched", "sequence", marks=SLOW),
        pytest.param(
            Paths.pulsar_migration,
            "producer_name deliver_at_ms sequence",
            "is_unbatched",
            marks=pytest.mark.pulsar,
        ),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_message_keeps_its_fields_and_its_meaning(
    admin: Admin,
    command: Command,
    request: pytest.FixtureRequest,
    path: Callable[[Paths], Result],
    kept: str,
    replaced: str,
) -> None:
    store_original()

    with contextmanager(path)(Paths(admin, command, request.getfixturevalue)) as (topic, count):
        register(2, topic)
        (message,) = browse(name=topic, filters=Filters(), count=10, decode=True).messages[count - 1 :]
        found = {**asdict(message.record), **asdict(message.header.attributes)}
        found["schema_version"] = get_schema(
            topic=topic, version=found["schema_version"]
        ).schema.data.decode()

    found |= {
        name: getattr(message.header, name) for name in set(NewMessage._fields) - {"record", "attributes"}
    }
    if topic == DEAD:
        found["properties"] = {k: v for k, v in found["properties"].items() if k not in ORIGIN_PROPERTIES}
    if path is Paths.redrive:
        found["properties"] = dict(found["properties"])
        assert found["properties"].pop("redrive-of") == "0:0"
    fields = {*found, *OutgoingMessage.__struct_fields__} - {"deliver_at", "deliver_after"}
    assert fields == set(SENT) == set(f"{CONTENT} {kept} {replaced}".split()), (
        "Decide each field on each path."
    )
    assert {name for name in fields if found[name] != SENT[name]} == set(replaced.split()), found
    assert json.loads(message.decoded.text or "") == BILL
