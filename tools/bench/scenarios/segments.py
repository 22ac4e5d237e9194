"""Latency and throughput of a topic with 64 segments, compared with one segment.

One producer sends keyed 100-byte messages to one stream consumer in another process. Latency runs from the
time at which a message is due until the application has it. Throughput counts the messages that are
delivered in rounds of ten seconds. The periodic tasks run.
"""

from collections.abc import Iterator
from dataclasses import replace
from statistics import median

from tools.bench.harness import Bench
from tools.bench.results import Comparison, p99
from tools.bench.traffic import CLIENTS, Client, Driver, Workload

SEGMENTS = 64
SIDES = ("1 segment", f"{SEGMENTS} segments")
RATE_PER_SECOND = 2_000


def run(bench: Bench) -> Iterator[Comparison]:
    bench.start_background_tasks()
    with Driver(bench) as driver:
        for client in CLIENTS:
            yield from latency(driver, client, seconds=bench.size(2, quick=1))
        yield throughput(driver, Workload(client="blocking", chunk_messages=1_000))


def latency(driver: Driver, client: Client, *, seconds: int) -> Iterator[Comparison]:
    label = f"latency at {RATE_PER_SECOND:,} msg/s ({client})"
    workload = Workload(
        client=client,
        rate_per_second=RATE_PER_SECOND,
        max_messages=seconds * RATE_PER_SECOND,
        duration_seconds=60,
    )
    one, many = driver.interleave(label, workload, replace(workload, segments=SEGMENTS))
    yield Comparison(
        label=f"Median {label}",
        unit="ms",
        sides=SIDES,
        required="<= 1.8",
        goal="<= 1.2",
        baseline=[median(outcome.latencies_ms) for outcome in one],
        product=[median(outcome.latencies_ms) for outcome in many],
    )
    yield Comparison(
        label=f"p99 {label}",
        unit="ms",
        sides=SIDES,
        baseline=[p99(outcome.latencies_ms) for outcome in one],
        product=[p99(outcome.latencies_ms) for outcome in many],
    )


def throughput(driver: Driver, workload: Workload) -> Comparison:
    label = f"Saturated throughput with {workload.method} ({workload.client})"
    one, many = driver.rates(label, workload, replace(workload, segments=SEGMENTS))
    return Comparison(
        label=label,
        unit="msg/s",
        sides=SIDES,
        required=">= 0.8",
        goal=">= 1",
        baseline=one,
        product=many,
    )
