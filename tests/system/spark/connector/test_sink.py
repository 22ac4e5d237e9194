"""The topic sink: deduplication, key order and input validation."""

import asyncio
import json
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import pyarrow as pa
import pytest
from pyspark.errors import AnalysisException, PythonException, StreamingQueryException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sf
from pyspark.sql.types import StructType, _parse_datatype_string

from scalable.client import Admin, ConnectionLost, Producer
from scalable.domain.operations import OperationKind
from scalable.services.topics.lifecycle import TopicRecord
from scalable.spark.options import sink_options
from scalable.spark.sink import PART, _send, by_key
from scalable.spark.source import ScalableTopicSource
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import drive, make_topic, request
from tests.system.spark.waiting import wait_until

pytestmark = [pytest.mark.spark, pytest.mark.django_db(transaction=True)]

KEYS = 7
ADAPTIVE, COALESCE = "spark.sql.adaptive.enabled", "spark.sql.adaptive.coalescePartitions.enabled"
PARTITIONS = "spark.sql.shuffle.partitions"
FEW_CORES = {ADAPTIVE: "true", PARTITIONS: "4", COALESCE: "false"}
MANY_CORES = {ADAPTIVE: "true", PARTITIONS: "200", COALESCE: "true"}
"""Settings that mimic how a small and a large cluster partition a shuffle."""


@pytest.fixture
def source(live_node: LiveNode) -> TopicRecord:
    return make_topic("flights", segments=2)


@pytest.fixture
def target(live_node: LiveNode, source: TopicRecord) -> TopicRecord:
    return make_topic("copy", segments=2)


def options(node: LiveNode, topic: TopicRecord) -> dict[str, Any]:
    """Return the connection options shared by readers and writers."""
    return {"url": node.url, "topic": str(topic.name), "token": node.admin_token, "retryTimeoutSeconds": 60}


def write(frame: DataFrame, node: LiveNode, topic: TopicRecord, **extra: str) -> None:
    extra = {"orderBy": "value", **extra}
    frame.write.format("scalable-topic").options(**options(node, topic), **extra).mode("append").save()


def read(node: LiveNode, topic: TopicRecord) -> list[Record]:
    with Admin(node.url, node.admin_token) as admin:
        return stored_records(admin, str(topic.name))


def publish(node: LiveNode, topic: TopicRecord, first: int, count: int) -> None:
    """Store the messages of `numbered`, without the cost of a Spark job."""
    with Producer(node.url, topic.name, node.admin_token) as producer:
        producer.send_batch([(f"N{each % KEYS}", f"{each:06d}") for each in range(first, first + count)])


def numbered(session: SparkSession, first: int, count: int) -> DataFrame:
    """Build consecutively numbered messages spread over a few keys."""
    number = sf.col("id")
    return session.range(first, first + count).select(
        sf.concat(sf.lit("N"), (number % KEYS).cast("string")).alias("key"),
        sf.format_string("%06d", number).alias("value"),
    )


def group_by_key(rows: Sequence[Record]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for row in rows:
        found.setdefault(str(row.key), []).append(int(row.value or ""))
    return found


def expected(count: int) -> dict[str, list[int]]:
    """Return the expected result of `group_by_key` for `count` messages."""
    return {f"N{key}": list(range(key, count, KEYS)) for key in range(KEYS)}


def segment_ends(topic: TopicRecord) -> dict[str, int]:
    """Return the current end offsets as checkpoint positions."""
    keys = get_storage().keys(incarnation=topic.incarnation)
    return {str(key.segment_id): get_storage().stats(key).end_offset for key in keys}


@pytest.mark.nightly
def test_all_message_fields_are_written(
    session: SparkSession, live_node: LiveNode, target: TopicRecord
) -> None:
    timestamp = datetime(2026, 11, 28, 12, 0, 0, 123_000, tzinfo=UTC)
    rows = [
        ("N1", b"\x00\xff", {"from": "JFK"}, timestamp, None),
        (None, b"keyless", None, None, timestamp),
        ("ключ", b"", {}, None, None),
        ("N2", None, {}, None, None),
    ]
    schema = (
        "key string, value binary, properties map<string,string>, event_time timestamp, deliver_at timestamp"
    )
    write(session.createDataFrame(rows, schema), live_node, target, orderBy="key")
    found = {row.value: row for row in read(live_node, target)}
    assert [found[row[1]].key for row in rows] == ["N1", None, "ключ", "N2"]
    assert found[b"\x00\xff"].properties == {"from": "JFK"}
    assert found[b"\x00\xff"].event_time_ms == round(timestamp.timestamp() * 1000)
    assert len(found) == 4


@pytest.mark.nightly
def test_rows_without_a_key_are_deduplicated(
    session: SparkSession, live_node: LiveNode, target: TopicRecord
) -> None:
    """Equal values are separate messages, and the option overrides the `topic` column."""
    frame = session.range(40).selectExpr("string(nullif(id % 20, 0)) AS value", "'other' AS topic")
    for _ in range(2):
        write(by_key(frame, parts=2), live_node, target, producer="import")
    rows = read(live_node, target)
    found = Counter((row.key, row.value and int(row.value)) for row in rows)
    assert found == {(None, number or None): 2 for number in range(20)}
    write(frame, live_node, target)
    assert len(read(live_node, target)) == 80


@pytest.mark.nightly
def test_failed_batch_resumes_with_other_shuffle_settings(
    session: SparkSession, live_node: LiveNode, target: TopicRecord
) -> None:
    """An oversized value fails the last partition of the first run, after the others were stored."""
    rows = numbered(session, 0, 400)
    parts = by_key(rows).select("key", PART).distinct().collect()
    last, last_part = max(parts, key=lambda row: row[PART]["part"])
    others = [key for key, part in parts if part != last_part]
    failing = rows.where(rows["key"].isin(others)).unionByName(oversized(session, last))
    with override_settings(session, FEW_CORES), pytest.raises(PythonException, match="MessageTooLarge"):
        write(by_key(failing), live_node, target, producer="import")
    stored = len(read(live_node, target))
    assert 0 < stored < 400
    with override_settings(session, MANY_CORES):
        write(by_key(rows), live_node, target, producer="import")
    assert group_by_key(read(live_node, target)) == expected(400)


def test_changed_partitioning_is_rejected(
    session: SparkSession, live_node: LiveNode, target: TopicRecord
) -> None:
    frame = numbered(session, 0, 50)
    write(by_key(frame, parts=2), live_node, target, producer="import")
    with pytest.raises(PythonException, match="other parts"):
        write(by_key(frame, parts=1), live_node, target, producer="import")
    partitioned = by_key(frame)
    for moved in (partitioned.coalesce(1), partitioned.repartition(3), partitioned.orderBy("value")):
        with pytest.raises(PythonException, match="the last step"):
            write(moved, live_node, target, producer="another")
    with pytest.raises(AnalysisException, match="producer_part is missing"):
        write(frame, live_node, target, producer="another")
    with pytest.raises(ValueError, match="1 to 255 parts"):
        by_key(frame, parts=256)
    with pytest.warns(UserWarning, match="not stored in time order"):
        by_key(frame.withColumn("event_time", sf.current_timestamp()), parts=2)


@pytest.mark.nightly
def test_rows_with_an_event_time_are_stored_in_time_order(
    session: SparkSession, live_node: LiveNode, target: TopicRecord
) -> None:
    # The source's two segments cover the same period, and the last event of key b is older than its others.
    seconds_by_key = {"a": [10, 30, 50], "b": [20, 40, 5]}
    rows = [
        (key, str(seconds), datetime.fromtimestamp(seconds, UTC), segment_id, offset)
        for segment_id, key in enumerate(seconds_by_key)
        for offset, seconds in enumerate(seconds_by_key[key])
    ]
    columns = "key string, value string, event_time timestamp, segment_id bigint, offset bigint"
    writer = by_key(session.createDataFrame(rows, columns)).write.format("scalable-topic").mode("append")
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic("timed")
        for _ in range(2):
            writer.options(**{**options(live_node, target), "topic": "timed"}, producer="import").save()
        stored = stored_records(admin, "timed")

    assert [int(record.value or "") for record in stored] == [10, 20, 30, 40, 5, 50]


@contextmanager
def override_settings(session: SparkSession, settings: dict[str, str]) -> Iterator[None]:
    """Override session settings temporarily."""
    previous = {name: str(session.conf.get(name)) for name in settings}
    try:
        for name, value in settings.items():
            session.conf.set(name, value)
        yield
    finally:
        for name, value in previous.items():
            session.conf.set(name, value)


def test_replayed_epoch_is_deduplicated(
    session: SparkSession, live_node: LiveNode, source: TopicRecord, target: TopicRecord, tmp_path: Path
) -> None:
    """Simulate a crash after an epoch's messages are stored but before Spark commits the epoch."""
    for number in range(2):
        publish(live_node, source, 60 * number, 60)
        with override_settings(session, MANY_CORES):
            copy(session, live_node, source, target, tmp_path)
    drive(request(OperationKind.SPLIT, target))
    uncommit_last_epoch(tmp_path)
    with override_settings(session, FEW_CORES):
        copy(session, live_node, source, target, tmp_path)
    assert group_by_key(read(live_node, target)) == expected(120)


@pytest.mark.nightly
def test_transactional_stream_and_batches_commit_once(
    session: SparkSession, live_node: LiveNode, source: TopicRecord, target: TopicRecord, tmp_path: Path
) -> None:
    rows = numbered(session, 0, 60)
    write(by_key(rows, parts=2), live_node, source, transactional="true")
    # Unlike the product's jobs, an application has Spark's default: separate Python workers for each query.
    with override_settings(session, {"spark.sql.artifact.isolation.enabled": "true"}):
        copy(session, live_node, source, target, tmp_path, parts=2, transactional="true")
    uncommit_last_epoch(tmp_path)
    copy(session, live_node, source, target, tmp_path, parts=1, transactional="true")
    failing = by_key(rows.unionByName(oversized(session, "z")), parts=1)
    with pytest.raises(PythonException, match="MessageTooLarge"):
        write(failing, live_node, target, transactional="true", producer="import")
    with Admin(live_node.url, live_node.admin_token) as admin:
        assert not admin.list_transactions(state="OPEN")
    assert group_by_key(read(live_node, target)) == expected(60)


def uncommit_last_epoch(checkpoint: Path) -> None:
    """Delete Spark's commit record for the last epoch."""
    commits = sorted((checkpoint / "commits").glob("[0-9]*"), key=lambda path: int(path.name))
    commits[-1].unlink()
    for leftover in (checkpoint / "commits").glob(f".{commits[-1].name}.*"):
        leftover.unlink()


def copy(
    session: SparkSession,
    node: LiveNode,
    source: TopicRecord,
    target: TopicRecord,
    checkpoint: Path,
    *,
    parts: int = 2,
    **extra: str,
) -> None:
    """Copy new messages between topics with a streaming query."""
    raw_options = {**options(node, source), "starting": extra.pop("starting", "earliest")}
    stream = session.readStream.format("scalable-topic").options(**raw_options).load()
    rows = by_key(stream.select("key", "value", "segment_id", "offset"), parts=parts)
    writer = rows.writeStream.format("scalable-topic").options(**options(node, target), **extra)
    writer = writer.queryName("copy")
    writer = writer.option("checkpointLocation", str(checkpoint)).trigger(availableNow=True)
    writer.start().awaitTermination()


@pytest.mark.nightly
def test_queries_with_same_producer_are_independent(
    session: SparkSession, live_node: LiveNode, source: TopicRecord, target: TopicRecord, tmp_path: Path
) -> None:
    """Epochs restart at 0 with a new checkpoint and must not be mistaken for duplicates."""
    publish(live_node, source, 0, 60)
    copy(session, live_node, source, target, tmp_path / "first", producer="copies")
    between = json.dumps({"incarnation": source.incarnation, "positions": segment_ends(source)})
    publish(live_node, source, 60, 30)
    copy(session, live_node, source, target, tmp_path / "second", producer="copies", starting=between)
    assert group_by_key(read(live_node, target)) == expected(90)


def test_stale_checkpoint_is_rejected(
    session: SparkSession, live_node: LiveNode, source: TopicRecord, target: TopicRecord, tmp_path: Path
) -> None:
    publish(live_node, source, 0, 60)
    copy(session, live_node, source, target, tmp_path / "now")
    shutil.copytree(tmp_path / "now", tmp_path / "older")
    uncommit_last_epoch(tmp_path / "older")
    publish(live_node, source, 60, 60)
    copy(session, live_node, source, target, tmp_path / "now")
    with pytest.raises(StreamingQueryException, match="Use the latest checkpoint"):
        copy(session, live_node, source, target, tmp_path / "older")
    assert group_by_key(read(live_node, target)) == expected(120)


@pytest.mark.nightly
def test_missing_task_properties_fail_write(
    session: SparkSession, live_node: LiveNode, target: TopicRecord
) -> None:
    """If Spark renamed these properties, a silent default would make every epoch a duplicate."""
    frame = by_key(numbered(session, 0, 5))
    raw_options = {name: str(value) for name, value in options(live_node, target).items()}
    writer = ScalableTopicSource({**raw_options, "orderBy": "key"}).streamWriter(
        frame.schema, overwrite=False
    )

    def outside_of_a_stream(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        writer.write(batches)
        yield from ()

    with pytest.raises(PythonException, match="did not set the task property sql"):
        frame.mapInArrow(outside_of_a_stream, "value string").collect()
    assert read(live_node, target) == []


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_write_times_out_when_node_is_down(target: TopicRecord, processes: ProcessFactory) -> None:
    """The data exceeds the producer's buffer, so the writer blocks on buffer space after the node dies."""
    node = processes.node()
    raw_options = {
        **options(node, target),
        "retryTimeoutSeconds": "2",
        "compression": "none",
        "producer": "import",
    }
    parsed = sink_options(raw_options, named_by_query=False)
    values = [f"{number:06d}".ljust(4_096, "x") for number in range(20_000)]
    table = pa.table({"key": [str(number % KEYS) for number in range(len(values))], "value": values})
    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(lambda: asyncio.run(_send(parsed, "import-0", 0, [table])))
        wait_until(lambda: any(segment_ends(target).values()), "the first message")
        node.process.send_signal(signal.SIGKILL)
        with pytest.raises(TimeoutError, match="accepted no message for 2 s"):
            sending.result(60)
        began = time.monotonic()
        with pytest.raises(ConnectionLost):
            asyncio.run(_send(parsed, "import-0", 0, [table]))
        assert time.monotonic() - began < 45  # The default timeout is 60 s.


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        ("key string", "column value is missing"),
        ("value string", "column place is missing"),
        ("value bigint", "value is bigint"),
        ("key bigint, value string", "key is bigint"),
        (f"value string, {PART} int", "producer_part is int"),
        ("value string, colour string", "one of"),
        ("value binary, schema_version int", "in the column schema_topic"),
        ("key string, value string", "set orderBy to key"),
    ],
)
@pytest.mark.usefixtures("session")  # The JVM parses the schema.
def test_invalid_columns_are_rejected(schema: str, message: str) -> None:
    raw_options = {"url": "http://127.0.0.1:1", "topic": "topic://public/default/copy", "token": "t"}
    if "place" in message:
        raw_options["orderBy"] = "place"
    columns = cast("StructType", _parse_datatype_string(schema))
    with pytest.raises(ValueError, match=message):
        ScalableTopicSource(raw_options).writer(columns, overwrite=False)
    with pytest.raises(ValueError, match=message):
        ScalableTopicSource(raw_options).streamWriter(columns, overwrite=False)


@pytest.mark.parametrize("order", [{}, {"orderBy": "offset"}])
def test_ordered_batch_needs_each_key_in_one_task(order: dict[str, str]) -> None:
    """A batch reads a segment and its children in different tasks."""
    raw_options = {"url": "http://127.0.0.1:1", "topic": "copy", "token": "t"}
    columns = StructType().add("key", "string").add("value", "string")
    columns.add("segment_id", "long").add("offset", "long")
    with pytest.raises(ValueError, match="Call by_key"):
        ScalableTopicSource(raw_options | order).writer(columns, overwrite=False)
    ScalableTopicSource(raw_options | {"orderBy": "key"}).writer(columns, overwrite=False)


@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        ("token", "", "needs the options"),
        ("compression", "gzip", "compression must be one of"),
        ("epoch", "1", "sets producer"),
        ("producer", "a b", "Invalid producer name"),
        ("retryTimeoutSeconds", "0", "at least 1"),
        ("kafka.compression.type", "gzip", "compression must be one of"),
        ("transactionnal", "true", "Did you mean transactional"),
    ],
)
def test_invalid_writer_options_are_rejected(option: str, value: str, message: str) -> None:
    raw_options = {"url": "http://127.0.0.1:1", "topic": "topic://public/default/copy", "token": "t"}
    columns = StructType().add("value", "string")
    with pytest.raises(ValueError, match=message):
        ScalableTopicSource({**raw_options, option: value}).writer(columns, overwrite=False)
    with pytest.raises(ValueError, match="append"):
        ScalableTopicSource(raw_options).writer(columns, overwrite=True)


def oversized(session: SparkSession, key: str) -> DataFrame:
    return session.range(1).selectExpr(f"'{key}' AS key", "repeat('z', 6000000) AS value")


@pytest.mark.nightly
def test_missing_topic_fails_job(session: SparkSession, live_node: LiveNode, target: TopicRecord) -> None:
    missing = {**options(live_node, target), "topic": "topic://public/default/missing"}
    frame = session.createDataFrame([("x",)], "value string").write.format("scalable-topic")
    with pytest.raises(PythonException, match="missing"):
        frame.options(**missing).mode("append").save()


@pytest.mark.nightly
def test_foreach_batch_skips_a_replay_but_refuses_a_second_write(
    session: SparkSession, live_node: LiveNode, source: TopicRecord, target: TopicRecord, tmp_path: Path
) -> None:
    accepted: list[str] = []

    def write_twice(frame: DataFrame, batch_id: int) -> None:
        for name, rows in (("first", frame), ("second", session.range(1))):  # These have different sessions.
            values = by_key(rows.select(sf.lit(f"{name} {len(accepted)}").alias("value")), parts=1)
            write(values, live_node, target, producer="totals", epoch=str(batch_id), transactional="true")
            accepted.append(name)

    publish(live_node, source, 0, 1)
    stream = session.readStream.format("scalable-topic").options(**options(live_node, source)).load()
    writer = stream.writeStream.foreachBatch(write_twice).trigger(availableNow=True)
    for _ in range(2):
        with pytest.raises(StreamingQueryException, match="each write of a micro-batch its own producer"):
            writer.start(checkpointLocation=str(tmp_path)).awaitTermination()
    assert accepted == ["first", "first"]
    assert [record.value for record in read(live_node, target)] == [b"first 0"]
