"""The `scalable-topic` PySpark data source and its batch and streaming readers.

The streaming offset is a `Checkpoint`, or one per topic, so a query resumes from Spark's checkpoint
directory. Its subscription only holds back retention.
"""

# ruff: noqa: N802 - PySpark names the methods

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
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

from scalable.domain.errors import ReadOnly
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.spark.options import FORMAT, SourceOptions, parse_offset, sink_options, source_options
from scalable.spark.sink import TopicStreamWriter, TopicWriter
from scalable.spark.slices import SCHEMA, SegmentSlice, divide, read_slice, slices_between
from scalable.spark.topics import SourceTopic, TopicExtents, get_admin

HOLD_INTERVAL_SECONDS = 5.0
"""How often a streaming query moves its subscription. This also keeps the subscription from expiring."""

Checkpoints = Mapping[TopicName, Checkpoint]
Extents = Mapping[TopicName, TopicExtents]


class ScalableTopicSource(DataSource):
    """Reads and writes topics. Register it with `spark.dataSource.register(ScalableTopicSource)`."""

    @classmethod
    def name(cls) -> str:
        return FORMAT

    def schema(self) -> str:
        # With `topic` the columns must stay as they are, because the state of existing queries has them.
        return f"{SCHEMA}, topic string" if "subscribe" in self.options else SCHEMA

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
    """Reads the messages between two positions as a batch."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options

    def partitions(self) -> Sequence[InputPartition]:
        """Return the slices of each topic, parents first.

        Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        slices: list[SegmentSlice] = []
        for name in self._options.topics:
            topic = SourceTopic(self._options, name)
            extents = topic.fetch_extents()
            slices += slices_between(name, topic.find_start(extents), topic.find_end(extents))
        # Spark would add a default partition to an empty list.
        return divide(self._options, slices) or [SegmentSlice(self._options.first_topic, 0, 0, 0, 0)]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        assert isinstance(partition, SegmentSlice)
        return read_slice(self._options, partition)


class TopicStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads topics as a stream. `read` runs on the executors and all other methods on the driver host."""

    def __init__(self, options: SourceOptions) -> None:
        if any(ending != "latest" for ending in options.ending.values()):
            raise ValueError("A stream has no end. Remove the ending option, or read a batch.")
        self._options = options
        self._topics = {name: SourceTopic(options, name) for name in options.topics}
        self._target: Extents | None = None
        self._generated_name = f"spark-{uuid4().hex[:12]}"
        self._hold_due_at = 0.0

    def initialOffset(self) -> dict[str, Any]:
        """Resolve the starting option for a new query.

        Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        extents = self._fetch_extents()
        return self._to_offset({name: self._start(name, each) for name, each in extents.items()})

    def _start(self, name: TopicName, extents: TopicExtents) -> Checkpoint:
        starting = self._options.starting[name]
        if isinstance(starting, int) and starting > time.time() * 1000:
            raise ValueError("A stream cannot start in the future. Set an earlier startingTimestamp.")
        return self._topics[name].find_start(extents)

    def getDefaultReadLimit(self) -> ReadLimit:
        """Limit the messages per trigger, so that a backlog is read in bounded steps."""
        return ReadMaxRows(self._options.max_messages)

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:
        """Return the offset at which the next micro-batch ends, and retain the messages from `start`.

        Spark calls this after committing the micro-batch that ended at `start`. It calls `commit` only when
        another micro-batch follows, which would leave a backlog on an idle topic.
        """
        extents = self._target or self._fetch_extents()
        starts = {name: each for name, each in self._to_checkpoints(start).items() if name in extents}
        for name, checkpoint in starts.items():
            self._topics[name].require_same_history(checkpoint, extents[name])
            self._topics[name].report_pruned(checkpoint, extents[name])  # The executors report other gaps.
        # A topic that was added to `subscribe` needs a start in Spark's log, so this micro-batch is empty.
        added = {name: self._start(name, each) for name, each in extents.items() if name not in starts}
        ends = starts if added else self._plan(starts, extents, limit)
        offset = self._to_offset({**ends, **added})
        if not self._options.hold_retention:
            return offset
        subscription = self._options.subscription or start.get("subscription", self._generated_name)
        is_pruned = any(starts[name].positions.keys() - extents[name].segments.keys() for name in starts)
        is_finished = self._target is not None and ends == starts
        if is_pruned or is_finished or time.monotonic() >= self._hold_due_at:
            self._hold(subscription, {**starts, **added})
        return {**offset, "subscription": subscription}

    def _plan(self, starts: Checkpoints, extents: Extents, limit: ReadLimit) -> Checkpoints:
        """Advance all segments to the same time.

        Otherwise a quiet segment would move the watermark past the backlog of a busy one, or past children
        that are waiting for their parent.
        """
        max_messages = _max_messages(limit)
        if max_messages is not None and self._options.is_total_limit:
            max_messages = _fair_share(max_messages, _backlogs(starts, extents))
        ends = {
            name: replace(
                start.advance(extents[name].segments, max_messages=max_messages),
                timeline=extents[name].timeline,
            )
            for name, start in starts.items()
        }
        if not (behind := [name for name, end in ends.items() if _is_behind(end, extents[name])]):
            return ends
        aligned = {
            name: replace(ends[name], positions=_not_before(starts[name], end))
            for name, end in self._align(ends, behind).items()
        }
        # If the database clock was set back, a child can look older than its parent.
        return ends if aligned == starts else aligned

    def _align(self, ends: Checkpoints, behind: Sequence[TopicName]) -> Checkpoints:
        """Move the ends back to the millisecond in which the oldest message after them was stored."""
        admin = get_admin(self._options)
        if len(ends) == 1:  # This takes one request instead of two.
            return {name: admin.align_checkpoint(name, end) for name, end in ends.items()}
        times = (admin.find_oldest_unread(name, ends[name])["storedAtMs"] for name in behind)
        if (oldest_ms := min(filter(None, times), default=None)) is None:
            return ends
        return {name: self._topics[name].cut(end, oldest_ms + 1) for name, end in ends.items()}

    def _hold(self, subscription: str, checkpoints: Checkpoints) -> None:
        self._hold_due_at = time.monotonic() + HOLD_INTERVAL_SECONDS
        for name, checkpoint in checkpoints.items():
            with suppress(ReadOnly):  # A read-only server deletes no messages.
                get_admin(self._options).hold_checkpoint(name, subscription, checkpoint)

    def prepareForTriggerAvailableNow(self) -> None:
        """Make the query stop at the topics' current end offsets."""
        self._target = self._fetch_extents()

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        """Return the slices between the offsets, whichever topics the options name by now."""
        starts, slices = self._to_checkpoints(start), []
        for name, checkpoint in self._to_checkpoints(end).items():
            slices += slices_between(name, starts.get(name, checkpoint), checkpoint)
        return divide(self._options, slices)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        assert isinstance(partition, SegmentSlice)
        return read_slice(self._options, partition)

    def _fetch_extents(self) -> Extents:
        return {name: topic.fetch_extents() for name, topic in self._topics.items()}

    def _to_offset(self, checkpoints: Checkpoints) -> dict[str, Any]:
        if not self._options.is_list:
            return checkpoints[self._options.first_topic].to_json()
        return {"topics": {name.path: checkpoints[name].to_json() for name in sorted(checkpoints)}}

    def _to_checkpoints(self, offset: Mapping[str, Any]) -> Checkpoints:
        if ("topics" in offset) != self._options.is_list:
            used = "topic" if self._options.is_list else "subscribe"
            raise ValueError(f"This query started with the option {used}. Keep it, or use a new checkpoint.")
        if not self._options.is_list:
            return {self._options.first_topic: parse_offset(offset)}
        return {TopicName.resolve(name): parse_offset(each) for name, each in offset["topics"].items()}


def _max_messages(limit: ReadLimit) -> int | None:
    if isinstance(limit, ReadMaxRows):
        return limit.max_rows
    if isinstance(limit, ReadAllAvailable):
        return None
    raise ValueError(f"The {FORMAT} format does not support the read limit {type(limit).__name__}.")


def _backlogs(starts: Checkpoints, extents: Extents) -> Iterator[int]:
    """Count the messages that each readable segment has after its start."""
    for name, start in starts.items():
        for key in start.readable(extents[name].segments):
            extent = extents[name].segments[key]
            yield max(0, extent.end_offset - max(start.positions.get(key, 0), extent.start_offset))


def _fair_share(total: int, backlogs: Iterable[int]) -> int | None:
    """Return the highest limit per segment that reads at most `total` messages, but at least 1."""
    waiting = sorted(backlogs, reverse=True)
    while waiting and waiting[-1] <= total // len(waiting):
        total -= waiting.pop()
    return max(1, total // len(waiting)) if waiting else None


def _is_behind(end: Checkpoint, extents: TopicExtents) -> bool:
    return any(end.positions.get(key, 0) < extent.end_offset for key, extent in extents.segments.items())


def _not_before(start: Checkpoint, end: Checkpoint) -> dict[int, int]:
    return {key: max(offset, start.positions.get(key, 0)) for key, offset in end.positions.items()}
