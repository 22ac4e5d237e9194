"""How soon and how well a saturated node gives topics to an idle one, with the default settings.

Each of two nodes may use a fifth of a core. Five topics start on the same node. Each has 20 producers that
send one message of 200 bytes at a time, and a stream consumer. The node counts as relieved once the other
stores a fifth of the messages. The resulting rate is compared with that of five topics that were placed three
to two from the start. In the first of three rounds, the load continues for 15 minutes, with the autoscaler
and the Spark load reporter running.

No move helps if one topic with 50 subscriptions fills a node. Such a topic gets 20 messages a second,
before and after the remedy that the node's problem names.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from statistics import median
from typing import NamedTuple
from uuid import uuid4

import psutil

from scalable.client import Admin, AsyncAdmin, AsyncProducer, AsyncStreamConsumer, BatchLimits
from scalable.domain.shedding import PAUSE_MS
from scalable.domain.usage import LOAD_WINDOWS, WINDOW_SECONDS
from tools.bench.cpu_limits import limited_node
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.results import Comparison
from tools.bench.scenarios.node_load import NODE_CORES, POLL_SECONDS, Load, measure_rate, start_reporter
from tools.bench.traffic import Target, temporary_topic
from tools.sandbox import LiveNode

ROUNDS = 3
PRODUCERS_PER_TOPIC = 20
RELIEVED_SHARE = 0.2
RELIEF_LIMIT_SECONDS = 135
HOLD_SECONDS = 900

FAN_OUT_SUBSCRIPTIONS = [f"service-{number}" for number in range(50)]
FAN_OUT_MESSAGES_PER_SECOND = 20
FAN_OUT_SECONDS = 10
LINGER_SECONDS = 0.5

# Several topics


def create_topics(admin: Admin, homes: Sequence[LiveNode]) -> list[Target]:
    """Create a topic on each of these nodes. They are found by trial, because a moved topic would rest."""
    targets = []
    for home in homes:
        while True:
            topic = f"orders-{uuid4().hex[:12]}"
            admin.create_topic(topic)
            if admin.get_segment_stats(topic, 0)["nodeUrl"] == home.url:
                break
            admin.delete_topic(topic)
        targets.append(Target(home.url, topic, home.admin_token))
    return targets


def make_load(targets: Sequence[Target]) -> Load:
    return Load(targets, producers=PRODUCERS_PER_TOPIC, subscriptions=["billing"])


async def is_relieved(admin: AsyncAdmin) -> bool:
    rates = [node["usage"]["msgRateIn"] if node["usage"] else 0 for node in await admin.list_nodes()]
    return min(rates) > max(RELIEVED_SHARE * sum(rates), 1)


async def count_changes(admin: AsyncAdmin, targets: Sequence[Target]) -> int:
    epochs = [(await admin.get_topic(target.topic))["epoch"] for target in targets]
    return sum(epochs) + len(await admin.list_moves(limit=1_000))


class Reliefs:
    """Rounds that each saturate the same node with new topics."""

    def __init__(self, bench: Bench, admin: Admin, node: LiveNode) -> None:
        self._bench = bench
        self._admin = admin
        self._node = node
        self._next_round_at = 0.0
        self.seconds: list[float] = []
        self.first_rates: list[float] = []
        self.later_changes = 0

    def run_round(self, *, hold_seconds: float = 0) -> list[Target]:
        targets = create_topics(self._admin, [self._node] * 5)

        # Earlier load must neither hasten this round nor delay it.
        time.sleep(max(LOAD_WINDOWS * WINDOW_SECONDS, self._next_round_at - time.monotonic()))
        asyncio.run(self._watch(targets, hold_seconds))
        return targets

    async def _watch(self, targets: Sequence[Target], hold_seconds: float) -> None:
        load = make_load(targets)
        async with AsyncAdmin(self._node.url, self._node.admin_token) as admin, load.running():
            started = time.monotonic()
            self.first_rates.append(await load.measure_rate())
            while not await is_relieved(admin) and time.monotonic() < started + 2 * RELIEF_LIMIT_SECONDS:
                await load.wait(POLL_SECONDS)

            self.seconds.append(time.monotonic() - started)
            self._next_round_at = time.monotonic() + PAUSE_MS / 1000
            self._bench.report(f"  Waited {self.seconds[-1]:.0f} s for relief")

            changes = await count_changes(admin, targets)
            await load.wait(hold_seconds)
            self.later_changes = await count_changes(admin, targets) - changes


# One topic with many subscriptions


class FanOut(NamedTuple):
    """The busiest node's use of its CPU limit, and the median time from a send to its deliveries."""

    cpu_percent: float
    latency_ms: float


async def watch_fan_out(nodes: Sequence[LiveNode], target: Target, limits: BatchLimits) -> FanOut:
    processes = [psutil.Process(node.process.pid) for node in nodes]
    waiting = set(FAN_OUT_SUBSCRIPTIONS)
    latencies_ms: list[float] = []

    async def produce() -> None:
        async with AsyncProducer(*target, limits=limits) as producer:
            started = time.monotonic()
            for index in count():
                await asyncio.sleep(started + index / FAN_OUT_MESSAGES_PER_SECOND - time.monotonic())
                await producer.submit(f"customer-{index}", f"{time.monotonic():200}")

    async def consume(subscription: str) -> None:
        async with AsyncStreamConsumer(target.url, target.topic, subscription, target.token) as consumer:
            async for message in consumer:
                latencies_ms.append((time.monotonic() - float(message.value)) * 1000)
                waiting.discard(subscription)
                consumer.acknowledge(message)

    async with asyncio.timeout(RELIEF_LIMIT_SECONDS), asyncio.TaskGroup() as group:
        clients = [group.create_task(consume(name)) for name in FAN_OUT_SUBSCRIPTIONS]
        clients.append(group.create_task(produce()))
        while waiting:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.sleep(WINDOW_SECONDS)

        latencies_ms.clear()
        before = {process: cpu_seconds(process) for process in processes}
        await asyncio.sleep(FAN_OUT_SECONDS)
        used_seconds = max(cpu_seconds(process) - before[process] for process in processes)

        for client in clients:
            client.cancel()
    return FanOut(100 * used_seconds / FAN_OUT_SECONDS / NODE_CORES, median(latencies_ms))


def compare_remedy(bench: Bench, nodes: Sequence[LiveNode]) -> Comparison:
    def measure(linger_seconds: float) -> FanOut:
        return asyncio.run(watch_fan_out(nodes, target, BatchLimits(linger_seconds=linger_seconds)))

    with temporary_topic(nodes[0], subscriptions=FAN_OUT_SUBSCRIPTIONS) as target:
        before, after = bench.interleave(
            "50 subscriptions", partial(measure, 0), partial(measure, LINGER_SECONDS), warm_up_rounds=0
        )

    before_ms, after_ms = (median(result.latency_ms for result in side) for side in (before, after))
    return Comparison(
        label="Node's use of its CPU limit with 50 subscriptions",
        unit="%",
        sides=("No linger", f"Linger of {LINGER_SECONDS} s"),
        baseline=[result.cpu_percent for result in before],
        product=[result.cpu_percent for result in after],
        required="<= 0.85",
        goal="<= 0.6",
        note=f"The median latency went from {before_ms:,.0f} ms to {after_ms:,.0f} ms.",
    )


def run(bench: Bench) -> Iterator[Comparison]:
    bench.rounds = bench.size(ROUNDS, quick=1)
    with ExitStack() as stack:
        busy, idle = [stack.enter_context(limited_node(bench, cores=NODE_CORES)) for _ in range(2)]
        admin = stack.enter_context(Admin(busy.url, busy.admin_token))
        bench.start_background_tasks()
        start_reporter(bench, busy, admin)

        # The other measurements fill the cluster's pauses between the rounds of moves.
        reliefs = Reliefs(bench, admin, busy)
        automatic = reliefs.run_round(hold_seconds=bench.size(HOLD_SECONDS, quick=60))
        later_changes = reliefs.later_changes
        if not bench.quick:
            reliefs.run_round()

        manual = create_topics(admin, [busy, busy, busy, idle, idle])
        manual_rates, automatic_rates = bench.interleave(
            "rates",
            lambda: measure_rate(make_load(manual)),
            lambda: measure_rate(make_load(automatic)),
            warm_up_rounds=0,
        )
        if not bench.quick:
            reliefs.run_round()
        remedy = compare_remedy(bench, [busy, idle])

    yield Comparison(
        label="Time until the node is relieved",
        unit="s",
        product=reliefs.seconds,
        required=f"<= {RELIEF_LIMIT_SECONDS}",
        correctness=True,
        goal="<= 20",
        note=f"Before the moves, the rate was {median(reliefs.first_rates):,.0f} msg/s.",
    )
    yield Comparison(
        label="Rate after the moves",
        unit="msg/s",
        sides=("Best manual placement", "Automatic"),
        baseline=manual_rates,
        product=automatic_rates,
        required=">= 0.9",
        goal=">= 1",
    )
    yield Comparison(
        label="Moves and layout changes in the next 15 minutes",
        unit="",
        product=[later_changes],
        required="<= 1",
        correctness=True,
        goal="<= 0",
    )
    yield remedy
