"""Everyday actions and a transactional worker, with a delay on the link to the node or to PostgreSQL.

Proxies add the delays. The clients use TLS, and there is no pooler. A managed database costs about 1 ms per
round trip, and a client in another region about 30 ms.

* **Round trips.** An action is timed twice: without a delay, and with 50 ms on one link. The extra time,
  divided by the delay, is the number of round trips that the action makes in sequence. A new connection
  takes one for TCP. The node's database connections are open, and have prepared their statements.
* **Transactional worker.** Each handler publishes a result and acknowledges its message in one transaction,
  as in the [guide](../how-to/workers.md#use-a-transaction). The rates are measured with 25 ms between the
  worker and the node, for five seconds.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from typing import Any, Literal, NamedTuple

from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTransactionClient,
    Producer,
    QueueConsumer,
    StreamConsumer,
    Worker,
)
from tools.bench.distant_node import delayed, start_distant_node
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION, WAIT_SECONDS, Target, temporary_topic
from tools.delaying_proxy import DelayingProxy
from tools.sandbox import LiveNode

COUNTING_DELAY_SECONDS = 0.05
WORKER_DELAY_SECONDS = 0.025
SETTLE_SECONDS = 0.2
"""Lets the node finish what the preparation of an action has started."""
MESSAGE = {"key": "key", "value": "value"}

Kind = Literal["STREAM", "QUEUE"]
KINDS: tuple[Kind, ...] = ("STREAM", "QUEUE")
Timer = Callable[[], AbstractContextManager[None]]
Action = Callable[[LiveNode, Timer], None]
"""A function that prepares an action, and then runs it in a `with` block of the timer."""


# Actions


def start_producer(node: LiveNode, timed: Timer) -> None:
    with temporary_topic(node) as target:
        with timed():
            producer = Producer(*target)
            producer.send("key", "value")
        producer.close()


def start_consumer(kind: Kind, subscription: str, node: LiveNode, timed: Timer) -> None:
    consumer_class = StreamConsumer if kind == "STREAM" else QueueConsumer

    with temporary_topic(node, kind=kind) as target:
        with Admin(target.url, target.token) as admin:
            admin.publish_messages(target.topic, [MESSAGE])

        with timed():
            consumer = consumer_class(target.url, target.topic, subscription, target.token)
            consumer.receive(WAIT_SECONDS)
        consumer.close()


def publish_over_rest(node: LiveNode, timed: Timer) -> None:
    with temporary_topic(node) as target, Admin(target.url, target.token) as admin:
        admin.publish_messages(target.topic, [MESSAGE])
        with timed():
            admin.publish_messages(target.topic, [MESSAGE])


def split(node: LiveNode, timed: Timer) -> None:
    with (
        temporary_topic(node) as target,
        Admin(target.url, target.token) as admin,
        StreamConsumer(target.url, target.topic, SUBSCRIPTION, target.token),
    ):
        admin.get_topic(target.topic)
        with timed():
            admin.split(target.topic, 0)


def commit_together(kind: Kind, count: int, node: LiveNode, timed: Timer) -> None:
    async def run(source: Target, output: Target) -> None:
        async with _run_processor(kind, source, output, concurrency=count) as processor:
            for timer in (nullcontext, timed):  # The first transactions open the connections.
                await processor.feed(count)
                await _acquire(processor.started, count)
                with timer():
                    _release(processor.permits, count)
                    await _acquire(processor.committed, count)

    with temporary_topic(node, kind=kind) as source, temporary_topic(node) as output:
        asyncio.run(run(source, output))


def count_round_trips(action: Action, node: LiveNode, link: DelayingProxy) -> float:
    durations_seconds = []

    @contextmanager
    def timed(delay_seconds: float) -> Iterator[None]:
        time.sleep(SETTLE_SECONDS)
        with delayed(link, delay_seconds):
            started_at = time.perf_counter()
            yield
            durations_seconds.append(time.perf_counter() - started_at)

    action(node, partial(timed, 0))
    action(node, partial(timed, COUNTING_DELAY_SECONDS))

    without_delay, with_delay = durations_seconds
    return round((with_delay - without_delay) / COUNTING_DELAY_SECONDS)


# The transactional worker


class Processor:
    """A handler that waits for a permit, and then publishes and acknowledges in one transaction."""

    def __init__(
        self, consumer: Any, client: AsyncTransactionClient, *, feeder: AsyncProducer, output: AsyncProducer
    ) -> None:
        self._consumer = consumer
        self._client = client
        self._feeder = feeder
        self._output = output
        self.started = asyncio.Semaphore(0)
        self.permits = asyncio.Semaphore(0)
        self.committed = asyncio.Semaphore(0)
        self.commits = 0

    async def feed(self, count: int) -> None:
        await self._feeder.send_batch([(f"key-{number}", bytes(100)) for number in range(count)])

    async def handle(self, message: Any) -> None:
        self.started.release()
        await self.permits.acquire()

        async with self._client.transaction() as transaction:
            await self._output.submit(message.key, message.value, transaction=transaction)
            self._consumer.acknowledge(message, transaction=transaction)

        self.commits += 1
        self.committed.release()


@asynccontextmanager
async def _run_processor(
    kind: Kind, source: Target, output: Target, *, concurrency: int
) -> AsyncIterator[Processor]:
    consumer_class = AsyncStreamConsumer if kind == "STREAM" else AsyncQueueConsumer
    consumer: Any = consumer_class(source.url, source.topic, SUBSCRIPTION, source.token)

    async with (
        AsyncProducer(*source) as feeder,
        AsyncProducer(*output) as producer,
        AsyncTransactionClient(source.url, source.token) as client,
    ):
        processor = Processor(consumer, client, feeder=feeder, output=producer)
        worker = Worker(consumer, processor.handle, concurrency=concurrency)
        running = asyncio.create_task(worker.run_async())
        try:
            yield processor
        finally:
            worker.stop()
            await running


def _release(semaphore: asyncio.Semaphore, count: int) -> None:
    for _ in range(count):
        semaphore.release()


async def _acquire(semaphore: asyncio.Semaphore, count: int) -> None:
    async with asyncio.timeout(WAIT_SECONDS):
        for _ in range(count):
            await semaphore.acquire()


def measure_commit_rate(
    kind: Kind, concurrency: int, node: LiveNode, link: DelayingProxy, seconds: float
) -> float:
    backlog = 5_000

    async def run(source: Target, output: Target) -> float:
        async with _run_processor(kind, source, output, concurrency=concurrency) as processor:
            await processor.feed(backlog)
            with delayed(link, WORKER_DELAY_SECONDS):
                _release(processor.permits, backlog)
                await _acquire(processor.committed, 2 * concurrency)

                commits_before, started_at = processor.commits, time.perf_counter()
                await asyncio.sleep(seconds)
                return (processor.commits - commits_before) / (time.perf_counter() - started_at)

    with temporary_topic(node, kind=kind) as source, temporary_topic(node) as output:
        return asyncio.run(run(source, output))


# The scenario


class Count(NamedTuple):
    label: str
    action: Action
    required: int
    goal: int


START_STREAM = partial(start_consumer, "STREAM", SUBSCRIPTION)
START_QUEUE = partial(start_consumer, "QUEUE", SUBSCRIPTION)
DATABASE_COUNTS = (
    Count("to a stream consumer's first message", START_STREAM, 10, 2),
    Count("to the first message of a new subscription", partial(start_consumer, "STREAM", "new"), 20, 2),
    Count("to a producer's first receipt", start_producer, 8, 2),
    Count("to a queue's first job", START_QUEUE, 9, 2),
    Count("of a REST publish", publish_over_rest, 5, 1),
    Count("of a split", split, 30, 3),
)
CLIENT_COUNTS = (Count("to a queue's first job", START_QUEUE, 8, 4),)


def run(bench: Bench) -> Iterator[Comparison]:
    with start_distant_node(bench) as distant:
        yield from _count_actions(bench, distant.node, "Database", distant.database_link, DATABASE_COUNTS)
        yield from _count_actions(bench, distant.node, "Client", distant.client_link, CLIENT_COUNTS)
        for kind in KINDS:
            yield from _compare_concurrency(bench, kind, distant.node, distant.client_link)


def _count_actions(
    bench: Bench, node: LiveNode, link_name: str, link: DelayingProxy, counts: tuple[Count, ...]
) -> Iterator[Comparison]:
    for count in counts:
        for _ in range(bench.size(10, quick=1)):  # Each of the node's connections prepares its statements.
            count.action(node, nullcontext)

        label = f"{link_name} round trips {count.label}"
        measure = partial(count_round_trips, count.action, node, link)
        (rounds,) = bench.interleave(label, measure, warm_up_rounds=0)
        yield Comparison(
            label=label, unit="", product=rounds, required=f"<= {count.required}", goal=f"<= {count.goal}"
        )


def _compare_concurrency(
    bench: Bench, kind: Kind, node: LiveNode, link: DelayingProxy
) -> Iterator[Comparison]:
    label = f"Client round trips until all have committed, {kind.lower()}"
    one, many = bench.interleave(
        label,
        *(partial(count_round_trips, partial(commit_together, kind, count), node, link) for count in (1, 16)),
        warm_up_rounds=0,
    )
    yield Comparison(
        label=label,
        unit="",
        sides=("1 transaction", "16 transactions"),
        baseline=one,
        product=many,
        required="<= 2",
        goal="<= 1",
        correctness=True,
    )

    label = f"Commits of a transactional worker, {kind.lower()}"
    seconds = bench.size(5.0, quick=1.0)
    few, many = bench.interleave(
        label,
        *(partial(measure_commit_rate, kind, concurrency, node, link, seconds) for concurrency in (4, 64)),
        warm_up_rounds=0,
    )
    yield Comparison(
        label=label,
        unit="commits/s",
        sides=("Concurrency 4", "Concurrency 64"),
        baseline=few,
        product=many,
        required=">= 1",
        goal=">= 10",
        correctness=True,
    )
