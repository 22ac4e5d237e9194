"""Row 6: the effect of idle pub/sub subscribers on the split rate."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter

import redis
from django.conf import settings

from bench.harness import Bench, Comparison, bench_row
from bench.rows.split import SplitTopic
from launch.processes.process import ProcessSpec
from scalable import events
from scalable.node import channel_layer
from scalable.node.pubsub import channel
from scalable.services.operations import executor
from tasks.apps import enqueue

PROCESSES = 100
SPLITS_PER_ROUND = 40


def splits_per_second() -> float:
    """Split a new topic repeatedly in this process and return the rate."""
    topic = SplitTopic()
    started_at = perf_counter()
    for _ in range(SPLITS_PER_ROUND):
        executor.drive_operation(operation_id=topic.request(), runner="bench")
    return SPLITS_PER_ROUND / (perf_counter() - started_at)


@contextmanager
def idle_processes(bench: Bench, count: int) -> Iterator[None]:
    channels = channel(), f"{settings.SCALABLE_REDIS_PREFIX}channels:__group__{channel_layer.GROUP}"
    with redis.Redis.from_url(bench.redis_url) as broker:
        spec = ProcessSpec(
            name=f"idle-{count}",
            argv=(sys.executable, "-m", "bench.idle_subscribers", str(count), bench.redis_url, *channels),
            ready=lambda: all(int(number) >= count for _, number in broker.pubsub_numsub(*channels)),
        )
        process = bench.processes.run(spec)
        try:
            yield
        finally:
            process.stop()


def rate_with_subscribers(bench: Bench, count: int) -> float:
    with idle_processes(bench, count):
        return splits_per_second()


@bench_row(
    number=6,
    title=f"split rate with {PROCESSES} idle server processes vs. 1",
    unit="splits/s",
    goal=">= 0.9",
    higher_is_better=True,
)
def idle(bench: Bench) -> Iterator[Comparison]:
    events.remove_listener(enqueue)
    try:
        yield bench.compare(
            "pub/sub subscribers",
            baseline=lambda: rate_with_subscribers(bench, 1),
            product=lambda: rate_with_subscribers(bench, PROCESSES),
            note="The subscribers decode and discard each event in one process on the same machine."
            " Their relative cost grows as splits get faster.",
        )
    finally:
        events.add_listener(enqueue)
