"""Write a DataFrame to a topic without duplicates, as a batch or a stream.

Each Spark task is a producer. Its name derives from the query and partition, and its sequence ids from the
epoch and row number. A retried task therefore sends the same ids, and the server deduplicates them.

This only works if a retry sees the same rows in the same order. `by_key` fixes the partitioning regardless
of cluster size, and is required for streams and for batches that set `producer`. A shuffle does not
preserve order, so each task sorts its rows in memory: by the `orderBy` columns, then by the rest.

Columns and options are listed in docs/how-to/spark-connector.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark import TaskContext
from pyspark.sql import DataFrame
from pyspark.sql import functions as sf
from pyspark.sql.datasource import (
    DataSourceArrowWriter,
    DataSourceStreamArrowWriter,
    WriterCommitMessage,
)
from pyspark.sql.types import StructType

from scalable.client import AsyncProducer
from scalable.domain.subscriptions.checkpoint import Checkpoint
from spark.connector.options import SinkOptions
from spark.connector.receipts import verify_receipts

DEFAULT_PARTS = 8
MAX_PARTS = 255
MAX_ROWS = 2**26
"""Row limit per partition and epoch."""
PART = "producer_part"
"""The column in which `by_key` records a row's partition and the partition count."""
COLUMNS: Mapping[str, frozenset[str]] = {
    "value": frozenset({"binary", "string"}),
    "key": frozenset({"string"}),
    "properties": frozenset({"map<string,string>"}),
    "event_time": frozenset({"timestamp"}),
    "deliver_at": frozenset({"timestamp"}),
    PART: frozenset({"struct<part:int,parts:int>"}),
}
ROWS_PER_CHUNK = 10_000
ROWS_PER_TIMEOUT_RESET = 100
"""Resetting the timeout costs as much as sending a row, so it is not done for every row."""
_PROPERTIES_TEXT = " properties"
_QUERY = "sql.streaming.queryId"
_EPOCH = "streaming.sql.batchId"


@dataclass
class WriteResult(WriterCommitMessage):
    """The number of messages that a task wrote, and a checkpoint of their batches."""

    messages: int
    receipt: Checkpoint | None = None


@dataclass(frozen=True, slots=True)
class EpochPartition:
    """One partition of one epoch. `parts` is the partition count, or 0 if `by_key` was not used."""

    epoch: int
    part: int
    parts: int

    @property
    def first_sequence(self) -> int:
        """The first row's sequence id. It encodes the epoch and the partition count."""
        return (self.epoch * (MAX_PARTS + 1) + self.parts) * MAX_ROWS

    def require_after(self, last_sequence: int) -> None:
        """Raise ValueError if the last stored message has a later epoch or another partition count."""
        epoch, parts = divmod(last_sequence // MAX_ROWS, MAX_PARTS + 1)
        if last_sequence < 0 or epoch < self.epoch or (epoch, parts) == (self.epoch, self.parts):
            return
        if epoch > self.epoch:
            raise ValueError(
                f"Cannot write epoch {self.epoch} after epoch {epoch}. Use the latest checkpoint."
            )
        raise ValueError(f"This write started with {parts} parts and cannot resume with {self.parts}.")


class _Writer:
    """Validates the write on the driver and carries the options to the executors."""

    def __init__(
        self, options: SinkOptions, schema: StructType, *, overwrite: bool, repeatable: bool
    ) -> None:
        _require_append(overwrite)
        _require_columns(schema, options.order)
        if repeatable and PART not in schema.names:
            raise ValueError(f"The column {PART} is missing. Call by_key() as the last step before writing.")
        self._options = options

    def _verify(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        results = [message for message in messages if isinstance(message, WriteResult)]
        verify_receipts(self._options, [result.receipt for result in results if result.receipt])


class TopicWriter(_Writer, DataSourceArrowWriter):
    """Batch writer."""

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriteResult:
        """Publish one partition from an executor and wait until it is stored durably."""
        return _produce(self._options, str(self._options.producer), 0, iterator)

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        self._verify(messages)


class TopicStreamWriter(_Writer, DataSourceStreamArrowWriter):
    """Streaming writer.

    Producer names include the query id because epochs restart at 0 with every new query or checkpoint.
    """

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriteResult:
        """Publish one partition of an epoch from an executor and wait until it is stored durably."""
        name = f"{self._options.producer or 'spark'}-{_property(_QUERY)}"
        return _produce(self._options, name, int(_property(_EPOCH)), iterator)

    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: N803
        self._verify(messages)


def by_key(frame: DataFrame, *, parts: int = DEFAULT_PARTS) -> DataFrame:
    """Partition rows by key so that a repeated write can be deduplicated.

    Call this as the last step before writing.

    Args:
        frame: Rows with `key` and `value` columns. Rows with a null key are partitioned by value.
        parts: The number of partitions, 1 to 255. It must not change when a write is repeated.

    Raises:
        ValueError: `parts` is out of range.
    """
    if not 1 <= parts <= MAX_PARTS:
        raise ValueError(f"Expected 1 to {MAX_PARTS} parts, got {parts}.")
    routing_key = sf.coalesce(sf.col("key"), sf.md5(sf.col("value").cast("binary")))
    part = sf.pmod(sf.hash(routing_key), sf.lit(parts))  # The formula that repartition() uses.
    marker = sf.struct(part.alias("part"), sf.lit(parts).alias("parts"))
    return frame.withColumn(PART, marker).repartition(parts, routing_key)


def _require_append(overwrite: bool) -> None:
    if overwrite:
        raise ValueError("A topic cannot be overwritten. Use append mode.")


def _require_columns(schema: StructType, order: Sequence[str]) -> None:
    fields = {field.name: field.dataType.simpleString() for field in schema.fields}
    for name in ("value", *order):
        if name not in fields:
            raise ValueError(
                f"The column {name} is missing. Available columns: {', '.join(fields) or 'none'}."
            )
    for name, kind in fields.items():
        if name in order and name not in COLUMNS:
            continue
        if kind not in COLUMNS.get(name, frozenset()):
            expected = " or ".join(sorted(COLUMNS.get(name, ()))) or f"one of {', '.join(COLUMNS)}"
            raise ValueError(f"The column {name} is {kind}, but must be {expected}.")


def _task() -> TaskContext:
    task = TaskContext.get()
    if task is None:
        raise RuntimeError("The topic writer must run inside a Spark task.")
    return task


def _property(name: str) -> str:
    value = _task().getLocalProperty(name)
    if value is None:
        raise RuntimeError(f"Spark did not set the task property {name}, which deduplication requires.")
    return value


def _produce(options: SinkOptions, name: str, epoch: int, batches: Iterator[pa.RecordBatch]) -> WriteResult:
    received = [batch for batch in batches if batch.num_rows]
    if not received:
        return WriteResult(0)
    table = pa.Table.from_batches(received)
    partition = _identify_partition(table, epoch, _task().partitionId())
    return asyncio.run(_send(options, f"{name}-{partition.part}", partition, table))


def _identify_partition(table: pa.Table, epoch: int, partition_id: int) -> EpochPartition:
    """Identify the task's partition. Raises ValueError if it is too large or was reshuffled."""
    if PART not in table.column_names:
        return EpochPartition(epoch, partition_id, 0)
    fields = table[PART].combine_chunks()
    part, parts = (pc.unique(fields.field(name)).to_pylist() for name in ("part", "parts"))
    if part != [partition_id] or len(parts) != 1:
        raise ValueError("Rows were repartitioned after by_key(). Call it as the last step before writing.")
    if table.num_rows > MAX_ROWS:
        raise ValueError(f"A partition has too many rows ({table.num_rows}). Increase parts in by_key().")
    return EpochPartition(epoch, partition_id, parts[0])


async def _send(options: SinkOptions, name: str, partition: EpochPartition, table: pa.Table) -> WriteResult:
    """Publish all rows and raise the first send error.

    The timeout applies separately to connecting, to each wait for buffer space and to the final flush.
    """
    failures: list[BaseException] = []
    now = asyncio.get_running_loop().time
    async with _open_producer(options, name) as producer, asyncio.timeout(options.timeout_seconds) as timeout:
        if partition.parts:
            partition.require_after(producer.last_sequence)
        for number, row in enumerate(_sorted_rows(table, options.order)):
            if number % ROWS_PER_TIMEOUT_RESET == 0:
                timeout.reschedule(now() + options.timeout_seconds)
            sequence = partition.first_sequence + number
            sent = await producer.submit(row.get("key"), row["value"], **_options(row), sequence=sequence)
            sent.add_done_callback(lambda done: _record_failure(done, failures))
            if failures:
                break
        timeout.reschedule(now() + options.timeout_seconds)
        await producer.flush()
    if failures:
        raise failures[0]
    return WriteResult(len(table), producer.checkpoint())


@asynccontextmanager
async def _open_producer(options: SinkOptions, name: str) -> AsyncIterator[AsyncProducer]:
    """Open a producer and add a descriptive message to timeouts."""
    producer = AsyncProducer(
        options.url,
        options.topic,
        options.token,
        name=name,
        compression=options.compression,
        deduplication_expiry=options.deduplication_expiry,
        send_timeout_seconds=None,
    )
    try:
        async with AsyncExitStack() as stack:
            await producer.start(options.timeout_seconds)
            stack.push_async_exit(producer)
            yield producer
    except TimeoutError:
        raise TimeoutError(f"{options.topic} accepted no message for {options.timeout_seconds} s.") from None


def _sorted_rows(table: pa.Table, order: Sequence[str]) -> Iterator[Mapping[str, Any]]:
    """Yield the rows in a deterministic order."""
    names = sorted(set(table.column_names) - {PART, *order})
    keys = [*order, *names]
    if "properties" in keys:  # Arrow cannot sort maps.
        texts = [None if pairs is None else str(sorted(pairs)) for pairs in table["properties"].to_pylist()]
        table = table.append_column(_PROPERTIES_TEXT, pa.array(texts, pa.string()))
        keys[keys.index("properties")] = _PROPERTIES_TEXT
    ordered = table.take(pc.sort_indices(table, [(key, "ascending") for key in keys]))
    for batch in ordered.to_batches(max_chunksize=ROWS_PER_CHUNK):
        yield from batch.to_pylist()


def _record_failure(done: asyncio.Future[Any], failures: list[BaseException]) -> None:
    error = None if done.cancelled() else done.exception()
    if error is not None:
        failures.append(error)


def _options(row: Mapping[str, Any]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if row.get("properties") is not None:
        fields["properties"] = dict(row["properties"])
    if row.get("event_time") is not None:
        fields["event_time_ms"] = round(_aware(row["event_time"]).timestamp() * 1000)
    if row.get("deliver_at") is not None:
        fields["deliver_at"] = _aware(row["deliver_at"])
    return fields


def _aware(time: datetime) -> datetime:
    return time if time.tzinfo else time.replace(tzinfo=UTC)
