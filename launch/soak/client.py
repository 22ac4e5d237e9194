"""A producer or consumer process of the soak test. It records its activity in a journal."""

import argparse
import asyncio
import logging
import random
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from launch.soak.context import START_SECONDS, ClientContext
from launch.soak.journal import EntryKind
from launch.soak.plan import (
    DRAIN_SECONDS,
    KEYS_PER_PRODUCER,
    MAX_POLL_INTERVAL_SECONDS,
    QUEUE_ACK_TIMEOUT_SECONDS,
    TOPIC,
    Role,
)
from launch.soak.processor import process_transfers
from scalable.client import AsyncProducer, AsyncQueueConsumer, AsyncStreamConsumer, MessageId
from scalable.client.consumer.stream.checkpoint import AsyncCheckpointConsumer
from scalable.domain.errors import SessionSuperseded
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_json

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
    """Acknowledge each batch. Record a commit only for segments that are still owned after the flush."""
    consumer = AsyncStreamConsumer(
        client.urls,
        TOPIC,
        Role.STREAM,
        client.token,
        name=client.name,
        max_poll_interval_seconds=MAX_POLL_INTERVAL_SECONDS,
    )
    await consumer.start(START_SECONDS)
    await client.take_over()
    while not client.stopping.is_set():
        if client.hanging.is_set() and consumer.owned_segments:
            client.hanging.clear()
            await client.expect(lambda: not consumer.owned_segments, "a hung consumer kept its segments")
        ends: dict[int, int] = {}
        for message in await client.receive_batch(consumer.receive):
            message_id = message.message_id
            if consumer.acknowledge(message):
                ends[message_id.segment_id] = message_id.offset + 1
        await consumer.flush(DRAIN_SECONDS)
        owned = consumer.owned_segments
        client.journal.write(EntryKind.COMMITTED, [[key, end] for key, end in ends.items() if key in owned])
    await consumer.close(CLOSE_SECONDS)


async def consume_queue(client: ClientContext) -> None:
    """Acknowledge each message. Record a commit only if the claims were still valid after the flush."""
    client.journal.write(EntryKind.STARTED, None)
    consumer = AsyncQueueConsumer(client.urls, TOPIC, Role.QUEUE, client.token, name=client.name)
    await consumer.start(START_SECONDS)
    while not client.stopping.is_set():
        offsets: dict[int, list[int]] = defaultdict(list)
        interruptions, started_at = consumer.interruptions, time.monotonic()
        for message in await client.receive_batch(consumer.receive):
            consumer.acknowledge(message)
            offsets[message.message_id.segment_id].append(message.message_id.offset)
        await consumer.flush(DRAIN_SECONDS)
        in_time = time.monotonic() - started_at < QUEUE_ACK_TIMEOUT_SECONDS
        if in_time and consumer.interruptions == interruptions:
            client.journal.write(
                EntryKind.COMMITTED, [[segment_id, batch] for segment_id, batch in offsets.items()]
            )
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
        start=saved[-1] if saved else "earliest",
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
    parser = argparse.ArgumentParser(prog="python -m launch.soak.client")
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
