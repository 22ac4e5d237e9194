"""How the Flink source scales with its readers, and its memory on a large backlog.

A job on a MiniCluster reads 100-byte messages with 1,000 keys from one segment. For the rate, a map sleeps
2 ms per message. The memory is the JVM's largest heap after a collection, sampled while a job with that map
is held back, and then while one without it reads the whole backlog. This scenario needs Maven.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from scalable.client import Producer
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import temporary_topic
from tools.flink import Cluster, Job, Source
from tools.sandbox import LiveNode

BATCH = [(str(key), bytes(100)) for key in range(1_000)]
SLEEP_MS = 2
WARM_UP_MESSAGES = 1_000
SAMPLE_SECONDS = 0.2
TIMEOUT_SECONDS = 600


def run(bench: Bench) -> Iterator[Comparison]:
    node, messages = bench.node(), bench.size(200_000, quick=20_000)
    # This collector reports the exact heap after a collection.
    cluster = Cluster(bench.directory, ["-XX:+UseSerialGC", "-XX:MarkSweepDeadRatio=0"])
    try:
        with _backlog(node, messages) as small, _backlog(node, 10 * messages) as large:
            yield bench.compare(
                "Flink source with a sleeping map",
                unit="msg/s",
                sides=("One reader", "Four readers"),
                baseline=partial(_rate, cluster, small, 1, bench.round_seconds),
                product=partial(_rate, cluster, small, 4, bench.round_seconds),
                required=">= 3",
                goal=">= 4",
            )
            yield bench.compare(
                "Flink source, peak heap",
                unit="MB",
                sides=(f"{messages:,} messages", f"{10 * messages:,} messages"),
                baseline=partial(_peak_heap_mb, cluster, small, messages),
                product=partial(_peak_heap_mb, cluster, large, 10 * messages),
                required="<= 1.3",
                goal="<= 1",
            )
    finally:
        cluster.kill()


@contextmanager
def _backlog(node: LiveNode, messages: int) -> Iterator[Source]:
    with temporary_topic(node, subscriptions=()) as target:
        with Producer(*target) as producer:
            for _ in range(messages // len(BATCH)):
                producer.send_batch(BATCH)
        yield {
            "setUrl": target.url,
            "setTopic": target.topic,
            "setToken": target.token,
            "setSubscription": "job",
        }


def _counts(job: Job, until: int) -> Iterator[int]:
    deadline, count = time.monotonic() + TIMEOUT_SECONDS, 0
    while count < until:
        if time.monotonic() > deadline:
            raise TimeoutError(f"Flink read only {count} of {until} messages.")
        time.sleep(SAMPLE_SECONDS)
        job.check()
        yield (count := job.cluster.call("count"))


def _rate(cluster: Cluster, source: Source, readers: int, seconds: float) -> float:
    job = cluster.submit(source, kind="count", readers=readers, sleepMs=SLEEP_MS)
    first, started_at = max(_counts(job, WARM_UP_MESSAGES)), time.perf_counter()
    time.sleep(seconds)
    rate: float = (cluster.call("count") - first) / (time.perf_counter() - started_at)
    job.check()
    cluster.call("cancel")
    return rate


def _peak_heap_mb(cluster: Cluster, source: Source, messages: int) -> float:
    samples: list[int] = []
    for sleep_ms, until in ((SLEEP_MS, WARM_UP_MESSAGES), (0, messages)):
        job = cluster.submit(source, kind="count", sleepMs=sleep_ms)
        samples += (cluster.call("heap") for _ in _counts(job, until))
        cluster.call("cancel")
    return max(samples) / 1e6
