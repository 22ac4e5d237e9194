"""The queries' source defers heartbeats while they can change no load. These tests need no JVM."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pyspark.sql.streaming.datasource import ReadMaxRows

from scalable.client import Admin
from scalable.models import LoadProgress
from scalable.spark.options import source_options
from scalable.storage.registry import get_storage
from spark.streaming import source
from spark.streaming.shard import REFRESH_MS, Shard
from spark.streaming.source import SampleReader
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import make_topic
from tests.system.spark.streaming.oracle import Message, make_message, shard_rows
from tests.system.spark.streaming.reporter import Reporter

pytestmark = pytest.mark.django_db(transaction=True)

WINDOW_MS = 5_000
SETTLED_MS = WINDOW_MS + REFRESH_MS


class Query:
    """Plays Spark's part in the rates query, for the nodes `a` and `b`."""

    def __init__(self, reporter: Reporter) -> None:
        self.reporter, self.shard = reporter, Shard()
        self.start_ms = (int(time.time()) - 3_600) * 1000
        self.status_file = reporter.directory.with_name("status.json")
        options = {
            "url": reporter.node.url,
            "token": reporter.node.system_token,
            "maxMessagesPerSegment": "20",
        }
        self.reader = SampleReader(
            source_options({**options, "topic": str(reporter.samples.name)}),
            query="rates",
            reporter="spark",
            lease_token=None,
            status_file=self.status_file,
        )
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


def test_faults_reach_spark(query: Query) -> None:
    query.sequences["a"] += 1
    assert query.publish(SETTLED_MS + 1_000)
    assert query.publish(SETTLED_MS + 2_000, complete="no")
    assert query.publish(10**9)


def test_outdated_status_defers_nothing(query: Query) -> None:
    query.status_file.write_bytes(msgspec.json.encode({"atMs": 1, "settled": query.shard.completeness}))
    assert query.publish(SETTLED_MS + 1_000)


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
