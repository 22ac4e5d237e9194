"""Batch jobs submitted through the REST API and run by a real worker."""

import csv
import io
import json
import signal
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import psutil
import pytest
from django.db.models import F

from launch.processes.process import ManagedProcess
from scalable.client import Admin
from scalable.domain.errors import JobBusy
from scalable.models.jobs import SparkJob
from scalable.services import jobs
from scalable.wire import rest
from tests.support.advice import (
    THRESHOLD,
    WEEK_MINUTES,
    batches,
    overloaded_minutes,
    record_minutes,
    run_topic,
)
from tests.support.cli import Command, offline_command
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.reports import create_old_topic, create_topic
from tests.system.spark.recorded import DAY, Row, minute, record, slow_replay_rows
from tests.system.spark.waiting import wait_until
from tools.usage_history import write_month

BATCHES, OVERSIZED = "public/advised/batches", "public/advised/oversized"
BATCH_LOAD = batches(minutes=360, every_minutes=60)
JOB_TIMEOUT_SECONDS = 600
"""Generous for slow machines."""
pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.timeout(3 * JOB_TIMEOUT_SECONDS),
    pytest.mark.django_db(transaction=True),
]
__all__ = ["offline_command"]


@pytest.fixture
def node(processes: ProcessFactory, tmp_path: Path) -> LiveNode:
    return processes.node(SCALABLE_DATA_DIR=str(tmp_path))


@pytest.fixture
def admin(node: LiveNode) -> Iterator[Admin]:
    with Admin(node.url, node.admin_token) as client:
        yield client


@pytest.fixture
def online_command(offline_command: Command, node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Command:
    monkeypatch.setenv("SCALABLE_URL", node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", node.admin_token)
    return offline_command


def write_early_policy(directory: Path) -> Path:
    policy = directory / "early.json"
    policy.write_text(json.dumps({"profile": "pip-483", "splitMsgRateInThreshold": 5_000}))
    return policy


def start_worker(processes: ProcessFactory, java: dict[str, str], data: Path) -> ManagedProcess:
    return processes.worker(
        SCALABLE_DATA_DIR=str(data),
        SPARK_MASTER="local[1]",
        JAVA_HOME=java["JAVA_HOME"],
        REAL_JAVA_HOME=java.get("REAL_JAVA_HOME", ""),
    )


def write_history(data: Path, *files: list[Row]) -> None:
    record(data / "spark" / "load-report" / "history", *files)


def write_slow_history(data: Path) -> None:
    write_history(data, slow_replay_rows())


def wait_for_job(admin: Admin, job: rest.Job) -> rest.Job:
    wait_until(
        lambda: admin.get_job(job["jobId"])["endedAtMs"] is not None,
        f"{job} to end",
        timeout_seconds=JOB_TIMEOUT_SECONDS,
    )
    return admin.get_job(job["jobId"])


def record_batches() -> list[Row]:
    """Create a topic with an hourly batch, and return the history of its first hours."""
    incarnation = create_topic(BATCHES)
    recorded = record_minutes(run_topic(BATCH_LOAD, {}))

    rows = []
    for number, (demand, segments) in enumerate(zip(recorded.demand, recorded.segments, strict=True)):
        # In an overloaded minute, the first segment had all the load.
        sharing = 1 if recorded.overload[number] else int(segments)
        fields = {"incarnation": incarnation, "active_segments": int(segments)}
        rows += [
            minute(BATCHES, key, number, demand * THRESHOLD / sharing, **fields) for key in range(sharing)
        ]
    return rows


def record_oversized_topic(data: Path) -> None:
    """Create a topic with a high minimum, whose last message is a week old."""
    last = minute(OVERSIZED, 0, -7 * 1_440, 1.0, incarnation=create_topic(OVERSIZED, minSegments=4))
    record(data / "spark" / "load-report" / "history", [last], day=DAY - timedelta(days=7))


def follow_advice(admin: Admin) -> None:
    window, shrinking = admin.get_daily_report(DAY, namespace="public/advised")["recommendations"]
    assert (window["cause"], window["replayedMinutes"]) == ("recurring_peak", 360)
    assert (shrinking["changes"], shrinking["replayedMinutes"]) == ({"minSegments": 1}, WEEK_MINUTES)

    for recommendation in (window, shrinking):
        admin.set_policy(recommendation["topic"], recommendation["changes"])
    assert admin.get_daily_report(DAY, namespace="public/advised")["recommendations"] == []

    following_week = batches(minutes=WEEK_MINUTES, every_minutes=60, late_seconds=60)
    for load in (BATCH_LOAD, following_week):
        before, after = (
            overloaded_minutes(run_topic(load, policy)) for policy in ({}, admin.get_policy(BATCHES) or {})
        )
        assert after < before / 10


@pytest.mark.nightly  # test_cli_examples.py has a short daily report.
def test_worker_runs_every_job_kind(
    admin: Admin,
    processes: ProcessFactory,
    java: dict[str, str],
    online_command: Command,
    tmp_path: Path,
) -> None:
    admin.create_namespace("public/advised")
    incarnation = create_old_topic("public/default/a", splitMsgRateInThreshold=20_000)
    rows = [
        minute("public/default/a", 0, number, 400.0 * number, incarnation=incarnation) for number in range(60)
    ]
    write_history(tmp_path, rows[:30], rows[30:] + record_batches())
    record_oversized_topic(tmp_path)
    write_month(str(tmp_path / "spark"), last_day=DAY)
    report = admin.start_job("daily_report", {"day": str(DAY)})
    compaction = admin.start_job("compact")
    with pytest.raises(JobBusy):
        admin.start_job("daily_report")
    assert [job["state"] for job in admin.list_jobs()] == ["QUEUED", "QUEUED"]
    start_worker(processes, java, tmp_path)
    report, compaction = wait_for_job(admin, report), wait_for_job(admin, compaction)
    assert (report["state"], compaction["state"]) == ("SUCCEEDED", "SUCCEEDED"), (report, compaction)
    assert report["tasks"]["done"] == report["tasks"]["total"] > 0
    assert report["stages"]["done"] == report["stages"]["total"] > 0
    assert report["startedAtMs"] is not None
    assert report["endedAtMs"] is not None
    assert compaction["startedAtMs"] is not None
    assert report["startedAtMs"] <= report["endedAtMs"] <= compaction["startedAtMs"]
    assert compaction["result"] == {"days": 1, "files": 2, "unreadable": []}
    (topic,) = admin.list_topic_reports(DAY, namespace="public/default")
    assert (topic["topic"], topic["minutes"], topic["overloadedMinutes"]) == (
        "topic://public/default/a",
        60,
        9,
    )
    assert admin.get_daily_report(DAY, namespace="public/default")["messages"] == 400 * 60 * sum(range(60))
    follow_advice(admin)
    # The worker's export has replaced the generated topics and limits with those of this server.
    (deleted,) = admin.list_usage("acme/billing")
    assert (deleted["topic"], deleted["week"]["segmentHours"]) == (None, 2 * 24 * 7)
    assert {outlook["verdict"] for outlook in admin.list_outlooks()} == {"no_limit"}
    policy = write_early_policy(tmp_path)
    replay = online_command(
        *("-o", "json", "jobs", "policy-replay", "--day", str(DAY), "--profile", "pip-483"),
        *("--policy", str(policy), "--namespace", "public/default"),
    )
    assert replay.status == 0, replay.err
    policies = {each["policy"]: each for each in replay.body["result"]["policies"]}
    assert policies.keys() == {"pip-483", "early"}
    assert policies["early"]["actions"] > policies["pip-483"]["actions"] > 0
    results = admin.get_job_file(replay.body["jobId"], "results.csv").decode()
    assert results.startswith("\ufefftopic,")
    assert {row["policy"] for row in csv.DictReader(io.StringIO(results))} == policies.keys()


@pytest.mark.nightly
def test_job_is_retried_after_worker_crash_and_cancelled_in_mid_run(
    admin: Admin, processes: ProcessFactory, java: dict[str, str], online_command: Command, tmp_path: Path
) -> None:
    write_slow_history(tmp_path)
    worker = start_worker(processes, java, tmp_path)
    policy = write_early_policy(tmp_path)
    job = online_command(
        *("-o", "json", "jobs", "policy-replay", "--day", str(DAY), "--no-wait"),
        *("--profile", "recommended", "--policy", str(policy)),
    ).body
    status = tmp_path / "spark" / "jobs" / "policy_replay.json"
    wait_until(status.exists, "the status file")
    child = psutil.Process(json.loads(status.read_text())["pid"])
    worker.send_signal(signal.SIGKILL)
    child.wait(60)
    assert admin.get_job(job["jobId"])["state"] == "RUNNING"  # Until the lease expires.
    SparkJob.objects.update(seen_at=F("seen_at") - timedelta(seconds=jobs.LEASE_SECONDS))
    start_worker(processes, java, tmp_path)
    jobs.sweep_jobs()
    wait_until(lambda: admin.get_job(job["jobId"])["attempts"] == 2, "another worker")
    wait_until(
        lambda: admin.get_job(job["jobId"])["tasks"]["total"] > 0,
        "tasks",
        timeout_seconds=JOB_TIMEOUT_SECONDS,
    )
    pid = json.loads(status.read_text())["pid"]
    assert pid != child.pid
    admin.cancel_job(job["jobId"])
    job = wait_for_job(admin, job)
    assert (job["state"], job["cancelRequested"], job["result"]) == ("CANCELLED", True, None)
    assert job["tasks"]["done"] < job["tasks"]["total"]
    assert not psutil.pid_exists(pid)
