"""A topic's write rate before and after a split into four, on four nodes with equal CPU limits.

Each node may use a tenth of a core, so that one small machine has room for PostgreSQL and the producers.
The rates are therefore far below those of a node without a limit. A split adds no capacity to the database.

Two asyncio producers are given one node's URL. They send messages of 100 bytes as fast as they can, in
batches of 10, and continue during the split. The classic consumer is an Exclusive one of Apache's client.
It makes the topic commit in one order across all nodes, and its reads use up CPU time of the node that had
the first segment.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import median
from threading import Event
from typing import Any, NamedTuple

import psutil

from scalable.client import Admin, AsyncProducer, BatchLimits, install_sigterm_handler
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.names import TopicName
from scalable.services.messages import streams
from tools.bench.cpu_limits import limited_node
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.messages import DeliveryError, MessageSource
from tools.bench.results import Comparison
from tools.bench.side_by_side.pulsar import ListenerSide
from tools.bench.traffic import SUBSCRIPTION, Target, temporary_topic
from tools.sandbox import LiveNode

NODES, NODE_CORES = 4, 0.1
PRODUCERS, BATCH_MESSAGES = 2, 10
PENDING_MESSAGES = 8_000
"""Enough to keep all nodes busy. With the default, a round would mostly wait for the last flush."""
SETTLE_SECONDS, MEASURE_SECONDS = 2.0, 4.0


class Phase(NamedTuple):
    """Messages per second, and the CPU use of the segments' nodes and of the machine."""

    written: float
    read: float
    limit_percents: list[float]
    machine_percent: float


class Load:
    """The clients of one topic, which run until `stopping` is set."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.sources = [MessageSource(producer=number) for number in range(PRODUCERS)]
        self.stopping = Event()
        self._received = 0

    async def produce(self) -> None:
        async def send(source: MessageSource) -> None:
            async with AsyncProducer(
                *self._target, limits=BatchLimits(BATCH_MESSAGES), max_pending_messages=PENDING_MESSAGES
            ) as producer:
                while not self.stopping.is_set():
                    await producer.submit_batch(source.take(1_000))

        await asyncio.gather(*map(send, self.sources))

    def consume(self, consumer: Any) -> None:
        while not self.stopping.is_set():
            if messages := consumer.batch_receive():
                consumer.acknowledge_cumulative(messages[-1])
                self._received += len(messages)

    def count_stored(self) -> int:
        positions = streams.positions(name=TopicName("public", "default", self._target.topic))
        return sum(log.end_offset for _, log in positions.segments)

    def measure(self, nodes: Sequence[LiveNode], seconds: float) -> Phase:
        def read_counters() -> list[float]:
            used = (cpu_seconds(psutil.Process(node.process.pid)) for node in nodes)
            return [self.count_stored(), self._received, *used]

        time.sleep(SETTLE_SECONDS)
        before, started = read_counters(), time.perf_counter()
        machine_percent = psutil.cpu_percent(seconds)
        after, elapsed = read_counters(), time.perf_counter() - started
        written, read, *cores = ((end - start) / elapsed for start, end in zip(before, after, strict=True))
        return Phase(written, read, [100 * used_cores / NODE_CORES for used_cores in cores], machine_percent)


@contextmanager
def run_load(target: Target, *, classic_consumer_on: LiveNode | None) -> Iterator[Load]:
    """Run the clients during the `with` block, and then check that every message was stored."""
    load = Load(target)
    clients: list[Callable[[], None]] = [lambda: asyncio.run(load.produce())]

    with ExitStack() as stack:
        if classic_consumer_on:
            connection = stack.enter_context(ListenerSide(classic_consumer_on).connect())
            clients.append(partial(load.consume, connection.subscribe(target.topic, SUBSCRIPTION)))

        with ThreadPoolExecutor() as threads:
            futures = [threads.submit(client) for client in clients]
            try:
                yield load
            finally:
                load.stopping.set()

    for future in futures:
        future.result()
    if (stored := load.count_stored()) != (sent := sum(source.count for source in load.sources)):
        raise DeliveryError(f"{sent} messages were sent, but {stored} were stored.")


def split_under_load(nodes: Sequence[LiveNode], seconds: float, *, classic: bool) -> tuple[Phase, Phase]:
    def find_nodes(*segment_ids: int) -> list[LiveNode]:
        urls = {admin.get_segment_stats(target.topic, segment_id)["nodeUrl"] for segment_id in segment_ids}
        if len(urls) < len(segment_ids):
            raise RuntimeError(f"{len(segment_ids)} segments are on only {len(urls)} nodes.")
        return [node for node in nodes if node.url in urls]

    with temporary_topic(nodes[0], subscriptions=()) as target, Admin(target.url, target.token) as admin:
        (first,) = find_nodes(0)
        with run_load(target, classic_consumer_on=first if classic else None) as load:
            before = load.measure([first], seconds)
            admin.split(target.topic, 0, boundaries=[KEYSPACE_SIZE * n // NODES for n in range(1, NODES)])
            after = load.measure(find_nodes(*range(1, NODES + 1)), seconds)

    return before, after


def compare(
    label: str, rounds: Sequence[tuple[Phase, Phase]], required: str = "", goal: str = ""
) -> Comparison:
    def describe(figure: Callable[[Phase], float], unit: str) -> str:
        before, after = (median(map(figure, phases)) for phases in zip(*rounds, strict=True))
        return f"{before:,.0f}{unit} before the split and {after:,.0f}{unit} after it"

    note = (
        f"Of its limit, the least busy node with a segment used "
        f"{describe(lambda phase: min(phase.limit_percents), '%')}. "
        f"The machine's CPU use was {describe(lambda phase: phase.machine_percent, '%')}."
    )
    if any(after.read for _, after in rounds):
        note += f" The consumer read {describe(lambda phase: phase.read, ' msg/s')}."
    return Comparison(
        label=f"{label}, {NODES} nodes of {NODE_CORES} cores each",
        unit="msg/s",
        sides=("1 segment", f"{NODES} segments"),
        baseline=[before.written for before, _ in rounds],
        product=[after.written for _, after in rounds],
        required=required,
        goal=goal,
        note=note,
    )


def run(bench: Bench) -> Iterator[Comparison]:
    install_sigterm_handler()
    with ExitStack() as stack:
        nodes = [stack.enter_context(limited_node(bench, cores=NODE_CORES)) for _ in range(NODES)]
        bench.processes.worker(concurrency=1)
        split = partial(split_under_load, nodes, bench.size(MEASURE_SECONDS, quick=2.0))
        alone, classic = bench.interleave(
            "splits", partial(split, classic=False), partial(split, classic=True), warm_up_rounds=0
        )
    yield compare("Write rate", alone, ">= 2.5", ">= 3.8")
    yield compare("Write rate with a classic consumer", classic)
