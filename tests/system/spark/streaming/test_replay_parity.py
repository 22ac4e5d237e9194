"""The replay predicts what the sampler, Spark, the REST API, PostgreSQL and the autoscaler do together."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from django.db import connection
from pyspark.sql import SparkSession

from scalable.domain.autoscale.evaluate import Snapshot
from scalable.domain.autoscale.policy import resolve
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.metadata.clock import to_datetime
from scalable.models import SegmentLoad
from scalable.replay import traces
from scalable.replay.profile import ProfileRules
from scalable.replay.topic import History, SimulatedTopic
from scalable.replay.traces import ReplayConfig
from scalable.services import policies
from scalable.services.autoscale.snapshot import read_inputs_with_policy
from scalable.services.messages.load_samples import topic_sampling
from scalable.services.operations.requests import list_operations
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from spark.streaming.load_report import Pipeline
from tests.support.processes import ProcessFactory
from tests.support.scaling import evaluate_topic
from tests.support.topology import drive, make_topic, read_layout
from tests.system.spark.nodes import FakeDatabase, Node
from tests.system.spark.streaming.oracle import Message
from tests.system.spark.streaming.reporter import Reporter

pytestmark = [pytest.mark.spark, pytest.mark.timeout(900), pytest.mark.django_db(transaction=True)]

STEP_SECONDS = 30
TRACE = [5_000, 5_200, 9_000, 14_000, 19_000, 21_000, 4_000, 3_000, 3_000, 3_000, 3_000]
OVERRIDE = {
    "profile": "recommended",
    "loadReportIntervalSeconds": STEP_SECONDS,
    "rateWindowSeconds": 3 * STEP_SECONDS,
    "mergePeakSeconds": 130,
    "mergeMinAgeSeconds": 60,
}
POLICY = resolve(OVERRIDE).policy


class Clock:
    """The time of the sampler and of this thread's database connection."""

    now_ms = 0

    def set(self, now_ms: int) -> None:
        self.now_ms = now_ms
        with connection.cursor() as cursor:
            cursor.execute("SELECT set_config('test.now', %s, false)", [to_datetime(now_ms).isoformat()])


@pytest.fixture
def clock() -> Iterator[Clock]:
    """Start half an hour ago, because the pipeline rejects samples from the future."""
    virtual = Clock()
    virtual.set((int(time.time()) // 60 - 30) * 60_000)
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA test_clock")
        cursor.execute(
            "CREATE FUNCTION test_clock.clock_timestamp() RETURNS timestamptz"
            " RETURN current_setting('test.now')::timestamptz"
        )
        cursor.execute("SET search_path = public, test_clock, pg_catalog")
    yield virtual
    with connection.cursor() as cursor:
        cursor.execute("RESET search_path")
        cursor.execute("DROP SCHEMA test_clock CASCADE")


def describe(snapshot: Snapshot) -> dict[str, float]:
    """Return totals over the segments, because the replay's split points are randomly off by a little."""
    return {
        "segments": len(snapshot.layout.active),
        "known": len(snapshot.loads),
        "rate": sum(record.rates.msg_rate_in for record in snapshot.loads.values()),
        "trend": sum(trend.rates.msg_rate_in for trend in snapshot.trends.values()),
        "forecast": sum(trend.ahead(60).msg_rate_in for trend in snapshot.trends.values()),
        "heat": sum(map(sum, snapshot.heat.values())),
        "peak": sum(
            max(load.rates.msg_rate_in, 0, *(peak.rates.msg_rate_in for peak in snapshot.peaks[key]))
            for key, load in snapshot.loads.items()
        ),
    }


def replay(start_ms: int) -> Iterator[dict[str, float]]:
    config = ReplayConfig(
        initial_segments=1,
        start_seconds=start_ms / 1000,
        step_seconds=STEP_SECONDS,
        report_delay_seconds=STEP_SECONDS,
    )
    topic = SimulatedTopic(config, traces.uniform())
    rules = ProfileRules(History(np.array(TRACE, dtype=float), config), POLICY)
    for step in range(len(TRACE)):
        now_ms = start_ms + (step + 1) * STEP_SECONDS * 1000
        for action in rules.actions(topic, step, now_ms):
            topic.act(action, now_ms)
        yield describe(rules.snapshot(topic, now_ms))


def sample_trace(topic: TopicRecord, clock: Clock) -> Iterator[list[Message]]:
    """Send each step's load to the active segments, advance the clock and yield the node's samples."""
    key, database = topic.incarnation, FakeDatabase({})
    node = Node("node", database, lambda: clock.now_ms)
    for rate in TRACE:
        sampling = topic_sampling(incarnations=[key])[key]
        database.topics[key] = sampling
        asyncio.run(node.topic_changed(key))
        for segment in read_layout(topic).active:
            node.count(
                key, segment.segment_id, rate * STEP_SECONDS * segment.hash_range.size // KEYSPACE_SIZE
            )
        clock.set(clock.now_ms + STEP_SECONDS * 1000)
        yield asyncio.run(node.work())


def autoscale(topic: TopicRecord, now_ms: int) -> Snapshot:
    # The web process stamps new load records with the real time.
    SegmentLoad.objects.filter(modified_at__gt=to_datetime(now_ms)).update(modified_at=to_datetime(now_ms))
    evaluate_topic(incarnation=topic.incarnation)
    for operation in list_operations(name=topic.name, limit=99, unfinished_only=True):
        drive(operation)
    return read_inputs_with_policy(topics.get_topic(name=topic.name), POLICY, now_ms=now_ms).snapshot


@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_service_and_replay_see_the_same_load_and_scale_alike(
    processes: ProcessFactory, session: SparkSession, tmp_path: Path, clock: Clock
) -> None:
    expected = list(replay(clock.now_ms))
    counts = [step["segments"] for step in expected]
    assert max(counts) > 2 > counts[-1], "the trace must cause a multi-way split and a merge"
    reporter = Reporter(processes.node(), processes, {}, tmp_path)
    topic = make_topic("traced", segments=1)
    policies.set_auto_scale_policy(scope=topic.name, override=OVERRIDE)
    with reporter.configured(session, "--change-threshold=0.25", "--history-days=0") as (options, lease):
        pipeline = Pipeline(session, options, lease)
        pipeline.start_rates()
        pipeline.start_minutes()
        for step, samples in enumerate(sample_trace(topic, clock)):
            # The samples are published after the evaluation, which delays them by exactly one step.
            assert describe(autoscale(topic, clock.now_ms)) == pytest.approx(expected[step], rel=0.001), step
            reporter.publish(samples)
            reporter.wait_until_committed(pipeline)
