"""End-to-end tests of the load report with Spark and a real node."""

import json
import os
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from urllib.parse import urlsplit

import psutil
import pytest
from pyspark.sql import SparkSession

from launch.services import web_spec
from scalable.client import Admin
from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.load.rates import SegmentRates, is_material
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import make_topic
from tests.system.spark.cluster import Cluster
from tests.system.spark.recorded import DAY, minute, record, slow_replay_rows
from tests.system.spark.streaming.oracle import (
    Message,
    Oracle,
    expected_watermark,
    make_messages,
    with_repeats,
)
from tests.system.spark.streaming.reporter import Reporter, kill
from tests.system.spark.waiting import WAIT_SECONDS, wait_for

pytestmark = [pytest.mark.spark, pytest.mark.django_db(transaction=True)]

SEGMENTS = 4


@pytest.fixture
def reporter(
    live_node: LiveNode, processes: ProcessFactory, java: dict[str, str], tmp_path: Path
) -> Reporter:
    return Reporter(live_node, processes, java, tmp_path)


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("flights", segments=SEGMENTS)


def recent_messages(topic: TopicRecord, *, seed: int, seconds: int = 100) -> list[Message]:
    """Generate sample messages that end about now and cross a minute boundary."""
    start_ms = (time.time_ns() // 1_000_000 - seconds * 1000) // 1000 * 1000
    refs = [(str(topic.name), topic.incarnation, segment_id) for segment_id in range(SEGMENTS)]
    return make_messages(Random(seed), refs=refs, start_ms=start_ms, seconds=seconds)


def oracle_rates(topic: TopicRecord, messages: list[Message]) -> dict[int, SegmentRates]:
    complete_ms = expected_watermark(messages) // 1000 * 1000
    return {
        segment_id: Oracle(messages, (topic.incarnation, segment_id)).rates(complete_ms)
        for segment_id in range(SEGMENTS)
    }


def check(reporter: Reporter, topic: TopicRecord, messages: list[Message]) -> None:
    """Assert that rollups are exact and that rates are within the change threshold."""
    reporter.check_rollups(topic, messages, expected_watermark(messages))
    found, expected = reporter.rates(topic), oracle_rates(topic, messages)
    assert found.keys() == expected.keys()
    for segment_id, rates in expected.items():
        assert not is_material(found[segment_id], rates)


def check_history(reporter: Reporter, topic: TopicRecord) -> None:
    """Assert that each finished minute is recorded once, with the topic's layout."""
    rows = reporter.history()
    assert {row["segment_id"] for row in rows} == set(range(SEGMENTS))
    assert len({(row["segment_id"], row["minute_ms"]) for row in rows}) == len(rows)
    for row in rows:
        hash_range = topic.layout.segments[row["segment_id"]].hash_range
        assert (row["hash_start"], row["hash_end"]) == (hash_range.start, hash_range.end)
        assert (row["incarnation"], row["active_segments"]) == (topic.incarnation, SEGMENTS)


@pytest.mark.essential
def test_loads_and_rollups_match_oracle(
    session: SparkSession, reporter: Reporter, topic: TopicRecord
) -> None:
    messages = recent_messages(topic, seed=1)
    published = with_repeats(Random(2), messages)
    query = reporter.start_in(session)
    try:
        middle = len(published) // 2
        reporter.publish(published[:middle])
        reporter.publish_raw([b"", b"no json", b'{"node": "n", "sequence": "x"}', b"[]", b"\xff\xfe"])
        query.processAllAvailable()
        reporter.publish(published[middle:])
        query.processAllAvailable()
        assert reporter.status()["watermarkMs"] == expected_watermark(messages)
        check(reporter, topic, messages)
        check_history(reporter, topic)
    finally:
        query.stop()


def unknown_load(topic: TopicRecord, *, window_seconds: float) -> str | None:
    """Return the detail of the LOAD_UNKNOWN guard, or None if the load is known."""
    decision, _ = autoscaler.preview_decision(name=topic.name, override={"rateWindowSeconds": window_seconds})
    return next((guard.detail for guard in decision.held_by if guard.code is GuardCode.LOAD_UNKNOWN), None)


def test_load_is_unknown_during_outage_and_recovers(
    session: SparkSession, reporter: Reporter, topic: TopicRecord
) -> None:
    messages = recent_messages(topic, seed=3)
    before, meanwhile = messages[:150], messages[150:]
    assert unknown_load(topic, window_seconds=10) == "no load pipeline has reported yet"
    run_until_done(session, reporter, before)
    stopped_at_ms = expected_watermark(before)
    reporter.publish(meanwhile)
    since = datetime.fromtimestamp(stopped_at_ms / 1000 + 3 * 10, UTC)
    assert unknown_load(topic, window_seconds=10) == f"since {since.isoformat(timespec='seconds')}"
    assert reporter.watermark_ms(topic) == stopped_at_ms
    run_until_done(session, reporter, [])
    assert reporter.watermark_ms(topic) == expected_watermark(messages)
    assert unknown_load(topic, window_seconds=3_600) is None
    check(reporter, topic, messages)


def test_unwritable_status_and_history_do_not_block_reports(
    session: SparkSession, reporter: Reporter, topic: TopicRecord
) -> None:
    (reporter.directory / "status.partial").mkdir(parents=True)
    (reporter.directory / "history").touch()
    messages = recent_messages(topic, seed=4)
    run_until_done(session, reporter, messages)
    assert reporter.status()["watermarkMs"] is None
    check(reporter, topic, messages)


def run_until_done(session: SparkSession, reporter: Reporter, messages: list[Message]) -> None:
    """Publish the messages and run the query until it has processed them."""
    reporter.publish(messages)
    query = reporter.start_in(session)
    try:
        query.processAllAvailable()
    finally:
        query.stop()


def test_killed_job_resumes_without_double_counting(
    reporter: Reporter, topic: TopicRecord, processes: ProcessFactory, service_environment: dict[str, str]
) -> None:
    messages = recent_messages(topic, seed=4)
    published = with_repeats(Random(5), messages)
    middle = len(published) // 2
    reporter.publish(published[:middle])
    job = reporter.start(max_messages=5)
    wait_for(lambda: reporter.status()["batchId"] >= 5, "some micro-batches")
    kill(job)
    killed_at = reporter.status()["batchId"]
    job = reporter.start(max_messages=20)
    wait_for(lambda: reporter.status()["batchId"] > killed_at + 1, "the job to resume")
    node = reporter.node.process
    node.stop()
    reporter.publish(published[middle:])
    time.sleep(1)  # Let the job's requests fail for a while.
    port = urlsplit(reporter.node.url).port
    assert port is not None
    node = processes.run(web_spec(port=port, environment=service_environment))
    reporter.wait_for_watermark(expected_watermark(messages))
    check(reporter, topic, messages)
    second = reporter.start()
    assert second.wait(WAIT_SECONDS) == 1
    node.stop()
    job.send_signal(signal.SIGTERM)
    assert job.wait(30) == 0  # Shutdown does not wait for the node.


def test_job_with_invalid_token_exits_with_error(reporter: Reporter, tmp_path: Path) -> None:
    forged = tmp_path / "forged"
    forged.write_text("forged")
    assert reporter.start(token_file=forged).wait(WAIT_SECONDS) == 1


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_streaming_and_batch_jobs_share_a_cluster(
    reporter: Reporter,
    topic: TopicRecord,
    cluster: Cluster,
    processes: ProcessFactory,
    java: dict[str, str],
    tmp_path: Path,
) -> None:
    """The load report and the policy replay are the two jobs that run Python code on executors.

    Cancellation and executor loss are checked here too, because starting a cluster is slow.
    """
    messages = recent_messages(topic, seed=6)
    reporter.publish(messages)
    job = reporter.start(master=cluster.master)
    reporter.wait_for_watermark(expected_watermark(messages))
    check(reporter, topic, messages)
    assert cores_used(cluster) == 1

    history = record(tmp_path / "history", [minute("public/default/a", 0, n, 60.0) for n in range(5)])
    options = [f"--day={DAY}", f"--history={history}", "--profile=pip-483"]
    output = subprocess.check_output(
        [sys.executable, "-m", "spark.batch.policy_replay", *options],
        env={**os.environ, **java, "SPARK_MASTER": cluster.master, "SCALABLE_DATA_DIR": str(tmp_path)},
        timeout=WAIT_SECONDS,
    )
    assert [policy["topics"] for policy in json.loads(output)["policies"]] == [1]

    assert job.returncode is None
    job.send_signal(signal.SIGTERM)
    assert job.wait(WAIT_SECONDS) == 0
    wait_for(lambda: len(cluster.status()["completedapps"]) == 2, "both jobs to release the cluster")

    check_cancellation(cluster, reporter.node, processes, java, tmp_path / "cancellation")
    check_executor_loss(cluster, java, tmp_path / "executor-loss")


def check_cancellation(
    cluster: Cluster, node: LiveNode, processes: ProcessFactory, java: dict[str, str], data: Path
) -> None:
    """Assert that cancelling a worker's batch job stops its driver and frees the cluster."""
    record(data / "spark" / "load-report" / "history", slow_replay_rows())
    processes.worker(
        SCALABLE_DATA_DIR=str(data),
        SPARK_MASTER=cluster.master,
        JAVA_HOME=java["JAVA_HOME"],
        REAL_JAVA_HOME=java.get("REAL_JAVA_HOME", ""),
    )
    with Admin(node.url, node.admin_token) as admin:
        job_id = admin.start_job("policy_replay", {"day": str(DAY)})["jobId"]
        wait_for(lambda: admin.get_job(job_id)["tasks"]["total"] > 0, "the job to submit tasks")
        assert len(cluster.status()["activeapps"]) == 1
        pid = json.loads((data / "spark" / "jobs" / "policy_replay.json").read_text())["pid"]
        admin.cancel_job(job_id)
        wait_for(lambda: admin.get_job(job_id)["endedAtMs"] is not None, "the job to end")
        job = admin.get_job(job_id)
    assert (job["state"], job["cancelRequested"], job["result"]) == ("CANCELLED", True, None)
    assert job["tasks"]["done"] < job["tasks"]["total"]
    assert not psutil.pid_exists(pid)
    wait_for(lambda: cluster.status().get("activeapps") == [], "the cancelled job to release the cluster")


def check_executor_loss(cluster: Cluster, java: dict[str, str], directory: Path) -> None:
    """Assert that progress counts a rerun task once, although Spark counts it twice."""
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.system.spark.executor_loss", cluster.master, str(directory)],
        env={**os.environ, **java},
        timeout=2 * WAIT_SECONDS,
    )
    report = json.loads(output)
    assert any(done > total for done, total in report["spark"]), report
    for counts in report["counts"].values():
        assert counts["done"] == counts["total"] > 0, report


def cores_used(cluster: Cluster) -> int:
    return sum(worker["coresused"] for worker in cluster.status()["workers"])
