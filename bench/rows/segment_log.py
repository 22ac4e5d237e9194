"""Rows 7 and 8: segment log throughput compared with PostgreSQL COPY of one row per message."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from uuid import uuid4

import psycopg
from psycopg import sql

from bench.harness import Bench, Comparison, bench_row
from bench.produce import ProduceSocket
from launch.demo.flights import read_flights
from launch.sandbox import LiveNode
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.names import TopicName
from scalable.services.topics import lifecycle as topics
from scalable.storage.base import NewStore, SegmentKey, SegmentStorage
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Codec, Record, decode_batch, encode_batch

MESSAGES = 100_000
MESSAGES_PER_BATCH = 1_000
BATCHES_PER_CALL = 8
KEY = SegmentKey(10**9, 0)
PRODUCER = "bench"
PAGE_BYTES = 1024 * 1024

COLUMNS = "bench_message (position, key, value, sequence, event_time_ms)"
TYPES = ["int8", "text", "bytea", "int8", "int8"]
ORDERED = "SELECT * FROM bench_message ORDER BY position"


def flight_records() -> list[Record]:
    """Return flight departures as JSON records keyed by aircraft."""
    flights = (flight for flight in read_flights(MESSAGES * 2) if flight.key is not None)
    return [
        Record(flight.key, flight.value, index, flight.number)
        for index, flight in zip(range(MESSAGES), flights, strict=False)
    ]


def encode(records: Sequence[Record], codec: Codec) -> list[bytes]:
    """Encode records in batches as a producer does."""
    starts = range(0, len(records), MESSAGES_PER_BATCH)
    return [
        encode_batch(records[start : start + MESSAGES_PER_BATCH], published_at_ms=0, codec=codec)
        for start in starts
    ]


class CopiedTable:
    """The baseline: an unindexed table with one row per message, filled by a single COPY."""

    def __init__(self, url: str, records: Sequence[Record]) -> None:
        self._records = records
        self._lines = b"".join(map(_line, range(len(records)), records))
        self._connection = psycopg.connect(url, autocommit=True)
        self._connection.execute(
            "CREATE TABLE bench_message"
            " (position bigint, key text, value bytea, sequence bigint, event_time_ms bigint)"
        )

    def reset(self) -> None:
        self._connection.execute("TRUNCATE bench_message")

    def copy_in(self) -> None:
        """Insert pre-encoded rows."""
        with self._connection.cursor().copy(sql.SQL("COPY {} FROM STDIN").format(sql.SQL(COLUMNS))) as copy:
            copy.write(self._lines)

    def copy_records_in(self) -> None:
        """Encode and insert the rows."""
        statement = sql.SQL("COPY {} FROM STDIN (FORMAT binary)").format(sql.SQL(COLUMNS))
        with self._connection.cursor().copy(statement) as copy:
            copy.set_types(TYPES)
            for index, record in enumerate(self._records):
                copy.write_row((index, record.key, record.value, record.sequence, record.event_time_ms))

    def copy_out(self) -> None:
        """Read the rows in order without decoding them."""
        with self._connection.cursor().copy(f"COPY ({ORDERED}) TO STDOUT") as copy:
            for _ in copy:
                pass

    def copy_records_out(self) -> None:
        """Read the rows in order and decode them."""
        with self._connection.cursor().copy(f"COPY ({ORDERED}) TO STDOUT (FORMAT binary)") as copy:
            copy.set_types(TYPES)
            for _ in copy.rows():
                pass

    def drop(self) -> None:
        self._connection.execute("DROP TABLE bench_message")
        self._connection.close()


def _line(index: int, record: Record) -> bytes:
    key, value = (record.key or "").encode(), (record.value or b"").hex().encode()
    return b"%d\t%s\t\\\\x%s\t%d\t%d\n" % (index, key, value, record.sequence, record.event_time_ms)


class Log:
    """One segment in the storage backend."""

    def __init__(self) -> None:
        self._storage: SegmentStorage = get_storage()

    def reset(self) -> None:
        self._storage.delete(incarnation=KEY.incarnation, segment_ids=[KEY.segment_id])
        self._storage.create(incarnation=KEY.incarnation, stores=[NewStore(KEY.segment_id, FULL_RANGE, [])])

    def append(self, batches: Sequence[bytes]) -> None:
        """Append `BATCHES_PER_CALL` batches per commit."""
        for start in range(0, len(batches), BATCHES_PER_CALL):
            self._storage.append(KEY, batches[start : start + BATCHES_PER_CALL], producer=PRODUCER)

    def read(self, *, decode: bool) -> None:
        """Read the segment from its start in pages, with or without decoding the records."""
        offset = 0
        while offset < MESSAGES:
            page = self._storage.read(KEY, offset=offset, max_bytes=PAGE_BYTES, max_batches=100)
            if decode:
                for entry in page.batches:
                    decode_batch(entry.payload)
            offset = page.next_offset

    def drop(self) -> None:
        self._storage.delete(incarnation=KEY.incarnation, segment_ids=[KEY.segment_id])


def messages_per_second(work: Callable[[], None]) -> float:
    started = time.perf_counter()
    work()
    return MESSAGES / (time.perf_counter() - started)


@bench_row(
    number=7,
    title="durable append (gap-free, idempotent) vs. one COPY of the same messages",
    unit="messages/s",
    goal=">= 1.5",
    higher_is_better=True,
)
def append(bench: Bench) -> Iterator[Comparison]:
    records = flight_records()
    table, log = CopiedTable(bench.database_url, records), Log()

    def measure(work: Callable[[], None]) -> float:
        table.reset()
        log.reset()
        return messages_per_second(work)

    for codec in Codec:
        batches = encode(records, codec)
        yield bench.compare(
            f"storage, pre-encoded batches ({codec.name.lower()})",
            baseline=lambda: measure(table.copy_in),
            product=lambda batches=batches: measure(lambda: log.append(batches)),  # type: ignore[misc]
            note=f"{MESSAGES_PER_BATCH:,} flights per batch and {BATCHES_PER_CALL} batches per commit."
            " The baseline uses pre-encoded rows, no index and one commit.",
        )
        yield bench.compare(
            f"storage, including encoding ({codec.name.lower()})",
            baseline=lambda: measure(table.copy_records_in),
            product=lambda codec=codec: measure(lambda: log.append(encode(records, codec))),  # type: ignore[misc]
        )
    log.drop()
    yield from _compare_websocket(bench, table, records)
    table.drop()


def _compare_websocket(bench: Bench, table: CopiedTable, records: Sequence[Record]) -> Iterator[Comparison]:
    node = bench.node()
    with asyncio.Runner() as runner:
        for codec in Codec:
            batches = encode(records, codec)

            def measure() -> float:
                table.reset()
                return messages_per_second(table.copy_in)

            yield bench.compare(
                f"WebSocket, pre-encoded batches ({codec.name.lower()})",
                baseline=measure,
                product=lambda batches=batches: runner.run(_socket_rate(node, batches)),  # type: ignore[misc]
                goal=">= 0.5",
            )


async def _socket_rate(node: LiveNode, batches: Sequence[bytes]) -> float:
    """Publish the batches to a new topic and return the durable messages per second."""
    topic = TopicName("public", "default", f"bench-{uuid4()}")
    await asyncio.to_thread(topics.create_topic, name=topic, actor="bench")
    async with ProduceSocket(node, topic, producer=PRODUCER) as socket:
        started = time.perf_counter()
        await socket.send_all(0, batches)
        return MESSAGES / (time.perf_counter() - started)


@bench_row(
    number=8,
    title="ordered read vs. COPY TO of the same messages",
    unit="messages/s",
    goal=">= 4",
    higher_is_better=True,
)
def read(bench: Bench) -> Iterator[Comparison]:
    records = flight_records()
    table, log = CopiedTable(bench.database_url, records), Log()
    table.copy_in()
    for codec in Codec:
        log.reset()
        log.append(encode(records, codec))
        yield bench.compare(
            f"storage, raw batches ({codec.name.lower()})",
            baseline=lambda: messages_per_second(table.copy_out),
            product=lambda: messages_per_second(lambda: log.read(decode=False)),
            note="Nodes forward batches to consumers without decoding them.",
        )
        yield bench.compare(
            f"storage, decoded records ({codec.name.lower()})",
            baseline=lambda: messages_per_second(table.copy_records_out),
            product=lambda: messages_per_second(lambda: log.read(decode=True)),
        )
    table.drop()
    log.drop()
