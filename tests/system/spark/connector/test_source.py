"""The topic source against a real node: ordering, checkpoints and read limits."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.streaming.datasource import ReadAllAvailable
from pyspark.sql.types import StructType

from scalable.client import Admin, ConnectionLost
from scalable.client.reading.slices import SegmentSlice
from scalable.domain.errors import (
    BatchInvalid,
    Forbidden,
    InvalidParameter,
    ScalableError,
    Throttled,
    TopicNotFound,
    Unauthenticated,
)
from scalable.domain.names import TopicName
from scalable.domain.operations import OperationKind
from scalable.metadata.timelines import current_timeline
from scalable.services import retention
from scalable.services.operations.requests import request_split
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.spark import DataLoss, ScalableTopicSource, TopicChanged
from scalable.spark.options import source_options
from scalable.spark.rows import ARROW_SCHEMA, to_rows
from scalable.spark.source import Task, TopicStreamReader
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Codec, Record, encode_batch
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import split
from tests.support.services.transactional_writes import abort, commit, send, send_open
from tests.support.storage import append_batches
from tests.support.topology import ACTOR, drive, make_topic, read_layout, request
from tests.system.spark.streaming.reporter import append_values

pytestmark = [pytest.mark.spark, pytest.mark.django_db(transaction=True)]


class Stream:
    """A streaming query that can be run repeatedly from the same checkpoint."""

    def __init__(self, session: SparkSession, node: LiveNode, topic: TopicRecord, directory: Path) -> None:
        self._session = session
        self._directory = directory
        self._batches: list[list[Row]] = []
        self.options: dict[str, Any] = {
            "url": node.url,
            "topic": str(topic.name),
            "token": node.admin_token,
            "retryTimeoutSeconds": 1,
        }

    def run(self, **options: object) -> list[list[Row]]:
        """Read all new messages and return the rows of each micro-batch."""
        self._batches = []
        reader = self._session.readStream.format("scalable-topic").options(**{**self.options, **options})
        writer = reader.load().writeStream.foreachBatch(self._keep).trigger(availableNow=True)
        writer.option("checkpointLocation", str(self._directory)).start().awaitTermination()
        return [batch for batch in self._batches if batch]

    @property
    def rows(self) -> list[Row]:
        """The rows of the last run, even if it failed."""
        return [row for batch in self._batches for row in batch]

    def uncommit_last_batch(self) -> None:
        """Delete the last commit record to simulate a crash before the commit."""
        commits = self._directory / "commits"
        last = max(commits.glob("[0-9]*"), key=lambda path: int(path.name))
        for record in (last, *commits.glob(f".{last.name}.*")):
            record.unlink()

    def values(self, **options: object) -> list[str]:
        """Read all new messages and return their values."""
        return [bytes(row["value"]).decode() for batch in self.run(**options) for row in batch]

    def _keep(self, batch: DataFrame, batch_id: int) -> None:
        self._batches.append(batch.collect())


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("flights", segments=1)


@pytest.fixture
def stream(session: SparkSession, live_node: LiveNode, topic: TopicRecord, tmp_path: Path) -> Stream:
    return Stream(session, live_node, topic, tmp_path / "checkpoint")


def make_reader(options: dict[str, Any], **extra: object) -> TopicStreamReader:
    """Create a stream reader from string options, as Spark does."""
    raw_options = {name: str(value) for name, value in {**options, **extra}.items()}
    return ScalableTopicSource(raw_options).streamReader(StructType())


def append(topic: TopicRecord, *values: str, segment_id: int = 0) -> None:
    append_values(topic, segment_id, [value.encode() for value in values])


def test_arrow_schema_matches_declared_schema(session: SparkSession) -> None:
    declared = session.createDataFrame([], ScalableTopicSource({}).schema()).schema
    assert to_arrow_schema(declared, timezone="UTC").equals(ARROW_SCHEMA)


@pytest.mark.nightly
def test_all_message_fields_are_read(stream: Stream, topic: TopicRecord) -> None:
    keyed = [
        Record("N12345", b"\x00\xff", 3, 1_700_000_000_123, {"from": "JFK", "to": "LAX"}),
        Record("ключ", b"", 7),
    ]
    keyless = [Record(None, b"x" * 100_000)]
    batches = [
        encode_batch(keyed, published_at_ms=1_700_000_001_000, codec=Codec.ZSTD, bucket_starts=[32768]),
        encode_batch(keyless, published_at_ms=1_700_000_002_000),
    ]
    append_batches(get_storage(), SegmentKey(topic.incarnation, 0), batches, producer="p")
    rows = [row for batch in stream.run() for row in batch]
    assert [row["offset"] for row in rows] == [0, 1, 2]
    assert [row["key"] for row in rows] == ["N12345", "ключ", None]
    assert [bytes(row["value"]) for row in rows] == [b"\x00\xff", b"", b"x" * 100_000]
    assert [row["sequence"] for row in rows] == [3, 7, -1]
    assert [row["properties"] for row in rows] == [{"from": "JFK", "to": "LAX"}, {}, {}]
    assert [row["event_time"] and row["event_time"].timestamp() for row in rows] == [
        1_700_000_000.123,
        None,
        None,
    ]
    assert rows[2]["published_at"].timestamp() == 1_700_000_002
    assert (rows[2]["schema_version"], rows[2]["encrypted"]) == (None, False)


@pytest.mark.nightly
def test_kafka_options_read_several_topics(stream: Stream, topic: TopicRecord) -> None:
    append(topic, "a", "b", "c")
    append(make_topic("delays", segments=1), "d")
    del stream.options["topic"]
    batches = stream.run(subscribe="flights, delays", startingOffsets="earliest", minPartitions=4)
    rows = sorted((row["topic"], row["value"]) for batch in batches for row in batch)
    assert rows == [("delays", b"d"), ("flights", b"a"), ("flights", b"b"), ("flights", b"c")]


def test_children_are_read_after_parents(stream: Stream, topic: TopicRecord) -> None:
    append(topic, "last 0", "last 1", "last 2")
    drive(request(OperationKind.SPLIT, topic))
    low, high = (segment.segment_id for segment in read_layout(topic).active)
    append(topic, "low", segment_id=low)
    append(topic, "high", segment_id=high)
    batches = [[row["segment_id"] for row in batch] for batch in stream.run(maxMessagesPerSegment=2)]
    assert batches == [[0, 0], [0, low, high]]
    assert stream.values() == []


@pytest.mark.nightly
def test_trimmed_and_pruned_messages_are_skipped(stream: Stream, topic: TopicRecord) -> None:
    stream.options |= {"holdRetention": "false", "failOnDataLoss": "false"}
    append(topic, "read 0")
    assert stream.values() == ["read 0"]
    for number in range(3):
        append(topic, f"old {number}")
    before = make_reader(stream.options).initialOffset()
    reader = make_reader(stream.options)
    planned = reader.partitions(before, reader.latestOffset(before, ReadAllAvailable()))
    get_storage().trim(SegmentKey(topic.incarnation, 0), before_offset=2, max_batches=9)
    assert [batch.num_rows for part in planned for batch in reader.read(part)] == [2]
    drive(request(OperationKind.SPLIT, topic))
    low, _ = (segment.segment_id for segment in read_layout(topic).active)
    append(topic, "child", segment_id=low)
    assert retention.prune_topic(incarnation=topic.incarnation) == (0,)
    assert [batch for part in planned for batch in reader.read(part)] == []
    assert stream.values() == ["child"]


def test_stopped_query_retains_its_unread_messages(stream: Stream, topic: TopicRecord) -> None:
    append(topic, "read")
    assert stream.values() == ["read"]
    append(topic, "unread")
    drive(request(OperationKind.SPLIT, topic))
    append(topic, "child", segment_id=1)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert get_storage().stats(SegmentKey(topic.incarnation, 0)).start_offset == 1
    assert stream.values() == ["unread", "child"]
    assert retention.prune_topic(incarnation=topic.incarnation) == (0,)


def test_only_committed_messages_are_read(live_node: LiveNode, topic: TopicRecord) -> None:
    options = {"url": live_node.url, "topic": str(topic.name), "token": live_node.admin_token}
    reader, batch_reader = (
        make_reader(options),
        ScalableTopicSource(options).reader(StructType()),
    )
    offsets = [reader.initialOffset()]

    def read(parts: Any) -> list[int]:
        return [
            int(value) for part in parts for page in reader.read(part) for value in page["value"].to_pylist()
        ]

    def read_micro_batch() -> list[int]:
        offsets.append(reader.latestOffset(offsets[-1], ReadAllAvailable()))
        return read(reader.partitions(*offsets[-2:]))

    abort(send_open(topic, range(2)))
    assert read_micro_batch() == []
    send(topic, range(2, 3))
    running = send_open(topic, range(3, 4))
    abort(send_open(topic, range(4, 5)))
    drive(request(OperationKind.SPLIT, topic))
    send(topic, range(5, 6), segment_id=1)
    assert read_micro_batch() + read_micro_batch() == read(batch_reader.partitions()) == [2]
    commit(running)
    assert read_micro_batch() + read_micro_batch() == [3, 5]
    assert read(batch_reader.partitions()) == [2, 3, 5]


def test_throttled_read_waits_and_loses_nothing(
    live_node: LiveNode, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_batches = Admin.read_batches

    def refuse_once(*args: Any, **kwargs: Any) -> None:
        monkeypatch.setattr(Admin, "read_batches", read_batches)
        raise Throttled(
            resource="public", limit_name="deliveryBytesPerSecond", limit=1, retry_after_seconds=0
        )

    append(topic, "value")
    monkeypatch.setattr(Admin, "read_batches", refuse_once)
    options = source_options({"url": live_node.url, "topic": str(topic.name), "token": live_node.admin_token})
    (batch,) = TopicStreamReader(options).read(
        Task([SegmentSlice(topic.name, topic.incarnation, 0, 0, 1, current_timeline())])
    )
    assert batch["value"].to_pylist() == [b"value"]


def test_gaps_are_reported(live_node: LiveNode, topic: TopicRecord) -> None:
    options = {"url": live_node.url, "topic": topic.name, "token": live_node.admin_token}
    reader = make_reader(options, subscription="job", starting='{"flights": {"0": 1}}')
    for value in "abc":
        append(topic, value)
    get_storage().trim(SegmentKey(topic.incarnation, 0), before_offset=1, max_batches=9)
    start = reader.initialOffset()
    (part,) = reader.partitions(start, reader.latestOffset(start, ReadAllAvailable()))
    assert [batch.num_rows for batch in reader.read(part)] == [2]
    get_storage().trim(SegmentKey(topic.incarnation, 0), before_offset=2, max_batches=9)
    with pytest.raises(DataLoss, match=r"from offset 1 in segment 0.* also uses the subscription job"):
        list(reader.read(part))
    drive(request(OperationKind.SPLIT, topic))
    retention.prune_segment(incarnation=topic.incarnation, segment_id=0, force=True)
    with pytest.raises(DataLoss, match="from offset 1 in segment 0"):
        reader.latestOffset(start, ReadAllAvailable())


@pytest.mark.nightly
def test_pruned_descendant_is_reported_without_a_subscription(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    options = {"url": live_node.url, "topic": topic.name, "token": live_node.admin_token}
    reader = make_reader(options, holdRetention=False)
    append(topic, "read")
    start = reader.latestOffset(reader.initialOffset(), ReadAllAvailable())
    drive(request(OperationKind.SPLIT, topic))
    append(topic, "unread", segment_id=1)
    retention.prune_segment(incarnation=topic.incarnation, segment_id=0, force=True)
    reader.latestOffset(start, ReadAllAvailable())
    split(topic, 1)
    retention.prune_segment(incarnation=topic.incarnation, segment_id=1, force=True)
    with pytest.raises(DataLoss, match="from offset 0 in segment 1"):
        reader.latestOffset(start, ReadAllAvailable())


@pytest.mark.nightly
def test_new_query_moves_its_subscription_back(live_node: LiveNode, topic: TopicRecord) -> None:
    options = {"url": live_node.url, "topic": topic.name, "token": live_node.admin_token}
    append(topic, "a", "b")
    for starting, position in (("latest", 2), ("earliest", 0)):
        reader = make_reader(options, subscription="job", starting=starting)
        reader.latestOffset(reader.initialOffset(), ReadAllAvailable())
        assert [each.position for each in get_storage().backlogs(incarnation=topic.incarnation)] == [position]
        reader.stop()


@pytest.mark.nightly
def test_second_query_with_the_same_subscription_is_refused(
    session: SparkSession, stream: Stream, topic: TopicRecord, tmp_path: Path
) -> None:
    append(topic, "a")
    rows = session.readStream.format("scalable-topic").options(**stream.options, subscription="job").load()
    first = rows.writeStream.format("noop").option("checkpointLocation", str(tmp_path / "first")).start()
    try:
        first.processAllAvailable()
        with pytest.raises(StreamingQueryException, match="Another running query uses the subscription job"):
            stream.run(subscription="job")
        assert first.isActive
    finally:
        first.stop()

    append(topic, "b")
    assert stream.values(subscription="job") == ["a", "b"]


@pytest.mark.nightly
def test_watermark_drops_nothing_across_a_split(
    session: SparkSession, stream: Stream, topic: TopicRecord, tmp_path: Path
) -> None:
    """Segment 2 has the newest message. It must wait for the backlog of segment 1 and its child."""
    drive(request(OperationKind.SPLIT, topic))
    for hour, segment_id in enumerate((1, 1, 3, 2), start=1):
        if segment_id == 3:
            drive(request_split(name=topic.name, segment_id=1, actor=ACTOR))
        hash_start = read_layout(topic).segments[segment_id].hash_range.start
        batch = encode_batch([Record(None, b"")], published_at_ms=hour * 3_600_000, keyless_hash=hash_start)
        append_batches(get_storage(), SegmentKey(topic.incarnation, segment_id), [batch], producer=None)
        time.sleep(0.002)  # Storage times are compared in milliseconds.
    source = session.readStream.format("scalable-topic").options(**stream.options, maxMessagesPerSegment=1)
    on_time = source.load().withWatermark("timestamp", "1 second").dropDuplicates(["timestamp"])
    writer = on_time.writeStream.format("memory").queryName("on_time").trigger(availableNow=True)
    writer.option("checkpointLocation", str(tmp_path)).start().awaitTermination()
    assert sorted(row["segment_id"] for row in session.table("on_time").collect()) == [1, 1, 2, 3]


def test_starting_option(live_node: LiveNode, stream: Stream, topic: TopicRecord) -> None:
    append(topic, "old 0", "old 1")
    checkpoint = {"incarnation": topic.incarnation, "positions": {"0": 1}, "timeline": current_timeline()}
    assert make_reader(stream.options).initialOffset() == {**checkpoint, "positions": {}}
    assert make_reader(stream.options, starting="earliest").initialOffset() == {**checkpoint, "positions": {}}
    latest = make_reader(stream.options, starting="latest").initialOffset()
    assert json.loads(json.dumps(latest)) == {**checkpoint, "positions": {"0": 2}}
    assert make_reader(stream.options, starting=json.dumps(checkpoint)).initialOffset() == checkpoint


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("incarnation", "positions", "error"),
    [(0, {"0": 3}, InvalidParameter), (1, {"0": 1}, TopicChanged)],
    ids=["past the end", "other incarnation"],
)
def test_both_readers_reject_invalid_checkpoint(
    stream: Stream, topic: TopicRecord, incarnation: int, positions: dict[str, int], error: type[Exception]
) -> None:
    append(topic, "a", "b")
    starting = json.dumps({"incarnation": topic.incarnation + incarnation, "positions": positions})
    with pytest.raises(error):
        make_reader(stream.options, starting=starting).initialOffset()
    raw_options = {name: str(value) for name, value in stream.options.items()}
    with pytest.raises(error):
        ScalableTopicSource({**raw_options, "starting": starting}).reader(StructType()).partitions()


def test_planned_slice_is_not_read_from_recreated_topic(
    session: SparkSession, stream: Stream, topic: TopicRecord, tmp_path: Path
) -> None:
    """After a crash Spark replays the planned batch without calling latestOffset()."""
    append(topic, "a", "b")
    assert stream.values() == ["a", "b"]
    raw_options = {name: str(value) for name, value in stream.options.items()}
    batch = ScalableTopicSource(raw_options).reader(StructType())
    planned = batch.partitions()
    assert [found.num_rows for part in planned for found in batch.read(part)] == [2]
    topics.delete_topic(name=topic.name, actor=ACTOR)
    append(make_topic("flights", segments=1), "other a", "other b", "other c")
    with pytest.raises(TopicChanged):
        [list(batch.read(part)) for part in planned]
    stream.uncommit_last_batch()
    with pytest.raises(StreamingQueryException, match="deleted and recreated"):
        stream.run()
    assert stream.rows == []


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        ("url", "", "needs the options"),
        ("topic", "", "needs the options"),
        ("token", "", "needs the options"),
        ("starting", "yesterday", "earliest, latest or a checkpoint"),
        ("starting", "{", "not a checkpoint"),
        ("starting", '{"positions": {}}', "checkpoint"),
        ("starting", '{"incarnation": 1, "positions": {"a": 0}}', "checkpoint"),
        ("starting", '{"incarnation": 1, "positions": {"0": -1}}', "checkpoint"),
        ("maxMessagesPerSegment", 0, "at least 1"),
        ("maxBytesPerRequest", "many", "must be an integer"),
        ("topic", "default/flights", "flights"),
    ],
)
def test_invalid_reader_options_are_rejected(option: str, value: object, message: str) -> None:
    options = {"url": "http://127.0.0.1:1", "topic": "topic://public/default/flights", "token": "t"}
    with pytest.raises((ValueError, ScalableError), match=message):
        make_reader({**options, option: str(value)})


@pytest.mark.nightly
def test_reader_raises_typed_errors(live_node: LiveNode, stream: Stream, topic: TopicRecord) -> None:
    with pytest.raises(TopicNotFound):
        make_reader(stream.options, topic=TopicName("public", "default", "missing, 100 %?")).initialOffset()
    system = make_reader(stream.options, token=live_node.system_token)
    with pytest.raises(Forbidden):
        list(system.read(Task([SegmentSlice(topic.name, topic.incarnation, 0, 0, 1)])))
    with pytest.raises(Unauthenticated):
        make_reader(stream.options, token="forged").initialOffset()
    with pytest.raises(ConnectionLost):
        make_reader(stream.options, url="http://127.0.0.1:1").initialOffset()


@pytest.mark.nightly
def test_reader_fails_over_to_next_node(live_node: LiveNode, stream: Stream, topic: TopicRecord) -> None:
    reader = make_reader(stream.options, url=f"http://127.0.0.1:1,{live_node.url}")
    assert reader.initialOffset()["incarnation"] == topic.incarnation


@pytest.mark.nightly
def test_compressed_page_is_decoded_in_steps() -> None:
    part = SegmentSlice(TopicName.resolve("t"), incarnation=1, segment_id=3, first=1, end=9)
    batch = encode_batch([Record("k", bytes(5_000_000))], published_at_ms=1, codec=Codec.ZSTD)
    steps = [each["offset"].to_pylist() for each in to_rows(part, enumerate([batch] * 9))]
    assert max(map(len, steps)) <= 4
    assert [offset for step in steps for offset in step] == list(range(1, 9))


def test_extreme_times_are_null_and_a_corrupt_batch_is_located() -> None:
    part = SegmentSlice(TopicName.resolve("t"), incarnation=1, segment_id=3, first=0, end=9)
    batch = encode_batch([Record("k", b"", event_time_ms=2**62)], published_at_ms=-(2**62))
    (row,) = next(to_rows(part, [(7, batch)])).to_pylist()
    assert (row["event_time"], row["published_at"], row["timestamp"]) == (None, None, None)
    with pytest.raises(BatchInvalid, match="skip-corrupt TOPIC 3 7"):
        next(to_rows(part, [(7, batch[:-1])]))
