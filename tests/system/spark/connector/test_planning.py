"""What the readers plan for positions, times, several topics and partitions. These tests need no JVM."""

import json
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
from pyspark.sql.datasource import CaseInsensitiveDict, InputPartition
from pyspark.sql.types import StructType

from scalable.client import Admin
from scalable.domain.errors import InvalidParameter
from scalable.domain.operations import OperationKind
from scalable.metadata.clock import database_now, milliseconds
from scalable.services import retention
from scalable.services.topics.lifecycle import TopicRecord, delete_topic
from scalable.spark import DataLoss, ScalableTopicSource, TopicChanged
from scalable.spark.source import TopicReader, TopicStreamReader
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import split
from tests.support.services.transactional_writes import abort, commit, send, send_open
from tests.support.storage import append_batches
from tests.support.topology import ACTOR, drive, make_topic, read_layout, request
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


class Source:
    """Plays Spark's part. Every message's value is a number."""

    def __init__(self, node: LiveNode) -> None:
        self._server = {"url": node.url, "token": node.admin_token}

    def make(self, **options: object) -> ScalableTopicSource:
        texts: Any = CaseInsensitiveDict(self._server)
        for name, value in options.items():
            texts[name] = json.dumps(value) if isinstance(value, dict) else str(value)
        return ScalableTopicSource(texts)

    def tasks(self, **options: object) -> list[list[int]]:
        """Read a batch, and return the values of each partition."""
        reader = self.make(**options).reader(StructType())
        return [read(reader, [part]) for part in reader.partitions()]

    def batch(self, **options: object) -> list[int]:
        return [value for task in self.tasks(**options) for value in task]

    def stream(self, offset: dict[str, Any], **options: object) -> list[list[int]]:
        """Run a stream until it is idle, and return each micro-batch that has values. Updates `offset`."""
        reader, batches = self.make(**options).streamReader(StructType()), []
        start = dict(offset) or reader.initialOffset()
        while (end := reader.latestOffset(start, reader.getDefaultReadLimit())) != start:
            batches.append(sorted(read(reader, reader.partitions(start, end))))
            start = end
        offset |= end
        return [batch for batch in batches if batch]


def read(reader: TopicReader | TopicStreamReader, parts: Sequence[InputPartition]) -> list[int]:
    return [int(value) for part in parts for rows in reader.read(part) for value in rows["value"].to_pylist()]


def append(topic: TopicRecord, *values: int, segment_id: int = 0) -> int:
    """Store a batch, and return a time between the previous batch and this one."""
    time.sleep(0.002)  # Storage times are compared in milliseconds.
    time_ms = milliseconds(database_now())
    time.sleep(0.002)
    records = [Record(None, b"%d" % value) for value in values]
    hash_start = read_layout(topic).segments[segment_id].hash_range.start
    batch = encode_batch(records, published_at_ms=1, keyless_hash=hash_start)
    append_batches(get_storage(), SegmentKey(topic.incarnation, segment_id), [batch], producer=None)
    return time_ms


@pytest.fixture
def source(live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Source]:
    with Admin(live_node.url, live_node.admin_token) as admin:
        monkeypatch.setattr("scalable.client.reading.topics._shared_admin", lambda *_: admin)
        yield Source(live_node)


@pytest.fixture
def a(live_node: LiveNode) -> TopicRecord:
    return make_topic("a", segments=1)


@pytest.fixture
def b(live_node: LiveNode) -> TopicRecord:
    return make_topic("b", segments=1)


@pytest.mark.nightly
def test_times_select_messages_across_a_split(source: Source, a: TopicRecord) -> None:
    times = [append(a, 0), append(a, 1)]
    drive(request(OperationKind.SPLIT, a))
    times += [append(a, 2, segment_id=1), append(a, 3, segment_id=2)]
    assert source.batch(topic="a", startingTimestamp=times[1], endingTimestamp=times[3]) == [1, 2]
    assert source.batch(topic="a", endingTimestamp=times[1]) == [0]
    assert source.batch(topic="a", startingTimestamp=datetime.fromtimestamp(times[3] / 1000, UTC)) == [3]
    assert source.stream({}, topic="a", startingTimestamp=times[1]) == [[1, 2, 3]]
    assert source.batch(topic="a", startingTimestamp="2999-01-01T00:00Z") == []
    with pytest.raises(ValueError, match="cannot start in the future"):
        source.stream({}, topic="a", startingTimestamp="2999-01-01T00:00Z")
    with pytest.raises(ValueError, match="A stream has no end"):
        source.stream({}, topic="a", endingTimestamp=times[1])


def test_offsets_are_given_as_in_kafka(source: Source, a: TopicRecord, b: TopicRecord) -> None:
    append(a, 0, 1, 2)
    append(b, 3, 4)
    assert source.batch(topic="a", startingOffsets="LATEST") == []
    starting = {"a": {"0": 1}, "public/default/b": {"0": -2}}
    ending = {"a": {"0": -1}, "b": {"incarnation": b.incarnation, "positions": {"0": 1}}}
    assert source.batch(subscribe="a,b", startingOffsets=starting, endingOffsets=ending) == [1, 2, 3]
    for offset in (0, -1):
        with pytest.raises(InvalidParameter, match="no segment with this ID"):
            source.batch(topic="a", startingOffsets={"a": {"0": 0, "7": offset}})


@pytest.mark.nightly
def test_stream_and_batch_interpret_checkpoint_alike(source: Source, a: TopicRecord) -> None:
    """A checkpoint that lists a child but not its parent implies that the parent was fully read."""
    append(a, 0, 1)
    split(a, 0)
    append(a, 2, 3, segment_id=1)
    append(a, 4, 5, segment_id=2)
    for positions, unread in (
        ({1: 1, 2: 0}, [3, 4, 5]),
        ({1: 2}, [4, 5]),
        ({0: 1}, [1, 2, 3, 4, 5]),
        ({0: 2, 2: 1}, [2, 3, 5]),
        ({}, [0, 1, 2, 3, 4, 5]),
    ):
        checkpoint = {"incarnation": a.incarnation, "positions": positions}
        assert source.batch(topic="a", starting=checkpoint) == unread
        assert source.stream({}, topic="a", starting=checkpoint) == [unread]
        assert sorted(source.batch(topic="a", ending=checkpoint) + unread) == list(range(6))


def test_query_fails_on_recreated_topic(source: Source, a: TopicRecord) -> None:
    offset: dict[str, Any] = {}
    source.stream(offset, topic="a")
    delete_topic(name=a.name, actor=ACTOR)
    make_topic("a", segments=1)
    with pytest.raises(TopicChanged, match="deleted and recreated"):
        source.stream(offset, topic="a")


def test_read_limit_splits_record_batches(source: Source, a: TopicRecord) -> None:
    append(a, 0, 1, 2)
    append(a, 3, 4)
    assert source.stream({}, topic="a", maxMessagesPerSegment=2, maxBytesPerRequest=1) == [
        [0, 1],
        [2, 3],
        [4],
    ]


def test_deleted_messages_fail_only_a_query_that_asks_for_them(source: Source, a: TopicRecord) -> None:
    first_ms = append(a, 0)
    append(a, 1)
    get_storage().trim(SegmentKey(a.incarnation, 0), before_offset=1, max_batches=9)
    assert source.batch(topic="a") == source.batch(topic="a", startingTimestamp=first_ms) == [1]
    assert source.batch(topic="a", startingOffsets={"a": {"0": 0}}, failOnDataLoss=False) == [1]
    with pytest.raises(DataLoss, match="from offset 0 in segment 0"):
        source.batch(topic="a", startingOffsets={"a": {"0": 0}})
    drive(request(OperationKind.SPLIT, a))
    retention.prune_segment(incarnation=a.incarnation, segment_id=0, force=True)
    append(a, 2, segment_id=1)
    assert source.batch(topic="a", startingOffsets={"a": {"0": -2}}) == [2]
    with pytest.raises(DataLoss, match="from offset 1 in segment 0"):
        source.stream({}, topic="a", startingOffsets={"a": {"0": 1}})


def test_aborted_messages_are_no_loss(source: Source, a: TopicRecord) -> None:
    offset: dict[str, Any] = {}
    send(a, range(1))
    assert source.stream(offset, topic="a") == [[0]]
    assert source.stream(offset, topic="a") == []  # A restart moves the subscription at once.
    abort(send_open(a, range(1, 3)))
    drive(request(OperationKind.SPLIT, a))
    send(a, range(3, 4), segment_id=1)
    retention.sweep_topic(incarnation=a.incarnation)
    assert source.stream(offset, topic="a") == [[3]]


def test_large_segment_is_read_by_several_tasks(source: Source) -> None:
    topic = make_topic("a", segments=2)
    append(topic, *range(4))
    append(topic, *range(4, 9))
    append(topic, 9, segment_id=1)
    assert source.tasks(topic="a", minPartitions=2) == [list(range(9)), [9]]
    assert source.tasks(topic="a", minPartitions=3) == [[0, 1, 2], [3, 4, 5], [6, 7, 8], [9]]
    assert source.tasks(topic="a", maxRecordsPerPartition=5) == [[0, 1, 2, 3], [4, 5, 6, 7, 8], [9]]
    assert source.tasks(topic="a", minPartitions=10**9) == [[value] for value in range(10)]


def test_trigger_limit_covers_all_topics(source: Source, a: TopicRecord, b: TopicRecord) -> None:
    append(a, 0)
    append(b, *range(1, 8))
    assert source.stream({}, subscribe="a,b", maxOffsetsPerTrigger=4) == [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "batches",
    [
        pytest.param([(0, 7), (1, 1), (2, 1), (3, 1)] * 4, id="hot key"),
        pytest.param([(0, 5), (1, 5), (2, 25), (3, 5)], id="bursts"),
    ],
)
def test_trigger_fills_its_limit_with_the_oldest_messages(
    source: Source, batches: list[tuple[int, int]]
) -> None:
    topics, values = [make_topic(name, segments=2) for name in "ab"], iter(range(40))
    for place, size in batches:
        append(topics[place // 2], *islice(values, size), segment_id=place % 2)
    found = source.stream({}, subscribe="a,b", maxOffsetsPerTrigger=15)
    assert found == [list(range(15)), list(range(15, 30)), list(range(30, 40))]


@pytest.mark.nightly
def test_idle_query_backs_off_until_a_message_arrives(
    source: Source, a: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses_seconds: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: sum(pauses_seconds), sleep=pauses_seconds.append)
    monkeypatch.setattr("scalable.spark.source.time", clock)
    reader = source.make(topic="a", holdRetention=False).streamReader(StructType())
    offset = reader.initialOffset()
    for _ in range(10):
        offset = reader.latestOffset(offset, reader.getDefaultReadLimit())
    assert pauses_seconds[-2:] == pytest.approx([0.25, 0.25])
    append(a, 0)
    for _ in range(2):
        offset = reader.latestOffset(offset, reader.getDefaultReadLimit())
    assert (offset["positions"], pauses_seconds[-1]) == ({"0": 1}, 0)


@pytest.mark.nightly
def test_scheduled_run_reports_its_wait_and_its_end(
    source: Source, a: TopicRecord, live_node: LiveNode
) -> None:
    append(a, 0)
    stored_ms = append(a, 1)
    reader = source.make(topic="a").streamReader(StructType())
    reader.prepareForTriggerAvailableNow()
    offset, jobs = reader.initialOffset(), list[Any]()
    waited_ms = milliseconds(database_now()) - stored_ms
    with Admin(live_node.url, live_node.admin_token) as admin:
        for _ in range(2):
            offset = reader.latestOffset(offset, reader.getDefaultReadLimit())
            jobs.append(admin.get_stats_summary("a")["subscriptions"][0]["job"])
    reader.stop()
    assert [(job["running"], job["finished"]) for job in jobs] == [(True, False), (False, True)]
    assert jobs[0]["intervalMs"] >= waited_ms


def test_topics_advance_to_the_same_time(source: Source, a: TopicRecord, b: TopicRecord) -> None:
    """Otherwise the newest message would move the watermark past the other topic's backlog."""
    for value in range(3):
        append(a, value)
    append(b, 3)
    assert source.stream({}, subscribe="a,b", maxMessagesPerSegment=1) == [[0], [1], [2, 3]]


def test_topics_can_be_added_to_a_stream_and_removed(source: Source, a: TopicRecord, b: TopicRecord) -> None:
    offset: dict[str, Any] = {}
    append(a, 0)
    append(b, 1)
    append(b, 2)
    get_storage().trim(SegmentKey(b.incarnation, 0), before_offset=1, max_batches=9)
    assert source.stream(offset, subscribe="a") == [[0]]
    append(a, 3)
    assert source.stream(offset, subscribe="b,a") == [[2, 3]]
    for topic in (a, b):
        (held,) = get_storage().backlogs(incarnation=topic.incarnation)
        assert held.subscription == offset["subscription"]
    append(a, 4)
    append(b, 5)
    assert source.stream(offset, subscribe="b") == [[5]]
    with pytest.raises(ValueError, match="started with the option subscribe"):
        source.stream(offset, topic="b")


def test_offset_and_columns_of_one_topic_keep_their_format(source: Source, a: TopicRecord) -> None:
    """Spark has stored both in the checkpoints of existing queries."""
    append(a, 0, 1)
    offset = {"incarnation": a.incarnation, "positions": {"0": 1}, "subscription": "spark-1"}
    assert source.stream(offset, topic="a") == [[1]]
    assert offset.pop("timeline")
    assert offset == {"incarnation": a.incarnation, "positions": {"0": 2}, "subscription": "spark-1"}
    assert "topic" not in source.make(topic="a").schema()


def test_trigger_has_no_limit_by_default(source: Source, a: TopicRecord) -> None:
    append(a, *range(30_000))
    assert list(map(len, source.stream({}, topic="a"))) == [30_000]


def test_trigger_crosses_splits_and_keeps_each_key_in_one_task(source: Source) -> None:
    topic = make_topic("a", segments=2)
    append(topic, 0, 1)
    split(topic, 0)
    split(topic, 2)
    for value, segment_id in enumerate((3, 4, 5, 1), start=2):
        append(topic, value, segment_id=segment_id)
    for options, tasks in (
        ({}, [[0, 1, 2, 3, 4], [5]]),
        ({"minPartitions": 3}, [[0, 1], [2], [3], [4], [5]]),
    ):
        reader = source.make(topic="a", **options).streamReader(StructType())
        start = reader.initialOffset()
        parts = reader.partitions(start, reader.latestOffset(start, reader.getDefaultReadLimit()))
        assert [read(reader, [part]) for part in parts] == tasks
    assert source.stream({}, topic="a", maxOffsetsPerTrigger=6) == [list(range(6))]
    limited = source.stream({}, topic="a", maxOffsetsPerTrigger=4)
    assert [value for batch in limited for value in batch] == list(range(6))
    assert max(map(len, limited)) <= 4


@pytest.mark.nightly
@pytest.mark.parametrize("limit", [{}, {"maxOffsetsPerTrigger": 2}])
def test_open_transaction_holds_back_other_topics(
    source: Source, a: TopicRecord, b: TopicRecord, limit: dict[str, int]
) -> None:
    offset: dict[str, Any] = {}
    append(b, 0)
    transaction = send_open(a, range(1, 2))
    append(b, 2)
    assert source.stream(offset, subscribe="a,b", **limit) == [[0]]
    commit(transaction)
    assert source.stream(offset, subscribe="a,b", **limit) == [[1, 2]]


def test_batch_from_earliest_survives_retention_after_planning(source: Source, a: TopicRecord) -> None:
    append(a, 0)
    append(a, 1)
    earliest, exact = (
        source.make(topic="a", startingOffsets=start).reader(StructType())
        for start in ("earliest", {"a": {"0": 0}})
    )
    parts, exact_parts = earliest.partitions(), exact.partitions()
    for offset, left in ((1, [1]), (2, [])):
        get_storage().trim(SegmentKey(a.incarnation, 0), before_offset=offset, max_batches=9)
        assert read(earliest, parts) == left
        with pytest.raises(DataLoss, match="failOnDataLoss=false"):
            read(exact, exact_parts)
    split(a, 0)
    retention.prune_segment(incarnation=a.incarnation, segment_id=0, force=True)
    assert read(earliest, parts) == []


def test_first_micro_batch_skips_deleted_messages_unless_it_is_replayed(
    source: Source, a: TopicRecord
) -> None:
    """The sink would take the next rows for those that it has already stored."""
    append(a, 0)
    append(a, 1)
    new, restarted = (source.make(topic="a").streamReader(StructType()) for _ in range(2))
    end = new.latestOffset(new.initialOffset(), new.getDefaultReadLimit())
    parts = new.partitions(new.initialOffset(), end)
    get_storage().trim(SegmentKey(a.incarnation, 0), before_offset=1, max_batches=9)
    assert read(new, parts) == [1]
    assert new.latestOffset(end, new.getDefaultReadLimit()) == end
    new.stop()

    with pytest.raises(DataLoss, match="from offset 0 in segment 0"):
        read(restarted, restarted.partitions(restarted.initialOffset(), end))


@pytest.mark.nightly
def test_query_is_seen_between_triggers(
    source: Source, a: TopicRecord, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.spark.holds.RENEW_SECONDS", 0.05)
    append(a, 0)
    reader = source.make(topic="a").streamReader(StructType())
    reader.latestOffset(reader.initialOffset(), reader.getDefaultReadLimit())
    with Admin(live_node.url, live_node.admin_token) as admin:

        def job() -> Any:
            return admin.get_stats_summary("a")["subscriptions"][0]["job"]

        first = job()
        wait_until(lambda: job()["intervalMs"] > first["intervalMs"] + 100, "a renewal")
        reader.stop()
        assert job()["lastSeenAtMs"] > first["lastSeenAtMs"]
    assert (first["engine"], first["running"]) == ("spark", True)
    assert [each.position for each in get_storage().backlogs(incarnation=a.incarnation)] == [0]
