"""Divide offset ranges among Spark's tasks, and read them as Arrow batches."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from math import ceil
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import InputPartition

from scalable.domain.errors import BatchInvalid, SegmentNotFound, Throttled, TopicDeleted
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.spark.options import SourceOptions
from scalable.spark.topics import SourceTopic, get_admin
from scalable.wire.records.batch import Record, decode_batch, decode_header
from scalable.wire.records.header import peek_uncompressed_bytes

MAX_THROTTLED_SECONDS = 5.0
STEP_BYTES = 16 * 1024 * 1024
STEP_ROWS = 100_000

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


@dataclass
class SegmentSlice(InputPartition):
    """The offset range [first, end) of one segment, read by one Spark task.

    A recreated topic reuses segment ids, and a restored database reuses offsets. The incarnation and the
    timeline detect this.
    """

    topic: TopicName
    incarnation: int
    segment_id: int
    first: int
    end: int
    timeline: int = 0

    @property
    def size(self) -> int:
        return self.end - self.first


def slices_between(topic: TopicName, start: Checkpoint, end: Checkpoint) -> list[SegmentSlice]:
    """Return one slice per segment that has messages between the checkpoints, parents first."""
    slices = (
        SegmentSlice(topic, end.incarnation, key, start.positions.get(key, 0), offset, end.timeline)
        for key, offset in sorted(end.positions.items())
    )
    return [part for part in slices if part.size > 0]


def divide(options: SourceOptions, slices: Sequence[SegmentSlice]) -> list[SegmentSlice]:
    """Cut the large slices to satisfy `minPartitions` and `maxRecordsPerPartition`. The order is kept."""
    total = sum(part.size for part in slices)
    wanted = options.min_partitions if options.min_partitions > len(slices) else 1
    pieces: list[SegmentSlice] = []
    for part in slices:
        count = max(ceil(part.size * wanted / total), ceil(part.size / options.max_partition_messages))
        count = min(count, part.size)
        edges = (part.first + part.size * index // count for index in range(count + 1))
        pieces += (replace(part, first=first, end=end) for first, end in pairwise(edges))
    return pieces


def read_slice(options: SourceOptions, part: SegmentSlice) -> Iterator[pa.RecordBatch]:
    """Read a slice, as Arrow batches of a bounded size.

    After a crash Spark replays a planned slice without validating it again. Raises TopicChanged if the topic
    was recreated, DatabaseRolledBack if a restore lost the slice's messages, or DataLoss.
    """
    topic, offset = SourceTopic(options, part.topic), part.first
    spelling = options.topics.get(part.topic, part.topic.path)
    planned = Checkpoint(part.incarnation, {part.segment_id: part.end}, timeline=part.timeline)
    while offset < part.end:
        try:
            page = get_admin(options).read_batches(
                part.topic,
                part.segment_id,
                incarnation=part.incarnation,
                offset=offset,
                max_bytes=options.max_bytes,
            )
        except Throttled as error:  # A rate limit slows the query down, however long the wait is.
            logger.warning("Waiting to read %s: %s", part.topic, error)
            time.sleep(min(error.retry_after_seconds, MAX_THROTTLED_SECONDS))
            continue
        except TopicDeleted:
            raise topic.changed() from None
        except SegmentNotFound:
            topic.verify(planned, timeline=None)
            topic.report_gap(part.segment_id, offset)
            return
        topic.verify(planned, timeline=page.timeline)
        if page.next_offset <= offset:
            raise RuntimeError(f"Segment {part.segment_id} returned no messages at offset {offset}.")
        if page.start_offset > offset:
            topic.report_gap(part.segment_id, offset)
        for rows in _arrow_batches(part, page.batches):
            yield rows.append_column("topic", pa.repeat(spelling, len(rows))) if options.is_list else rows
        offset = page.next_offset


def _arrow_batches(part: SegmentSlice, batches: Iterable[tuple[int, bytes]]) -> Iterator[pa.RecordBatch]:
    """Decode in steps, because a page of compressed batches can hold more than an executor's memory."""
    rows: list[tuple[Any, ...]] = []
    size_bytes = 0
    for base_offset, data in batches:
        if base_offset >= part.end:  # The rest of the page belongs to another slice.
            break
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
