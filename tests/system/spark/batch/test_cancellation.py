"""Cancellation and exit statuses of batch job processes."""

import fcntl
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from spark.batch.runner import EXIT_TIMEOUT_SECONDS
from tests.system.spark.recorded import DAY, minute, record, slow_replay_rows
from tests.system.spark.waiting import wait_until

START_SECONDS = 600
"""Generous for slow machines."""
ENDS_WITHIN_SECONDS = 2 * EXIT_TIMEOUT_SECONDS
pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.timeout(2 * START_SECONDS)]

IGNORES_CANCELLATION = """
import argparse, sys, threading
from pathlib import Path
from spark.batch import runner

def work(session):
    try:
        threading.Event().wait()
    except runner.Cancelled:  # Swallow it, as a library callback might.
        threading.Event().wait()

runner.EXIT_TIMEOUT_SECONDS = 1
history, directory = sys.argv[1:]
sys.exit(runner.run_job("stuck", argparse.Namespace(
    history=history, directory=Path(directory), storage=directory,
    master="local[1]", conf=[], with_parent=False), work))
"""
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def history(tmp_path: Path) -> Path:
    """A history that takes minutes to replay."""
    return record(tmp_path / "history", slow_replay_rows())


@pytest.fixture
def start(java: dict[str, str]) -> Iterator[Start]:
    """Start job processes and kill them at teardown."""
    started: list[subprocess.Popen[str]] = []

    def begin(*command: str) -> subprocess.Popen[str]:
        job = subprocess.Popen(
            [sys.executable, *command],
            env={**os.environ, **java},
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        started.append(job)
        return job

    yield begin
    for job in started:
        job.kill()
        job.communicate(timeout=ENDS_WITHIN_SECONDS)  # An orphaned JVM would keep the pipe open.


def replay(history: Path, *extra: str) -> list[str]:
    """Return the arguments for a long-running replay."""
    return [
        *(
            "-m",
            "spark.batch.policy_replay",
            "--day",
            str(DAY),
            "--master",
            "local[1]",
            "--history",
            str(history),
        ),
        *("--directory", str(history.parent), "--output", str(history.parent / "out"), *extra),
    ]


def read_state(status: Path) -> str:
    return str(json.loads(status.read_text())["state"]) if status.exists() else ""


def cancel(job: subprocess.Popen[str], number: signal.Signals = signal.SIGTERM) -> str:
    """Signal the job twice, as when Ctrl-C is pressed repeatedly, and return its stderr."""
    job.send_signal(number)
    job.send_signal(number)
    _, stderr = job.communicate(timeout=ENDS_WITHIN_SECONDS)
    assert job.returncode == 143, stderr
    return stderr


# test_jobs.py covers SIGTERM while tasks are running.
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("number", "phase"),
    [
        (signal.SIGINT, "STARTING"),
        (signal.SIGTERM, "STARTING"),
        pytest.param(signal.SIGINT, "TASKS", marks=pytest.mark.nightly),
    ],
)
def test_signal_cancels_job(start: Start, history: Path, number: signal.Signals, phase: str) -> None:
    """The job's SIGINT handler must take precedence over PySpark's."""
    status = history.parent / "policy_replay.json"
    job = start(*replay(history))

    def reached_phase() -> bool:
        if phase != "TASKS":
            return read_state(status) == phase
        return status.exists() and json.loads(status.read_text()).get("tasks", {}).get("total", 0) > 0

    wait_until(reached_phase, phase, timeout_seconds=START_SECONDS)
    java = psutil.Process(job.pid).children(recursive=True)
    stderr = cancel(job, number)
    assert "Traceback" not in stderr
    assert read_state(status) == "CANCELLED"
    psutil.wait_procs(java, timeout=ENDS_WITHIN_SECONDS)
    assert not any(each.is_running() for each in java)


@pytest.mark.nightly
def test_job_waiting_for_lock_is_cancelled_silently(start: Start, history: Path) -> None:
    lock = history.parent / "policy_replay.lock"
    with lock.open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        job = start(*replay(history, "--with-parent"))
        process = psutil.Process(job.pid)
        wait_until(
            lambda: any(each.path == str(lock) for each in process.open_files()),
            "the job to wait",
            timeout_seconds=START_SECONDS,
        )
        assert cancel(job) == ""
    assert not (history.parent / "policy_replay.json").exists()


@pytest.mark.nightly
def test_job_exits_even_if_cancellation_is_swallowed(start: Start, history: Path) -> None:
    job = start("-c", IGNORES_CANCELLATION, str(history), str(history.parent))
    wait_until(
        lambda: read_state(history.parent / "stuck.json") == "RUNNING",
        "the job to run",
        timeout_seconds=START_SECONDS,
    )
    cancel(job)


@pytest.mark.nightly  # test_load_report.py also has an unwritable status file.
def test_unwritable_status_file_fails_job_after_its_work(start: Start, history: Path) -> None:
    (history.parent / "compact.json").mkdir()  # A file cannot replace a directory.
    record(history, *([minute("public/default/t", 0, number, 1.0)] for number in range(3)))
    job = start(
        *("-m", "spark.batch.compact", "--master", "local[1]", "--history", str(history)),
        *("--directory", str(history.parent)),
    )
    _, stderr = job.communicate(timeout=START_SECONDS)
    assert job.returncode == 1
    assert stderr.count("Could not write the status file") == 1, stderr
    assert "Traceback" not in stderr
    assert len(list(history.glob("day=*/*.parquet"))) == 1, "compacted"
