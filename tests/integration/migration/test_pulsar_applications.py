"""An application that uses Apache's client sees the same before and after a migration."""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pulsar
import pytest

from scalable.client import Admin
from scalable.domain.migration import parse_source
from scalable.domain.schemas import Schema, SchemaType
from scalable.services.schemas import registry
from tests.support.classic import connect, create_keys, numbers, receive
from tests.support.migration import TARGET, Source, migrate
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

TOPIC = f"persistent://{TARGET.path}"
FAR_FUTURE_MS = 4_000_000_000_123
FIELDS = (
    "data",
    "has_null_value",
    "partition_key",
    "ordering_key",
    "properties",
    "producer_name",
    "schema_version",
    "publish_timestamp",
    "event_timestamp",
)


@pytest.fixture
def client(live_node: LiveNode) -> Iterator[Any]:
    with connect(live_node) as client:
        yield client


def test_messages_keep_all_their_fields(source: Source, client: Any, tmp_path: Path) -> None:
    keys = create_keys(tmp_path)

    def read(client: Any, topic: str) -> list[list[object]]:
        with closing(
            client.create_reader(topic, pulsar.MessageId.earliest, crypto_key_reader=keys)
        ) as reader:
            return [[getattr(message, name)() for name in FIELDS] for message in receive(reader, 19)]

    with source.producer(schema=pulsar.schema.StringSchema()) as producer:
        producer.send("text")
    batching: dict[str, Any] = {"batching_enabled": True, "compression_type": pulsar.CompressionType.ZSTD}
    for options in ({}, batching, {**batching, "encryption_key": "key", "crypto_key_reader": keys}):
        with source.producer(**options) as producer:
            producer.send_async(b"\xff", None, partition_key="clé", properties={"é": "ü"}, event_timestamp=7)
            producer.send_async(None, None, partition_key="deleted")
            producer.send_async(b"", None)
            producer.send_async(b"a", None, ordering_key="order")
            producer.send_async(b"b", None, partition_key="key", ordering_key="order")
            producer.send(b"c", partition_key="same", ordering_key="same")
    before = read(source.client, source.name)
    migrate(source, "unsupported")  # New encrypted batches are refused.
    version = FIELDS.index("schema_version")
    for message in before:  # One without a version gets that of its publish time.
        message[version] = before[0][version]
    assert read(client, TOPIC) == before


@pytest.mark.nightly
@pytest.mark.usefixtures("live_node")
def test_schemas_keep_their_numbers_and_strategy(source: Source) -> None:
    def define(field: str) -> str:
        return json.dumps({"type": "record", "name": "Order", "fields": [{"name": field, "type": "long"}]})

    path = f"schemas/{parse_source(source.name).path}/schema"
    source.set_policy("schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE", "PUT")
    with source.producer(schema=pulsar.schema.StringSchema()) as producer:
        producer.send("text")
    source.admin.request("DELETE", path)
    for field in ("discount", "cents"):
        source.admin.request("POST", path, json={"type": "AVRO", "schema": define(field), "properties": {}})
    before = {each["version"]: each["data"] for each in source.admin.get(f"{path}s")["getSchemaResponses"]}
    migrate(source)
    after = {
        each.version: each.schema.data.decode() for each in registry.list_schemas(topic=TARGET, limit=10)
    }
    assert after == before
    added = Schema(SchemaType.AVRO, define("euros").encode())
    assert registry.register_schema(topic=TARGET, schema=added, role="a") == max(before) + 1


@pytest.mark.nightly
@pytest.mark.usefixtures("live_node")
def test_invalid_schema_is_migrated_but_withheld(source: Source) -> None:
    definition = '{"type": "record", "name": "Order", "fields": [] /* Java allows comments. */}'
    body = {"type": "AVRO", "schema": definition, "properties": {}}
    source.admin.request("POST", f"schemas/{parse_source(source.name).path}/schema", json=body)
    source.send(range(1))
    migrate(source, "unsupported")
    assert "not JSON" in str(registry.get_schema(topic=TARGET, version=0).schema.problem)


@pytest.mark.nightly
def test_seek_by_time_finds_the_same_messages(source: Source, client: Any, live_node: LiveNode) -> None:
    source.send(range(5))
    time_ms = int(time.time() * 1_000) + 1
    wait_until(lambda: time.time() * 1_000 > time_ms)
    source.send(range(5, 10))
    migrate(source)
    with closing(client.subscribe(TOPIC, "classic")) as consumer:
        consumer.seek(time_ms)
        assert numbers(receive(consumer, 5)) == [5, 6, 7, 8, 9]
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_subscription(TARGET, "rest")
        admin.seek(TARGET, "rest", time_ms)
    assert numbers(receive(client.subscribe(TOPIC, "rest"), 5)) == [5, 6, 7, 8, 9]


@pytest.mark.nightly
def test_only_unfinished_jobs_that_are_due_are_delivered(source: Source, client: Any) -> None:
    kinds, delayed, jobs = ("Shared", "KeyShared"), 1_100, 2_200
    with source.producer() as producer:
        for number in range(delayed):
            producer.send_async(b"-1", None, partition_key="key-0", deliver_at=FAR_FUTURE_MS + number)
        producer.flush()
    source.send(range(jobs))
    for kind in kinds:
        with source.consumer(f"app/{kind}", kind) as consumer:
            for message in receive(consumer, jobs):
                if int(message.data()) % 2 == 0:
                    consumer.acknowledge(message)
    wait_until(
        lambda: {len(each.acknowledged) for each in source.partitions()[0].cursors.values()} == {jobs // 2}
    )
    migrate(source)
    client.create_producer(TOPIC).send(b"%d" % (jobs + 1), partition_key="key-0")
    for kind in kinds:
        consumer, received = (
            client.subscribe(TOPIC, f"app/{kind}", getattr(pulsar.ConsumerType, kind)),
            list[Any](),
        )
        while len(received) <= jobs // 2:
            received += receive(consumer, 1)
            consumer.acknowledge(received[-1])
        assert sorted(numbers(received)) == list(range(1, jobs + 2, 2))
