"""Ordered consumers whose application is slow, batches or partly fails.

Topics and clients have their defaults, and the autoscaler runs. Each part runs once. `--part` selects some.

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
  and are given up after 120 seconds.
* **`moves`.** Four consumers are half busy with 300 keys for five minutes, beside the other light parts.
"""

import asyncio
import logging
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from math import inf
from threading import Event
from time import perf_counter
from typing import Any

from scalable.client import AsyncAdmin, AsyncProducer, AsyncStreamConsumer, Message, Reject, Worker
from tools.bench.harness import Bench
from tools.bench.messages import MessageSource
from tools.bench.results import Comparison
from tools.bench.scaling_out import KEY_COUNT, POLL_SECONDS, Call, System, count_faults
from tools.bench.side_by_side.rounds import unique_name
from tools.bench.systems import KeyShared, start_key_shared
from tools.bench.traffic import SUBSCRIPTION
from tools.sandbox import LiveNode

CONSUMERS = 4
MESSAGES_PER_SECOND = 40
HEALTHY_KEYS = 5_400
SEND_MESSAGES = 1_000
GRACE_SECONDS = 10
LIMIT_SECONDS = 180
KEY_SHARED_LIMIT_SECONDS = 120
RETRY_SECONDS = 5


class Trial:
    """A topic, its clients and what they have handled. Keys are numbers, and negative ones can fail."""

    def __init__(
        self, node: LiveNode, topic: str, admin: AsyncAdmin, producer: AsyncProducer, tasks: asyncio.TaskGroup
    ) -> None:
        self._node, self._topic, self._admin, self._producer, self._tasks = (
            node,
            topic,
            admin,
            producer,
            tasks,
        )
        self.sent: list[tuple[int, float]] = []
        self.calls: list[Call] = []
        self.handled: set[int] = set()
        self.clients: list[asyncio.Task[None]] = []
        self.is_failing = False
        self.failure_seconds = 0.0
        self.failed_keys: set[int] = set()
        self.most_ranges = 0.0

    def start(self, client: Coroutine[Any, Any, None]) -> None:
        self.clients.append(self._tasks.create_task(client))

    def _connect(self) -> AsyncStreamConsumer:
        return AsyncStreamConsumer(self._node.url, self._topic, SUBSCRIPTION, self._node.admin_token)

    async def _handle(self, message: Message, consumer: int, seconds: float) -> None:
        started, number = perf_counter(), int(message.value)
        await asyncio.sleep(seconds)
        self.calls.append(Call(started, perf_counter(), consumer, self.sent[number][0], number))
        self.handled.add(number)

    async def consume(self, index: int, handler_seconds: float = 0, *, pause_seconds: float = 0) -> None:
        """Acknowledge each message. Work and pause in turn if `pause_seconds` is set."""
        pause_at = perf_counter() + (pause_seconds or inf) + index
        async with self._connect() as consumer:
            async for message in consumer:
                if perf_counter() > pause_at:
                    await asyncio.sleep(pause_seconds)
                    pause_at = perf_counter() + pause_seconds
                await self._handle(message, index, handler_seconds)
                consumer.acknowledge(message)

    async def commit_on_timer(self, index: int, seconds: float) -> None:
        async with self._connect() as consumer:
            while True:
                commit_at = perf_counter() + seconds + index
                while perf_counter() < commit_at:
                    with suppress(TimeoutError):
                        await self._handle(await consumer.receive(1), index, 0)
                consumer.acknowledge_all()

    async def work(self, index: int, handler_seconds: float = 0, *, retries_together: bool = False) -> None:
        async def handle(message: Message) -> None:
            if self.is_failing and (key := self.sent[int(message.value)][0]) < 0:
                self.failed_keys.add(key)
                await asyncio.sleep(self.failure_seconds)
                raise Reject(
                    "down", delay_seconds=-perf_counter() % RETRY_SECONDS if retries_together else None
                )
            await self._handle(message, index, handler_seconds)

        await Worker(self._connect(), handle).run_async()

    async def send(self, keys: Sequence[int]) -> None:
        for start in range(0, len(keys), SEND_MESSAGES):
            batch = list(enumerate(keys[start : start + SEND_MESSAGES], len(self.sent)))
            self.sent += [(key, perf_counter()) for _, key in batch]
            await self._producer.send_batch([(str(key), str(number)) for number, key in batch])

    async def produce(self, keys: range, seconds: int) -> None:
        chance = random.Random(len(self.sent))
        for _ in range(seconds):
            batch = chance.choices(keys, k=MESSAGES_PER_SECOND)
            await asyncio.gather(self.send(batch), self._count_ranges(), asyncio.sleep(1))

    async def _count_ranges(self) -> None:
        ranges = (await self._admin.get_subscription(self._topic, SUBSCRIPTION))["keyRanges"]
        most = max(Counter(key_range["segmentId"] for key_range in ranges).values(), default=1)
        self.most_ranges = max(self.most_ranges, most / len(self.clients))

    async def reshape(self) -> None:
        """Split the only segment, or merge all."""
        segments = (await self._admin.get_topic(self._topic))["segments"].values()
        ids = [segment["segmentId"] for segment in segments if segment["state"] == "ACTIVE"]
        await (self._admin.merge(self._topic, ids) if ids[1:] else self._admin.split(self._topic, ids[0]))

    async def wait_for(self, count: int) -> None:
        """Wait until this many messages are handled. Raises TimeoutError."""
        async with asyncio.timeout(LIMIT_SECONDS):
            while len(self.handled) < count:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)

    def list_healthy_waits(self) -> list[float]:
        """Return the sorted waits in seconds, which are infinite for unhandled messages."""
        started = {call.number: call.started for call in self.calls}
        return sorted(started.get(number, inf) - at for number, (key, at) in enumerate(self.sent) if key >= 0)

    @property
    def p99_seconds(self) -> float:
        waits = self.list_healthy_waits()
        return min(waits[len(waits) * 99 // 100], LIMIT_SECONDS)


@asynccontextmanager
async def open_trial(node: LiveNode) -> AsyncIterator[Trial]:
    topic = unique_name()
    async with AsyncAdmin(node.url, node.admin_token) as admin:
        await admin.create_topic(topic)
        await admin.create_subscription(topic, SUBSCRIPTION)
        async with AsyncProducer(node.url, topic, node.admin_token) as producer, asyncio.TaskGroup() as tasks:
            yield (trial := Trial(node, topic, admin, producer, tasks))
            calls = list(trial.calls)
            for client in trial.clients:
                client.cancel()
        trial.calls = calls  # What one cancelled consumer has not acknowledged may reach another.
        await admin.delete_topic(topic, force=True)


def check_order(case: str, trials: Iterable[Trial]) -> Comparison:
    faults = [count_faults(trial.calls, len(trial.sent)) for trial in trials]
    total = sum(trial_faults.repeated + trial_faults.reordered for trial_faults in faults)
    label = f"Messages repeated or reordered, {case}"
    return Comparison(label=label, unit="", product=[total], required="<= 0", correctness=True)


async def _disturb(bench: Bench, node: LiveNode, style: str, *, failing_keys: int = 600) -> Trial:
    """Send steady traffic through a split, a merge and a join."""
    seconds, keys = bench.size(15, quick=4), range(-600, HEALTHY_KEYS)

    def client(index: int) -> Coroutine[Any, Any, None]:
        if style == "timed commits":
            return trial.commit_on_timer(index, 25)
        return trial.consume(index, pause_seconds=12) if style == "pauses" else trial.work(index)

    async with open_trial(node) as trial:
        trial.is_failing = style == "failing keys"
        await trial.send(range(-failing_keys, 0))
        for index in range(CONSUMERS):
            trial.start(client(index))
        await trial.produce(keys, seconds)
        for _ in range(2):
            await asyncio.gather(trial.reshape(), trial.produce(keys, seconds))
        trial.start(client(CONSUMERS))
        await trial.produce(keys, seconds)
        await asyncio.sleep(GRACE_SECONDS)
    return trial


def _percent_handled(trial: Trial) -> float:
    waits = trial.list_healthy_waits()
    return 100 * (1 - waits.count(inf) / len(waits))


async def measure_failures(bench: Bench, node: LiveNode) -> list[Comparison]:
    styles = "failing keys", "timed commits", "pauses"
    control, *trials = await asyncio.gather(*(_disturb(bench, node, style) for style in ("healthy", *styles)))
    p99_seconds = trials[0].p99_seconds
    return [
        Comparison(
            label="Messages handled without failures",
            unit="%",
            product=[_percent_handled(control)],
            required=">= 100",
            correctness=True,
        ),
        Comparison(
            label="Healthy keys' messages handled while 600 keys fail",
            unit="%",
            product=[_percent_handled(trials[0])],
            required=">= 99",
            correctness=True,
        ),
        Comparison(
            label="Healthy keys' p99 wait",
            unit="s",
            sides=("No failures", "600 keys fail"),
            baseline=[control.p99_seconds],
            product=[p99_seconds],
            required="" if p99_seconds < 2 else "<= 3",
            goal="<= 1.1",
            note="It must be under 2 s, or at most three times the wait without failures.",
        ),
        *(
            Comparison(
                label=f"Most ranges per consumer and segment, {style}",
                unit="",
                product=[trial.most_ranges],
                required="<= 4",
                correctness=True,
                goal="<= 1",
            )
            for style, trial in zip(styles, trials, strict=True)
        ),
        check_order("with failures, timed commits and pauses", [control, *trials]),
    ]


async def measure_outage(bench: Bench, node: LiveNode) -> list[Comparison]:
    count = bench.size(50_000, quick=2_000)
    trial = await _disturb(bench, node, "failing keys", failing_keys=count)
    label = f"Healthy keys' messages handled while {count:,} keys fail"
    return [Comparison(label=label, unit="%", product=[_percent_handled(trial)], goal=">= 99")]


async def measure_pending(bench: Bench, node: LiveNode) -> list[Comparison]:
    count, rates, trials = bench.size(100_000, quick=10_000), [], []
    for is_failing in (False, True):
        async with open_trial(node) as trial:
            trial.is_failing = is_failing
            await trial.send([*(-1 - number % 1_000 for number in range(count)), 0])
            trial.start(trial.work(0, retries_together=True))
            await trial.wait_for(1)  # In an outage, this is the last message, so the others are pending.
            trial.is_failing = False
            await trial.wait_for(count + 1)
        rates.append(count / (trial.calls[-1].ended - trial.calls[1].started))
        trials.append(trial)
    return [
        Comparison(
            label=f"Rate at which {count:,} messages clear",
            unit="msg/s",
            sides=("Ordinary backlog", "Pending"),
            baseline=rates[:1],
            product=rates[1:],
            required=">= 0.25",
            goal=">= 0.8",
        ),
        check_order("after an outage", trials),
    ]


async def measure_backlogs(bench: Bench, node: LiveNode) -> list[Comparison]:
    trials, each_count = [], bench.size(150, quick=30)

    async def clear(consumers: int, *, skew: float = 0, changes: int = 0) -> tuple[float, float]:
        """Return the seconds to clear a backlog, and their arithmetic limit."""
        weights, handler_seconds = [(key + 1) ** -skew for key in range(1_000)], 0.2
        keys = random.Random(0).choices(range(1_000), weights, k=consumers * each_count)
        async with open_trial(node) as trial:
            for step in range(12):
                await trial.send(keys[step::12])
                if step < changes:
                    await trial.reshape()
            started = perf_counter()
            for index in range(consumers):
                trial.start(trial.consume(index, handler_seconds))
            await trial.wait_for(len(keys))
        trials.append(trial)
        return trial.calls[-1].ended - started, max(each_count, *Counter(keys).values()) * handler_seconds

    (flat, _), (deep, _), skewed = await asyncio.gather(clear(8), clear(8, changes=11), clear(8, skew=1))
    cases = {"skewed keys": skewed, "64 consumers": await clear(64)}
    return [
        Comparison(
            label="Time to clear a backlog, 11 layout changes",
            unit="s",
            sides=("One segment", "Result"),
            baseline=[flat],
            product=[deep],
            required="<= 1.3",
            goal="<= 1.05",
        ),
        *(
            Comparison(
                label=f"Time to clear a backlog, {case}",
                unit="s",
                sides=("Arithmetic limit", "Result"),
                baseline=[limit],
                product=[seconds],
                required="<= 1.5",
                goal="<= 1.1",
            )
            for case, (seconds, limit) in cases.items()
        ),
        check_order("in those backlogs", trials),
    ]


async def measure_moves(bench: Bench, node: LiveNode) -> list[Comparison]:
    seconds, keys = bench.size(300, quick=10), range(300)
    async with open_trial(node) as trial:
        for index in range(CONSUMERS):
            trial.start(trial.consume(index, 0.05))
        await trial.produce(keys, GRACE_SECONDS)
        trial.calls.clear()
        await trial.produce(keys, seconds)
    owners = Counter(key for key, _ in {(call.key, call.consumer) for call in trial.calls})
    percent = 100 * sum(count > 1 for count in owners.values()) / len(owners)
    label = f"Keys that move in {seconds} steady seconds"
    return [Comparison(label=label, unit="%", product=[percent], required="<= 5", goal="<= 0")]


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
        finished.wait(KEY_SHARED_LIMIT_SECONDS)
        seconds = time.monotonic() - joined_at
        finished.set()
        for future in futures:
            future.result()
    return min(seconds, KEY_SHARED_LIMIT_SECONDS)


def measure_key_shared(bench: Bench, systems: tuple[KeyShared, KeyShared]) -> Iterator[Comparison]:
    slow, batching = bench.size((160, 8_000), quick=(16, 1_000))
    with ExitStack() as topics, ThreadPoolExecutor(4) as threads:

        def start(system: System, count: int, handler_seconds: float) -> Future[float]:
            topic = topics.enter_context(system.topic())
            return threads.submit(clear_with_joiners, system, topic, count, handler_seconds)

        cases = {
            "2 s handlers": [start(system, slow, 2) for system in systems],
            "timed commits": [
                start(replace(system, commit_seconds=10), batching, 0.02) for system in systems
            ],
        }
    for case, futures in cases.items():
        seconds = [future.result() for future in futures]
        given_up = [
            system.name
            for system, taken in zip(systems, seconds, strict=True)
            if taken == KEY_SHARED_LIMIT_SECONDS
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


def run(bench: Bench) -> Iterator[Comparison]:
    node = bench.node()
    bench.start_background_tasks()
    logging.getLogger("scalable.client").setLevel(logging.CRITICAL)  # Handlers fail on purpose.

    def measure(part: str, function: Callable[[Bench, LiveNode], Any]) -> list[Comparison]:
        return asyncio.run(function(bench, node)) if bench.begin(part) else []

    with ThreadPoolExecutor(1) as thread:
        moves = thread.submit(measure, "moves", measure_moves)
        yield from measure("failures", measure_failures)
        yield from measure("backlogs", measure_backlogs)
        if bench.begin("key-shared"):
            yield from measure_key_shared(bench, start_key_shared(bench, node))
        yield from moves.result()
    yield from measure("pending", measure_pending)
    yield from measure("outage", measure_outage)
