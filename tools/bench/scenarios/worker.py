"""The throughput of a worker with an empty handler, compared with a loop that receives and acknowledges.

Each round drains a backlog of 100-byte messages with 1,000 keys from one segment. The worker has a
concurrency of 8 and otherwise its defaults. Django is loaded, so the worker also checks its connections.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from itertools import count
from time import perf_counter
from typing import Any, Literal

from scalable.client import AsyncQueueConsumer, AsyncStreamConsumer, Producer, Worker
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION, WAIT_SECONDS, temporary_topic
from tools.sandbox import LiveNode

BATCH = [(str(key), bytes(100)) for key in range(1_000)]
Kind = Literal["STREAM", "QUEUE"]
CONSUMERS: dict[Kind, Any] = {"QUEUE": AsyncQueueConsumer, "STREAM": AsyncStreamConsumer}
Drain = Callable[[Any, int], Coroutine[Any, Any, None]]


def run(bench: Bench) -> Iterator[Comparison]:
    node, messages = bench.node(), bench.size(40_000, quick=2_000)
    drains: list[Drain] = [_loop, partial(_work, is_async=True), partial(_work, is_async=False)]
    for kind in CONSUMERS:
        sides = (partial(_measure, node, kind, messages, drain) for drain in drains)
        loop, *workers = bench.interleave(kind.lower(), *sides)
        for handler, rates in zip(("async", "blocking"), workers, strict=True):
            yield Comparison(
                label=f"{kind.title()}, {handler} handler",
                unit="msg/s",
                sides=("Receive loop", "Worker"),
                baseline=loop,
                product=rates,
            )


def _measure(node: LiveNode, kind: Kind, messages: int, drain: Drain) -> float:
    with temporary_topic(node, kind=kind) as target:
        with Producer(*target) as producer:
            for _ in range(messages // len(BATCH)):
                producer.send_batch(BATCH)
        started_at = perf_counter()
        asyncio.run(drain(CONSUMERS[kind](target.url, target.topic, SUBSCRIPTION, target.token), messages))
        return messages / (perf_counter() - started_at)


async def _loop(consumer: Any, messages: int) -> None:
    async with consumer:
        for _ in range(messages):
            consumer.acknowledge(await consumer.receive(WAIT_SECONDS))


async def _work(consumer: Any, messages: int, *, is_async: bool) -> None:
    numbers = count(1)

    def handle(_: object) -> None:
        if next(numbers) == messages:
            worker.stop()

    async def handle_async(message: object) -> None:
        handle(message)

    worker = Worker(consumer, handle_async if is_async else handle, concurrency=8)
    await worker.run_async()
