"""The time of a consume-transform-produce step, with and without a transaction.

A step acknowledges one message from each of 16 segments and publishes one message of 100 bytes to each of 16
segments of another topic. It ends when all of that is durable. The plain step sends its acknowledgements and
messages concurrently. The transactional step includes its begin and commit. Receiving is not timed. The
clients use asyncio, and each value is the median step of a round.
"""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from statistics import median
from time import perf_counter
from typing import Any, Literal

from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTransactionClient,
    Topology,
)
from scalable.domain.keyspace import key_hash, segment_hash
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION, WAIT_SECONDS, Target, temporary_topic
from tools.sandbox import LiveNode

SEGMENTS = 16
VALUE = bytes(100)
Kind = Literal["STREAM", "QUEUE"]
Consumer = AsyncStreamConsumer | AsyncQueueConsumer
CONSUMERS: dict[Kind, type[Consumer]] = {"STREAM": AsyncStreamConsumer, "QUEUE": AsyncQueueConsumer}


def run(bench: Bench) -> Iterator[Comparison]:
    node, steps = bench.node(), bench.size(100, quick=10)
    for kind in CONSUMERS:
        yield bench.compare(
            f"Step over {SEGMENTS} segments, {kind.lower()} input",
            unit="ms",
            sides=("Without a transaction", "In a transaction"),
            required="<= 2.5",
            baseline=partial(_measure, node, kind, steps, transactional=False),
            product=partial(_measure, node, kind, steps, transactional=True),
        )


def _measure(node: LiveNode, kind: Kind, steps: int, *, transactional: bool) -> float:
    with (
        temporary_topic(node, segments=SEGMENTS, kind=kind) as source,
        temporary_topic(node, segments=SEGMENTS) as target,
        Admin(node.url, node.admin_token) as admin,
    ):
        times_ms = asyncio.run(_run_steps(source, target, kind, steps, transactional=transactional))
        for topic, expected in ((source.topic, 0), (target.topic, steps)):
            segments = admin.get_subscription(topic, SUBSCRIPTION)["segments"].values()
            if (backlogs := [segment["msgBacklog"] for segment in segments]) != [expected] * SEGMENTS:
                raise RuntimeError(f"Expected a backlog of {expected} in each segment, got {backlogs}.")
    return median(times_ms)


async def _run_steps(
    source: Target, target: Target, kind: Kind, steps: int, *, transactional: bool
) -> list[float]:
    times_ms = []
    async with (
        AsyncProducer(*source) as feeder,
        AsyncProducer(*target) as producer,
        CONSUMERS[kind](source.url, source.topic, SUBSCRIPTION, source.token) as consumer,
        AsyncTransactionClient(source.url, source.token) as client,
    ):
        assert feeder.topology is not None
        batch = [(key, VALUE) for key in _key_per_segment(feeder.topology)]
        for _ in range(steps):
            await feeder.send_batch(batch)
            messages: Sequence[Any] = [await consumer.receive(WAIT_SECONDS) for _ in batch]
            started_at = perf_counter()
            if transactional:
                async with client.transaction() as transaction:
                    consumer.acknowledge_batch(messages, transaction=transaction)
                    await producer.submit_batch(batch, transaction=transaction)
            else:
                consumer.acknowledge_batch(messages)
                await asyncio.gather(consumer.flush(), producer.send_batch(batch))
            times_ms.append((perf_counter() - started_at) * 1000)
    return times_ms


def _key_per_segment(topology: Topology) -> list[str]:
    return [
        next(key for key in map(str, count()) if segment.start <= segment_hash(key_hash(key)) <= segment.end)
        for segment in topology.active
    ]
