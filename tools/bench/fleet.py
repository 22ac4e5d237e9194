"""Run many asyncio consumers, and report what they cost the servers."""

import asyncio
import resource
import time
from collections.abc import Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Thread
from typing import Any, Self, TypeVar

from scalable.client import Admin, AsyncQueueConsumer, AsyncStreamConsumer, Producer
from tools.bench.harness import CostMeter
from tools.bench.messages import DeliveryError, Pair, verify
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION
from tools.sandbox import LiveNode

T = TypeVar("T")
Consumer = AsyncStreamConsumer[bytes] | AsyncQueueConsumer[bytes]

SET_UP_CONCURRENCY = 8
TIMEOUT_SECONDS = 300
COSTS = {
    "statements": ("Statements", ""),
    "node_ms": ("Node CPU", "ms"),
    "worker_ms": ("Worker CPU", "ms"),
    "postgres_ms": ("PostgreSQL CPU", "ms"),
    "wal_bytes": ("WAL", "B"),
    "node_mb": ("Node memory", "MB"),
}


class Fleet:
    """Consumers on an event loop in another thread. Each acknowledges a message before it takes the next.

    Create it before the node, which inherits its limit on open files.

    Attributes:
        received: The values that each consumer has acknowledged durably.
    """

    def __init__(self) -> None:
        _, highest = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (highest, highest))

        self.received: list[list[bytes]] = []
        self._tasks: dict[Consumer, asyncio.Task[None]] = {}

        self._loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def join(self, consumers: Iterable[Consumer]) -> None:
        self._in_turn(map(self._join, consumers))

    def leave(self) -> None:
        self._in_turn(map(self._leave, self._tasks))
        self._tasks = {}
        self.received = []

    def wait_for(self, count: int) -> list[list[bytes]]:
        """Wait for `count` messages in all, and take them out of `received`. Raise any consumer's error."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (arrived := sum(map(len, self.received))) < count:
            for task in filter(asyncio.Task.done, self._tasks.values()):
                task.result()
            if time.monotonic() > deadline:
                raise DeliveryError(f"{arrived} of {count} messages arrived within {TIMEOUT_SECONDS} s.")
            time.sleep(0.01)

        values_by_consumer, self.received = self.received, [[] for _ in self.received]
        return values_by_consumer

    def _in_turn(self, steps: Iterator[Coroutine[Any, Any, None]]) -> None:
        """Run all steps on the consumers' loop, `SET_UP_CONCURRENCY` at a time, and wait for them."""

        async def work() -> None:
            for step in steps:
                await step

        workers = [asyncio.run_coroutine_threadsafe(work(), self._loop) for _ in range(SET_UP_CONCURRENCY)]
        for worker in workers:
            worker.result()

    async def _join(self, consumer: Consumer) -> None:
        await consumer.start()
        self._tasks[consumer] = asyncio.create_task(self._consume(consumer, len(self.received)))
        self.received.append([])

    async def _consume(self, consumer: Consumer, index: int) -> None:
        while True:
            message: Any = await consumer.receive()
            consumer.acknowledge(message)
            await consumer.flush(TIMEOUT_SECONDS)
            self.received[index].append(message.value)

    async def _leave(self, consumer: Consumer) -> None:
        self._tasks[consumer].cancel()
        await consumer.close()


def create_topics(node: LiveNode, count: int) -> list[str]:
    """Create topics with default settings and one subscription each."""
    names = [f"fleet-{number}" for number in range(count)]
    with Admin(node.url, node.admin_token) as admin, ThreadPoolExecutor(2) as threads:
        list(threads.map(admin.create_topic, names))
        list(threads.map(admin.create_subscription, names, [SUBSCRIPTION] * count))
    return names


def run_jobs(meter: CostMeter, producer: Producer, fleet: Fleet, jobs: Sequence[Pair]) -> dict[str, float]:
    with meter.measure(len(jobs)) as costs:
        producer.submit_batch(jobs)
        producer.flush()
        received = fleet.wait_for(len(jobs))

    verify((value for values in received for value in values), [len(jobs)], ordered=False)
    return costs


def paced(items: Iterable[T], *, per_second: float) -> Iterator[T]:
    started = time.monotonic()
    for number, item in enumerate(items, 1):
        yield item
        time.sleep(max(0, started + number / per_second - time.monotonic()))


def cost_rows(
    per: str, size: str, rounds: Sequence[Mapping[str, float]], **targets: tuple[str, str]
) -> Iterator[Comparison]:
    """Yield a row for each cost of a `CostMeter`. `targets` has the required value and the goal, by cost."""
    for cost, (name, unit) in COSTS.items():
        if cost in rounds[0]:
            required, goal = targets.get(cost, ("", ""))
            label = f"{name}, {size}" if cost == "node_mb" else f"{name} per {per}, {size}"
            values = [costs[cost] for costs in rounds]
            yield Comparison(label=label, unit=unit, product=values, required=required, goal=goal)
