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

from scalable.client import Admin, AsyncProducer, AsyncTransactionClient, MessageId, OutgoingMessage
from scalable.client.names import resolve_topic
from scalable.client.schemas import copy_schema
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.spark import transactions
from scalable.spark.options import SinkOptions
from scalable.spark.sorting import sorted_tables
from scalable.spark.time_order import time_ordered_tables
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
IN_TIME_ORDER = "producer_time_order"
"""The column with which `by_key` asks for the rows to be stored in the order of their event times."""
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
    IN_TIME_ORDER: frozenset({"boolean"}),
}
ROWS_PER_CHUNK = 1_000
_PROPERTIES_TEXT = " properties"
_NO_SCHEMA_TOPIC = (
    "Each topic numbers its own schemas. Name the topic that schema_version refers to in the column"
    " schema_topic. If the values are not encoded with a schema, drop schema_version."
)
_TIMES_IN_PARTS = (
    "Rows with an event_time are written in several parts, which are not stored in time order. A job that"
    " reads the topic with a watermark can drop them as late. To keep time order, leave out parts."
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
        columns = []
        for column in table.columns:
            if pa.types.is_timestamp(column.type):
                column = column.cast(pa.int64())
            columns.append(column.to_pylist())

        # A sum of the rows' hashes does not depend on their order.
        encoded_rows = map(msgspec.msgpack.encode, zip(*columns, strict=True))
        self.digest += sum(map(mmh3.hash128, encoded_rows))
        self.rows += table.num_rows

    def sequences(self, number: int, size: int) -> range:
        """Return the rows' sequence ids. The digest places them in the block of this epoch or attempt.

        Each block has `size` ids, and `number` is that of the epoch or attempt.
        """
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
        self._target_versions: dict[tuple[str | None, int], int] = {}
        """By source topic and version."""

    def renumber(self, table: pa.Table) -> pa.Table:
        """Replace each row's `schema_version` with the target's number for the same schema."""
        topics = table["schema_topic"]
        versions = table["schema_version"]
        distinct_pairs = table.group_by(["schema_topic", "schema_version"]).aggregate([]).to_pylist()

        renumbered = versions
        for pair in distinct_pairs:
            topic = pair["schema_topic"]
            version = pair["schema_version"]
            if version is None:
                continue
            if (topic, version) not in self._target_versions:
                self._target_versions[topic, version] = self._copy(topic, version)

            matches = pc.and_(pc.equal(topics, topic), pc.equal(versions, version))
            target_version = pa.scalar(self._target_versions[topic, version], versions.type)
            renumbered = pc.if_else(matches, target_version, renumbered)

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

        self._options = options
        self._repeatable = repeatable
        self._attempt_key = uuid4().hex
        self._single_attempt = None
        if options.transactional and not repeatable:
            self._single_attempt = transactions.begin_single_attempt(options)

    def _write(
        self, name: str, epoch: int, batches: Iterator[pa.RecordBatch], *, compare: bool
    ) -> WriteResult:
        """Sort and publish this task's rows. With `compare`, a repeated write is checked for other rows."""
        options = self._options
        tables = (pa.Table.from_batches([batch]) for batch in batches if batch.num_rows)
        first_table = next(tables, None)
        if first_table is None:
            return WriteResult(0)

        parts = first_table[PART][0]["parts"].as_py() if PART in first_table.column_names else 0
        part = _task().partitionId()
        sort_keys = _sort_keys(first_table.column_names, options.order)
        fingerprint = Fingerprint(name, digest=mmh3.hash128(f"{parts} {sort_keys}")) if compare else None
        versions = _SchemaVersions(options)

        def inspect(table: pa.Table) -> pa.Table:
            if fingerprint:
                fingerprint.add(table.select(sort_keys))
            return versions.renumber(table) if "schema_version" in table.column_names else table

        prepared_tables = _prepare(chain([first_table], tables), part, parts)
        is_timed = {IN_TIME_ORDER, "event_time"} <= set(first_table.column_names)
        sort = time_ordered_tables if is_timed else sorted_tables
        with sort(map(inspect, prepared_tables), sort_keys) as rows:
            if not options.transactional:
                return self._publish(f"{name}-{part}", epoch, rows, fingerprint)

            attempt = self._single_attempt or transactions.join_attempt(
                options, name, epoch, self._attempt_key
            )
            producer = f"{name}-t{part}"  # The two modes number their rows differently.
            if attempt is None:
                return self._skip(producer, fingerprint)
            return asyncio.run(_send(options, producer, epoch, rows, fingerprint, attempt))

    def _skip(self, producer: str, fingerprint: Fingerprint | None) -> WriteResult:
        """Write nothing in an epoch that has committed, but tell the driver which attempt had these rows.

        The driver then checks that this write is a replay.
        """
        if fingerprint is None:
            return WriteResult(0)

        last_sequence = asyncio.run(_read_last_sequence(self._options, producer))
        last_attempt = last_sequence // MAX_ROWS
        sequences = fingerprint.sequences(last_attempt, MAX_ROWS)
        has_same_rows = last_sequence >= 0 and last_sequence == sequences[-1]
        return WriteResult(0, attempt_number=last_attempt if has_same_rows else 0)

    def _publish(
        self, producer: str, epoch: int, rows: Iterator[pa.Table], fingerprint: Fingerprint | None
    ) -> WriteResult:
        """Send the rows without a transaction. A stream's epoch with other rows gets a new producer name."""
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
        sources = [
            source
            for source in (*messages, self._single_attempt)
            if isinstance(source, WriteResult | Attempt)
        ]
        return {source.transaction_id for source in sources if source.transaction_id}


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
        options = self._options
        results = [message for message in messages if isinstance(message, WriteResult)]
        micro_batch = results[0].micro_batch if results else None

        attempts = {result.attempt_number for result in results if result.attempt_number is not None}
        if self._repeatable and attempts:
            if self._transaction_ids(messages):
                transactions.record_attempt(options, micro_batch, min(attempts))
            else:  # The epoch had already committed, so every task skipped its rows.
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
        name = self._name(_property(_QUERY))
        epoch = int(_property(_EPOCH))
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


def by_key(frame: DataFrame, *, parts: int | None = None) -> DataFrame:
    """Partition rows by key so that each key stays in order and a repeated write can be deduplicated.

    Call this as the last step before writing. Each part is stored by its own task, so there is no order
    between parts. Rows with an `event_time` therefore get one part by default, and are stored in time order
    as far as each key's order allows. A job that reads them with a watermark then drops none of them.

    Args:
        frame: Rows with a `value` column and optionally a `key`. Rows without a key are partitioned by value.
        parts: The number of partitions, 1 to 255. The default is 8 for rows without an `event_time`.
            It must not change when a write is repeated.

    Raises:
        ValueError: `parts` is out of range.
    """
    if parts is None and "event_time" in frame.columns:
        parts = 1
        frame = frame.withColumn(IN_TIME_ORDER, sf.lit(True))
    elif parts is None:
        parts = DEFAULT_PARTS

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
    column_types = {field.name: field.dataType.simpleString() for field in schema.fields}
    for name in ("value", *order):
        if name not in column_types:
            raise ValueError(
                f"The column {name} is missing. Available columns: {', '.join(column_types) or 'none'}."
            )

    if "schema_version" in column_types and "schema_topic" not in column_types:
        raise ValueError(_NO_SCHEMA_TOPIC)

    for name, column_type in column_types.items():
        # A column that only orders the rows can have any name and type.
        if name in (*order, *SOURCE_ORDER) and name not in COLUMNS:
            continue
        if name not in COLUMNS:
            raise ValueError(f"The column {name} is not one of {', '.join(COLUMNS)}. Drop or rename it.")
        if column_type not in COLUMNS[name]:
            raise ValueError(
                f"The column {name} is {column_type}. Cast it to {' or '.join(sorted(COLUMNS[name]))}."
            )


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
    """Return the columns to sort by: those of `orderBy`, the source's position, and then all the others."""
    leading_keys = [*order, *(name for name in SOURCE_ORDER if name in columns and name not in order)]
    other_keys = sorted(set(columns) - {PART, *leading_keys})
    return [_PROPERTIES_TEXT if key == "properties" else key for key in (*leading_keys, *other_keys)]


def _prepare(tables: Iterable[pa.Table], part: int, parts: int) -> Iterator[pa.Table]:
    """Make the tables sortable. Raises ValueError if the partition is too large or was reshuffled."""
    row_count = 0
    for table in tables:
        row_count += table.num_rows
        if parts:
            markers = table[PART].combine_chunks()
            part_values = pc.unique(markers.field("part")).to_pylist()
            parts_values = pc.unique(markers.field("parts")).to_pylist()
            if part_values != [part] or parts_values != [parts]:
                raise ValueError(
                    "Rows were repartitioned after by_key(). Call it as the last step before writing."
                )
            if row_count > MAX_ROWS:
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
    now = asyncio.get_running_loop().time
    receipts: deque[asyncio.Future[list[MessageId]]] = deque()
    row_count = 0
    has_duplicates = False

    async with (
        AsyncTransactionClient(options.url, options.token) as client,
        _open_producer(options, name) as producer,
        asyncio.timeout(None) as timeout,
    ):
        transaction = None if attempt is None else client.join(attempt.transaction_id)
        first_sequence = _choose_first_sequence(producer.last_sequence, epoch, fingerprint, attempt)

        for chunk in chain.from_iterable(table.to_batches(ROWS_PER_CHUNK) for table in tables):
            timeout.reschedule(now() + options.timeout_seconds)
            messages = _messages(chunk, first_sequence + row_count)
            receipts.append(await producer.submit_batch(messages, transaction=transaction))
            row_count += chunk.num_rows

            while receipts and receipts[0].done():
                message_ids = receipts.popleft().result()
                has_duplicates |= any(message_id.duplicate for message_id in message_ids)

        timeout.reschedule(now() + options.timeout_seconds)
        await producer.flush()
        for message_ids in await asyncio.gather(*receipts):
            has_duplicates |= any(message_id.duplicate for message_id in message_ids)

    if attempt:
        return WriteResult(row_count, producer.checkpoint(), attempt.transaction_id, attempt.number)

    # The server takes every id below the last stored one for a duplicate, even if another write stored that.
    if fingerprint and has_duplicates:
        last_sequence = await _read_last_sequence(options, name)
        if last_sequence >= first_sequence + row_count:
            raise ValueError(
                f"Another write used producer {fingerprint.producer} at the same time,"
                " so rows may be missing. Give each query and each data set its own producer name,"
                " and write again."
            )
    return WriteResult(row_count, producer.checkpoint())


def _choose_first_sequence(
    last_sequence: int, epoch: int, fingerprint: Fingerprint | None, attempt: Attempt | None
) -> int:
    """Return the sequence id of a task's first row, given the last id that its producer has stored.

    Raises OtherRows if the epoch or attempt was started with other rows, or ValueError after a later epoch.
    """
    # Each epoch, or each attempt of a transactional write, has its own block of sequence ids.
    block_number = epoch if attempt is None else attempt.number
    block_size = EPOCH_SEQUENCES if attempt is None else MAX_ROWS
    block_start = block_number * block_size
    if fingerprint is None:
        return block_start

    latest_block = last_sequence // block_size
    if attempt is None and latest_block > epoch:
        raise ValueError(
            f"Cannot write epoch {epoch} after epoch {latest_block}. Use the latest checkpoint, or in a"
            " batch a higher value of the option epoch."
        )

    sequences = fingerprint.sequences(block_number, block_size)
    if last_sequence >= block_start and last_sequence not in sequences:
        raise OtherRows(fingerprint)
    return sequences.start


class _TaskProducer(AsyncProducer):
    """Several attempts of a task may send the same rows at once. `_send` detects a write with other rows."""

    _guards_name = False


async def _read_last_sequence(options: SinkOptions, name: str) -> int:
    async with _open_producer(options, name) as producer:
        return producer.last_sequence


@asynccontextmanager
async def _open_producer(options: SinkOptions, name: str) -> AsyncIterator[AsyncProducer]:
    """Open a producer and add a descriptive message to timeouts."""
    producer = _TaskProducer(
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
        repeat(None),  # deliver_after
        column("schema_version", lambda versions: versions.to_pylist()),
    )


def _to_milliseconds(times: pa.Array) -> Any:
    rounded = pc.round_temporal(times.cast(pa.timestamp("us")), unit="millisecond")
    return rounded.cast(pa.timestamp("ms")).cast(pa.int64()).fill_null(0).to_pylist()
