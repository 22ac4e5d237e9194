"""The source, the sink and the load reporter after a database rollback."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession
from pyspark.sql.streaming.datasource import ReadAllAvailable
from pyspark.sql.types import StringType, StructType

from launch.processes.logs import DATABASE_OUTAGE
from scalable.client import DatabaseRolledBack
from scalable.spark.options import sink_options, source_options
from scalable.spark.sink import TopicStreamWriter, _send
from scalable.spark.source import TopicStreamReader
from scalable.spark.transactions import RECEIPTS_FILE
from spark.streaming.load_report import run_queries
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rollback import restart_database
from tests.support.topology import make_topic
from tests.system.spark.streaming.reporter import Reporter
from tests.system.spark.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.expected_errors(DATABASE_OUTAGE),
]


@pytest.mark.nightly
def test_connector_reports_lost_messages(live_node: LiveNode, tmp_path: Path) -> None:
    options = {
        "url": live_node.url,
        "token": live_node.admin_token,
        "topic": str(make_topic(segments=1).name),
    }
    sink = sink_options({**options, "checkpointLocation": str(tmp_path)}, named_by_query=True)
    writer = TopicStreamWriter(
        sink, StructType().add("value", StringType()), overwrite=False, repeatable=False
    )
    reader = TopicStreamReader(source_options(options))

    def write(epoch: int) -> None:
        result = asyncio.run(_send(sink, "sink", epoch, [pa.table({"value": ["row"]})]))
        writer.commit([result], epoch)

    write(0)
    kept = reader.latestOffset(reader.initialOffset(), ReadAllAvailable())
    restart_database(kept_messages=1)
    write(1)
    lost = reader.latestOffset(kept, ReadAllAvailable())
    (planned,) = reader.partitions(kept, lost)
    restart_database(kept_messages=1)
    with pytest.raises(DatabaseRolledBack):
        write(2)
    (tmp_path / RECEIPTS_FILE).unlink()
    write(2)
    with pytest.raises(DatabaseRolledBack):
        reader.latestOffset(lost, ReadAllAvailable())
    with pytest.raises(DatabaseRolledBack):
        list(reader.read(planned))
    assert reader.latestOffset(kept, ReadAllAvailable())["positions"] == {"0": 2}


@pytest.mark.nightly
@pytest.mark.spark
def test_load_reporter_starts_again(
    session: SparkSession, live_node: LiveNode, processes: ProcessFactory, tmp_path: Path
) -> None:
    reporter, stop = Reporter(live_node, processes, {}, tmp_path), threading.Event()
    reporter.publish_raw([b"lost 1", b"lost 2"])
    with reporter.configured(session) as (options, lease), ThreadPoolExecutor(1) as pool:
        job = pool.submit(run_queries, session, options, lease, stop)
        try:
            wait_until(lambda: reporter.status().get("malformed") == 2, "the first two messages")
            restart_database(kept_messages=0)
            reporter.publish_raw([b"new 1", b"new 2", b"new 3"])
            wait_until(lambda: job.done() or reporter.status().get("malformed") == 3, "all new messages")
        finally:
            stop.set()
    assert job.result() == 0
