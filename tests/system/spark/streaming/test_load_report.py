"""End-to-end tests of the load report with Spark and a real node."""

import signal
import time
from datetime import UTC, date, datetime
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import pytest
from django.db import connection, transaction
from pyspark.sql import SparkSession

from launch.processes.process import ManagedProcess
from launch.services import web_spec
from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.autoscale.policy import CHANGE_THRESHOLD_SETTING
from scalable.domain.load import MIN_STALE_SECONDS
from scalable.models import LoadGap, LoadProgress
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from spark.history import read_history
from spark.streaming import load_report
from spark.streaming.load_report import Pipeline
from spark.streaming.server import Server
from tests.support.processes import ProcessFactory
from tests.support.topology import make_topic
from tests.system.spark.streaming.oracle import (
    MINUTE_MS,
    Message,
    Oracle,
    expected_watermark,
    make_message,
    make_messages,
    with_repeats,
)
from tests.system.spark.streaming.reporter import Reporter, kill_jvm
from tests.system.spark.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.spark, pytest.mark.timeout(900), pytest.mark.django_db(transaction=True)]

SEGMENTS = 4
STORE_EVERY_CHANGE = {CHANGE_THRESHOLD_SETTING: "0"}


@pytest.fixture
def reporter(processes: ProcessFactory, java: dict[str, str], tmp_path: Path) -> Reporter:
    return Reporter(processes.node(**STORE_EVERY_CHANGE), processes, java, tmp_path)


@pytest.fixture
def topic(reporter: Reporter) -> TopicRecord:
    return make_topic("flights", segments=SEGMENTS)


def recent_messages(*topics: TopicRecord, seed: int) -> list[Message]:
    """Generate 90 seconds of sample messages that cross two minute boundaries."""
    start_ms = (int(time.time()) // 60 - 3) * MINUTE_MS + 40_000
    refs = [(str(topic.name), topic.incarnation, number) for topic in topics for number in range(SEGMENTS)]
    return make_messages(Random(seed), refs=refs, start_ms=start_ms, seconds=90)


def check_rates(reporter: Reporter, topic: TopicRecord, messages: list[Message]) -> None:
    watermark_ms = expected_watermark(message for message in messages if message["node"].startswith("node"))
    assert reporter.watermark_ms(topic) == watermark_ms
    rates = reporter.rates(topic)
    for segment_id in range(SEGMENTS):
        oracle = Oracle(messages, (topic.incarnation, segment_id))
        assert rates[segment_id].values == pytest.approx(oracle.rates(watermark_ms // 1000 * 1000).values)


def check(reporter: Reporter, topic: TopicRecord, messages: list[Message], *, history: bool = True) -> None:
    """Compare the rates and the two finished minutes with the oracle."""
    check_rates(reporter, topic, messages)
    outputs = [reporter.rollups(topic), *([reporter.history(topic)] if history else [])]
    for segment_id in range(SEGMENTS):
        oracle = Oracle(messages, (topic.incarnation, segment_id))
        for minute_ms in (oracle.start_ms, oracle.start_ms + MINUTE_MS):
            for row in (output[segment_id, minute_ms] for output in outputs):
                np.testing.assert_allclose([row["mean"], row["max"]], oracle.rollup(minute_ms), 1e-5)


@pytest.mark.essential
def test_samples_become_rates(session: SparkSession, reporter: Reporter, topic: TopicRecord) -> None:
    messages = recent_messages(topic, seed=0)
    reporter.publish(messages)
    with reporter.configured(session) as (options, lease):
        pipeline = Pipeline(session, options, lease)
        pipeline.start_rates()
        reporter.wait_until_committed(pipeline)
    check_rates(reporter, topic, messages)


def fail_before_next_commit(monkeypatch: pytest.MonkeyPatch, *queries: str) -> set[str]:
    """Fail each query once, after it has stored a micro-batch's results. Return those yet to fail."""
    remaining, post_progress = set(queries), Server.post_progress

    def post_and_fail(server: Server, query: str, *arguments: Any) -> None:
        post_progress(server, query, *arguments)
        if query in remaining:
            remaining.remove(query)
            raise ConnectionError("The response was lost.")

    monkeypatch.setattr(Server, "post_progress", post_and_fail)
    monkeypatch.setattr(load_report, "RESTART_DELAY_SECONDS", 0)
    return remaining


@pytest.mark.nightly
def test_results_are_exact_despite_faulty_samples_and_a_repeated_micro_batch(
    session: SparkSession, reporter: Reporter, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages = recent_messages(topic, seed=1)
    start_ms, own = messages[0]["atMs"], {"topic": str(topic.name), "incarnation": topic.incarnation}
    # The node's next message has a correct time, which lets the watermark move again.
    future = make_message(start_ms + 10**9, 0, own, node="faulty")
    invalid = make_message(start_ms, 1, own | {"msgIn": -1}, node="faulty")
    late = make_message(start_ms + 5_000, 5, own, node="faulty")
    expired = make_message(start_ms - 20 * MINUTE_MS, 6, own, node="faulty")
    reporter.publish([future, invalid, *with_repeats(Random(2), messages)])
    reporter.publish_raw([b"", b"no json", b'{"node": "n", "sequence": "x"}', b"[]", b"\xff\xfe"])
    with reporter.configured(session) as (options, lease):
        pipeline = Pipeline(session, options, lease)
        pipeline.start_rates()
        pipeline.start_minutes()
        # Spark drops late rows by the watermark of the batch before the previous one.
        for batch in ([], [messages[0]]):
            reporter.publish(batch)
            reporter.wait_until_committed(pipeline)

        yet_to_fail = fail_before_next_commit(monkeypatch, "rates", "minutes")
        with transaction.atomic():
            reporter.publish([late, expired])
        reporter.wait_until_committed(pipeline)
        assert not yet_to_fail

    check(reporter, topic, [*messages, late])
    assert reporter.faults() == {"malformed": 6, "late": 2, "future": 1, "missing": 3}
    assert len(reporter.rollups(topic)) == 3 * SEGMENTS
    rows = read_history(session, options.history, first=date.min, last=date.max).collect()
    assert len(rows) >= 2 * SEGMENTS
    for row in rows:
        assert (row.hash_start, row.hash_end - 99, row.active_segments) == (*[row.segment_id * 100] * 2, 4)
        assert [tuple(entry) for entry in row.hot_keys] == [("hot", row.keys_seen)]


@pytest.mark.nightly
def test_idle_topic_goes_cold_and_then_needs_no_micro_batch(
    session: SparkSession, reporter: Reporter, topic: TopicRecord
) -> None:
    start_ms = (int(time.time()) - 120) * 1000
    own = {"topic": str(topic.name), "incarnation": topic.incarnation}

    def read_minutes_ms() -> int | None:
        return LoadProgress.objects.get(query="minutes").watermark_ms

    with transaction.atomic():
        reporter.publish([make_message(start_ms, 0, own), make_message(start_ms + 60_000, 1)])
    with reporter.configured(session) as (options, lease):
        pipeline = Pipeline(session, options, lease)
        pipeline.start_rates()
        pipeline.start_minutes()
        reporter.wait_until_committed(pipeline)
        assert reporter.rates(topic)[0].msg_rate_in == 0
        reporter.publish([make_message(start_ms + 70_000, 2)])
        wait_until(
            lambda: reporter.watermark_ms(topic) == read_minutes_ms() == start_ms + 70_000, "both watermarks"
        )
        assert reporter.read_messages("offsets") == [2, 2]
        reporter.publish([make_message(start_ms + 80_000, 3, own)])
        reporter.wait_until_committed(pipeline)
    assert reporter.rates(topic)[0].msg_rate_in == pytest.approx(2)
    assert not any(reporter.faults().values())


def unknown_load(topic: TopicRecord, *, window_seconds: float) -> str | None:
    """Return the detail of the LOAD_UNKNOWN guard, or None if the load is known."""
    decision, _ = autoscaler.preview_decision(name=topic.name, override={"rateWindowSeconds": window_seconds})
    return next((guard.detail for guard in decision.held_by if guard.code is GuardCode.LOAD_UNKNOWN), None)


@pytest.mark.nightly
def test_backlog_is_reported_although_status_and_history_are_unwritable(
    session: SparkSession, reporter: Reporter, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One segment of the samples topic has twice the messages of the other, and must not fall behind."""
    monkeypatch.setattr(load_report, "RATES_BATCH_FACTOR", 1)
    (reporter.directory / "status.partial").mkdir(parents=True)
    (reporter.directory / "history").touch()
    messages = recent_messages(topic, seed=3)
    reporter.publish(messages)
    # The minutes query takes the oldest messages in a step of their own.
    for key in get_storage().keys(incarnation=reporter.samples.incarnation):
        old_offsets = range(get_storage().stats(key).end_offset // 2)
        get_storage().backdate(key, dict.fromkeys(old_offsets, (int(time.time()) - 3 * 3600) * 10**6))
    assert unknown_load(topic, window_seconds=10) == "no load pipeline has reported yet"
    with reporter.configured(session, "--max-messages=100") as (options, lease):
        pipeline = Pipeline(session, options, lease)
        pipeline.start_rates()
        pipeline.start_minutes()
        reporter.wait_until_committed(pipeline)
        check(reporter, topic, messages, history=False)
        pipeline.stop()
        (reporter.directory / "history").unlink()
        pipeline.start_minutes()
    check(reporter, topic, messages)
    assert not any(reporter.faults().values())
    assert not LoadGap.objects.exists()
    since = datetime.fromtimestamp(expected_watermark(messages) / 1000 + MIN_STALE_SECONDS, UTC)
    assert unknown_load(topic, window_seconds=10) == f"since {since.isoformat(timespec='seconds')}"
    assert unknown_load(topic, window_seconds=3_600) is None


def is_progress_blocked() -> bool:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT FROM pg_locks WHERE relation = 'scalable_loadprogress'::regclass AND NOT granted"
        )
        return bool(cursor.rowcount)


@pytest.mark.expected_errors(r"^spark")
@pytest.mark.nightly  # Another test repeats a micro-batch without new JVMs.
def test_job_killed_in_mid_batch_resumes_exactly(
    reporter: Reporter, topic: TopicRecord, processes: ProcessFactory, service_environment: dict[str, str]
) -> None:
    for name in ("query/offsets/0", "state/000000000000.state"):
        (reporter.directory / "checkpoint" / name).parent.mkdir(parents=True)
        (reporter.directory / "checkpoint" / name).write_text("from state version 2")
    messages = recent_messages(topic, seed=4)
    published = [*messages[:-9], *messages[100:110], *messages[-9:]]
    reporter.publish(published[:150])
    job = reporter.start()
    reporter.wait_until_committed(job)
    # A query posts its progress after its results and state, but before Spark commits the batch.
    with connection.copy().cursor() as blocker:
        blocker.execute("BEGIN")
        try:
            blocker.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
            blocker.execute("LOCK scalable_loadprogress IN EXCLUSIVE MODE")
            with transaction.atomic():
                reporter.publish(published[150:-4])
            wait_until(lambda: min(reporter.read_messages("offsets")) > 150, "both queries to start a batch")
            wait_until(is_progress_blocked, "a query to post its results")
            kill_jvm(job)
            assert job.wait(WAIT_SECONDS) == 1
        finally:
            blocker.execute("ROLLBACK")
            blocker.db.close()
    assert reporter.read_messages("commits") == [150, 150]
    job = reporter.start()
    reporter.wait_until_committed(job)
    reporter.node.process.stop()
    reporter.publish(published[-4:])
    port = urlsplit(reporter.node.url).port
    assert port is not None
    node = processes.run(web_spec(port=port, environment=service_environment | STORE_EVERY_CHANGE))
    reporter.wait_until_committed(job)
    check(reporter, topic, messages)
    node.stop()
    job.send_signal(signal.SIGTERM)
    assert job.wait(WAIT_SECONDS) == 0


MISS_DEADLINE_ONCE = """
import os, sys
if sys.orig_argv[-1].endswith("source_runner") and not os.path.exists(__file__ + ".missed"):
    open(__file__ + ".missed", "w").close()
    os._exit(0)
"""
"""A `sitecustomize` module with which the first Python process of a source never connects to Spark."""


@pytest.mark.slow
@pytest.mark.expected_errors(r"^spark")
@pytest.mark.nightly
def test_job_compacts_its_checkpoint_and_resumes_from_a_snapshot(
    session: SparkSession, reporter: Reporter, topic: TopicRecord, tmp_path: Path
) -> None:
    """The job starts from changelogs alone, and its first Python worker is too slow.

    It is then paused, and wakes after a successor has taken over.
    """
    messages = recent_messages(topic, seed=7)

    def publish_batches(job: ManagedProcess | Pipeline, first: int, end: int, size: int) -> None:
        for start in range(first, end, size):
            with transaction.atomic():
                reporter.publish(messages[start : min(start + size, end)])
            reporter.wait_until_committed(job)

    def run_in_session(first: int, end: int, size: int) -> None:
        with reporter.configured(session) as (options, lease):
            reporter.publish(messages[first : first + 1])
            pipeline = Pipeline(session, options, lease)
            pipeline.start_rates()
            pipeline.start_minutes()
            publish_batches(pipeline, first + 1, end, size)

    run_in_session(0, 60, size=20)
    assert reporter.state_versions(".zip") == [[], [], []]
    for checksum in reporter.directory.glob("checkpoint/**/.*.crc"):
        checksum.unlink()  # Earlier versions wrote none.
    query_id = reporter.read_query_id()

    (tmp_path / "sitecustomize.py").write_text(MISS_DEADLINE_ONCE)
    job = reporter.start(
        "--conf=spark.sql.streaming.stateStore.minDeltasForSnapshot=2",
        "--conf=spark.sql.streaming.stateStore.maintenanceInterval=500ms",
        PYTHONPATH=str(tmp_path),
    )
    publish_batches(job, 60, len(messages) - 4, size=15)
    wait_until(
        lambda: all(versions[0] > 4 for versions in reporter.state_versions(".changelog")),
        "Spark to delete the first changelogs",
    )
    job.kill_group(signal.SIGSTOP)
    log = job.log.path.read_text()
    assert "Python took too long to start for the rates query" in log
    errors = [line for line in log.splitlines() if " ERROR " in line]
    assert len(errors) == log.count("Python took too long"), errors
    assert reporter.node.system_token not in log

    run_in_session(len(messages) - 4, len(messages), size=4)
    job.kill_group(signal.SIGCONT)
    assert job.wait(WAIT_SECONDS) == 1
    assert reporter.read_query_id() == query_id
    check(reporter, topic, messages)
