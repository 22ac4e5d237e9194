"""Ordered workers during and after an outage that affects some of their keys.

Topics and workers have their defaults, and a message takes 100 ms.

* **`healthy`.** One worker gets seven messages a second on healthy keys, and one on 30 other keys, which also
  have a backlog of 1,500. Live messages are sent singly, once each of the 30 has failed. A retry then fails
  after a second. The outage ends after a minute, and the traffic after another.
* **`sharing`.** Seven workers clear 2,800 messages on 100 keys, which are pending or not. The keys all belong
  to one worker at first. The time starts with the first success.
"""

import asyncio
import logging
from collections.abc import Iterator
from itertools import count, islice
from time import perf_counter

from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.subscriptions.key_ranges import message_hash
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.scaling_out import POLL_SECONDS
from tools.bench.scenarios.ordered_delivery import (
    GRACE_SECONDS,
    LIMIT_SECONDS,
    Trial,
    check_order,
    open_trial,
)
from tools.sandbox import LiveNode

HANDLER_SECONDS = 0.1
MESSAGES_PER_SECOND = 8
FAILING_KEYS = 30
WORKERS = 7


async def _wait_for_failures(trial: Trial, keys: int) -> None:
    async with asyncio.timeout(LIMIT_SECONDS):
        while len(trial.failed_keys) < keys:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)


async def _send_through_outage(node: LiveNode, seconds: int, *, is_failing: bool) -> Trial:
    async with open_trial(node) as trial:
        trial.is_failing = is_failing
        trial.start(trial.work(0, HANDLER_SECONDS))
        if is_failing:
            await trial.send([-1 - number % FAILING_KEYS for number in range(1_500)])
            await _wait_for_failures(trial, FAILING_KEYS)
        trial.failure_seconds, started = 1, perf_counter()
        for number in range(2 * seconds * MESSAGES_PER_SECOND):
            await asyncio.sleep(started + number / MESSAGES_PER_SECOND - perf_counter())
            second, index = divmod(number, MESSAGES_PER_SECOND)
            trial.is_failing = is_failing and second < seconds
            await trial.send([number % 300 if index else -1 - second % FAILING_KEYS])
        await asyncio.sleep(GRACE_SECONDS)
    return trial


async def measure_healthy(bench: Bench, node: LiveNode) -> list[Comparison]:
    seconds = bench.size(60, quick=8)
    control, trial = await asyncio.gather(
        *(_send_through_outage(node, seconds, is_failing=is_failing) for is_failing in (False, True))
    )
    waits = trial.list_healthy_waits()
    return [
        Comparison(
            label=f"Healthy keys' messages started within {GRACE_SECONDS} s, while others fail and recover",
            unit="%",
            product=[100 * sum(wait_seconds <= GRACE_SECONDS for wait_seconds in waits) / len(waits)],
            required=">= 100",
            correctness=True,
        ),
        Comparison(
            label="Healthy keys' p99 wait, while others fail and recover",
            unit="s",
            sides=("No failures", "Outage"),
            baseline=[control.p99_seconds],
            product=[trial.p99_seconds],
            goal="<= 1.1",
            note="The worker has one handler, so a message can wait for a whole retry.",
        ),
        check_order("during a recovery", [control, trial]),
    ]


async def _clear(node: LiveNode, messages_per_key: int, *, is_failing: bool) -> Trial:
    neighbours = (key for key in count(-1, -1) if message_hash(str(key), 0) < KEYSPACE_SIZE // 16)
    keys = list(islice(neighbours, 100))
    async with open_trial(node) as trial:
        trial.is_failing = is_failing
        for index in range(WORKERS):
            trial.start(trial.work(index, HANDLER_SECONDS, retries_together=True))
        await asyncio.sleep(GRACE_SECONDS)  # The workers divide the segment.
        await trial.send(keys * messages_per_key)
        await _wait_for_failures(trial, len(keys) if is_failing else 0)
        trial.is_failing = False
        await trial.wait_for(len(trial.sent))
    return trial


async def measure_sharing(bench: Bench, node: LiveNode) -> list[Comparison]:
    size = bench.size(28, quick=14)
    trials = await asyncio.gather(
        *(_clear(node, size, is_failing=is_failing) for is_failing in (False, True))
    )
    seconds = [trial.calls[-1].ended - trial.calls[0].started for trial in trials]
    return [
        Comparison(
            label=f"Time to clear a backlog with {WORKERS} workers",
            unit="s",
            sides=("Ordinary backlog", "Pending"),
            baseline=seconds[:1],
            product=seconds[1:],
            required="<= 1.3",
            goal="<= 1",
        ),
        check_order("in a shared pending backlog", trials),
    ]


def run(bench: Bench) -> Iterator[Comparison]:
    node = bench.node()
    bench.start_background_tasks()
    logging.getLogger("scalable.client").setLevel(logging.CRITICAL)  # Handlers fail on purpose.
    for part, measure in (("healthy", measure_healthy), ("sharing", measure_sharing)):
        if bench.begin(part):
            yield from asyncio.run(measure(bench, node))
