"""A producer or consumer process of the soak test. It records its activity in a journal."""

import argparse
import asyncio
import logging
import random
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from scalable.client import (
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTransaction,
    AsyncTransactionClient,
    MessageId,
    OutgoingMessage,
    TransactionAborted,
    TransactionConflict,
    TransactionExpired,
    TransactionUnknown,
)
from scalable.client.consumer.stream.checkpoint import AsyncCheckpointConsumer
from scalable.domain.errors import SessionSuperseded
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_json
from tools.soak.journal import Entry, EntryKind, Journal, JournalReader
from tools.soak.ledger import postings
from tools.soak.plan import (
    DRAIN_SECONDS,
    FENCING_SECONDS,
    KEYS_PER_PRODUCER,
    MAX_POLL_INTERVAL_SECONDS,
    QUEUE_ACK_TIMEOUT_SECONDS,
    TOPIC,
    TRANSACTION_TIMEOUT_SECONDS,
    TRANSFERS,
    Role,
)

logger = logging.getLogger(__name__)


# Common code of the soak test's client processes

BATCH_MESSAGES = 200
BATCH_SECONDS = 0.3
START_SECONDS = 60.0
BLOCK_SECONDS = 0.1
BLOCK_INTERVAL_SECONDS = 2.0
POLL_INTERVAL_SECONDS = 0.1
TRANSACTION_PROPERTY = "transaction"
M = TypeVar("M")


def identify(message: Any) -> tuple[str, int]:
    """Return the key and the number that a message's value names."""
    key, _, number = message.value.decode().rpartition(":")
    return key, int(number)


class ClientContext:
    """The options and journal of a client process. SIGTERM sets `stopping`, and SIGUSR1 sets `hanging`."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.name: str = options.name
        self.role: Role = options.role
        self.input_topic: str = options.input_topic
        self.urls: str = options.urls
        self.token: str = options.token_file.read_text().strip()
        self.rate: float = options.rate
        self._journal_path: Path = options.journal
        self.journal = Journal(options.journal)
        self.stopping = asyncio.Event()
        self.hanging = asyncio.Event()
        self._starving = False
        self._block_at = 0.0

    def read_history(self) -> Sequence[Entry]:
        return JournalReader(self._journal_path).read()

    async def take_over(self, keep_alive: Callable[[], object] = lambda: None) -> None:
        """Wait for the replaced process, if any, to exit. Only the server's fencing makes it do so."""

        def has_exited() -> bool:
            keep_alive()  # If this process were removed as stalled, its name would be free for the old one.
            return self.journal.try_lock()

        self.journal.write(EntryKind.JOINED, None)
        await self.expect(has_exited, "a replaced consumer kept running")
        self.journal.write(EntryKind.STARTED, None)

    async def expect(self, condition: Callable[[], bool], violation: str) -> None:
        deadline = time.monotonic() + FENCING_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                self.journal.write(EntryKind.VIOLATION, violation)
                return
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    def _block_sometimes(self) -> None:
        """Sometimes block the event loop, and check that it runs again before the next message."""
        if self._starving:
            self.journal.write(EntryKind.VIOLATION, "receive did not yield after a blocking handler")
        if time.monotonic() >= self._block_at:
            self._block_at = time.monotonic() + random.expovariate(1 / BLOCK_INTERVAL_SECONDS)
            time.sleep(BLOCK_SECONDS)
            self._starving = True
            asyncio.get_running_loop().call_soon(setattr, self, "_starving", False)

    def record_received(self, message: Any) -> None:
        key, number = identify(message)
        if transaction_id := message.properties.get(TRANSACTION_PROPERTY):
            self.journal.write(EntryKind.READ, [transaction_id, key, number])
        position = message.message_id.segment_id, message.message_id.offset
        self.journal.record_received(key, number, position)

    def record_committed(self, messages: Iterable[Any]) -> None:
        ids = (message.message_id for message in messages)
        self.journal.write(EntryKind.COMMITTED, [[each.segment_id, each.offset] for each in ids])

    async def receive_batch(self, receive: Callable[[float], Awaitable[M]]) -> list[M]:
        """Receive and record messages until the batch is full, its time is up or the client is stopping."""
        batch: list[M] = []
        deadline = asyncio.get_running_loop().time() + BATCH_SECONDS
        while len(batch) < BATCH_MESSAGES and not self.stopping.is_set():
            remaining_seconds = deadline - asyncio.get_running_loop().time()
            if remaining_seconds <= 0:
                break
            try:
                message = await receive(remaining_seconds)
            except TimeoutError:
                break
            self.record_received(message)
            self._block_sometimes()
            batch.append(message)
            # After a block, it is `receive` that must yield.
            if self.role is Role.STREAM and not self._starving:
                await asyncio.sleep(1 / self.rate)
        return batch


# A soak client that consumes transfers and posts them to the ledger in transactions

ABORT_PROBABILITY = 0.03
REPEAT_PROBABILITY = 0.01
TIMEOUT_RACE_PROBABILITY = 0.005
RACE_TIMEOUT_SECONDS = 0.2
BATCH_SIZES = (1,) * 29 + (4,)
CATCH_UP_BATCH_SIZE = 20
MAX_LAG_SECONDS = 20.0
"""Beyond this lag, transactions grow, so that a slow machine does not build up a backlog."""
RATE_PER_OPEN_TRANSACTION = 14
"""A queue processor's open transactions share one producer, so their batches interleave."""
PREFETCH_MESSAGES = 60
RECEIVE_SECONDS = 0.5
EXPECTED_ERRORS = (TransactionAborted, TransactionConflict, TransactionExpired, TransactionUnknown)
"""The errors that applications must handle. Any other error fails the run."""


class Processor:
    def __init__(self, client: ClientContext) -> None:
        self._client = client
        kind = AsyncStreamConsumer if client.role is Role.STREAM_PROCESSOR else AsyncQueueConsumer
        self._consumer: AsyncStreamConsumer | AsyncQueueConsumer = kind(
            client.urls,
            TRANSFERS,
            client.role,
            client.token,
            name=client.name,
            prefetch_messages=PREFETCH_MESSAGES,
        )
        self._producer = AsyncProducer(client.urls, TOPIC, client.token, send_timeout_seconds=None)
        self._transactions = AsyncTransactionClient(
            client.urls, client.token, retry_timeout_seconds=DRAIN_SECONDS
        )

    async def run(self) -> None:
        await self._producer.start(START_SECONDS)
        await self._consumer.start(START_SECONDS)
        # Do not wait for a replaced process to exit. Transactions must keep the two from repeating work.
        self._client.journal.write(EntryKind.STARTED, None)
        is_queue = self._client.role is Role.QUEUE_PROCESSOR
        concurrency = max(2, round(self._client.rate / RATE_PER_OPEN_TRANSACTION)) if is_queue else 1
        try:
            await asyncio.gather(*(self._consume() for _ in range(concurrency)))
        except SessionSuperseded:
            # Messages of expired transactions may still wait for a broker that was killed.
            with suppress(*EXPECTED_ERRORS):
                await self._producer.close(FLUSH_SECONDS)
            raise
        await self._consumer.close()
        await self._producer.close()
        await self._transactions.close()

    async def _consume(self) -> None:
        is_behind = False
        while not self._client.stopping.is_set():
            size = CATCH_UP_BATCH_SIZE if is_behind else random.choice(BATCH_SIZES)
            try:
                messages = await self._consumer.receive_batch(size, RECEIVE_SECONDS)
            except TimeoutError:
                continue
            is_behind = time.time() - messages[-1].published_at_ms / 1000 > MAX_LAG_SECONDS
            if self._client.role is Role.STREAM_PROCESSOR:
                await asyncio.sleep(len(messages) / self._client.rate)
            if await self._process(messages) and random.random() < REPEAT_PROBABILITY:
                await self._process(messages)  # A second commit of the same input must fail.

    async def _process(self, messages: Sequence[Any]) -> bool:
        """Run one transaction, and return whether it committed."""
        journal, races_timeout = self._client.journal, random.random() < TIMEOUT_RACE_PROBABILITY
        transaction = await self._transactions.begin(
            timeout_seconds=RACE_TIMEOUT_SECONDS if races_timeout else TRANSACTION_TIMEOUT_SECONDS
        )
        began_at = time.monotonic()
        journal.write(EntryKind.BEGAN, [transaction.transaction_id, [identify(each) for each in messages]])
        try:
            async with transaction:
                await self._post(messages, transaction)
                if races_timeout:
                    commit_at = began_at + RACE_TIMEOUT_SECONDS * random.uniform(0.9, 1.0)
                    await asyncio.sleep(commit_at - time.monotonic())
                if random.random() < ABORT_PROBABILITY:
                    await transaction.abort()
                else:
                    journal.write(EntryKind.COMMITTING, transaction.transaction_id)
        except EXPECTED_ERRORS as error:
            logger.info("%s", error)
        journal.write(EntryKind.ENDED, [transaction.transaction_id, transaction.state])
        return transaction.state == "COMMITTED"

    async def _post(self, messages: Sequence[Any], transaction: AsyncTransaction) -> None:
        self._consumer.acknowledge_batch(messages, transaction=transaction)
        properties = {TRANSACTION_PROPERTY: transaction.transaction_id}
        outgoing = [
            OutgoingMessage(account, f"{key}:{number}", properties)
            for message in messages
            for account, (key, number) in postings(self._client.role, identify(message))
        ]
        await self._producer.submit_batch(outgoing, transaction=transaction)
        await transaction.flush()


async def process_transfers(client: ClientContext) -> None:
    await Processor(client).run()


# Client

CLOSE_SECONDS = 30.0
FLUSH_SECONDS = 120.0
"""A broker that was killed near the end of the run must first recover its topics."""


async def produce(client: ClientContext) -> None:
    """Publish numbered messages at the configured rate until stopped, then flush."""
    numbers: dict[str, int] = defaultdict(int)
    client.journal.write(EntryKind.STARTED, None)
    for line in client.read_history():
        if line.kind is EntryKind.SENT:
            key, number = line.data
            numbers[key] = max(numbers[key], number + 1)
    producer = AsyncProducer(
        client.urls, client.input_topic, client.token, name=client.name, send_timeout_seconds=None
    )
    await producer.start(START_SECONDS)
    while not client.stopping.is_set():
        key = f"{client.name}-{random.randrange(KEYS_PER_PRODUCER)}"
        receipt = await producer.submit(key, f"{key}:{numbers[key]}".encode())
        receipt.add_done_callback(partial(_on_receipt, client, key, numbers[key]))
        numbers[key] += 1
        await _pause(client, 1 / client.rate)
    await producer.flush(FLUSH_SECONDS)
    await producer.close(CLOSE_SECONDS)


def _on_receipt(client: ClientContext, key: str, number: int, receipt: asyncio.Future[MessageId]) -> None:
    if not receipt.cancelled() and receipt.exception() is None:
        client.journal.record_sent(key, number)


async def _pause(client: ClientContext, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds):
            await client.stopping.wait()
    except TimeoutError:
        return


async def consume_stream(client: ClientContext) -> None:
    """Acknowledge each batch. Record a commit only for messages that are still owned after the flush."""
    consumer = AsyncStreamConsumer(
        client.urls,
        TOPIC,
        Role.STREAM,
        client.token,
        name=client.name,
        max_poll_interval_seconds=MAX_POLL_INTERVAL_SECONDS,
    )
    await consumer.start(START_SECONDS)
    await client.take_over(lambda: consumer.acknowledge_batch([]))
    while not client.stopping.is_set():
        if client.hanging.is_set() and consumer.owned_segments:
            client.hanging.clear()
            await client.expect(lambda: not consumer.owned_segments, "a hung consumer kept its segments")
        messages = await client.receive_batch(consumer.receive)
        acknowledge = random.choice([consumer.acknowledge, consumer.acknowledge_individually])
        accepted = list(filter(acknowledge, messages))
        await consumer.flush(DRAIN_SECONDS)
        client.record_committed(filter(acknowledge, accepted))
    await consumer.close(CLOSE_SECONDS)


async def consume_queue(client: ClientContext) -> None:
    """Acknowledge each message. Record a commit only if the claims were still valid after the flush."""
    client.journal.write(EntryKind.STARTED, None)
    consumer = AsyncQueueConsumer(client.urls, TOPIC, Role.QUEUE, client.token, name=client.name)
    await consumer.start(START_SECONDS)
    while not client.stopping.is_set():
        interruptions, started_at = consumer.interruptions, time.monotonic()
        messages = await client.receive_batch(consumer.receive)
        for message in messages:
            consumer.acknowledge(message)
        await consumer.flush(DRAIN_SECONDS)
        in_time = time.monotonic() - started_at < QUEUE_ACK_TIMEOUT_SECONDS
        if in_time and consumer.interruptions == interruptions:
            client.record_committed(messages)
    await consumer.close(CLOSE_SECONDS)


async def consume_checkpoint(client: ClientContext) -> None:
    """Save a checkpoint after each batch. Resume from the last saved checkpoint."""
    saved = _saved_checkpoints(client)
    consumer = AsyncCheckpointConsumer(
        client.urls,
        TOPIC,
        client.token,
        group=Role.CHECKPOINT,
        name=client.name,
        initial_position=saved[-1] if saved else "earliest",
    )
    await consumer.start(START_SECONDS)
    await client.take_over()
    saved = _saved_checkpoints(client)  # The replaced process may have saved more.
    if saved:  # Within the grace period, the group's last commit applies, and it may be older.
        await consumer.restore(saved[-1], DRAIN_SECONDS)
    positions = dict(saved[-1].positions) if saved else {}
    while not client.stopping.is_set():
        await client.receive_batch(consumer.receive)
        seen = consumer.checkpoint()
        positions |= seen.positions
        checkpoint = replace(seen, positions=positions)
        client.journal.write(EntryKind.COMMITTED, checkpoint.to_json())
        await consumer.commit(checkpoint, DRAIN_SECONDS)
    await consumer.close(CLOSE_SECONDS)


def _saved_checkpoints(client: ClientContext) -> list[Checkpoint]:
    lines = client.read_history()
    return [checkpoint_from_json(line.data) for line in lines if line.kind is EntryKind.COMMITTED]


RUNNERS = {
    Role.PRODUCER: produce,
    Role.STREAM: consume_stream,
    Role.QUEUE: consume_queue,
    Role.CHECKPOINT: consume_checkpoint,
    Role.STREAM_PROCESSOR: process_transfers,
    Role.QUEUE_PROCESSOR: process_transfers,
}


async def run(options: argparse.Namespace) -> None:
    client = ClientContext(options)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, client.stopping.set)
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, client.hanging.set)
    with suppress(SessionSuperseded):  # The pool reports the exit as a crash unless it replaced this process.
        await RUNNERS[options.role](client)


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.soak.client")
    parser.add_argument("role", type=Role)
    parser.add_argument("--name", required=True)
    parser.add_argument("--input-topic", required=True)
    parser.add_argument("--urls", required=True)
    parser.add_argument("--token-file", type=Path, required=True)
    parser.add_argument("--journal", type=Path, required=True)
    parser.add_argument("--rate", type=float, default=1.0)
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    asyncio.run(run(parser.parse_args(argv)))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
