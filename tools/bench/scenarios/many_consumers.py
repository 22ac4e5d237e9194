"""The node's cost of a message with 64 stream consumers on one subscription, compared with one consumer.

The topic has one segment, and each message has its own key and batch. The consumers are connected and have
their key ranges before a measurement starts. A backlog is stored directly in the database, so the node has
none of it in memory. Live messages are sent at 50 a second, and their cost includes publishing them.
"""

import asyncio
import os
from collections.abc import Iterator
from functools import partial
from uuid import uuid4

import psutil
from django.db import connection, transaction

from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest
from scalable.wire.records.batch import Record, encode_batch
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.results import Comparison
from tools.sandbox import LiveNode

CONSUMERS = 64
MESSAGE_BYTES = 100
LIVE_PER_SECOND = 50
APPEND_BATCHES = 1_000
TIMEOUT_SECONDS = 120


class Group:
    """The consumers of one subscription, which acknowledge whatever they receive."""

    def __init__(self, node: LiveNode, name: TopicName, size: int) -> None:
        self.consumers = [AsyncStreamConsumer(node.url, name, "bench", node.admin_token) for _ in range(size)]
        self.unserved = set(self.consumers)
        self.outstanding = 0

    async def consume(self, consumer: AsyncStreamConsumer[bytes]) -> None:
        async with consumer:
            while True:
                messages = await consumer.receive_batch(500)
                consumer.acknowledge(messages[-1])
                self.outstanding -= len(messages)
                self.unserved.discard(consumer)

    async def wait_for(self, messages: int) -> None:
        self.outstanding += messages
        while self.outstanding > 0:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def store_backlog(name: TopicName, messages: int) -> None:
    incarnation = topics.read(name).incarnation
    with transaction.atomic():
        for _ in range(messages // APPEND_BATCHES):
            records = [Record(uuid4().hex, os.urandom(MESSAGE_BYTES)) for _ in range(APPEND_BATCHES)]
            batches = validate_batches(0, [encode_batch([record], published_at_ms=1) for record in records])
            request = AppendRequest(incarnation, batches, None, "idle")
            (outcome,) = get_storage().append_group([request], wait="fully")
            if isinstance(outcome, Exception):
                raise outcome
    connection.close()


async def measure(bench: Bench, node: LiveNode, name: TopicName, size: int) -> dict[str, float]:
    """Return the node's CPU microseconds per live message and per backlog message."""
    live, backlog = bench.size((100, 20_000), quick=(20, 2_000))
    group, used = Group(node, name, size), partial(cpu_seconds, psutil.Process(node.process.pid))
    producer = AsyncProducer(node.url, name, node.admin_token)
    async with asyncio.timeout(TIMEOUT_SECONDS), producer, asyncio.TaskGroup() as tasks:
        consuming = [tasks.create_task(group.consume(consumer)) for consumer in group.consumers]
        while group.unserved:
            for _ in range(4 * size):
                await producer.submit(uuid4().hex, b"warm-up")
            await group.wait_for(4 * size)
            await asyncio.sleep(0.5)

        before = used()
        for _ in range(live):
            sending = producer.send(uuid4().hex, os.urandom(MESSAGE_BYTES))
            await asyncio.gather(sending, asyncio.sleep(1 / LIVE_PER_SECOND))
        await group.wait_for(live)
        costs = {"live": (used() - before) / live * 1e6}

        await asyncio.to_thread(store_backlog, name, backlog)
        before = used()
        await producer.send("last", b"")  # This tells the node that the log has grown.
        await group.wait_for(backlog + 1)
        costs["backlog"] = (used() - before) / backlog * 1e6
        for task in consuming:
            task.cancel()
    return costs


def run(bench: Bench) -> Iterator[Comparison]:
    def run_round(size: int) -> dict[str, float]:
        name = TopicName("public", "default", uuid4().hex)
        with Admin(node.url, node.admin_token) as admin:
            admin.create_topic(name, initial_segments=1)
            costs = asyncio.run(measure(bench, node, name, size))
            admin.delete_topic(name, force=True)
        return costs

    node = bench.node()
    one, many = bench.interleave(
        "consumers", partial(run_round, 1), partial(run_round, CONSUMERS), warm_up_rounds=0
    )
    for kind, required, goal in (("backlog", "<= 5", "<= 1.5"), ("live", "<= 2.5", "<= 1.2")):
        yield Comparison(
            label=f"Node CPU per {kind} message",
            unit="µs",
            baseline=[costs[kind] for costs in one],
            product=[costs[kind] for costs in many],
            required=required,
            goal=goal,
            sides=("1 consumer", f"{CONSUMERS} consumers"),
        )
