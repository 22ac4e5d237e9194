"""The queries' source defers heartbeats, and shortens or divides a backlog. These tests need no JVM."""

import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pyspark.sql.streaming.datasource import ReadMaxRows

from scalable.client import Admin
from scalable.models import LoadGap, LoadProgress
from scalable.spark.options import SourceOptions, source_options
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from spark.streaming import source
from spark.streaming.shard import REFRESH_MS, Shard
from spark.streaming.source import MinutesReader, RatesReader
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import make_topic
from tests.system.spark.streaming.oracle import Message, make_message, shard_rows
from tests.system.spark.streaming.reporter import Reporter

pytestmark = pytest.mark.django_db(transaction=True)

WINDOW_MS = 5_000
HOUR_MS = 3_600_000
SETTLED_MS = WINDOW_MS + REFRESH_MS


def read_options(reporter: Reporter) -> SourceOptions:
    access = {"url": reporter.node.url, "token": reporter.node.system_token}
    return source_options({**access, "topic": str(reporter.samples.name), "maxMessagesPerSegment": "20"})


class Query:
    """Plays Spark's part in the rates query, for the nodes `a` and `b`."""

    def __init__(self, reporter: Reporter) -> None:
        self.reporter, self.shard = reporter, Shard()
        self.start_ms = (int(time.time()) - 3_600) * 1000
        self.status_file = reporter.directory.with_name("status.json")
        self.reader = RatesReader(read_options(reporter), "spark", None, status_file=self.status_file)
        self.offset = self.reader.initialOffset()
        self.sequences = {"a": 0, "b": 0}
        self.unread: list[Message] = []

    def publish(self, after_ms: int, *samples: dict[str, Any], nodes: str = "ab", **fields: Any) -> bool:
        """Publish a message for each node. Return whether a micro-batch follows."""
        for node in nodes:
            self.sequences[node] += 1
            message = make_message(
                self.start_ms + after_ms, self.sequences[node], *samples, node=node, **fields
            )
            self.reporter.publish([message])
            self.unread.append(message)
        start, self.offset = self.offset, self.reader.latestOffset(self.offset, ReadMaxRows(20))
        if self.offset == start:
            return False
        now_ms = time.time_ns() // 1_000_000
        self.shard.advance(shard_rows(self.unread), now_ms=now_ms)
        self.unread = []
        settled = self.shard.completeness if self.shard.is_settled else None
        self.status_file.write_bytes(msgspec.json.encode({"atMs": now_ms, "settled": settled}))
        return True


@pytest.fixture
def admin(live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    """Replaces the clients that the job keeps open for as long as its process runs."""
    with Admin(live_node.url, live_node.system_token) as admin:
        monkeypatch.setattr("spark.streaming.server._connect", lambda *_: admin)
        monkeypatch.setattr("scalable.client.reading.topics._shared_admin", lambda *_: admin)
        yield admin


@pytest.fixture
def query(
    admin: Admin,
    live_node: LiveNode,
    processes: ProcessFactory,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Query:
    """A query whose only segment has gone cold."""
    monkeypatch.setattr(source, "IDLE_POLL_SECONDS", 0)
    query = Query(Reporter(live_node, processes, {}, tmp_path))
    assert query.publish(0, {})
    assert query.publish(WINDOW_MS)
    assert query.publish(SETTLED_MS)
    return query


@pytest.mark.nightly
def test_heartbeats_move_the_watermark_without_a_micro_batch(query: Query) -> None:
    topic = make_topic("idle")
    LoadProgress.objects.create(
        query="rates",
        query_id="q",
        batch_id=7,
        duration_ms=1,
        reported_at_ms=0,
        malformed=0,
        late=0,
        future=0,
        missing=0,
    )
    assert not query.publish(SETTLED_MS + 1_000, nodes="a")
    assert query.reporter.watermark_ms(topic) == query.start_ms + SETTLED_MS  # It waits for the other node.
    assert not query.publish(SETTLED_MS + 1_000, nodes="b")
    assert query.reporter.watermark_ms(topic) == query.start_ms + SETTLED_MS + 1_000
    progress = LoadProgress.objects.get()
    assert (progress.batch_id, progress.watermark_ms) == (7, query.start_ms + SETTLED_MS + 1_000)

    assert query.publish(SETTLED_MS + 2_000, {})
    assert sum(query.offset["positions"].values()) == sum(query.sequences.values())
    assert query.publish(SETTLED_MS + 3_000)  # The rate must decay again.


@pytest.mark.nightly
def test_faults_reach_spark(query: Query) -> None:
    query.sequences["a"] += 1
    assert query.publish(SETTLED_MS + 1_000)
    assert query.publish(SETTLED_MS + 2_000, complete="no")
    assert query.publish(10**9)


def test_outdated_status_defers_nothing(query: Query) -> None:
    query.status_file.write_bytes(msgspec.json.encode({"atMs": 1, "settled": query.shard.completeness}))
    assert query.publish(SETTLED_MS + 1_000)


@pytest.mark.nightly
def test_deferred_heartbeats_are_bounded(query: Query, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [query.publish(SETTLED_MS + step) for step in range(1, 7)] == [False] * 4 + [True, False]
    monkeypatch.setattr(source, "MAX_DEFERRED_SECONDS", 0)
    assert query.publish(SETTLED_MS + 1_000)


def test_deleted_samples_are_skipped(query: Query) -> None:
    start = query.offset
    assert query.publish(SETTLED_MS + 1_000, {})
    for key in get_storage().keys(incarnation=query.reporter.samples.incarnation):
        get_storage().trim(key, before_offset=get_storage().stats(key).end_offset, max_batches=99)
    parts = query.reader.partitions(start, query.offset)
    assert parts
    assert [rows for part in parts for rows in query.reader.read(part)] == []


@pytest.fixture
def reporter(admin: Admin, live_node: LiveNode, processes: ProcessFactory, tmp_path: Path) -> Reporter:
    return Reporter(live_node, processes, {}, tmp_path)


def publish_backlog(reporter: Reporter, *, hours_ago: list[int], quiet_hours: int = 0) -> int:
    """Store a message of each node at these times, the first ones without samples. Return the time now."""
    now_ms = time.time_ns() // 1_000_000
    for segment_id, node in enumerate("ba"):
        for sequence, hours in enumerate(hours_ago):
            at_ms = now_ms - hours * HOUR_MS
            samples: list[dict[str, Any]] = [{}] if sequence >= quiet_hours else []
            reporter.publish([make_message(at_ms, sequence, *samples, node=node)])
            key = SegmentKey(reporter.samples.incarnation, segment_id)
            get_storage().backdate(key, {sequence: at_ms * 1000})
    return now_ms


def read_tasks(
    reader: source.SampleReader, start: dict[str, Any], end: dict[str, Any]
) -> list[list[Message]]:
    return [
        [json.loads(value) for rows in reader.read(task) for value in rows["value"].to_pylist()]
        for task in reader.partitions(start, end)
    ]


def test_rates_get_a_backlog_at_once_without_its_old_samples(reporter: Reporter, tmp_path: Path) -> None:
    publish_backlog(reporter, hours_ago=[3, 2, 1, 0])
    reader = RatesReader(read_options(reporter), "spark", None, status_file=tmp_path / "status.json")

    start = reader.initialOffset()
    tasks = read_tasks(reader, start, reader.latestOffset(start, ReadMaxRows(20)))
    assert [[len(message["samples"]) for message in task] for task in tasks] == [[1, 0, 0, 1]] * 2


@pytest.mark.nightly
def test_minutes_get_a_whole_backlog_in_steps_with_few_tasks(reporter: Reporter) -> None:
    publish_backlog(reporter, hours_ago=[3, 2, 1, 0], quiet_hours=2)
    reader = MinutesReader(read_options(reporter), "spark", None, step_ms=600_000, tasks=1)

    steps, start = [], reader.initialOffset()
    for _ in range(4):
        end = reader.latestOffset(start, ReadMaxRows(20))
        steps.append(
            [[len(message["samples"]) for message in task] for task in read_tasks(reader, start, end)]
        )
        start = end

    assert steps == [[[0, 0]], [[0, 0]], [[1, 1]], [[1], [1]]]
    assert not LoadGap.objects.exists()


def test_minutes_record_the_days_that_the_quota_deleted(reporter: Reporter, admin: Admin) -> None:
    now_ms = publish_backlog(reporter, hours_ago=[96, 72, 48, 0])
    reader = MinutesReader(read_options(reporter), "spark", None, step_ms=600_000, tasks=1)
    start = reader.latestOffset(reader.initialOffset(), ReadMaxRows(20))
    progress = {"reporter": "spark", "query": "minutes", "batchId": 0, "watermarkMs": now_ms - 96 * HOUR_MS}
    admin.report_load_progress(progress)

    for key in get_storage().keys(incarnation=reporter.samples.incarnation):
        get_storage().trim(key, before_offset=2, max_batches=99)
    (messages,) = read_tasks(reader, start, reader.latestOffset(start, ReadMaxRows(20)))

    assert [message["sequence"] for message in messages] == [2, 2]
    days = [datetime.fromtimestamp((now_ms - hours * HOUR_MS) / 1000, UTC).date() for hours in (96, 72, 48)]
    assert sorted(LoadGap.objects.values_list("day", flat=True)) == days
