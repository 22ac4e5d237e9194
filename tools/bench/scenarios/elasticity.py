"""The time in which added consumers clear a backlog, beside 16 prepared segments and Pulsar's Key_Shared.

A producer sends 500 messages a second on 1,000 keys, with one call each and about ten at a time. A consumer
sleeps 20 ms for each message and then acknowledges it. One consumer works for 20 seconds. Then 16 do, until
fewer than 2,000 messages wait, which takes at least 23 seconds. Then 14 of them leave. Two seconds later, the
producer stops and the other two read the rest at full speed.

* **Settings.** Topics and clients have their defaults, and the autoscaler runs. Spark does not, because this
  load is too small to cause a split. Each client is a thread with its own connection.
* **Rounds.** A time is the median of three rounds, each given up after 120 seconds. Consumers at work are
  those that took a message within a second, in the worst round. Faults are summed over all rounds.
* **Key_Shared.** The same `pulsar-client` code runs on Pulsar and on our binary listener.
* **Skewed keys** follow a Zipf distribution in which the busiest key has 4 % of the messages. They run once.
* **CPU.** With the autoscaler off, 16 consumers connect and read 240,000 stored messages. They take and
  acknowledge 500 at a time and sleep 0.2 ms for each, so that commits do not hide the cost of filtering.

That is the part `joins`. The others vary the application, and run once. `--part` selects some.

* **`failures`.** Four consumers get 40 messages a second on 6,000 keys for a minute, with a split, a merge
  and a join. Four such groups run side by side: healthy workers, workers for which 600 keys fail, consumers
  that commit about every 25 seconds, and consumers that pause for 12. A message counts as handled until ten
  seconds after the last one was sent. **`outage`** starts with a message for each of 50,000 failing keys.
* **`pending`.** One worker with an empty handler clears 100,000 messages on 1,000 keys, which have all failed
  or not. The time starts with the first success.
* **`backlogs`.** Eight or 64 consumers connect to 30 seconds of work, at 200 ms a message on 1,000 keys. With
  skew, the busiest key has 13 %. The limit is an even share of the work, or that key's if it is larger.
* **`key-shared`.** Seven consumers join one that has run for six seconds, and the time starts. They clear 160
  messages of 2 s, or 8,000 of 20 ms that they acknowledge every ten seconds. The four runs are side by side,
  and are given up after 120 seconds. Timed commits are slower here than on Pulsar, because a new consumer's
  queue grows slowly until it acknowledges.
* **`moves`.** Four consumers are half busy with 300 keys for five minutes, beside the other light parts.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from threading import Event
from typing import Any

import pulsar

from scalable.client import Admin, Producer, StreamConsumer
from tools.bench import ordered_delivery
from tools.bench.harness import Bench, CostMeter
from tools.bench.messages import MessageSource, verify
from tools.bench.results import Comparison
from tools.bench.scaling_out import CONSUMERS, KEY_COUNT, Application, Handler, Load, Outcome, Send, System
from tools.bench.side_by_side.pulsar import ListenerSide, PulsarSide
from tools.bench.side_by_side.rounds import PRODUCT, unique_name
from tools.bench.traffic import SUBSCRIPTION, temporary_topic
from tools.sandbox import LiveNode

QUICK_LOAD = Load(alone_seconds=8, limit_seconds=60)
ROUNDS = 3
SKEW = 0.7
MIN_BUSY_CONSUMERS = 14
RECEIVE_TIMEOUT_MS = 250
BACKLOG_MESSAGES, BATCH_MESSAGES, MESSAGE_SECONDS = 240_000, 500, 0.0002
BACKLOG_LIMIT_SECONDS = 120


@dataclass
class Sdk:
    name: str
    node: LiveNode
    segments: int = 1

    @contextmanager
    def topic(self) -> Iterator[str]:
        topic = unique_name()
        with Admin(self.node.url, self.node.admin_token) as admin:
            admin.create_topic(topic, initial_segments=self.segments)
            yield topic
            admin.delete_topic(topic, force=True)

    @contextmanager
    def producer(self, topic: str) -> Iterator[Send]:
        with Producer(self.node.url, topic, self.node.admin_token) as producer:
            yield producer.submit

    def consume(self, topic: str, handle: Handler, stopping: Event) -> None:
        url, token = self.node.url, self.node.admin_token
        with StreamConsumer(url, topic, SUBSCRIPTION, token, initial_position="earliest") as consumer:
            while not stopping.is_set():
                with suppress(TimeoutError):
                    message = consumer.receive(RECEIVE_TIMEOUT_MS / 1000)
                    handle(message.value)
                    consumer.acknowledge(message)


@dataclass
class KeyShared:
    name: str
    connect: Callable[[], AbstractContextManager[Any]]
    create_topic: Callable[[], AbstractContextManager[str]]
    commit_seconds: float = 0

    def topic(self) -> AbstractContextManager[str]:
        return self.create_topic()

    @contextmanager
    def producer(self, topic: str) -> Iterator[Send]:
        with self.connect() as client:
            producer = client.create_producer(topic, block_if_queue_full=True)  # Or it would drop messages.
            yield lambda key, value: producer.send_async(value, None, partition_key=key)
            producer.flush()

    def consume(self, topic: str, handle: Handler, stopping: Event) -> None:
        with self.connect() as client:
            consumer = client.subscribe(
                topic,
                SUBSCRIPTION,
                pulsar.ConsumerType.KeyShared,
                initial_position=pulsar.InitialPosition.Earliest,
            )
            handled, committed_at = [], time.monotonic()
            while not stopping.is_set():
                with suppress(pulsar.Timeout):
                    message = consumer.receive(RECEIVE_TIMEOUT_MS)
                    handle(message.data())
                    handled.append(message)
                if time.monotonic() >= committed_at + self.commit_seconds:
                    for message in handled:
                        consumer.acknowledge(message)
                    handled, committed_at = [], time.monotonic()
            consumer.close()


def scale_out(bench: Bench, system: System, load: Load) -> Outcome:
    with system.topic() as topic:
        outcome = Application(system, topic, load).run()
    bench.report(
        f"      {system.name}: {'caught up' if outcome.has_caught_up else 'gave up'} after"
        f" {outcome.catch_up_seconds:.1f} s with {outcome.count_busy(15)} at work; {outcome.faults}"
    )
    return outcome


def compare(
    bench: Bench, case: str, load: Load, systems: tuple[System, System], *, goal: str
) -> Iterator[Comparison]:
    runs = (partial(scale_out, bench, system, load) for system in systems)
    theirs, ours = bench.interleave(case, *runs, warm_up_rounds=0)
    yield Comparison(
        label=f"Time to catch up, {case}",
        unit="s",
        sides=(systems[0].name, systems[1].name),
        baseline=[each.catch_up_seconds for each in theirs],
        product=[each.catch_up_seconds for each in ours],
        required="<= 1.5",
        goal=goal,
        note=_describe_baseline(theirs),
    )
    count = partial(Comparison, unit="", sides=("Ideal", PRODUCT))
    for seconds, required in ((3, ""), (15, f">= {MIN_BUSY_CONSUMERS / CONSUMERS}")):
        yield count(
            label=f"Consumers at work after {seconds} s, {case}",
            baseline=[CONSUMERS],
            product=[min(each.count_busy(seconds) for each in ours)],
            required=required,
            correctness=bool(required),
            goal=">= 1",
        )
    for label, total in (
        ("Rounds given up", sum(not each.has_caught_up for each in ours)),
        ("Messages missing, repeated or reordered", sum(sum(each.faults) for each in ours)),
    ):
        yield count(
            label=f"{label}, {case}", baseline=[0], product=[total], required="<= 1", correctness=True
        )


def _describe_baseline(rounds: Sequence[Outcome]) -> str:
    notes = []
    if given_up := sum(not each.has_caught_up for each in rounds):
        notes.append(f"The baseline did not catch up in {given_up} of {len(rounds)} rounds.")
    if faults := sum(sum(each.faults) for each in rounds):
        notes.append(f"The baseline missed, repeated or reordered {faults:,} messages.")
    return " ".join(notes)


def read_backlog(bench: Bench, node: LiveNode, *, segments: int) -> tuple[float, int]:
    """Return the servers' CPU microseconds per message, and how many consumers received any."""
    source, total = MessageSource(), bench.size(BACKLOG_MESSAGES, quick=40_000)
    values: list[bytes] = []

    def consume(deadline: float) -> bool:
        has_received = False
        with StreamConsumer(target.url, target.topic, SUBSCRIPTION, target.token) as consumer:
            while len(values) < total and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    messages = consumer.receive_batch(BATCH_MESSAGES, RECEIVE_TIMEOUT_MS / 1000)
                    time.sleep(len(messages) * MESSAGE_SECONDS)
                    values.extend([message.value for message in messages])
                    consumer.acknowledge_batch(messages)
                    has_received = True
        return has_received

    with temporary_topic(node, segments=segments) as target, ThreadPoolExecutor(CONSUMERS) as threads:
        with Producer(*target) as producer:
            while source.count < total:
                producer.submit_batch([source.one(key) for key in range(KEY_COUNT)])
        with CostMeter(node=node.process.pid).measure(total) as costs:
            readers = sum(threads.map(consume, [time.monotonic() + BACKLOG_LIMIT_SECONDS] * CONSUMERS))
    verify(values, [total])
    cpu_us = (costs["node_ms"] + costs["postgres_ms"]) * 1000
    bench.report(f"      {readers} consumers on {segments} segments: {cpu_us:.1f} µs per message")
    return cpu_us, readers


def clear_with_joiners(system: System, topic: str, count: int, handler_seconds: float) -> float:
    """Return the seconds from the join until all messages are handled, at most the limit."""
    source, handled, finished = MessageSource(), set(), Event()

    def handle(value: bytes) -> None:
        time.sleep(handler_seconds)
        handled.add(value)
        if len(handled) == count:
            finished.set()

    with ThreadPoolExecutor(8) as threads:
        with system.producer(topic) as send:
            for number in range(count):
                send(*source.one(number % KEY_COUNT))
        consume = partial(system.consume, topic, handle, finished)
        futures = [threads.submit(consume)]
        time.sleep(6)
        joined_at = time.monotonic()
        futures += [threads.submit(consume) for _ in range(7)]
        finished.wait(BACKLOG_LIMIT_SECONDS)
        seconds = time.monotonic() - joined_at
        finished.set()
        for future in futures:
            future.result()
    return min(seconds, BACKLOG_LIMIT_SECONDS)


def measure_key_shared(bench: Bench, systems: tuple[KeyShared, KeyShared]) -> Iterator[Comparison]:
    slow, batching = bench.size((160, 8_000), quick=(16, 1_000))
    with ExitStack() as topics, ThreadPoolExecutor(4) as threads:

        def start(system: System, count: int, handler_seconds: float) -> Future[float]:
            topic = topics.enter_context(system.topic())
            return threads.submit(clear_with_joiners, system, topic, count, handler_seconds)

        cases = {
            "2 s handlers": [start(each, slow, 2) for each in systems],
            "timed commits": [start(replace(each, commit_seconds=10), batching, 0.02) for each in systems],
        }
    for case, futures in cases.items():
        seconds = [future.result() for future in futures]
        given_up = [
            each.name for each, taken in zip(systems, seconds, strict=True) if taken == BACKLOG_LIMIT_SECONDS
        ]
        yield Comparison(
            label=f"Time to clear a backlog, Key_Shared with {case}",
            unit="s",
            sides=(systems[0].name, systems[1].name),
            baseline=seconds[:1],
            product=seconds[1:],
            required="<= 1.2",
            goal="<= 0.5",
            note=" ".join(f"{name} did not finish." for name in given_up),
        )


def measure_joins(
    bench: Bench, node: LiveNode, key_shared: Callable[[], tuple[System, System]]
) -> Iterator[Comparison]:
    load = bench.size(Load(), quick=QUICK_LOAD)
    prepared, default = Sdk(f"Created with {CONSUMERS} segments", node, CONSUMERS), Sdk("Default topic", node)
    reads = (partial(read_backlog, bench, node, segments=each.segments) for each in (prepared, default))
    whole, shared = bench.interleave("CPU", *reads, warm_up_rounds=0)

    bench.rounds = bench.size(ROUNDS, quick=1)
    yield from compare(bench, "SDK", load, (prepared, default), goal="<= 0.8")
    yield from compare(bench, "Key_Shared", load, key_shared(), goal="<= 1")
    bench.rounds = 1
    yield from compare(
        bench, "SDK with skewed keys", replace(load, skew=SKEW), (prepared, default), goal="<= 0.8"
    )
    yield Comparison(
        label="Node and database CPU per message of a backlog",
        unit="µs",
        sides=(prepared.name, default.name),
        baseline=[cpu_us for cpu_us, _ in whole],
        product=[cpu_us for cpu_us, _ in shared],
        required="<= 3",
        goal="<= 1.3",
        note=f"At least {min(readers for _, readers in shared)} of the consumers read from the one segment.",
    )


def run(bench: Bench) -> Iterator[Comparison]:
    node = bench.node()
    bench.start_background_tasks()
    logging.getLogger("scalable.client").setLevel(logging.CRITICAL)  # Handlers fail on purpose.

    @cache
    def start_key_shared() -> tuple[KeyShared, KeyShared]:
        apache = PulsarSide(bench)
        ours = KeyShared(PRODUCT, ListenerSide(node).connect, Sdk(PRODUCT, node).topic)
        return KeyShared(apache.name, apache.connect, apache.topic), ours

    def measure(part: str, function: Callable[[Bench, LiveNode], Any]) -> list[Comparison]:
        return asyncio.run(function(bench, node)) if bench.begin(part) else []

    if bench.begin("joins"):
        yield from measure_joins(bench, node, start_key_shared)
    with ThreadPoolExecutor(1) as thread:
        moves = thread.submit(measure, "moves", ordered_delivery.measure_moves)
        yield from measure("failures", ordered_delivery.measure_failures)
        yield from measure("backlogs", ordered_delivery.measure_backlogs)
        if bench.begin("key-shared"):
            yield from measure_key_shared(bench, start_key_shared())
        yield from moves.result()
    yield from measure("pending", ordered_delivery.measure_pending)
    yield from measure("outage", ordered_delivery.measure_outage)
