"""What a backup, and keys that time out, cost the healthy keys of an ordered worker.

The worker has a concurrency of 8, and otherwise its defaults.

* **Backup.** A transaction holds an old snapshot, as `pg_dump` does. Meanwhile, 1,500 keys fail once and then
  succeed. The result is the buffers per statement on the pending keys, for the next five transactions.
* **Outage.** The handlers of 24 keys fail after 5 seconds, again and again. Eight healthy messages a second
  take 10 ms each. Their wait is measured once each failing key has had its first attempt. The rounds run at
  the same time on topics of their own, because they mostly wait.
"""

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import quantiles

import psycopg
from django.db import connection

from scalable.client import (
    AsyncProducer,
    AsyncStreamConsumer,
    AsyncTransactionClient,
    Message,
    Reject,
    Worker,
)
from tools.bench.harness import Bench, execute
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION, WAIT_SECONDS, Target, temporary_topic
from tools.sandbox import LiveNode

CONCURRENCY = 8
FAILING_KEYS = 24
HEALTHY_GAP_SECONDS = 0.125
PENDING_KEY_STATEMENTS = """
SELECT sum(calls), sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements
WHERE query LIKE '%scalable_pendingkey%'
"""


def run(bench: Bench) -> Iterator[Comparison]:
    logging.disable(logging.ERROR)  # The worker reports every failure that the handlers are meant to have.
    execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    node = bench.node()

    measure = partial(_measure_buffers, bench, node, bench.size(1_500, quick=100))
    normally, during_backup = bench.interleave(
        "backup", partial(measure, has_snapshot=False), partial(measure, has_snapshot=True), warm_up_rounds=0
    )
    yield Comparison(
        label="Buffers per statement",
        unit="",
        sides=("No backup", "During a backup"),
        baseline=normally,
        product=during_backup,
        required="<= 3",
        goal="<= 1.1",
        correctness=True,
    )

    bench.report("  outage")
    before, during = zip(*_measure_outages(bench, node), strict=True)
    yield Comparison(label="Wait of healthy keys before the outage, p90", unit="s", product=before)
    yield Comparison(
        label="Wait of healthy keys during the outage, p90",
        unit="s",
        product=during,
        required="<= 1",
        correctness=True,
    )


# A backup


def _measure_buffers(bench: Bench, node: LiveNode, keys: int, *, has_snapshot: bool) -> float:
    execute("VACUUM scalable_pendingkey")  # Otherwise, a round would read the dead rows of the last one.

    with ExitStack() as stack:
        if has_snapshot:
            stack.enter_context(_old_snapshot(bench.database_url))
        target = stack.enter_context(temporary_topic(node))
        return asyncio.run(_retry_and_commit(target, keys))


@contextmanager
def _old_snapshot(database_url: str) -> Iterator[None]:
    with psycopg.connect(database_url) as dump:
        dump.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        dump.execute("SELECT count(*) FROM scalable_topic")
        yield


async def _retry_and_commit(target: Target, keys: int) -> float:
    consumer = AsyncStreamConsumer(target.url, target.topic, SUBSCRIPTION, target.token)
    failed_keys: set[str | None] = set()
    finished = asyncio.Semaphore(0)

    async def handle(message: Message) -> None:
        if message.value == b"commit":
            async with client.transaction() as transaction:
                consumer.acknowledge(message, transaction=transaction)
        elif message.key not in failed_keys:
            failed_keys.add(message.key)
            raise Reject("The first attempt fails.", delay_seconds=0.1)
        finished.release()

    async def process(messages: list[tuple[str, bytes]]) -> None:
        await producer.send_batch(messages)
        for _ in messages:
            await asyncio.wait_for(finished.acquire(), WAIT_SECONDS)

    async def commit(count: int) -> tuple[int, int]:
        for _ in range(count):
            await process([("key", b"commit")])
        return await asyncio.to_thread(_read_statement_totals)

    async with AsyncProducer(*target) as producer, AsyncTransactionClient(target.url, target.token) as client:
        worker = Worker(consumer, handle, concurrency=CONCURRENCY)
        running = asyncio.create_task(worker.run_async())

        await process([(f"key-{number}", b"retry") for number in range(keys)])
        # The first statements let PostgreSQL mark the dead index entries, if no snapshot needs them.
        calls_before, buffers_before = await commit(2)
        calls, buffers = await commit(5)

        worker.stop()
        await running

    return (buffers - buffers_before) / (calls - calls_before)


def _read_statement_totals() -> tuple[int, int]:
    try:
        with connection.cursor() as cursor:
            cursor.execute(PENDING_KEY_STATEMENTS)
            calls, buffers = cursor.fetchone()
        return int(calls), int(buffers)
    finally:
        connection.close()


# An outage


def _measure_outages(bench: Bench, node: LiveNode) -> list[tuple[float, float]]:
    timeout_seconds, messages = bench.size((5.0, 200), quick=(0.5, 20))

    async def run_all(targets: list[Target]) -> list[tuple[float, float]]:
        return await asyncio.gather(*(_run_outage(target, timeout_seconds, messages) for target in targets))

    with ExitStack() as stack:
        targets = [stack.enter_context(temporary_topic(node)) for _ in range(bench.rounds)]
        return asyncio.run(run_all(targets))


async def _run_outage(target: Target, timeout_seconds: float, messages: int) -> tuple[float, float]:
    """Return the 90th percentile of the healthy messages' wait, before and during the outage."""
    waits_seconds: asyncio.Queue[float] = asyncio.Queue()
    failed_keys: set[str | None] = set()

    async def handle(message: Message) -> None:
        if message.value == b"fail":
            await asyncio.sleep(timeout_seconds)
            failed_keys.add(message.key)
            raise TimeoutError("The dependency of this key does not answer.")

        waits_seconds.put_nowait(time.monotonic() - float(message.value))
        await asyncio.sleep(0.01)

    async def measure_wait(count: int) -> float:
        for number in range(count):
            await producer.submit(f"healthy-{number % 50}", repr(time.monotonic()))
            await asyncio.sleep(HEALTHY_GAP_SECONDS)

        waits = [await asyncio.wait_for(waits_seconds.get(), WAIT_SECONDS) for _ in range(count)]
        return quantiles(waits, n=10, method="inclusive")[-1]

    consumer = AsyncStreamConsumer(target.url, target.topic, SUBSCRIPTION, target.token)
    async with AsyncProducer(*target) as producer:
        worker = Worker(consumer, handle, concurrency=CONCURRENCY)
        running = asyncio.create_task(worker.run_async())

        await measure_wait(2)  # These wait for the worker to start.
        before = await measure_wait(messages // 4)

        await producer.send_batch([(f"failing-{number}", b"fail") for number in range(FAILING_KEYS)])
        while len(failed_keys) < FAILING_KEYS:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        during = await measure_wait(messages)

        worker.stop()
        await running

    return before, during
