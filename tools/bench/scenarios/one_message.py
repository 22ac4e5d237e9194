"""The latency and cost of one message beside version 0.3, and the time to import the SDK.

Each version has its own SDK, node, periodic tasks and PostgreSQL server. They take turns.

* **Latency.** As in `latency`, which has the comparison with Pulsar, the blocking client sends, receives and
  acknowledges one message of 100 bytes at a time, 2 ms apart.
* **Single jobs.** As in `single-jobs`, five queue consumers take and acknowledge one job at a time. The cost
  is the CPU time of the clients, the node and PostgreSQL together.
* **Import.** A new interpreter imports `Producer`, or Apache's `pulsar`. Its own start is not timed.
"""

import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from statistics import median
from time import process_time

from scalable.client import AsyncQueueConsumer, Producer
from tools.bench.fleet import Fleet, run_jobs
from tools.bench.harness import Bench, CostMeter
from tools.bench.last_release import ROOT, start_versions
from tools.bench.messages import MessageSource
from tools.bench.results import Comparison
from tools.bench.side_by_side.rounds import Samples, latencies_ms, medians
from tools.bench.side_by_side.sdk import BlockingSide
from tools.bench.traffic import SUBSCRIPTION, temporary_topic
from tools.sandbox import LiveNode

COMMIT = "d0def5d7"
SIDES = (f"0.3 ({COMMIT})", "Now")
QUEUE_CONSUMERS = 5


def run(bench: Bench) -> Iterator[Comparison]:
    row = partial(Comparison, unit="ms", sides=SIDES, required="<= 0.85")
    with start_versions(bench, COMMIT) as versions:
        before, now = versions.interleave("latency", measure_latencies)
        for kind in now[0]:
            label = f"{kind} latency of one message, median"
            yield row(label=label, goal="<= 0.4", baseline=medians(before, kind), product=medians(now, kind))
        before_ms, now_ms = versions.interleave("single jobs", measure_job_ms)
        yield row(label="Cost of a single job", goal="<= 0.5", baseline=before_ms, product=now_ms)
    yield bench.compare(
        "Time to import the producer",
        unit="ms",
        sides=("pulsar", "Producer"),
        required="<= 2.5",
        goal="<= 1",
        baseline=partial(measure_import_ms, bench, "import pulsar"),
        product=partial(measure_import_ms, bench, "from scalable.client import Producer"),
    )


def measure_latencies(bench: Bench, node: LiveNode) -> Samples:
    return latencies_ms(BlockingSide(node), bench.size(800, quick=30))


def measure_job_ms(bench: Bench, node: LiveNode) -> float:
    jobs, meter = MessageSource().take(bench.size(1_000, quick=100)), CostMeter(node=node.process.pid)
    with temporary_topic(node, kind="QUEUE") as target, Fleet() as fleet, Producer(*target) as producer:
        fleet.join(
            AsyncQueueConsumer(target.url, target.topic, SUBSCRIPTION, target.token, prefetch_messages=1)
            for _ in range(QUEUE_CONSUMERS)
        )
        started = process_time()
        costs = run_jobs(meter, producer, fleet, jobs)
        clients_ms = (process_time() - started) * 1000 / len(jobs)
    return clients_ms + costs["node_ms"] + costs["postgres_ms"]


def measure_import_ms(bench: Bench, statement: str) -> float:
    script = f"from time import perf_counter as now; started = now(); {statement}; print(now() - started)"
    argv = [sys.executable, "-E", "-c", script]  # The environment could turn off the bytecode cache.
    seconds = [float(subprocess.check_output(argv, cwd=ROOT)) for _ in range(bench.size(3, quick=1))]
    return median(seconds) * 1000
