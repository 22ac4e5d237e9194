"""Queue consumers that take and acknowledge one job at a time, beside pgmq on the same PostgreSQL server.

The consumers are asyncio tasks of one process. Ours have `prefetch_messages=1`, and wait until each
acknowledgement is durable. Those of pgmq have a connection each, and call `read` and `delete`. A round sends
a backlog of 100-byte jobs to connected consumers, and ends when all are acknowledged.
"""

import asyncio
from collections.abc import Iterator
from functools import partial

from scalable.client import AsyncQueueConsumer, Producer
from tools.bench.fleet import Fleet, cost_rows, run_jobs
from tools.bench.harness import Bench, CostMeter
from tools.bench.messages import MessageSource, verify
from tools.bench.results import Comparison
from tools.bench.side_by_side.pgmq import PgmqSide
from tools.bench.side_by_side.rounds import PRODUCT, Batch
from tools.bench.traffic import SUBSCRIPTION, temporary_topic


def run(bench: Bench) -> Iterator[Comparison]:
    pgmq, node = PgmqSide(bench), bench.node()
    bench.start_background_tasks()
    meter = CostMeter(node=node.process.pid)
    for count, backlog, required, goal in ((5, 1_000, "", ""), (50, 3_000, ">= 0.5", ">= 2")):
        size, jobs = f"{count} queue consumers", MessageSource().take(bench.size(backlog, quick=backlog // 3))
        with temporary_topic(node, kind="QUEUE") as target, Fleet() as fleet, Producer(*target) as producer:
            fleet.join(
                AsyncQueueConsumer(target.url, target.topic, SUBSCRIPTION, target.token, prefetch_messages=1)
                for _ in range(count)
            )
            theirs, ours = bench.interleave(
                size,
                partial(work_on_pgmq, pgmq, count, jobs),
                partial(run_jobs, meter, producer, fleet, jobs),
            )
        yield Comparison(
            label=f"Single jobs, {size}",
            unit="jobs/s",
            sides=(pgmq.name, PRODUCT),
            required=required,
            goal=goal,
            baseline=[1 / costs["seconds"] for costs in theirs],
            product=[1 / costs["seconds"] for costs in ours],
        )
        yield from cost_rows("job", size, ours)


def work_on_pgmq(pgmq: PgmqSide, consumers: int, jobs: Batch) -> dict[str, float]:
    with pgmq.topic() as topic:
        sending_seconds = pgmq.produce(topic, [jobs])
        working_seconds, received = asyncio.run(pgmq.consume_singly(topic, consumers))
    verify(received, [len(jobs)], ordered=False)
    return {"seconds": (sending_seconds + working_seconds) / len(jobs)}
