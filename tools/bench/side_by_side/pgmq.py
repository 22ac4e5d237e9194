"""pgmq on the same PostgreSQL server. Plain psycopg calls its functions, which is faster than its client."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from time import perf_counter
from typing import Any

import psycopg
from pgmq.install import get_embedded_install_sql, get_embedded_sql_version

from tools.bench.harness import Bench
from tools.bench.messages import STAMP, DeliveryError
from tools.bench.side_by_side.rounds import (
    BATCH_MESSAGES,
    WAIT_SECONDS,
    Batch,
    Ping,
    Reading,
    ping_blocking,
    unique_name,
)

READ = f"SELECT msg_id, message #>> '{{}}' FROM pgmq.read(%s, {WAIT_SECONDS}, %s) ORDER BY msg_id"
DELETE = "SELECT count(*) FROM pgmq.delete(%s, %b::bigint[])"


def _to_json(value: bytes) -> str:
    """pgmq stores only JSON. Half of the value in hexadecimal has the same size, and includes the stamp."""
    return f'"{value[: len(value) // 2].hex()}"'


def _stamp(text: str) -> bytes:
    return bytes.fromhex(text[: 2 * STAMP.size])


class PgmqSide:
    """A topic is a queue. Acknowledging deletes a message, so a second subscription needs them sent again."""

    def __init__(self, bench: Bench) -> None:
        self.name = f"pgmq {get_embedded_sql_version()}"
        self._url = bench.database_url
        self._sent: list[Batch] = []
        self._consumed = False
        with self._connect() as connection:
            connection.execute(get_embedded_install_sql().encode())

    def _connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self._url, autocommit=True)

    @contextmanager
    def topic(self) -> Iterator[str]:
        name = unique_name()
        self._sent = []
        self._consumed = False

        with self._connect() as connection:
            connection.execute("SELECT pgmq.create(%s)", [name])
            yield name
            connection.execute("SELECT pgmq.drop_queue(%s)", [name])

    def subscribe(self, topic: str) -> str:
        if self._consumed:
            with self._connect() as connection:
                connection.execute("SELECT pgmq.purge_queue(%s)", [topic])
            sent, self._sent = self._sent, []
            self.produce(topic, sent)
        return topic

    def produce(self, topic: str, batches: Iterable[Batch]) -> float:
        encoded: dict[int, list[str]] = {}  # Rounds repeat their batches, so most sends need no encoding.
        with self._connect() as connection:
            started = perf_counter()
            for batch in batches:
                self._sent.append(batch)
                if id(batch) not in encoded:
                    encoded[id(batch)] = [_to_json(value) for _, value in batch]
                connection.execute(
                    "SELECT count(*) FROM pgmq.send_batch(%s, %b::text[]::jsonb[])",
                    [topic, encoded[id(batch)]],
                )
            return perf_counter() - started

    def consume(self, topic: str, subscription: str, reading: Reading) -> None:
        self._consumed = True
        with self._connect() as connection:
            while not reading.done:
                rows = connection.execute(READ, [topic, BATCH_MESSAGES]).fetchall()
                if not rows:
                    raise DeliveryError("The queue is empty before all messages have arrived.")
                connection.execute(DELETE, [topic, [number for number, _ in rows]])
                reading.add([_stamp(text) for _, text in rows])

    async def consume_singly(self, topic: str, consumers: int) -> tuple[float, list[bytes]]:
        """Connect, then empty the queue one message at a time. Return the seconds and the stamps."""
        stamps = []

        async def work(connection: psycopg.AsyncConnection[Any]) -> None:
            cursor = connection.cursor()
            while row := await (await cursor.execute(READ, [topic, 1])).fetchone():
                message_id, text = row
                await cursor.execute("SELECT pgmq.delete(%s, %s::bigint)", [topic, message_id])
                stamps.append(_stamp(text))

        async with AsyncExitStack() as stack:
            connections = []
            for _ in range(consumers):
                connection = await psycopg.AsyncConnection.connect(self._url, autocommit=True)
                connections.append(await stack.enter_async_context(connection))

            for connection in connections:  # Load the functions, as a long-lived connection would have.
                await connection.execute(READ, [topic, 0])
                await connection.execute("SELECT pgmq.delete(%s, 0::bigint)", [topic])

            started = perf_counter()
            await asyncio.gather(*map(work, connections))
            return perf_counter() - started, stamps

    def ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        with self._connect() as writer, self._connect() as reader:
            reader.execute(f"LISTEN {topic}".encode())

            def send(_: str, value: bytes) -> None:
                writer.execute(
                    "SELECT pgmq.send(%s, %s::jsonb), pg_notify(%s, '')", [topic, _to_json(value), topic]
                )

            def receive() -> tuple[float, bytes]:
                list(reader.notifies(timeout=WAIT_SECONDS, stop_after=1))
                ((message_id, text),) = reader.execute(READ, [topic, 1]).fetchall()
                arrived = perf_counter()
                reader.execute(DELETE, [topic, [message_id]])
                return arrived, _stamp(text)

            return ping_blocking(messages, gap_seconds, send, receive)
