"""Run Spark batch jobs in subprocesses, so that a job that runs out of memory cannot kill the worker.

A subprocess exits when its worker dies. A worker that shuts down returns its job to the queue.
"""

import contextlib
import json
import logging
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from datetime import date, timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
from celery.signals import worker_shutting_down
from django.conf import settings
from django.db import Error, InterfaceError, InternalError, OperationalError

from scalable.domain.errors import JobBusy, JobNotFound, LeaseLost
from scalable.domain.jobs import Counts, JobKind, JobState
from scalable.locations import STORAGE_SETTING, check_storage
from scalable.metadata.jobs import JobRecord
from scalable.services import jobs
from scalable.services.jobs import JobAction
from scalable.services.reports import advice, daily
from spark.master import WITHHELD
from tasks.monitoring import runner_name

logger = logging.getLogger("tasks.spark_jobs")

TIME_LIMIT_SECONDS = 6 * 3600
TIME_LIMIT_ERROR = "The job exceeded the six-hour time limit."
STOP_TIMEOUT_SECONDS = 30
POLL_SECONDS = 0.5
DATABASE_RETRY_SECONDS = 600
"""Time to keep trying to save a job's outcome. A job without a saved outcome runs again."""
BEAT = "beat"
OPTION_FLAGS: Mapping[str, str] = {
    "day": "--day",
    "lastDay": "--last-day",
    "before": "--before",
    "namespace": "--namespace",
    "capacity": "--capacity",
    "maxSegments": "--max-segments",
    "warmUpSeconds": "--warm-up-seconds",
}
_shutting_down = threading.Event()


@worker_shutting_down.connect
def _on_shutdown(**_: object) -> None:
    _shutting_down.set()


def start_daily() -> None:
    """Queue the nightly jobs if there is a load history.

    The jobs run in separate tasks. Running them here could exceed the broker's visibility timeout, and the
    redelivered task would queue them again.
    """
    if find_spec("pyspark") is None or jobs.lacks_history():
        return

    for kind in (JobKind.COMPACT, JobKind.DAILY_REPORT):
        try:
            jobs.start_job(kind=kind, options={}, actor=BEAT)
        except JobBusy as busy:
            logger.warning("%s", busy)


def run_job(job_id: str) -> None:
    """Claim a job and run it to completion. Do nothing if it cannot be claimed."""
    runner = runner_name()
    try:
        job = jobs.claim_job(job_id=job_id, runner=runner)
    except JobNotFound:
        return
    if job is None:
        return

    _Attempt(job, runner).drive()
    try:
        jobs.delete_orphaned_results()
    except OSError as error:
        logger.warning("Could not delete the output of old jobs: %s", error)


class _Interrupted(Exception):
    """The job must stop before its subprocess has started."""

    def __init__(self, action: JobAction) -> None:
        self.action = action


class _Attempt:
    """One attempt to run a job."""

    def __init__(self, job: JobRecord, runner: str) -> None:
        self._job = job
        self._runner = runner
        self._deadline = time.monotonic() + TIME_LIMIT_SECONDS
        # Read this before Spark lists the files, because the reporter can catch up while the job runs.
        self._recorded_until_ms = daily.read_recorded_until_ms() if job.kind is JobKind.DAILY_REPORT else None

    def drive(self) -> None:
        """Start the subprocess, monitor it and save the outcome."""
        try:
            if self._job.kind is JobKind.DAILY_REPORT:
                self._export_usage()
            process = start(self._job.kind.value, *build_arguments(self._job))
        except _Interrupted as interruption:
            self._give_up(interruption.action)
            return
        except OSError as error:
            self._end(JobState.FAILED, error=str(error))
            return

        action = JobAction.CONTINUE
        try:
            while process.poll() is None and action is JobAction.CONTINUE:
                status = read_status(self._job.kind.value, process.pid)
                action = self._report_counts(parse_counts(status))
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_SECONDS)
        finally:
            _stop(process)

        self._conclude(process, action)

    def _export_usage(self) -> None:
        """Raises OSError or _Interrupted. After a database error, the lease expires and the job restarts."""
        check_storage(settings.SCALABLE_SPARK_STORAGE)
        from tasks.usage_export import export_usage  # It needs PyArrow, which is optional.

        def renew_lease() -> None:
            action = self._report_counts(Counts())
            if action is not JobAction.CONTINUE:
                raise _Interrupted(action)

        export_usage(jobs.usage_location(), on_progress=renew_lease)

    def _report_counts(self, counts: Counts) -> JobAction:
        """Save the counts and return whether to continue. Database errors do not stop the job."""
        if _shutting_down.is_set():
            return JobAction.ABANDON
        if self._timed_out():
            return JobAction.CANCEL

        try:
            return jobs.report_job(job_id=self._job.job_id, runner=self._runner, counts=counts)
        except JobNotFound, LeaseLost:
            return JobAction.ABANDON
        except Error as error:
            logger.warning("Could not save the progress of job %s: %s", self._job.job_id, error)
            return JobAction.CONTINUE

    def _conclude(self, process: Process, action: JobAction) -> None:
        status = read_status(self._job.kind.value, process.pid)
        if process.returncode == 0:
            self._save_counts(status)
            self._end(JobState.SUCCEEDED, result=status.get("result") or {})
        elif action is not JobAction.CONTINUE or _shutting_down.is_set():
            self._give_up(action)
        else:
            self._end(JobState.FAILED, error=status.get("error") or process.failure_message())

    def _give_up(self, action: JobAction) -> None:
        if action is JobAction.CANCEL and not _shutting_down.is_set():
            self._end(JobState.CANCELLED, error=TIME_LIMIT_ERROR if self._timed_out() else "")
        else:
            jobs.release_job(job_id=self._job.job_id, runner=self._runner)

    def _timed_out(self) -> bool:
        return time.monotonic() > self._deadline

    def _save_counts(self, status: Mapping[str, Any]) -> None:
        """Save the final counts on a best-effort basis."""
        with contextlib.suppress(Error, JobNotFound, LeaseLost):
            jobs.report_job(job_id=self._job.job_id, runner=self._runner, counts=parse_counts(status))

    def _end(self, state: JobState, *, result: Mapping[str, Any] | None = None, error: str = "") -> None:
        logger.info("job %s (%s): %s %s", self._job.job_id, self._job.kind, state, error)
        deadline = time.monotonic() + DATABASE_RETRY_SECONDS
        while not self._save_outcome(state, result, error):
            if time.monotonic() >= deadline or _shutting_down.wait(POLL_SECONDS):
                logger.error("Gave up saving the outcome of job %s; it will run again", self._job.job_id)
                return

    def _save_outcome(self, state: JobState, result: Mapping[str, Any] | None, error: str) -> bool:
        """Save the outcome, or return False if the database is unavailable. Safe to repeat."""
        job_id = self._job.job_id
        try:
            if result and "report" in result:
                result = {**result, "recordedUntilMs": self._recorded_until_ms}
                jobs.import_report(job_id=job_id, runner=self._runner, result=result)
            if result and "capacity" in result:
                jobs.import_capacity_report(job_id=job_id, runner=self._runner, location=result["capacity"])

            jobs.end_job(job_id=job_id, runner=self._runner, state=state, result=result, error=error)
        except (OperationalError, InterfaceError, InternalError) as database_error:
            logger.warning("Could not save the outcome of job %s; retrying: %s", job_id, database_error)
            return False
        except (OSError, msgspec.DecodeError) as unreadable:
            self._end(JobState.FAILED, error=f"Could not read the report: {unreadable}")
        return True


def build_arguments(job: JobRecord) -> list[str]:
    """Build a job's command-line arguments and write the policies that it needs to files."""
    arguments = [f"{OPTION_FLAGS[name]}={job.options[name]}" for name in OPTION_FLAGS if name in job.options]
    if job.kind is JobKind.COMPACT:
        return arguments

    directory = settings.SCALABLE_DATA_DIR.resolve() / "spark" / "jobs" / "policies"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True, exist_ok=True)

    if job.kind is JobKind.DAILY_REPORT:
        path = directory / "policies.json"
        # The job must report on the day of these thresholds, even if midnight passes before it starts.
        day = daily.today() - timedelta(days=1)
        if "day" in job.options:
            day = date.fromisoformat(job.options["day"])
        else:
            arguments.append(f"--day={day}")
        path.write_bytes(msgspec.json.encode(advice.export_policies(day)))
        arguments.append(f"--policies={path}")

    arguments += [f"--profile={name}" for name in job.options.get("profiles", ())]
    for name, fields in job.options.get("policies", {}).items():
        path = directory / f"{name}.json"
        path.write_text(json.dumps(fields))
        arguments.append(f"--policy={path}")
    return [*arguments, f"--into={jobs.result_location(job.job_id)}"]


class Process(subprocess.Popen[bytes]):
    """A job subprocess and its log file."""

    log: Path

    def failure_message(self) -> str:
        """Describe a failure by the exit status and the last log line."""
        lines = self.log.read_text(errors="replace").strip().splitlines() if self.log.exists() else []
        return f"The job exited with status {self.returncode}: {lines[-1] if lines else 'no output'}"


def start(job: str, *arguments: str) -> Process:
    """Start a `spark.batch` module with the server's secrets removed from its environment.

    Only this process holds the job's stdin pipe, so the job sees end-of-file and exits if the worker dies.
    """
    directory = settings.SCALABLE_DATA_DIR / "spark" / "jobs"
    directory.mkdir(parents=True, exist_ok=True)

    environment = {name: value for name, value in os.environ.items() if name not in WITHHELD}
    # The job has another working directory, so it needs absolute paths.
    environment["SCALABLE_DATA_DIR"] = str(settings.SCALABLE_DATA_DIR.resolve())
    if environment.get(STORAGE_SETTING):
        environment[STORAGE_SETTING] = settings.SCALABLE_SPARK_STORAGE

    log = directory / f"{job}.log"
    with log.open("wb") as log_file:
        process = Process(
            [sys.executable, "-m", f"spark.batch.{job}", "--with-parent", *arguments],
            cwd=settings.BASE_DIR,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=log_file,
        )
    process.log = log
    return process


def read_status(job: str, pid: int) -> dict[str, Any]:
    """Read a job's status file. Return an empty dict if it is missing or belongs to another process."""
    path = settings.SCALABLE_DATA_DIR / "spark" / "jobs" / f"{job}.json"
    try:
        status: dict[str, Any] = json.loads(path.read_text())
    except OSError, ValueError:
        return {}
    return status if status.get("pid") == pid else {}


def parse_counts(status: Mapping[str, Any]) -> Counts:
    """Extract the stage and task counts, capping each finished count at its total."""
    stages = status.get("stages") or {}
    tasks = status.get("tasks") or {}
    return Counts(*_done_and_total(stages), *_done_and_total(tasks))


def _done_and_total(counted: Mapping[str, int]) -> tuple[int, int]:
    total = counted.get("total", 0)
    return min(counted.get("done", 0), total), total


def _stop(process: Process) -> None:
    """Terminate the process so that it can cancel its Spark tasks. Kill it if that times out."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(STOP_TIMEOUT_SECONDS)
    if process.poll() is None:
        process.kill()
        process.wait()
    if process.stdin is not None:
        process.stdin.close()
