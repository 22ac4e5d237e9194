"""Write a DataFrame to a topic without duplicates, as a batch or a stream.

Each Spark task is a producer. Its name derives from the query and partition, and its sequence ids from the
epoch and row number. A retried task therefore sends the same ids, and the server deduplicates them.

This only works if a retry sees the same rows in the same order. `by_key` fixes the partitioning regardless
of cluster size, and is required for streams and for batches that set `producer`. A shuffle does not
preserve order, so each task sorts its rows: by the `orderBy` columns, then by the rest.

A repeated write could be given other rows. Its sequence ids therefore start at a digest of the rows, so that
the last stored id tells whether they are the same. If not, a batch fails. A stream must get past the epoch,
so it stores all of the new rows. So does a batch that writes a stream's epoch from `foreachBatch`.

An abort does not free sequence ids. A transactional write therefore derives them from the attempt number
instead of the epoch.

Columns and options are listed in docs/how-to/spark-connector.md.
"""

from __future__ import annotations

import asyncio
import logging
import warnings
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from itertools import chain, repeat
from typing import Any
from uuid import uuid4

import mmh3
import msgspec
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

from scalable.client import Admin, AsyncProducer, AsyncTransactionClient, OutgoingMessage
from scalable.client.names import resolve_topic
from scalable.client.schemas import copy_schema
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.spark import transactions
from scalable.spark.options import SinkOptions
from scalable.spark.sorting import sorted_tables
from scalable.spark.transactions import Attempt, MicroBatch, verify_receipts

logger = logging.getLogger(__name__)

DEFAULT_PARTS = 8
MAX_PARTS = 255
MAX_ROWS = 2**26
"""Row limit per partition and epoch."""
EPOCH_SEQUENCES = 2**34
SOURCE_ORDER = ("segment_id", "offset")
PART = "producer_part"
"""The column in which `by_key` records a row's partition and the partition count."""
COLUMNS: Mapping[str, frozenset[str]] = {
    "value": frozenset({"binary", "string"}),
    "key": frozenset({"string"}),
    "properties": frozenset({"map<string,string>"}),
    "event_time": frozenset({"timestamp"}),
    "deliver_at": frozenset({"timestamp"}),
    "schema_version": frozenset({"bigint", "int"}),
    "schema_topic": frozenset({"string"}),
    "topic": frozenset({"string"}),  # As in Kafka's sink, the option overrides it.
    PART: frozenset({"struct<part:int,parts:int>"}),
}
ROWS_PER_CHUNK = 1_000
_PROPERTIES_TEXT = " properties"
_NO_SCHEMA_TOPIC = (
    "Each topic numbers its own schemas. Name the topic that schema_version refers to in the column"
    " schema_topic. To use the target's latest schema, drop schema_version."
)
_TIMES_IN_PARTS = (
    "Rows with an event_time are written in several parts, which are not stored in time order. A job that"
    " reads the topic with a watermark can drop them as late. To keep time order, call by_key(frame, parts=1)"
    " and set the option orderBy to event_time."
)
_QUERY = "sql.streaming.queryId"
_EPOCH = "streaming.sql.batchId"
_EXECUTION = "spark.sql.execution.root.id"


@dataclass
class WriteResult(WriterCommitMessage):
    """The number of messages that a task wrote, a checkpoint of their batches, and their transaction."""

    messages: int
    receipt: Checkpoint | None = None
    transaction_id: str | None = None
    attempt_number: int | None = None
    """The attempt that sent the rows. If the task skipped them, it is an earlier one, or 0 if none did."""
    micro_batch: MicroBatch | None = None
    """Set if a transactional batch writes a stream's epoch."""


@dataclass(slots=True)
class Fingerprint:
    """Identifies the rows of a partition, in whatever order they arrive."""

    producer: str
    digest: int
    rows: int = 0

    def add(self, table: pa.Table) -> None:
        columns = (
            each.cast(pa.int64()) if pa.types.is_timestamp(each.type) else each for each in table.columns
        )
        rows = zip(*(each.to_pylist() for each in columns), strict=True)
        self.digest += sum(map(mmh3.hash128, map(msgspec.msgpack.encode, rows)))
        self.rows += table.num_rows

    def sequences(self, number: int, size: int) -> range:
        """Place the rows among the `size` sequence ids that the epoch or attempt with this number has."""
        first = number * size + self.digest % (size - self.rows + 1)
        return range(first, first + self.rows)


class OtherRows(ValueError):
    """A producer's epoch was started with other rows. None of the new ones has been sent."""

    def __init__(self, fingerprint: Fingerprint) -> None:
        super().__init__(transactions.OTHER_ROWS.format(fingerprint.producer))
        self.digest = fingerprint.digest


class _SchemaVersions:
    """The target's numbers for the schemas of a task's rows."""

    def __init__(self, options: SinkOptions) -> None:
        self._options = options
        self._known: dict[tuple[str | None, int], int] = {}

    def renumber(self, table: pa.Table) -> pa.Table:
        topics, versions = table["schema_topic"], table["schema_version"]
        renumbered = versions
        for pair in table.group_by(["schema_topic", "schema_version"]).aggregate([]).to_pylist():
            topic, version = key = pair["schema_topic"], pair["schema_version"]
            if version is None:
                continue
            if key not in self._known:
                self._known[key] = self._copy(topic, version)

            matches = pc.and_(pc.equal(topics, topic), pc.equal(versions, version))
            renumbered = pc.if_else(matches, pa.scalar(self._known[key], versions.type), renumbered)
        return table.set_column(table.column_names.index("schema_version"), "schema_version", renumbered)

    def _copy(self, topic: str | None, version: int) -> int:
        if topic is None:
            raise ValueError(_NO_SCHEMA_TOPIC)

        options = self._options
        # An executor need not have the driver's SCALABLE_NAMESPACE.
        source = resolve_topic(topic if "/" in topic else f"{options.namespace}/{topic}")
        with Admin(options.url, options.token, retry_timeout_seconds=options.timeout_seconds) as admin:
            return copy_schema(admin, source, version, options.topic)


class _Writer:
    """Validates the write on the driver and carries the options to the executors."""

    def __init__(
        self, options: SinkOptions, schema: StructType, *, overwrite: bool, repeatable: bool
    ) -> None:
        _require_append(overwrite)
        _require_columns(schema, options.order)
        options = replace(options, order=options.order or _default_order(schema.names))

        if repeatable and PART not in schema.names:
            raise ValueError(f"The column {PART} is missing. Call by_key() as the last step before writing.")
        if "key" in schema.names and options.order != ("key",) and PART not in schema.names:
            raise ValueError(
                "A key's rows can be in several tasks, which write at the same time. Call by_key() as the"
                " last step before writing. If any order will do, set orderBy to key."
            )

        self._options, self._repeatable = options, repeatable
        self._attempt_key = uuid4().hex
        is_single = options.transactional and not repeatable
        self._single_attempt = transactions.begin_single_attempt(options) if is_single else None

    def _write(
        self, name: str, epoch: int, batches: Iterator[pa.RecordBatch], *, compare: bool
    ) -> WriteResult:
        options = self._options
        tables = (pa.Table.from_batches([batch]) for batch in batches if batch.num_rows)
        if (first := next(tables, None)) is None:
            return WriteResult(0)

        parts = first[PART][0]["parts"].as_py() if PART in first.column_names else 0
        part = _task().partitionId()
        keys = _sort_keys(first.column_names, options.order)
        fingerprint = Fingerprint(name, digest=mmh3.hash128(f"{parts} {keys}")) if compare else None
        versions = _SchemaVersions(options)

        def inspect(table: pa.Table) -> pa.Table:
            if fingerprint:
                fingerprint.add(table.select(keys))
            return versions.renumber(table) if "schema_version" in table.column_names else table

        with sorted_tables(map(inspect, _prepare(chain([first], tables), part, parts)), keys) as rows:
            if not options.transactional:
                return self._publish(f"{name}-{part}", epoch, rows, fingerprint)
            attempt = self._single_attempt or transactions.join_attempt(
                options, name, epoch, self._attempt_key
            )
            producer = f"{name}-t{part}"  # The two modes number their rows differently.
            if attempt is not None:
                return asyncio.run(_send(options, producer, epoch, rows, fingerprint, attempt))
            if fingerprint:  # The driver checks that this is a replay.
                last = asyncio.run(_read_last_sequence(options, producer))
                is_same = last >= 0 and last == fingerprint.sequences(last // MAX_ROWS, MAX_ROWS)[-1]
                return WriteResult(0, attempt_number=last // MAX_ROWS if is_same else 0)
            return WriteResult(0)

    def _publish(
        self, producer: str, epoch: int, rows: Iterator[pa.Table], fingerprint: Fingerprint | None
    ) -> WriteResult:
        try:
            return asyncio.run(_send(self._options, producer, epoch, rows, fingerprint))
        except OtherRows as error:
            if not _is_micro_batch(epoch):
                raise
            logger.warning("Epoch %d of %s now has other rows, so some may be stored twice.", epoch, producer)
            return asyncio.run(_send(self._options, f"{producer}-{error.digest:x}", epoch, rows, fingerprint))

    def _commit(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        results = [message for message in messages if isinstance(message, WriteResult)]
        verify_receipts(self._options, [result.receipt for result in results if result.receipt])
        transactions.commit(self._options, self._transaction_ids(messages))

    def _transaction_ids(self, messages: Sequence[WriterCommitMessage | None]) -> set[str]:
        sources = (
            each for each in (*messages, self._single_attempt) if isinstance(each, WriteResult | Attempt)
        )
        return {each.transaction_id for each in sources if each.transaction_id}


class TopicWriter(_Writer, DataSourceArrowWriter):
    """Batch writer."""

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriteResult:
        """Publish one partition from an executor and wait until it is stored durably."""
        options = self._options
        result = self._write(str(options.producer), options.epoch, iterator, compare=self._repeatable)

        if options.transactional and self._repeatable and _is_micro_batch(options.epoch):
            result.micro_batch = MicroBatch(_property(_QUERY), _property(_EXECUTION))
        return result

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        options, results = self._options, [each for each in messages if isinstance(each, WriteResult)]
        micro_batch = results[0].micro_batch if results else None
        attempts = {each.attempt_number for each in results if each.attempt_number is not None}
        if self._repeatable and attempts:
            if self._transaction_ids(messages):
                transactions.record_attempt(options, micro_batch, min(attempts))
            else:
                transactions.require_replay(options, micro_batch, attempts)

        if micro_batch:
            transactions.record_execution(options, micro_batch)
        self._commit(messages)

    def abort(self, messages: list[WriterCommitMessage | None]) -> None:
        if self._options.transactional:
            name = self._options.producer if self._repeatable else None
            transactions.abort(self._options, self._transaction_ids(messages), name, self._options.epoch)


class TopicStreamWriter(_Writer, DataSourceStreamArrowWriter):
    """Streaming writer.

    Producer names include the query id because epochs restart at 0 with every new query or checkpoint.
    """

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriteResult:
        """Publish one partition of an epoch from an executor and wait until it is stored durably."""
        name, epoch = self._name(_property(_QUERY)), int(_property(_EPOCH))
        return self._write(name, epoch, iterator, compare=not self._options.transactional)

    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: N803
        self._commit(messages)

    def abort(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: N803
        if self._options.transactional:
            query_id = transactions.read_query_id(self._options)
            name = None if query_id is None else self._name(query_id)
            transactions.abort(self._options, self._transaction_ids(messages), name, batchId)

    def _name(self, query_id: str) -> str:
        return f"{self._options.producer or 'spark'}-{query_id}"


def by_key(frame: DataFrame, *, parts: int = DEFAULT_PARTS) -> DataFrame:
    """Partition rows by key so that each key stays in order and a repeated write can be deduplicated.

    Call this as the last step before writing. Each part is stored by its own task, so there is no order
    between parts. This function therefore warns if rows with an `event_time` get several.

    Args:
        frame: Rows with a `value` column and optionally a `key`. Rows without a key are partitioned by value.
        parts: The number of partitions, 1 to 255. It must not change when a write is repeated.

    Raises:
        ValueError: `parts` is out of range.
    """
    if not 1 <= parts <= MAX_PARTS:
        raise ValueError(f"Expected 1 to {MAX_PARTS} parts, got {parts}.")
    if parts > 1 and "event_time" in frame.columns:
        warnings.warn(_TIMES_IN_PARTS, stacklevel=2)

    digest = sf.md5(sf.col("value").cast("binary"))
    routing_key = sf.coalesce(sf.col("key"), digest) if "key" in frame.columns else digest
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

    if "schema_version" in fields and "schema_topic" not in fields:
        raise ValueError(_NO_SCHEMA_TOPIC)

    for name, kind in fields.items():
        # A column that only orders the rows can have any name and type.
        if name in (*order, *SOURCE_ORDER) and name not in COLUMNS:
            continue
        if name not in COLUMNS:
            raise ValueError(f"The column {name} is not one of {', '.join(COLUMNS)}. Drop or rename it.")
        if kind not in COLUMNS[name]:
            raise ValueError(f"The column {name} is {kind}. Cast it to {' or '.join(sorted(COLUMNS[name]))}.")


def _default_order(columns: Sequence[str]) -> tuple[str, ...]:
    if set(SOURCE_ORDER) <= set(columns):
        return SOURCE_ORDER
    if "key" in columns:
        raise ValueError(
            "The order of each key's rows is not defined. Keep the source's columns segment_id and offset, or"
            " name the columns to sort by in the option orderBy. If any order will do, set orderBy to key."
        )
    return ()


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


def _is_micro_batch(epoch: int) -> bool:
    """Return whether the epoch is a stream's current one. Spark also tells the tasks of `foreachBatch`."""
    return _task().getLocalProperty(_EPOCH) == str(epoch)


def _sort_keys(columns: Sequence[str], order: Sequence[str]) -> list[str]:
    order = [*order, *(name for name in SOURCE_ORDER if name in columns and name not in order)]
    keys = [*order, *sorted(set(columns) - {PART, *order})]
    return [_PROPERTIES_TEXT if key == "properties" else key for key in keys]


def _prepare(tables: Iterable[pa.Table], part: int, parts: int) -> Iterator[pa.Table]:
    """Make the tables sortable. Raises ValueError if the partition is too large or was reshuffled."""
    rows = 0
    for table in tables:
        rows += table.num_rows
        if parts:
            fields = table[PART].combine_chunks()
            found = [pc.unique(fields.field(name)).to_pylist() for name in ("part", "parts")]
            if found != [[part], [parts]]:
                raise ValueError(
                    "Rows were repartitioned after by_key(). Call it as the last step before writing."
                )
            if rows > MAX_ROWS:
                raise ValueError(f"A partition has more than {MAX_ROWS} rows. Increase parts in by_key().")

        if "properties" in table.column_names:  # Arrow cannot sort maps.
            texts = [
                None if pairs is None else str(sorted(pairs)) for pairs in table["properties"].to_pylist()
            ]
            yield table.append_column(_PROPERTIES_TEXT, pa.array(texts, pa.string()))
        else:
            yield table


async def _send(
    options: SinkOptions,
    name: str,
    epoch: int,
    tables: Iterable[pa.Table],
    fingerprint: Fingerprint | None = None,
    attempt: Attempt | None = None,
) -> WriteResult:
    """Publish all rows and raise the first send error.

    The timeout applies separately to connecting, to each wait for buffer space and to the final flush.
    """
    number, size = (attempt.number, MAX_ROWS) if attempt else (epoch, EPOCH_SEQUENCES)
    first_sequence = number * size
    receipts: deque[asyncio.Future[Any]] = deque()
    rows, has_duplicates, now = 0, False, asyncio.get_running_loop().time
    async with (
        AsyncTransactionClient(options.url, options.token) as client,
        _open_producer(options, name) as producer,
        asyncio.timeout(None) as timeout,
    ):
        transaction = None if attempt is None else client.join(attempt.transaction_id)
        if fingerprint:
            if not attempt and (latest := producer.last_sequence // size) > epoch:
                raise ValueError(
                    f"Cannot write epoch {epoch} after epoch {latest}. Use the latest checkpoint, or in a"
                    " batch a higher value of the option epoch."
                )
            sequences = fingerprint.sequences(number, size)
            if producer.last_sequence >= first_sequence and producer.last_sequence not in sequences:
                raise OtherRows(fingerprint)
            first_sequence = sequences.start
        for chunk in (chunk for table in tables for chunk in table.to_batches(ROWS_PER_CHUNK)):
            timeout.reschedule(now() + options.timeout_seconds)
            messages = _messages(chunk, first_sequence + rows)
            receipts.append(await producer.submit_batch(messages, transaction=transaction))
            rows += chunk.num_rows
            while receipts and receipts[0].done():
                has_duplicates |= any(each.duplicate for each in receipts.popleft().result())
        timeout.reschedule(now() + options.timeout_seconds)
        await producer.flush()
        has_duplicates |= any(each.duplicate for each in chain(*await asyncio.gather(*receipts)))
    if attempt:
        return WriteResult(rows, producer.checkpoint(), attempt.transaction_id, attempt.number)
    # The server takes every id below the last stored one for a duplicate, even if another write stored that.
    if fingerprint and has_duplicates and await _read_last_sequence(options, name) >= first_sequence + rows:
        raise ValueError(
            f"Another write used producer {fingerprint.producer} at the same time, so rows may be missing."
            " Give each query and each data set its own producer name, and write again."
        )
    return WriteResult(rows, producer.checkpoint())


async def _read_last_sequence(options: SinkOptions, name: str) -> int:
    async with _open_producer(options, name) as producer:
        return producer.last_sequence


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


def _messages(chunk: pa.RecordBatch, first_sequence: int) -> Iterator[OutgoingMessage]:
    """Convert rows to messages, a column at a time."""

    def column(name: str, convert: Callable[[pa.Array], Any], default: object = None) -> Iterable[Any]:
        return convert(chunk[name]) if name in chunk.schema.names else repeat(default)

    return map(
        OutgoingMessage,
        column("key", lambda keys: keys.to_pylist()),
        chunk["value"].cast(pa.large_binary()).to_pylist(),
        column("properties", lambda maps: maps.to_pylist(maps_as_pydicts="lossy")),
        column("event_time", _to_milliseconds, 0),
        range(first_sequence, first_sequence + chunk.num_rows),
        column("deliver_at", lambda times: times.cast(pa.timestamp("us", "UTC")).to_pylist()),
        repeat(None),
        column("schema_version", lambda versions: versions.to_pylist()),
    )


def _to_milliseconds(times: pa.Array) -> Any:
    rounded = pc.round_temporal(times.cast(pa.timestamp("us")), unit="millisecond")
    return rounded.cast(pa.timestamp("ms")).cast(pa.int64()).fill_null(0).to_pylist()
