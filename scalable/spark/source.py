"""The `scalable-topic` PySpark data source and its batch and streaming readers.

The streaming offset is a `Checkpoint`, or one per topic, so a query resumes from Spark's checkpoint
directory. Its subscription only holds back retention.

Spark does not store the initial offset, and asks for it again to replay the first micro-batch. That could
then have other rows, so the first offset also records its start, as `initial`.
"""

# ruff: noqa: N802 - PySpark names the methods

import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, ClassVar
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

from scalable.client.reading.planner import Checkpoints, Extents, find_oldest_ms, plan_step
from scalable.client.reading.slices import (
    SegmentSlice,
    divide,
    group_by_lineage,
    plan_range,
    read_slice,
    slices_between,
)
from scalable.client.reading.topics import ExtentsPoller, SourceTopic, TopicExtents
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.spark.claims import claim_subscription
from scalable.spark.holds import QueryHold
from scalable.spark.options import FORMAT, SourceOptions, parse_offset, sink_options, source_options
from scalable.spark.rows import SCHEMA, to_rows
from scalable.spark.sink import TopicStreamWriter, TopicWriter

MIN_IDLE_SECONDS = 0.01
MAX_IDLE_SECONDS = 0.25


@dataclass
class Task(InputPartition):
    """The slices that one Spark task reads, in order."""

    slices: Sequence[SegmentSlice]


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
        # Complete mode asks to overwrite. As in Kafka's sink, it appends the whole result each time.
        return TopicStreamWriter(options, schema, overwrite=False, repeatable=True)


class TopicReader(DataSourceReader):
    """Reads the messages between two positions as a batch."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options

    def partitions(self) -> Sequence[InputPartition]:
        """Return the slices of each topic, parents first.

        Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        options = self._options
        slices = []
        for name in options.topics:
            slices += plan_range(SourceTopic(options, name), options.starting[name], options.ending[name])

        return _divide(options, slices) or [Task([])]  # Spark would add a default partition to an empty list.

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return _read(self._options, partition)


class TopicStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads topics as a stream. `read` runs on the executors and all other methods on the driver host."""

    claims_subscription: ClassVar[bool] = True

    def __init__(self, options: SourceOptions) -> None:
        if any(ending != "latest" for ending in options.ending.values()):
            raise ValueError("A stream has no end. Remove the ending option, or read a batch.")

        self._options = options
        self._topics = {name: SourceTopic(options, name) for name in options.topics}
        self._pollers = {name: ExtentsPoller() for name in options.topics}

        self._target: Extents | None = None
        """Where an `availableNow` run stops, or None for any other trigger."""
        self._extents: Extents = {}
        """The result of the last poll."""
        self._polled_at = self._idle_seconds = 0.0

        self._initial: dict[str, Any] | None = None
        """The offset that `initialOffset` has returned, if Spark has asked this reader for it."""
        self._is_new_query = False

        self._generated_name = f"spark-{uuid4().hex[:12]}"
        """The subscription's name, unless an option or the previous offset has one."""
        self._hold: QueryHold | None = None
        self._claim: ExitStack | None = None

    def initialOffset(self) -> dict[str, Any]:
        """Resolve the starting option for a new query.

        Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        extents_by_topic = self._fetch_extents({})
        starts = {name: self._start(name, extents) for name, extents in extents_by_topic.items()}
        self._initial = self._to_offset(starts)
        return self._initial

    def _start(self, name: TopicName, extents: TopicExtents) -> Checkpoint:
        starting = self._options.starting[name]
        if isinstance(starting, int) and starting > time.time() * 1000:
            raise ValueError("A stream cannot start in the future. Set an earlier startingTimestamp.")
        return self._topics[name].find_start(starting, extents)

    def getDefaultReadLimit(self) -> ReadLimit:
        limit = self._options.max_messages
        return ReadAllAvailable() if limit is None else ReadMaxRows(limit)

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:
        """Return the offset at which the next micro-batch ends, and retain the messages from `start`.

        Spark calls this after committing the micro-batch that ended at `start`. It calls `commit` only when
        another micro-batch follows, which would leave a backlog on an idle topic.
        """
        self._back_off()
        starts = {
            name: checkpoint
            for name, checkpoint in self._to_checkpoints(start).items()
            if name in self._topics
        }
        extents = self._target or self._fetch_extents(starts)

        # A topic that was added to `subscribe` needs a start in Spark's log, so this micro-batch is empty.
        added_starts = {name: self._start(name, extents[name]) for name in extents if name not in starts}
        ends = starts if added_starts else self._plan(starts, extents, _max_messages(limit))
        has_advanced = ends != starts
        if has_advanced:
            self._idle_seconds = 0.0

        offset = self._to_offset({**ends, **added_starts})
        if start == self._initial and has_advanced:
            offset["initial"] = start
            self._is_new_query = True
        elif "initial" in start and not has_advanced:  # Any change would start a micro-batch.
            offset["initial"] = start["initial"]
        if not self._options.hold_retention:
            return offset

        subscription = self._options.subscription or start.get("subscription", self._generated_name)
        is_pruned = any(starts[name].positions.keys() - extents[name].segments.keys() for name in starts)
        is_finished = self._target is not None and not has_advanced and not added_starts
        all_starts = {**starts, **added_starts}
        hold = self._open_hold(subscription, all_starts)
        hold.on_trigger(all_starts, is_urgent=is_pruned, is_finished=is_finished)
        return {**offset, "subscription": subscription}

    def _back_off(self) -> None:
        """Wait longer after each poll that found nothing. By default, Spark asks again after 10 ms."""
        time.sleep(max(0.0, self._polled_at + self._idle_seconds - time.monotonic()))
        self._polled_at = time.monotonic()
        self._idle_seconds = min(MAX_IDLE_SECONDS, max(MIN_IDLE_SECONDS, 2 * self._idle_seconds))

    def _plan(self, starts: Checkpoints, extents: Extents, limit: int | None) -> Checkpoints:
        if self._options.is_total_limit:
            return plan_step(self._options, starts, extents, max_messages=limit)
        return plan_step(self._options, starts, extents, max_segment_messages=limit)

    def _open_hold(self, subscription: str, checkpoints: Checkpoints) -> QueryHold:
        """Return the query's hold, and create it on first use. Raises ValueError if another query has it."""
        if self._hold is not None:
            return self._hold

        if self.claims_subscription and self._claim is None:
            self._claim = claim_subscription(self._options, subscription)
            weakref.finalize(self, self._claim.close)

        # The messages that have waited for a scheduled run do not make that run slow.
        waited_ms = 0
        target = self._target or {}
        scheduled_starts = {name: checkpoint for name, checkpoint in checkpoints.items() if name in target}
        if scheduled_starts:
            oldest_ms, now_ms = find_oldest_ms(self._options, scheduled_starts)
            waited_ms = now_ms - oldest_ms

        self._hold = QueryHold(self._options, subscription, checkpoints, min_interval_ms=waited_ms)
        weakref.finalize(self, self._hold.close)
        return self._hold

    def stop(self) -> None:
        if self._hold is not None:
            self._hold.close()
        if self._claim is not None:
            self._claim.close()

    def prepareForTriggerAvailableNow(self) -> None:
        """Make the query stop at the topics' current end offsets."""
        self._target = self._fetch_extents({})

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        """Return the tasks between the offsets, whichever topics the options name by now.

        As in Kafka's connector, one task reads all of a key's messages, unless an option asks for more tasks.
        """
        options = self._options
        is_first = "initial" in end and "initial" not in start
        starts = self._to_checkpoints(end["initial"] if is_first else start)

        if options.hold_retention and "subscription" in end:  # A restart replays before its first trigger.
            self._open_hold(options.subscription or end["subscription"], starts)

        groups: list[list[SegmentSlice]] = []
        for name, checkpoint in self._to_checkpoints(end).items():
            slices = slices_between(name, starts.get(name, checkpoint), checkpoint)
            if not slices:
                continue
            if is_first and self._is_new_query and options.starting[name] == "earliest":
                slices = [replace(part, from_earliest=True) for part in slices]
            extents = self._extents.get(name) or SourceTopic(options, name).fetch_extents()
            groups += group_by_lineage(slices, extents)

        group_sizes = [sum(part.size for part in group) for group in groups]
        has_oversized_group = max(group_sizes, default=0) > options.max_partition_messages
        if has_oversized_group or len(groups) < options.min_partitions:
            return _divide(options, list(chain.from_iterable(groups)))
        return [Task(group) for group in groups]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return _read(self._options, partition)

    def _fetch_extents(self, reached: Checkpoints) -> Extents:
        self._extents = {
            name: self._pollers[name].poll(topic, reached.get(name)) for name, topic in self._topics.items()
        }
        return self._extents

    def _to_offset(self, checkpoints: Checkpoints) -> dict[str, Any]:
        if not self._options.is_list:
            return checkpoints[self._options.first_topic].to_json()
        return {"topics": {name.path: checkpoints[name].to_json() for name in sorted(checkpoints)}}

    def _to_checkpoints(self, offset: Mapping[str, Any]) -> Checkpoints:
        if ("topics" in offset) != self._options.is_list:
            original_option = "topic" if self._options.is_list else "subscribe"
            raise ValueError(
                f"This query started with the option {original_option}. Keep it, or use a new checkpoint."
            )

        if not self._options.is_list:
            return {self._options.first_topic: parse_offset(offset)}
        return {
            TopicName.resolve(name): parse_offset(position) for name, position in offset["topics"].items()
        }


def _max_messages(limit: ReadLimit) -> int | None:
    if isinstance(limit, ReadMaxRows):
        return limit.max_rows
    if isinstance(limit, ReadAllAvailable):
        return None
    raise ValueError(f"The {FORMAT} format does not support the read limit {type(limit).__name__}.")


def _divide(options: SourceOptions, slices: Sequence[SegmentSlice]) -> list[Task]:
    pieces = divide(slices, min_count=options.min_partitions, max_messages=options.max_partition_messages)
    return [Task([piece]) for piece in pieces]


def _read(options: SourceOptions, task: InputPartition) -> Iterator[pa.RecordBatch]:
    assert isinstance(task, Task)
    for part in task.slices:
        spelling = options.topics.get(part.topic, part.topic.path)
        for rows in to_rows(part, read_slice(options, part)):
            if options.is_list:
                rows = rows.append_column("topic", pa.repeat(spelling, len(rows)))
            yield rows
