"""Everyday actions on a topic that retains thousands of segments, compared with one that retains 50.

Both topics have 16 active segments, and two messages in each sealed one. A cost is the CPU time of the node,
the worker and PostgreSQL together. The periodic tasks do not run, because they would add to both sides.
At the tail, each message is sent, received and acknowledged before the next. Clients have their default
timeouts. The variable `OLD_TOPIC_SEGMENTS` changes the size of the larger topic.
"""

import os
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from itertools import count
from operator import itemgetter
from typing import Any, NamedTuple

import pulsar

from scalable.client import Admin, CheckpointConsumer, Producer, QueueConsumer, StreamConsumer
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.metadata import topics
from scalable.services.stats.subscriptions import subscription_stats
from tools.bench.harness import Bench, CostMeter, execute
from tools.bench.results import Comparison
from tools.old_topic import KEYS, OldTopic, add_history
from tools.sandbox import LiveNode

ACTIVE_SEGMENTS, YOUNG_SEGMENTS = 16, 50
OLD_SEGMENTS = 5_000
"""The default size of the larger topic. In a still larger one, consumers replay this many of the newest."""
MESSAGES_PER_SEGMENT = 2
TAIL_MESSAGES = 100
REPLAYED_SEGMENTS = 200
REPEATS = 5
"""A round repeats a short action, because the kernel reports CPU time in steps of 10 ms."""
RECEIVE_SECONDS = 60
SUBSCRIPTION = "bench"
Costs = dict[str, float]


# Each kind of consumer, on a new subscription at the end of the topic


class Reader(NamedTuple):
    take: Callable[[], tuple[str, bytes]]
    """Receives and acknowledges a message, and returns its key and value."""
    seek: Callable[[int], object]
    """Moves to a time in Unix milliseconds."""


@contextmanager
def read_with_sdk(kind: Any, node: LiveNode, admin: Admin, old: OldTopic) -> Iterator[Reader]:
    def take() -> tuple[str, bytes]:
        consumer.acknowledge(message := consumer.receive(RECEIVE_SECONDS))
        return message.key, message.value

    with kind(node.url, old.name, SUBSCRIPTION, node.admin_token, initial_position="latest") as consumer:
        yield Reader(take, partial(admin.seek, old.name, SUBSCRIPTION))
    admin.delete_subscription(old.name, SUBSCRIPTION, force=True)


@contextmanager
def read_with_checkpoints(node: LiveNode, admin: Admin, old: OldTopic) -> Iterator[Reader]:
    def take() -> tuple[str, bytes]:
        message = consumer.receive(RECEIVE_SECONDS)
        return message.key or "", message.value

    with CheckpointConsumer(
        node.url, old.name, node.admin_token, group=SUBSCRIPTION, initial_position="latest"
    ) as consumer:
        yield Reader(take, lambda time_ms: consumer.restore(admin.get_checkpoint_at(old.name, time_ms)))
    admin.delete_subscription(old.name, SUBSCRIPTION, force=True)


@contextmanager
def read_with_pulsar(kind: Any, node: LiveNode, admin: Admin, old: OldTopic) -> Iterator[Reader]:
    def take() -> tuple[str, bytes]:
        consumer.acknowledge(message := consumer.receive(RECEIVE_SECONDS * 1000))
        return message.partition_key(), message.data()

    with connect_pulsar(node) as client:
        consumer = client.subscribe(f"persistent://{old.name.path}", SUBSCRIPTION, kind)
        yield Reader(take, consumer.seek)
    admin.delete_subscription(old.name, SUBSCRIPTION, force=True)


@contextmanager
def read_with_pulsar_reader(node: LiveNode, admin: Admin, old: OldTopic) -> Iterator[Reader]:
    def take() -> tuple[str, bytes]:
        message = reader.read_next(RECEIVE_SECONDS * 1000)
        return message.partition_key(), message.data()

    with connect_pulsar(node) as client:
        reader = client.create_reader(f"persistent://{old.name.path}", pulsar.MessageId.latest)
        yield Reader(take, reader.seek)


def connect_pulsar(node: LiveNode) -> AbstractContextManager[Any]:
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    return closing(
        pulsar.Client(node.binary_url, pulsar.AuthenticationToken(node.admin_token), logger=logger)
    )


KINDS: dict[str, Callable[[LiveNode, Admin, OldTopic], AbstractContextManager[Reader]]] = {
    "stream": partial(read_with_sdk, StreamConsumer),
    "queue": partial(read_with_sdk, QueueConsumer),
    "checkpoint": read_with_checkpoints,
    "Exclusive": partial(read_with_pulsar, pulsar.ConsumerType.Exclusive),
    "Failover": partial(read_with_pulsar, pulsar.ConsumerType.Failover),
    "Shared": partial(read_with_pulsar, pulsar.ConsumerType.Shared),
    "Key_Shared": partial(read_with_pulsar, pulsar.ConsumerType.KeyShared),
    "Reader": read_with_pulsar_reader,
}
UNORDERED = ("queue", "Shared")


# Measurements


class Side:
    """One of the two topics. The methods that return costs each measure one round."""

    def __init__(self, node: LiveNode, admin: Admin, meter: CostMeter, segments: int) -> None:
        self.node, self.admin, self.meter = node, admin, meter
        self.label, self.name = f"{segments:,} segments", TopicName("public", "default", f"of-{segments}")
        admin.create_topic(self.name, initial_segments=ACTIVE_SEGMENTS)
        admin.set_policy(self.name, {"enabled": False})
        add_history(self.name, segments=segments - OLD_SEGMENTS, messages_per_segment=MESSAGES_PER_SEGMENT)
        self._replay_from_ms = now_ms() - 1
        self.old = add_history(self.name, segments=segments, messages_per_segment=MESSAGES_PER_SEGMENT)
        self._turns = count()

    def read(self, kind: str) -> AbstractContextManager[Reader]:
        return KINDS[kind](self.node, self.admin, self.old)

    def count_replay_errors(self, kind: str) -> int:
        """Seek back from the end, and count the messages that are then missing or out of order."""
        with self.read(kind) as reader:
            reader.seek(self._replay_from_ms)
            received = [reader.take() for _ in self.old.records]
        missing = {(record.key, record.value) for record in self.old.records} - set(received)
        seen, reordered = Counter[str](), 0
        for key, value in received:
            reordered += kind not in UNORDERED and int(value) != seen[key]
            seen[key] += 1
        return len(missing) + reordered

    def replay(self) -> Costs:
        """Read a stretch from the middle of the history, or all of a short one."""
        sealed = [
            key for key, segment in sorted(self.old.topic.layout.segments.items()) if not segment.is_active
        ]
        segments = min(REPLAYED_SEGMENTS, len(sealed))
        skipped = dict.fromkeys(sealed[: (len(sealed) - segments) // 2], MESSAGES_PER_SEGMENT)
        start = Checkpoint(self.old.topic.incarnation, skipped)
        with self.subscribe(start=start), self.join() as consumer:
            consumer.acknowledge(consumer.receive(RECEIVE_SECONDS))
            with self.meter.measure(segments) as costs:
                for _ in range(segments * MESSAGES_PER_SEGMENT - 1):
                    consumer.acknowledge(consumer.receive(RECEIVE_SECONDS))
        return costs

    def follow_tail(self, reader: Reader) -> Costs:
        with Producer(self.node.url, self.name, self.node.admin_token) as producer:
            for key in KEYS[:ACTIVE_SEGMENTS]:
                producer.send(key, b"warm-up")
                reader.take()
            with self.meter.measure(TAIL_MESSAGES) as costs:
                for key in KEYS[:TAIL_MESSAGES]:
                    producer.send(key, b"live")
                    reader.take()
        return costs

    def publish(self) -> Costs:
        return self.repeat(self.publish_one, TAIL_MESSAGES)

    def rejoin(self) -> Costs:
        with self.subscribe():
            self.consume_one()
            return self.repeat(self.consume_one)

    def start_subscription(self) -> Costs:
        names = [f"new-{number}" for number in range(3)]
        with self.meter.measure(len(names)) as costs:
            for name in names:
                self.admin.create_subscription(self.name, name, initial_position="latest")
                self.consume_one(name)
        for name in names:
            self.admin.delete_subscription(self.name, name, force=True)
        return costs

    def seek(self) -> Costs:
        """Move every cursor, to the start and back to the end."""
        with self.subscribe():
            self.consume_one()
            with self.meter.measure(4) as costs:
                for time_ms in (1, now_ms()) * 2:
                    self.admin.seek(self.name, SUBSCRIPTION, time_ms)
        return costs

    def hold(self) -> Costs:
        checkpoints = []
        for _ in range(2 * REPEATS + 1):
            self.publish_one()
            checkpoints.append(self.admin.get_checkpoint_at(self.name, now_ms()))
        self.admin.hold_checkpoint(self.name, "job", checkpoints.pop(0))
        with self.meter.measure(len(checkpoints)) as costs:
            for checkpoint in checkpoints:
                self.admin.hold_checkpoint(self.name, "job", checkpoint)
        self.admin.delete_subscription(self.name, "job", force=True)
        return costs

    def split(self) -> Costs:
        with self.subscribe("a"), self.subscribe("b"), self.subscribe("c"):
            for name in "abc":
                self.consume_one(name)
            parents = [segment.segment_id for segment in topics.read(self.name).layout.active[:2]]
            with self.meter.measure(len(parents)) as costs:
                for parent in parents:
                    self.admin.split(self.name, parent)
        for parent in parents:
            self.admin.merge(self.name, topics.read(self.name).layout.get(parent).child_ids)
        return costs

    def measure_stats_memory_mb(self) -> float:
        with self.subscribe(start="earliest"):
            tracemalloc.start()
            subscription_stats(name=self.name, subscription=SUBSCRIPTION)
            _, peak_bytes = tracemalloc.get_traced_memory()
            tracemalloc.stop()
        return peak_bytes / 1e6

    @contextmanager
    def subscribe(self, name: str = SUBSCRIPTION, *, start: Any = "latest") -> Iterator[None]:
        self.admin.create_subscription(self.name, name, initial_position=start)
        yield
        self.admin.delete_subscription(self.name, name, force=True)

    def join(self, subscription: str = SUBSCRIPTION) -> StreamConsumer[bytes]:
        return StreamConsumer(self.node.url, self.name, subscription, self.node.admin_token)

    def publish_one(self) -> None:
        self.admin.publish_messages(self.name, [{"key": f"live-{next(self._turns)}", "value": "live"}])

    def consume_one(self, subscription: str = SUBSCRIPTION) -> None:
        self.publish_one()
        with self.join(subscription) as consumer:
            consumer.acknowledge(consumer.receive(RECEIVE_SECONDS))

    def repeat(self, action: Callable[[], None], times: int = REPEATS) -> Costs:
        with self.meter.measure(times) as costs:
            for _ in range(times):
                action()
        return costs


def now_ms() -> int:
    return time.time_ns() // 1_000_000 + 1


def cpu_ms(costs: Costs) -> float:
    return costs["node_ms"] + costs["worker_ms"] + costs["postgres_ms"]


def run(bench: Bench) -> Iterator[Comparison]:
    node, worker = bench.node(), bench.processes.worker()
    meter = CostMeter(node=node.process.pid, worker=worker.pid)
    with Admin(node.url, node.admin_token) as admin:
        young = Side(node, admin, meter, YOUNG_SEGMENTS)
        segments = int(os.environ.get("OLD_TOPIC_SEGMENTS") or bench.size(OLD_SEGMENTS, quick=300))
        old = Side(node, admin, meter, segments)
        execute("VACUUM ANALYZE")  # Otherwise autovacuum would do it during a measurement.
        compare = partial(compare_costs, bench, young, old)
        # The replays come first, while the topics have only the messages of their history.
        yield check_replays(bench, old)
        yield compare("a replay, per segment", Side.replay, "<= 2", "<= 1.1")
        for kind in KINDS:
            yield from compare_tails(bench, young, old, kind)
        yield compare("a REST publish", Side.publish, "<= 1.5", "<= 1.05")
        yield compare("a rejoin", Side.rejoin, "<= 2", "<= 1.1")
        yield compare("a new subscription's first message", Side.start_subscription, "<= 30", "<= 2")
        yield compare("a seek", Side.seek, "<= 30", "<= 2")
        yield compare("a checkpoint hold", Side.hold, "<= 4", "<= 2")
        yield compare("a split with three subscriptions", Side.split, "<= 3", "<= 1.1")
        yield Comparison(
            label="Memory for the stats of a subscription that is far behind",
            unit="MB",
            product=[old.measure_stats_memory_mb()],
            required="<= 20",
            goal="<= 2",
        )


def check_replays(bench: Bench, old: Side) -> Comparison:
    errors = 0
    for kind in KINDS:
        bench.begin(f"replay of {old.label} ({kind})")
        errors += old.count_replay_errors(kind)
    return Comparison(
        label="Messages missing or out of order after a backward seek",
        unit="",
        product=[errors],
        required="<= 0",
        correctness=True,
        note=f"Each of these consumers replayed {len(old.old.records):,} messages: {', '.join(KINDS)}.",
    )


def compare_costs(
    bench: Bench,
    young: Side,
    old: Side,
    label: str,
    measure: Callable[[Side], Costs],
    required: str,
    goal: str,
) -> Comparison:
    return bench.compare(
        f"Cost of {label}",
        unit="ms",
        baseline=lambda: cpu_ms(measure(young)),
        product=lambda: cpu_ms(measure(old)),
        required=required,
        goal=goal,
        sides=(young.label, old.label),
    )


def compare_tails(bench: Bench, young: Side, old: Side, kind: str) -> Iterator[Comparison]:
    def measure(side: Side) -> Costs:
        # Only one side is connected at a time, so that its background work counts against it alone.
        with side.read(kind) as reader:
            return side.follow_tail(reader)

    label = f"message at the tail ({kind})"
    small, large = bench.interleave(label, partial(measure, young), partial(measure, old), warm_up_rounds=0)
    measures: list[tuple[str, str, Callable[[Costs], float], str, str]] = [
        ("Cost", "ms", cpu_ms, "<= 1.5", "<= 1.05"),
        ("Statements", "", itemgetter("statements"), "<= 1.2", "<= 1"),
        ("Rows", "", itemgetter("rows"), "<= 1.2", "<= 1"),
    ]
    for name, unit, value, required, goal in measures:
        yield Comparison(
            label=f"{name} per {label}",
            unit=unit,
            baseline=list(map(value, small)),
            product=list(map(value, large)),
            required=required,
            goal=goal,
            sides=(young.label, old.label),
        )
