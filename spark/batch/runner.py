"""Shared options, Spark session, progress reporting and signal handling for batch jobs.

On SIGTERM or SIGINT a job cancels its Spark tasks and exits with status 143, even if Spark hangs. With
`--with-parent` it also does so when standard input closes, which means that the parent process died.
"""

import argparse
import fcntl
import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import IO, Any

from py4j.protocol import Py4JError
from pyspark import SparkContext
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession

from scalable.domain.days import FIRST_DAY, parse_day
from scalable.domain.errors import ScalableError
from scalable.domain.jobs import history_zone
from scalable.domain.names import TopicName
from scalable.locations import HISTORY, STORAGE_SETTING, list_names, storage_location
from spark.errors import summarize_error
from spark.master import check_master_and_storage
from spark.session import large_job_settings, make_session

logger = logging.getLogger("spark.batch.runner")

POLL_SECONDS = 0.5
LOCK_TIMEOUT_SECONDS = 60.0
"""Time to wait for the lock. A worker that lost its lease may still be stopping the previous process."""
CANCELLED = 143
STOP_TIMEOUT_SECONDS = 5.0
"""Time that a cancelled job waits for Spark to stop. The JVM exits with this process anyway."""
EXIT_TIMEOUT_SECONDS = 3 * STOP_TIMEOUT_SECONDS
"""Deadline for exiting after a signal, in case a library callback swallows `Cancelled`."""
MAX_CORES = 2
"""Without a limit, a job takes all free cores of a standalone cluster, and a reporter cannot start."""
_DEFAULTS = {
    "spark.cores.max": str(MAX_CORES),
    # By default a small file counts as 4 MB, so that a day of 1,440 files gets 45 tasks.
    "spark.sql.files.openCostInBytes": "256k",
}
Result = dict[str, Any]


_cancel_requested = threading.Event()


class Cancelled(BaseException):
    """Raised in the main thread on SIGTERM or SIGINT."""


class MissingHistory(OSError):
    """The history has no files, which is normal in an installation's first minutes."""


def job_parser(name: str, summary: str | None, environment: Mapping[str, str]) -> argparse.ArgumentParser:
    """Create a parser with the options common to all jobs."""
    data = Path(environment.get("SCALABLE_DATA_DIR") or ".data")
    parser = argparse.ArgumentParser(
        prog=f"python -m spark.batch.{name}", description=summary, allow_abbrev=False
    )
    try:
        parser.set_defaults(zone=history_zone(environment), storage=storage_location(environment))
    except ValueError as error:
        parser.error(str(error))

    add = parser.add_argument
    add(
        "--history",
        default=f"{parser.get_default('storage')}/{HISTORY}",
        help="the load history (default: in SCALABLE_SPARK_STORAGE)",
    )
    add(
        "--directory",
        type=Path,
        default=data / "spark" / "jobs",
        help="directory for status and scratch files",
    )
    add("--master", default=environment.get("SPARK_MASTER") or _local_master(), help="(SPARK_MASTER)")
    add("--conf", action="append", default=[], metavar="NAME=VALUE", help="Spark setting (repeatable)")
    add("--with-parent", action="store_true", help="cancel the job when standard input closes")
    return parser


def _local_master() -> str:
    """Return a master that leaves a core of this machine to the load reporter, if it has more than one."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return f"local[{max(1, min(MAX_CORES, cores - 1))}]"


def add_into_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--into", metavar="PATH", help="write to PATH instead of a dated directory in --output"
    )


def check_namespace(parser: argparse.ArgumentParser, namespace: str) -> None:
    """Exit with a usage error unless the value is empty or a valid `tenant/namespace`."""
    try:
        if namespace:
            TopicName.parse(f"topic://{namespace}/any")
    except ScalableError as error:
        parser.error(str(error))


def day_argument(text: str) -> date:
    """Parse a date argument for argparse."""
    try:
        return parse_day(text)
    except ValueError:
        problem = f"{text!r} is not a valid date. Use YYYY-MM-DD, {FIRST_DAY} or later."
        raise argparse.ArgumentTypeError(problem) from None


def days_ago(parser: argparse.ArgumentParser, days: int) -> date:
    """Return a recent date in the history's time zone, which a `job_parser` knows."""
    return (datetime.now(parser.get_default("zone")) - timedelta(days=days)).date()


def run_job(
    name: str,
    options: argparse.Namespace,
    work: Callable[[SparkSession], Result],
    *,
    is_large: Callable[[], bool] = lambda: False,
) -> int:
    """Run a job and return its exit status: 0 on success, 1 on failure, 143 if cancelled.

    `is_large` tells, before Spark starts, whether the JVM's optimizing compiler will pay off.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")

    try:
        _set_signal_handler(_cancel)
        if options.with_parent:
            threading.Thread(target=_watch_parent, daemon=True).start()

        directory = options.directory.resolve()
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / f"{name}.lock").open("w") as lock:
            if not take_lock(lock, seconds=LOCK_TIMEOUT_SECONDS if options.with_parent else 0):
                raise SystemExit(f"Another {name} job is running in {directory}. Wait for it to finish.")
            return _run(name, options, directory, work, is_large)
    except Cancelled:
        sys.stderr.flush()
        os._exit(CANCELLED)  # Finalizers could block on the interrupted Py4J call.


def write_csv(table: DataFrame, path: str) -> None:
    """Write standard CSV. By default Spark escapes quotes with backslashes and trims whitespace."""
    # Without a byte order mark before the header, Excel does not read the file as UTF-8.
    first_column = table.columns[0]
    writer = table.withColumnRenamed(first_column, f"\ufeff{first_column}").write.mode("overwrite")
    writer.csv(path, header=True, escape='"', ignoreLeadingWhiteSpace=False, ignoreTrailingWhiteSpace=False)


def take_lock(lock: IO[str], *, seconds: float) -> bool:
    """Lock the file exclusively. Return False if another process still holds it after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_SECONDS)
        else:
            return True


def _run(
    name: str,
    options: argparse.Namespace,
    directory: Path,
    work: Callable[[SparkSession], Result],
    is_large: Callable[[], bool],
) -> int:
    status_file = StatusFile(name, directory / f"{name}.json")
    try:
        check_master_and_storage(options.master, options.storage)
        if not list_names(options.history):
            raise MissingHistory(
                f"There is no load history at {options.history}. The load reporter writes it about two"
                " minutes after the first traffic. If the reporter runs on another machine or pod, set"
                f" {STORAGE_SETTING} to storage that it shares with the workers."
            )

        defaults = _DEFAULTS | (large_job_settings(options.master) if is_large() else {})
        session = _start_session(
            lambda: make_session(
                name=f"scalable-topics {name}",
                master=options.master,
                directory=directory,
                storage=options.storage,
                defaults=defaults,
                configuration=dict(setting.split("=", 1) for setting in options.conf),
            )
        )
        result = _work(session, status_file, work)
    except Cancelled:
        status_file.end("CANCELLED")
        raise
    except (PySparkException, Py4JError, ValueError, OSError) as error:
        if _cancel_requested.is_set():  # A signal to the process group can kill the JVM first.
            status_file.end("CANCELLED")
            return CANCELLED

        reason = summarize_error(error)
        level = logging.WARNING if isinstance(error, MissingHistory) else logging.ERROR
        logger.log(level, "%s failed: %s", name, reason)
        status_file.end("FAILED", error=reason[:2000])
        return 1

    _set_signal_handler(signal.SIG_IGN)  # Too late to cancel.
    if not status_file.end("SUCCEEDED", result=result):
        return 1
    sys.stdout.write(f"{json.dumps(result)}\n")
    return 0


def _start_session(make: Callable[[], SparkSession]) -> SparkSession:
    """Start the session outside the main thread, because a signal during startup would orphan the JVM."""
    future = Future[SparkSession]()

    def run() -> None:
        try:
            future.set_result(make())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future.result()


def _work(session: SparkSession, status_file: StatusFile, work: Callable[[SparkSession], Result]) -> Result:
    try:
        with status_file.tracking(session):
            return work(session)
    except Cancelled:
        # This thread's Py4J connection is stuck in the interrupted call, so stop Spark from a new thread.
        stopping = threading.Thread(target=_stop, args=(session, status_file), daemon=True)
        stopping.start()
        stopping.join(STOP_TIMEOUT_SECONDS)
        raise
    finally:
        if not _cancel_requested.is_set():
            session.stop()


def _stop(session: SparkSession, status_file: StatusFile) -> None:
    with suppress(Py4JError, OSError):  # The JVM may have exited.
        session.sparkContext.cancelJobGroup(status_file.group)
        session.stop()


def _set_signal_handler(handler: Callable[..., object] | signal.Handlers) -> None:
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, handler)


def _watch_parent() -> None:
    while os.read(sys.stdin.fileno(), 1024):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


def _cancel(*_: object) -> None:
    if _cancel_requested.is_set():
        return
    _cancel_requested.set()
    threading.Thread(target=_force_exit, daemon=True).start()
    raise Cancelled


def _force_exit() -> None:
    time.sleep(EXIT_TIMEOUT_SECONDS)
    os._exit(CANCELLED)


class StatusFile:
    """Writes a job's state and its stage and task counts to a JSON status file."""

    def __init__(self, name: str, path: Path) -> None:
        self.group = name
        self._path = path
        self._write_failed = False
        self._status: dict[str, Any] = {"job": name, "pid": os.getpid(), "startedAtMs": _now_ms()}

        self._context: SparkContext | None = None
        self._finished_jobs: dict[int, list[int]] = {}
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll_loop, daemon=True)
        self._write("STARTING")

    def tracking(self, session: SparkSession) -> StatusFile:
        """Return a context manager that tracks the Spark jobs started by this thread."""
        self._context = session.sparkContext
        self._context.setJobGroup(self.group, self.group, interruptOnCancel=True)
        return self

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._stopped.set()
        # A late poll would overwrite the final state.
        self._thread.join(STOP_TIMEOUT_SECONDS if kind is Cancelled else None)

    def end(self, state: str, **fields: object) -> bool:
        """Record the final state. Return False if the file could not be written."""
        self._status.update(fields)
        return self._write(state)

    def _poll_loop(self) -> None:
        while not self._stopped.wait(POLL_SECONDS):
            self._poll()
        self._poll()

    def _poll(self) -> None:
        assert self._context is not None
        with suppress(Py4JError):  # The main thread reports JVM failures.
            self._status.update(stage_counts(self._context, self.group, self._finished_jobs))
        self._write("RUNNING")

    def _write(self, state: str) -> bool:
        """Replace the status file. A write error, such as a full disk, does not stop the job."""
        self._status.update(state=state, atMs=_now_ms())
        partial_path = self._path.with_suffix(".partial")

        try:
            partial_path.write_text(json.dumps(self._status))
            partial_path.replace(self._path)
        except OSError as error:
            if not self._write_failed:
                logger.error("Could not write the status file: %s", error)
            self._write_failed = True
        else:
            self._write_failed = False
        return not self._write_failed


def stage_counts(
    context: SparkContext, group: str, finished_jobs: dict[int, list[int]] | None = None
) -> dict[str, dict[str, int]]:
    """Count the finished and total stages and tasks of a job group, without the stages that Spark skips.

    Each stage costs ten calls to the JVM, so `finished_jobs` remembers the task counts of finished jobs.
    """
    finished_jobs = {} if finished_jobs is None else finished_jobs
    tracker = context.statusTracker()

    stages = []  # The finished and total tasks of each.
    for job_id in set(tracker.getJobIdsForGroup(group)) - finished_jobs.keys():
        job = tracker.getJobInfo(job_id)
        if job is None:
            continue

        # A stage that has not started may yet be skipped, unless it is the job's last.
        infos = list(filter(None, map(tracker.getStageInfo, sorted(job.stageIds))))
        counted = [stage for stage in infos[:-1] if stage.numCompletedTasks or stage.numActiveTasks]
        counted += infos[-1:]
        if job.status == "SUCCEEDED":
            finished_jobs[job_id] = [stage.numTasks for stage in counted]
        else:
            # Spark counts a task twice if it reruns it after losing an executor.
            stages += [(min(stage.numCompletedTasks, stage.numTasks), stage.numTasks) for stage in counted]
    stages += [(tasks, tasks) for counts in finished_jobs.values() for tasks in counts]

    return {
        "stages": {"done": sum(done == total for done, total in stages), "total": len(stages)},
        "tasks": {"done": sum(done for done, _ in stages), "total": sum(total for _, total in stages)},
    }


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
