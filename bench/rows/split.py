"""Row 1: the time from a split request to the committed layout."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from statistics import median
from time import perf_counter
from uuid import uuid4

import psycopg
import redis

from bench.harness import Bench, Comparison, bench_row
from bench.no_op import REPLY_KEY, reply
from launch.services import worker_spec
from scalable import events
from scalable.domain.names import TopicName
from scalable.domain.topics.operations import Phase
from scalable.metadata.topics.operations import read
from scalable.node.pubsub import channel
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.executor import ProbePoint
from scalable.services.topics import lifecycle as topics
from tasks.apps import enqueue

SPLITS_PER_ROUND = 20
COMMITS_PER_ROUND = 200
WAIT_SECONDS = 60


class SplitTopic:
    """A new topic whose widest segment can be split repeatedly."""

    def __init__(self) -> None:
        self.name = TopicName("public", "default", f"bench-{uuid4()}")
        topics.create_topic(name=self.name, actor="bench")

    def request(self) -> str:
        """Request the next split and return the operation id."""
        active = topics.get_topic(name=self.name).layout.active
        widest = max(active, key=lambda segment: segment.hash_range.size)
        return operation_requests.request_split(
            name=self.name, segment_id=widest.segment_id, actor="bench"
        ).operation_id


def milliseconds(work: Callable[[], object], *, times: int) -> float:
    """Return the median duration of `work`."""
    return median(_duration_ms(work) for _ in range(times))


def _duration_ms(work: Callable[[], object]) -> float:
    started_at = perf_counter()
    work()
    return (perf_counter() - started_at) * 1000


def inline_round_ms() -> float:
    """Return the median time to commit a split that is executed in this process."""
    topic = SplitTopic()
    return median(_inline_split_ms(topic) for _ in range(SPLITS_PER_ROUND))


def _inline_split_ms(topic: SplitTopic) -> float:
    committed_at: list[float] = []

    def probe(phase: Phase, moment: ProbePoint) -> None:
        if (phase, moment) == (Phase.COMMITTED, ProbePoint.AFTER_RECORDING):
            committed_at.append(perf_counter())

    started_at = perf_counter()
    executor.drive_operation(operation_id=topic.request(), runner="bench", probe=probe)
    return (committed_at[0] - started_at) * 1000


class WorkerSplits:
    """Times splits that a Celery worker executes."""

    def __init__(self, bench: Bench) -> None:
        spec = worker_spec(environment={"REDIS_URL": bench.redis_url}, name="bench")
        argv = ("bench.worker" if part == "tasks.app" else part for part in spec.argv)
        bench.processes.run(replace(spec, argv=tuple(argv)))
        self._redis = redis.Redis.from_url(bench.redis_url, socket_timeout=None)
        self._pubsub = self._redis.pubsub(ignore_subscribe_messages=True)  # type: ignore[no-untyped-call]
        self._pubsub.subscribe(channel())

    def round_ms(self) -> float:
        topic = SplitTopic()
        return median(self._split_ms(topic) for _ in range(SPLITS_PER_ROUND))

    def _split_ms(self, topic: SplitTopic) -> float:
        """Return the time from the request until this process sees the commit."""
        started_at = perf_counter()
        operation_id = topic.request()
        while read(operation_id).phase not in (Phase.COMMITTED, Phase.NOTIFIED):
            self._pubsub.get_message(timeout=WAIT_SECONDS)
        return (perf_counter() - started_at) * 1000

    def no_op(self) -> None:
        """Send a no-op task and wait for its reply."""
        reply.delay()
        self._redis.blpop([REPLY_KEY], timeout=WAIT_SECONDS)


@bench_row(number=1, title="split request to committed layout vs. one durable commit", unit="ms", goal="<= 4")
def split(bench: Bench) -> Iterator[Comparison]:
    events.remove_listener(enqueue)
    with psycopg.connect(bench.database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE bench_commit AS SELECT 1 AS id, 0 AS value")
        commit = partial(connection.execute, "UPDATE bench_commit SET value = value + 1")
        yield bench.compare(
            "in one process",
            baseline=lambda: milliseconds(commit, times=COMMITS_PER_ROUND),
            product=inline_round_ms,
            note="A split takes three commits (plan, lease, layout) and about 25 statements."
            " The baseline is one statement sent directly with psycopg.",
        )
        connection.execute("DROP TABLE bench_commit")
    worker = WorkerSplits(bench)
    yield bench.compare(
        "Celery worker vs. an in-process split plus a no-op task",
        baseline=lambda: inline_round_ms() + milliseconds(worker.no_op, times=SPLITS_PER_ROUND),
        product=lambda: worker_round_ms(worker),
        note="The intended ratio for this variant is at most 1.",
    )


def worker_round_ms(worker: WorkerSplits) -> float:
    """Run one round with task enqueueing enabled."""
    events.add_listener(enqueue)
    try:
        return worker.round_ms()
    finally:
        events.remove_listener(enqueue)
