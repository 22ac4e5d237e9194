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
* **Skewed keys** follow a Zipf distribution in which the busiest key has 4 % of the messages.
* **CPU.** With the autoscaler off, 16 consumers connect and read 240,000 stored messages. They take and
  acknowledge 500 at a time and sleep 0.2 ms for each, so that commits do not hide the cost of filtering.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial

from scalable.client import Producer, StreamConsumer
from tools.bench.harness import Bench, CostMeter
from tools.bench.messages import MessageSource, verify
from tools.bench.results import Comparison
from tools.bench.scaling_out import CONSUMERS, KEY_COUNT, Application, Load, Outcome, System
from tools.bench.side_by_side.rounds import PRODUCT
from tools.bench.systems import RECEIVE_TIMEOUT_MS, Sdk, start_key_shared
from tools.bench.traffic import SUBSCRIPTION, temporary_topic
from tools.sandbox import LiveNode

QUICK_LOAD = Load(alone_seconds=8, limit_seconds=60)
ROUNDS = 3
SKEW = 0.7
MIN_BUSY_CONSUMERS = 14
BACKLOG_MESSAGES, BATCH_MESSAGES, MESSAGE_SECONDS = 240_000, 500, 0.0002
BACKLOG_LIMIT_SECONDS = 120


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
        baseline=[outcome.catch_up_seconds for outcome in theirs],
        product=[outcome.catch_up_seconds for outcome in ours],
        required="<= 1.5",
        goal=goal,
        note=_describe_baseline(theirs),
    )
    count = partial(Comparison, unit="", sides=("Ideal", PRODUCT))
    for seconds, required in ((3, ""), (15, f">= {MIN_BUSY_CONSUMERS / CONSUMERS}")):
        yield count(
            label=f"Consumers at work after {seconds} s, {case}",
            baseline=[CONSUMERS],
            product=[min(outcome.count_busy(seconds) for outcome in ours)],
            required=required,
            correctness=bool(required),
            goal=">= 1",
        )
    for label, total in (
        ("Rounds given up", sum(not outcome.has_caught_up for outcome in ours)),
        ("Messages missing, repeated or reordered", sum(sum(outcome.faults) for outcome in ours)),
    ):
        yield count(
            label=f"{label}, {case}", baseline=[0], product=[total], required="<= 1", correctness=True
        )


def _describe_baseline(rounds: Sequence[Outcome]) -> str:
    notes = []
    if given_up := sum(not outcome.has_caught_up for outcome in rounds):
        notes.append(f"The baseline did not catch up in {given_up} of {len(rounds)} rounds.")
    if faults := sum(sum(outcome.faults) for outcome in rounds):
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


def run(bench: Bench) -> Iterator[Comparison]:
    node = bench.node()
    bench.start_background_tasks()
    load = bench.size(Load(), quick=QUICK_LOAD)
    prepared, default = Sdk(f"Created with {CONSUMERS} segments", node, CONSUMERS), Sdk("Default topic", node)
    reads = (partial(read_backlog, bench, node, segments=system.segments) for system in (prepared, default))
    whole, shared = bench.interleave("CPU", *reads, warm_up_rounds=0)

    bench.rounds = bench.size(ROUNDS, quick=1)
    yield from compare(bench, "SDK", load, (prepared, default), goal="<= 0.8")
    yield from compare(bench, "Key_Shared", load, start_key_shared(bench, node), goal="<= 1")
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
