"""Whole jobs with default options, in Spark itself."""

import json
import re
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyspark
import pytest
from google.protobuf import descriptor_pb2, duration_pb2
from pyspark.errors import SparkRuntimeException
from pyspark.sql import SparkSession

from launch.processes.logs import SLOW_SPARK_START
from launch.processes.process import ManagedProcess, ProcessSpec
from launch.template import cached_template
from scalable.client import Admin, OutgoingMessage, Producer
from scalable.spark import decode_value
from tests.support.client.topic_reader import stored_records
from tests.support.flight_windows import FlightWindows
from tests.support.processes import LiveNode, ProcessFactory
from tests.system.docs.pages import page

pytestmark = [pytest.mark.spark, pytest.mark.django_db(transaction=True), pytest.mark.timeout(900)]

COUNT_FLIGHTS = """
import json, pathlib, sys
from pyspark.sql import functions as sf
from spark.session import make_session

directory, settings = pathlib.Path(sys.argv[1]), {"spark.sql.shuffle.partitions": "1"}
session = make_session(name="job", master="local[1]", directory=directory, configuration=settings)
flights = session.readStream.format("scalable-topic").option("topic", "flights").load()
departure = sf.expr("timestamp_millis(from_json(string(value), 'departure_ms LONG').departure_ms)")
# The windows use the time in the value. The filter shows that the event time would give the same ones.
flights = flights.withColumn("departure", departure).where("departure = timestamp")
counts = flights.withWatermark("departure", "1 hour").groupBy(sf.window("departure", "1 hour")).count()

def save(frame, batch_id):
    (directory / "new").write_text(json.dumps(frame.collect()))
    (directory / "new").replace(directory / f"{batch_id}.json")

writer = counts.selectExpr("unix_millis(window.start)", "count").writeStream.foreachBatch(save)
writer = writer.trigger(processingTime="500 milliseconds")
writer.start(checkpointLocation=str(directory / "checkpoint")).awaitTermination()
"""


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        yield client


@pytest.mark.usefixtures("celery_worker_process")
@pytest.mark.nightly
def test_flights_are_counted_once_through_scaling_and_a_kill(
    admin: Admin, live_node: LiveNode, processes: ProcessFactory, java: dict[str, str], tmp_path: Path
) -> None:
    environment = {**java, "SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    spec = ProcessSpec(
        name="job", argv=[sys.executable, "-c", COUNT_FLIGHTS, str(tmp_path)], environment=environment
    )
    runs: list[ManagedProcess] = []

    def closed() -> list[Any]:
        if runs[-1].returncode is not None:  # Spark's own deadline, which the guide describes.
            runs[-1].drain_output()
            assert re.search(SLOW_SPARK_START, log := runs[-1].log.tail(300)), log
            restart()
        return [window for path in tmp_path.glob("*.json") for window in json.loads(path.read_text())]

    def restart() -> None:
        runs[-1].kill_group()
        runs.append(processes.run(spec))

    with FlightWindows(live_node.url, live_node.admin_token) as scenario:
        scenario.write_backlog()
        runs.append(processes.run(spec))
        scenario.run_live(closed, restart=restart, transaction_seconds=8)
    windows = closed()
    assert len(windows) == len(dict(windows))
    (subscription,) = admin.get_stats_summary("flights")["subscriptions"]
    assert subscription["job"] is not None
    assert (subscription["job"]["engine"], subscription["job"]["running"]) == ("spark", True)


@pytest.mark.nightly
@pytest.mark.usefixtures("session", "celery_worker_process")
def test_guide_copies_in_order_and_writes_updates(admin: Admin, live_node: LiveNode, tmp_path: Path) -> None:
    """One trigger must read a backlog that is not in alphabetical order, across a split.

    The flights after the split have many keys, so only their event times give their order.
    """

    def flight(key: str, delay: int, *, time_ms: int) -> OutgoingMessage:
        return OutgoingMessage(key, json.dumps({"dep_delay": delay}), event_time_ms=time_ms)

    for topic in ("flights", "delays", "totals"):
        admin.create_topic(topic)
    with Producer(live_node.url, "flights", live_node.admin_token) as producer:
        producer.send_batch(flight("N1", delay, time_ms=1) for delay in range(12_000))
        admin.split("flights", 0)
        producer.send_batch(flight(f"N{each}", 12_000 + each, time_ms=1 + each) for each in range(20))
    (tmp_path / "admin-token").write_text(live_node.admin_token)
    guide = page("how-to/spark-connector").replace("http://127.0.0.1:8080", live_node.url)
    guide = guide.replace('".data/', f'"{tmp_path}/').replace(".start()", ".trigger(once=True).start()")
    copy, update = (
        each for each in re.findall(r"```python\n(.*?)```", guide, re.DOTALL) if ".start()" in each
    )
    names: dict[str, Any] = {}

    exec(copy, names)
    assert [int(each.value or "") for each in stored_records(admin, "delays")] == list(range(12_020))

    exec(update, names)
    for commit in (tmp_path / "totals" / "commits").iterdir():  # As after a crash that follows the write.
        commit.unlink()
    admin.publish_messages("flights", [{"key": "N1", "value": "{}"}])
    other_rows = update.replace("by_key(frame)", "by_key(frame.replace('12001', 'replayed'))")
    exec(other_rows.replace("once=True", "availableNow=True"), names)
    totals = [each.value for each in stored_records(admin, "totals") if each.key == "N1"]
    assert totals == [b"12001", b"replayed", b"12002"]
    jobs = [each["job"] for each in admin.get_stats_summary("flights")["subscriptions"]]
    assert any(job and job["finished"] for job in jobs)


@pytest.fixture(scope="module")
def formats(session: SparkSession) -> None:
    """Add Spark's packages for Avro and Protobuf to the session."""

    def download(directory: Path) -> None:
        for name in ("avro", "protobuf"):
            artifact = f"-Dartifact=org.apache.spark:spark-{name}_2.13:{pyspark.__version__}"
            subprocess.run(
                ["mvn", "-q", "-B", "dependency:copy", artifact, f"-DoutputDirectory={directory}"], check=True
            )

    with cached_template("spark-formats", pyspark.__version__, download) as directory:
        for jar in directory.glob("*.jar"):
            session.sql(f"ADD JAR '{jar}'")


def record(*names: str) -> str:
    fields = [{"name": name, "type": "int", "default": 0} for name in names]
    return json.dumps({"type": "record", "name": "Order", "fields": fields})


@pytest.mark.nightly
@pytest.mark.usefixtures("formats")
def test_avro_values_keep_their_meaning_when_the_schema_changes(
    session: SparkSession, admin: Admin, live_node: LiveNode
) -> None:
    admin.create_topic("orders")
    old = admin.register_schema("orders", "AVRO", record("quantity", "price"))
    outdated = decode_value(admin, "orders")
    new = admin.register_schema("orders", "AVRO", record("price", "discount"))
    options = {"url": live_node.url, "token": live_node.admin_token, "topic": "orders"}
    written = session.sql(f"FROM VALUES (X'0664', {old}), (X'0664', {new}) AS rows (value, schema_version)")
    written = written.selectExpr("*", "'orders' AS schema_topic")
    written.coalesce(1).write.format("scalable-topic").options(**options).mode("append").save()

    orders = session.read.format("scalable-topic").options(**options).load()
    decoded = [row[0].asDict() for row in orders.select(decode_value(admin, "orders")).collect()]
    assert decoded == [{"price": 50, "discount": 0}, {"price": 3, "discount": 50}]
    with pytest.raises(SparkRuntimeException, match=f"Cannot decode schema version {new}"):
        written.select(outdated).collect()
    admin.delete_schemas("orders")
    assert [
        row[0].asDict() for row in written.select(decode_value(admin, "orders", version=new)).collect()
    ] == decoded


@pytest.mark.nightly
@pytest.mark.usefixtures("formats")
def test_other_formats_are_decoded(session: SparkSession, admin: Admin) -> None:
    files = descriptor_pb2.FileDescriptorSet()
    duration_pb2.DESCRIPTOR.CopyToProto(files.file.add())
    protobuf = {
        "fileDescriptorSet": b64encode(files.SerializeToString()).decode(),
        "rootMessageTypeName": "google.protobuf.Duration",
        "rootFileDescriptorName": files.file[0].name,
    }
    fields = [
        {"name": "first", "type": ["null", json.loads(record("price"))]},
        {"name": "others", "type": {"type": "array", "items": "Order"}},
    ]
    cart = {"first": {"price": 1}, "others": [{"price": 2}]}
    for kind, definition, value, expected in (
        ("STRING", "", b"text", "text"),
        (
            "JSON",
            json.dumps({"type": "record", "name": "Cart", "fields": fields}),
            json.dumps(cart).encode(),
            cart,
        ),
        ("PROTOBUF_NATIVE", json.dumps(protobuf), b"\x08\x05", {"seconds": 5, "nanos": 0}),
    ):
        admin.create_topic(kind)
        admin.register_schema(kind, kind, definition)
        rows = session.sql(f"FROM VALUES (X'{value.hex()}', NULL), (NULL, 0) AS rows (value, schema_version)")
        found = rows.select(decode_value(admin, kind).alias("decoded")).collect()
        assert [row.asDict(recursive=True)["decoded"] for row in found] == [expected, None]
