"""The `scalable-topic` PySpark data source and its batch and streaming readers.

Each segment is a Spark partition. The streaming offset is a `Checkpoint`, so a query resumes from Spark's
checkpoint directory. Its subscription only holds back retention.
Options are listed in docs/how-to/spark-connector.md.
"""

# ruff: noqa: N802 - PySpark names the methods

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from typing import Any
from uuid import uuid4

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)
from pyspark.sql.types import StructType

from scalable.client import Admin
from scalable.client.credentials import Token
from scalable.domain.errors import BatchInvalid, ReadOnly, SegmentNotFound, Throttled, TopicDeleted
from scalable.domain.keyspace import HashRange
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent, resume
from scalable.spark.options import FORMAT, SourceOptions, parse_offset, sink_options, source_options
from scalable.spark.sink import TopicStreamWriter, TopicWriter
from scalable.wire.records.batch import Record, decode_batch, decode_header
from scalable.wire.records.header import peek_uncompressed_bytes
from scalable.wire.rest import SegmentNode

REQUEST_TIMEOUT_SECONDS = 10.0
MAX_THROTTLED_SECONDS = 5.0
HISTORY_PAGE_SIZE = 100
STEP_BYTES = 16 * 1024 * 1024
STEP_ROWS = 100_000
HOLD_INTERVAL_SECONDS = 5.0
"""How often a streaming query moves its subscription. This also keeps the subscription from expiring."""

logger = logging.getLogger(__name__)

SCHEMA = (
    "segment_id bigint, offset bigint, key string, value binary, sequence bigint, event_time timestamp,"
    " published_at timestamp, properties map<string, string>, timestamp timestamp,"
    " schema_version bigint, encrypted boolean"
)
_MAX_TIME_MS = 2**63 // 1000
_TIME = pa.timestamp("us", tz="UTC")
ARROW_SCHEMA = pa.schema(
    [
        ("segment_id", pa.int64()),
        ("offset", pa.int64()),
        ("key", pa.string()),
        ("value", pa.binary()),
        ("sequence", pa.int64()),
        ("event_time", _TIME),
        ("published_at", _TIME),
        ("properties", pa.map_(pa.string(), pa.string())),
        ("timestamp", _TIME),
        ("schema_version", pa.int64()),
        ("encrypted", pa.bool_()),
    ]
)


class TopicChanged(Exception):
    """The topic was deleted and recreated after the checkpoint was taken."""


class DataLoss(Exception):
    """Messages were deleted before the query read them, and `failOnDataLoss` is set."""


@dataclass(frozen=True, slots=True)
class TopicExtents:
    """The offset range of every segment of a topic."""

    incarnation: int
    segments: Mapping[int, SegmentExtent]
    timeline: int


@dataclass
class SegmentSlice(InputPartition):
    """The offset range [first, end) of one segment, read by one Spark task.

    A recreated topic reuses segment ids, and a restored database reuses offsets. The incarnation and the
    timeline detect this.
    """

    incarnation: int
    segment_id: int
    first: int
    end: int
    timeline: int = 0


EMPTY_SLICE = SegmentSlice(0, 0, 0, 0)
"""Used instead of an empty partition list, to which Spark would add a default partition."""


class ScalableTopicSource(DataSource):
    """Reads and writes topics. Register it with `spark.dataSource.register(ScalableTopicSource)`."""

    @classmethod
    def name(cls) -> str:
        return FORMAT

    def schema(self) -> str:
        return SCHEMA

    def reader(self, schema: StructType) -> TopicReader:
        return TopicReader(source_options(self.options))

    def streamReader(self, schema: StructType) -> TopicStreamReader:
        return TopicStreamReader(source_options(self.options))

    def writer(self, schema: StructType, overwrite: bool) -> TopicWriter:
        options = sink_options(self.options, named_by_query=False)
        return TopicWriter(options, schema, overwrite=overwrite, repeatable="producer" in self.options)

    def streamWriter(self, schema: StructType, overwrite: bool) -> TopicStreamWriter:
        options = sink_options(self.options, named_by_query=True)
        return TopicStreamWriter(options, schema, overwrite=overwrite, repeatable=True)


class TopicReader(DataSourceReader):
    """Reads the messages between two checkpoints as a batch."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options

    def partitions(self) -> Sequence[InputPartition]:
        """Return one slice per segment that has messages in range, parents first.

        Raises TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        extents = _fetch_extents(self._options)
        before = resume(_start(self._options, extents), extents.segments, {}).positions
        after = self._end(extents)
        slices = [
            SegmentSlice(extents.incarnation, segment_id, first, after[segment_id], extents.timeline)
            for segment_id, first in sorted(before.items())
            if first < after.get(segment_id, 0)
        ]
        return slices or [EMPTY_SLICE]

    def _end(self, extents: TopicExtents) -> Mapping[int, int]:
        if self._options.ending is None:
            # An open transaction in a sealed segment holds back the later messages in its descendants.
            latest = Checkpoint.latest(extents.incarnation, extents.segments)
            return {key: latest.positions[key] for key in latest.readable(extents.segments)}
        _require_same_history(self._options, self._options.ending, extents)
        return resume(self._options.ending, extents.segments, {}).positions

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        assert isinstance(partition, SegmentSlice)
        return read_slice(self._options, partition)


class TopicStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads a topic as a stream. `read` runs on the executors and all other methods on the driver host."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options
        self._target: TopicExtents | None = None
        self._generated_name = f"spark-{uuid4().hex[:12]}"
        self._hold_due_at = 0.0

    def initialOffset(self) -> dict[str, Any]:
        """Resolve the `starting` option for a new query.

        Raises TopicChanged, DatabaseRolledBack, or InvalidParameter if the checkpoint is invalid.
        """
        extents = _fetch_extents(self._options)
        start = _start(self._options, extents)
        # Messages that were deleted before the query started must not count as lost.
        is_trimmed = any(extent.start_offset for extent in extents.segments.values())
        positions = resume(start, extents.segments, {}).positions if start.positions or is_trimmed else {}
        return Checkpoint(start.incarnation, positions, timeline=extents.timeline).to_json()

    def getDefaultReadLimit(self) -> ReadLimit:
        """Limit the messages per segment and trigger, so that a backlog is read in bounded steps."""
        return ReadMaxRows(self._options.max_messages)

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:
        """Return the offset at which the next micro-batch ends, and retain the messages from `start`.

        Spark calls this after committing the micro-batch that ended at `start`. It calls `commit` only when
        another micro-batch follows, which would leave a backlog on an idle topic.
        """
        checkpoint = parse_offset(start)
        extents = self._target or _fetch_extents(self._options)
        _require_same_history(self._options, checkpoint, extents)
        end = self._plan(checkpoint, extents, _max_messages(limit))
        offset = replace(end, timeline=extents.timeline).to_json()
        if pruned := checkpoint.positions.keys() - extents.segments.keys():
            _report_pruned(self._options, checkpoint, pruned)  # The executors report the other gaps.
        if not self._options.hold_retention:
            return offset
        subscription = self._options.subscription or start.get("subscription", self._generated_name)
        is_finished = self._target is not None and end == checkpoint
        if pruned or is_finished or time.monotonic() >= self._hold_due_at:
            self._hold(subscription, checkpoint)
        return {**offset, "subscription": subscription}

    def _plan(self, start: Checkpoint, extents: TopicExtents, max_messages: int | None) -> Checkpoint:
        """Advance all segments to the same time.

        Otherwise a quiet segment would move the watermark past the backlog of a busy one, or past children
        that are waiting for their parent.
        """
        end = start.advance(extents.segments, max_messages=max_messages)
        if all(end.positions.get(key, 0) >= extent.end_offset for key, extent in extents.segments.items()):
            return end
        aligned = _admin(self._options).align_checkpoint(self._options.topic, end).positions
        positions = {key: max(offset, start.positions.get(key, 0)) for key, offset in aligned.items()}
        # If the database clock was set back, a child can look older than its parent.
        return end if positions == start.positions else replace(end, positions=positions)

    def _hold(self, subscription: str, checkpoint: Checkpoint) -> None:
        self._hold_due_at = time.monotonic() + HOLD_INTERVAL_SECONDS
        with suppress(ReadOnly):  # A read-only server deletes no messages.
            _admin(self._options).hold_checkpoint(self._options.topic, subscription, checkpoint)

    def prepareForTriggerAvailableNow(self) -> None:
        """Make the query stop at the topic's current end offsets."""
        self._target = _fetch_extents(self._options)

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        """Return one slice per segment that has messages between the checkpoints."""
        before, after = parse_offset(start).positions, parse_offset(end)
        return [
            SegmentSlice(after.incarnation, segment_id, before.get(segment_id, 0), offset, after.timeline)
            for segment_id, offset in after.positions.items()
            if offset > before.get(segment_id, 0)
        ]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        assert isinstance(partition, SegmentSlice)
        return read_slice(self._options, partition)


def read_slice(options: SourceOptions, part: SegmentSlice) -> Iterator[pa.RecordBatch]:
    """Read a slice, as Arrow batches of a bounded size.

    After a crash Spark replays a planned slice without validating it again. Raises TopicChanged if the topic
    was recreated, DatabaseRolledBack if a restore lost the slice's messages, or DataLoss.
    """
    admin = _admin(options)
    offset = part.first
    planned = Checkpoint(part.incarnation, {part.segment_id: part.end}, timeline=part.timeline)
    while offset < part.end:
        try:
            page = admin.read_batches(
                options.topic,
                part.segment_id,
                incarnation=part.incarnation,
                offset=offset,
                max_bytes=options.max_bytes,
            )
        except Throttled as error:  # A rate limit slows the query down, however long the wait is.
            logger.warning("Waiting to read %s: %s", options.topic, error)
            time.sleep(min(error.retry_after_seconds, MAX_THROTTLED_SECONDS))
            continue
        except TopicDeleted:
            raise _changed(options) from None
        except SegmentNotFound:
            _verify(options, planned, timeline=None)
            _report_gap(options, part.segment_id, offset)
            return
        _verify(options, planned, timeline=page.timeline)
        if page.next_offset <= offset:
            raise RuntimeError(f"Segment {part.segment_id} returned no messages at offset {offset}.")
        if page.start_offset > offset:
            _report_gap(options, part.segment_id, offset)
        yield from _arrow_batches(part, page.batches)
        offset = page.next_offset


def _report_pruned(options: SourceOptions, checkpoint: Checkpoint, pruned: Set[int]) -> None:
    """Report the unread messages of the checkpoint's `pruned` segments and of their pruned descendants."""
    history: dict[int, SegmentNode] = {}
    for offset in count(step=HISTORY_PAGE_SIZE):  # The most recently pruned segments come first.
        page = _admin(options).list_pruned_segments(options.topic, limit=HISTORY_PAGE_SIZE, offset=offset)
        history |= {segment["segmentId"]: segment for segment in page}
        if not page or pruned <= history.keys():
            break
    earlier: list[HashRange] = []
    for segment_id, segment in sorted(history.items()):  # A later segment that overlaps is a descendant.
        hashes, position = HashRange(**segment["hashRange"]), checkpoint.positions.get(segment_id, 0)
        if segment_id in pruned or any(map(hashes.overlaps, earlier)):
            earlier.append(hashes)
            if position < (segment["endOffset"] or 0):
                _report_gap(options, segment_id, position)


def _report_gap(options: SourceOptions, segment_id: int, offset: int) -> None:
    gap = f"Unread messages from offset {offset} in segment {segment_id} of {options.topic} were deleted."
    if options.fail_on_data_loss:
        raise DataLoss(f"{gap} Set failOnDataLoss=false to skip them.")
    logger.warning("%s Skipping them.", gap)


def _admin(options: SourceOptions) -> Admin:
    return _shared_admin(options.url, options.token, options.retry_timeout_seconds)


@cache
def _shared_admin(url: str, token: Token, retry_timeout_seconds: int) -> Admin:
    """Return this process's client. Readers cannot own one because Spark pickles them."""
    return Admin(
        url, token, timeout_seconds=REQUEST_TIMEOUT_SECONDS, retry_timeout_seconds=retry_timeout_seconds
    )


def _fetch_extents(options: SourceOptions) -> TopicExtents:
    admin = _admin(options)
    positions = admin.get_positions(options.topic)
    segments = {
        int(segment_id): SegmentExtent(
            start_offset=segment["startOffset"],
            end_offset=segment["stableOffset"],
            terminated=segment["terminated"] and segment["stableOffset"] == segment["endOffset"],
            parent_ids=tuple(segment["parentIds"]),
        )
        for segment_id, segment in positions["segments"].items()
    }
    return TopicExtents(positions["incarnation"], segments, positions["timeline"])


def _start(options: SourceOptions, extents: TopicExtents) -> Checkpoint:
    match options.starting:
        case "earliest":
            return Checkpoint.earliest(extents.incarnation)
        case "latest":
            return Checkpoint.latest(extents.incarnation, extents.segments)
        case checkpoint:
            _require_same_history(options, checkpoint, extents)
            return checkpoint


def _require_same_history(options: SourceOptions, checkpoint: Checkpoint, extents: TopicExtents) -> None:
    if extents.incarnation != checkpoint.incarnation:
        raise _changed(options)
    _verify(options, checkpoint, timeline=extents.timeline)


def _verify(options: SourceOptions, checkpoint: Checkpoint, *, timeline: int | None) -> None:
    """Raise DatabaseRolledBack if the checkpoint's messages did not survive into `timeline`."""
    if checkpoint.timeline not in {0, timeline}:
        admin = _admin(options)
        admin.verify_checkpoint(options.topic, checkpoint)


def _changed(options: SourceOptions) -> TopicChanged:
    return TopicChanged(f"{options.topic} was deleted and recreated. Start from a new checkpoint.")


def _max_messages(limit: ReadLimit) -> int | None:
    if isinstance(limit, ReadMaxRows):
        return limit.max_rows
    if isinstance(limit, ReadAllAvailable):
        return None
    raise ValueError(f"The {FORMAT} format does not support the read limit {type(limit).__name__}.")


def _arrow_batches(part: SegmentSlice, batches: Iterable[tuple[int, bytes]]) -> Iterator[pa.RecordBatch]:
    """Decode in steps, because a page of compressed batches can hold more than an executor's memory."""
    rows: list[tuple[Any, ...]] = []
    size_bytes = 0
    for base_offset, data in batches:
        rows += _rows(part, base_offset, data)
        size_bytes += peek_uncompressed_bytes(data)
        if rows and (size_bytes >= STEP_BYTES or len(rows) >= STEP_ROWS):
            yield _to_arrow(rows)
            rows, size_bytes = [], 0
    if rows:
        yield _to_arrow(rows)


def _to_arrow(rows: Sequence[tuple[Any, ...]]) -> pa.RecordBatch:
    columns = zip(*rows, strict=True)
    arrays = [pa.array(column, field.type) for column, field in zip(columns, ARROW_SCHEMA, strict=True)]
    return pa.RecordBatch.from_arrays(arrays, schema=ARROW_SCHEMA)


def _rows(part: SegmentSlice, base_offset: int, data: bytes) -> Iterator[tuple[Any, ...]]:
    try:
        header, records = decode_header(data), decode_batch(data)
    except BatchInvalid as error:
        raise error.stored_at(part.segment_id, base_offset) from error
    published_at_us, version = _to_timestamp(header.published_at_ms), header.attributes.schema_version
    for offset, record in enumerate(records, start=base_offset):
        if part.first <= offset < part.end:
            yield (part.segment_id, offset, *_fields(record, published_at_us), version, record.is_encrypted)


def _to_timestamp(time_ms: int) -> int | None:
    """Return microseconds, or None for a time beyond Spark's range. It must not stop the query."""
    return time_ms * 1000 if abs(time_ms) <= _MAX_TIME_MS else None


def _fields(record: Record, published_at_us: int | None) -> tuple[Any, ...]:
    event_time_us = _to_timestamp(record.event_time_ms) if record.event_time_ms else None
    properties = list(record.properties.items())
    time_us = event_time_us or published_at_us
    return record.key, record.value, record.sequence, event_time_us, published_at_us, properties, time_us
