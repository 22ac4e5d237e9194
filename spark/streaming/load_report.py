"""Run the load reporter: `scalable-topics-server report_load`.

The job exits with 0 on SIGTERM or SIGINT, and with 1 on failure. After a restart it resumes from its
checkpoint and counts nothing twice. While another reporter holds the lease, the job stands by without a JVM.
"""

import logging
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from py4j.protocol import Py4JError, Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.query import StreamingQuery
from pythonjsonlogger.json import JsonFormatter

from scalable.client import TokenFile
from scalable.client.reading.topics import TopicChanged
from scalable.domain.errors import DatabaseRolledBack, ScalableError
from scalable.locations import STAGING, is_s3
from scalable.spark.options import DriverTokenFile
from scalable.utils import readiness
from spark.errors import summarize_error
from spark.history import History
from spark.master import UnusableMaster, check_master_and_storage
from spark.s3 import find_libraries
from spark.session import make_session
from spark.streaming.checkpoint import open_checkpoint
from spark.streaming.lease import ReporterLease
from spark.streaming.minutes import MinutesSink, minute_windows
from spark.streaming.options import ReportOptions, parse_options
from spark.streaming.rates import RatesSink, report_rates
from spark.streaming.samples import parse_messages
from spark.streaming.server import Server
from spark.streaming.source import FORMAT, SampleSource

logger = logging.getLogger("spark.streaming.load_report")

SHARDS_PER_PARTITION = 4
"""More shards spread more evenly over the partitions, but each adds a Python call to every micro-batch."""
HEAD_START_SECONDS = 60.0
"""How long the minutes query waits for the first rates, so that its start-up does not delay them."""
RATES_BATCH_FACTOR = 25
"""The rates query skips most samples of a backlog, so it takes this many times `--max-messages` at once."""
CATCH_UP_TRIGGERS = 20
MIN_CATCH_UP_STEP_MS = 600_000
"""A micro-batch of minutes takes the samples of CATCH_UP_TRIGGERS intervals at most, or of this time."""
POLL_SECONDS = 0.5
STOP_TIMEOUT_SECONDS = 3.0
MAX_ERROR_CHARACTERS = 1_000
MAX_FAILURES = 5
"""The job gives up after the rates query has failed this often in a row, so that a standby can try."""
RESTART_DELAY_SECONDS = 5.0
_UNREADABLE_STATE = "CANNOT_LOAD_STATE_STORE"
_OUTDATED_CHECKPOINT = (DatabaseRolledBack.__name__, TopicChanged.__name__)
"""These errors come from other processes, so only their text is available."""
_SLOW_WORKER = "Python worker failed to connect back"
"""Spark gives a query's source ten seconds to start. The limit is fixed, and a busy machine can exceed it."""


class Pipeline:
    """The two queries on one checkpoint. The session must have `options.query_settings`."""

    def __init__(
        self, session: SparkSession, options: ReportOptions, lease: ReporterLease, *, reset: bool = False
    ) -> None:
        self.queries: dict[str, StreamingQuery] = {}
        self._session = session
        self._options = options
        self._lease = lease
        self._server = lease.server

        self._checkpoint, self._query_id = open_checkpoint(
            options.checkpoint, lease, partitions=options.partitions, reset=reset
        )
        self._rates_sink = RatesSink(self._server, self._query_id, options.directory / "status.json")

        self._start_at: dict[str, float] = {}
        """The monotonic time at which each query that is not running starts. 0 means at once."""
        self._failures = Counter[str]()
        """How often each query has failed since it last finished a micro-batch."""

        session.dataSource.register(SampleSource)

    def run(self, stop: threading.Event) -> Exception | None:
        """Run the queries until `stop` is set, or return the error that a restart cannot repair."""
        self._start_at = {"rates": 0.0, "minutes": time.monotonic() + HEAD_START_SECONDS}

        while True:
            error = self.supervise()
            if error is not None or stop.wait(POLL_SECONDS):
                return error

            self._lease.mark_alive()
            awaits_first_rates = "minutes" in self._start_at and not self._failures["minutes"]
            if awaits_first_rates and self._rates_sink.has_reported.is_set():
                self._start_at["minutes"] = 0.0

    def supervise(self) -> Exception | None:
        """Start the queries that are due, and plan the restart of failed ones. Return a fatal error."""
        for name, start in (("rates", self.start_rates), ("minutes", self.start_minutes)):
            error = self._poll(name, start)
            if error is None:
                continue
            will_restart = self._plan_restart(name, error)
            if not will_restart:
                return error
        return None

    def _poll(self, name: str, start: Callable[[], None]) -> Exception | None:
        """Start a query if it is due. Return the error with which it has failed to start or has stopped."""
        if name in self._start_at:
            if time.monotonic() >= self._start_at[name]:
                del self._start_at[name]
                try:
                    start()
                except (PySparkException, Py4JJavaError) as error:
                    return error
            return None

        query = self.queries.get(name)
        if query is None or query.isActive:
            return None

        if query.lastProgress is not None:
            del self._failures[name]
        return query.exception() or RuntimeError(f"Spark stopped the {name} query.")

    def _plan_restart(self, name: str, error: Exception) -> bool:
        """Set the time at which a failed query starts again. Return False if a restart would not help."""
        text = str(error)
        if _SLOW_WORKER in text:
            logger.warning("Python took too long to start for the %s query. Trying again", name)
            self._start_at[name] = 0.0
            return True

        self._failures[name] += 1
        # The minutes query must not stop the rates, unless only a new checkpoint can repair it.
        gives_up = self._failures[name] >= MAX_FAILURES and (name == "rates" or _UNREADABLE_STATE in text)
        if gives_up or any(reason in text for reason in _OUTDATED_CHECKPOINT):
            return False

        logger.warning("The %s query failed. Trying again: %s", name, summarize_error(error))
        delay_seconds = RESTART_DELAY_SECONDS * min(self._failures[name], MAX_FAILURES)
        self._start_at[name] = time.monotonic() + delay_seconds
        return True

    def start_rates(self) -> None:
        messages = self._read(
            "rates",
            maxMessagesPerSegment=self._options.max_messages * RATES_BATCH_FACTOR,
            statusFile=str(self._rates_sink.status_file),
        )
        summaries = report_rates(
            messages,
            self._server,
            shards=self._options.partitions * SHARDS_PER_PARTITION,
            change_threshold=self._options.change_threshold,
        )
        # The query runs whenever there are samples. With an interval, Spark would warn of each longer batch.
        self._start("rates", summaries, self._rates_sink, trigger_ms=0)

    def start_minutes(self) -> None:
        options = self._options
        history = None
        if options.history_days > 0:
            staging = f"{self._checkpoint}/{STAGING}"
            history = History(
                options.history, staging=staging, kept_days=options.history_days, zone=options.zone
            )
            history.publish()  # This also trims the history, which may have filled the disk.

        messages = self._read(
            "minutes",
            maxMessagesPerSegment=options.max_messages,
            catchUpStepMs=max(MIN_CATCH_UP_STEP_MS, CATCH_UP_TRIGGERS * options.rollup_trigger_ms),
            catchUpTasks=options.partitions,
        )
        sink = MinutesSink(self._session, self._server, self._query_id, history)
        self._start("minutes", minute_windows(messages), sink, options.rollup_trigger_ms)

    def stop(self) -> None:
        for query in self.queries.values():
            query.stop()

    def _read(self, name: str, **options: str | int) -> DataFrame:
        records = self._session.readStream.format(FORMAT).options(
            url=self._options.url,
            topic=self._options.topic,
            tokenFile=str(self._options.token_file),
            subscription=f"load-{name}",
            query=name,
            reporter=self._options.reporter,
            leaseToken=self._server.lease_token,
            **options,
        )
        return parse_messages(records.load())

    def _start(
        self, name: str, rows: DataFrame, sink: Callable[[DataFrame, int], None], trigger_ms: int
    ) -> None:
        self.queries[name] = (
            rows.writeStream.queryName(f"load-{name}")
            .outputMode("update")
            .foreachBatch(sink)
            .trigger(processingTime=f"{trigger_ms} milliseconds")
            .option("checkpointLocation", f"{self._checkpoint}/{name}")
            .start()
        )
        logger.info("Started the %s query", name)


def run_queries(
    session: SparkSession, options: ReportOptions, lease: ReporterLease, stop: threading.Event
) -> int:
    """Run until `stop` is set or a query fails, and return the exit status. The caller stops the queries.

    An unusable checkpoint is replaced once.
    """
    pipeline = Pipeline(session, options, lease)
    error = pipeline.run(stop)

    if error is not None and any(text in str(error) for text in (*_OUTDATED_CHECKPOINT, _UNREADABLE_STATE)):
        logger.warning("The checkpoint is unusable: %s", summarize_error(error))
        pipeline.stop()
        error = Pipeline(session, options, lease, reset=True).run(stop)

    if error is None or stop.is_set():
        return 0
    logger.error("The load reporter failed: %s", summarize_error(error))
    return 1


def run(options: ReportOptions) -> int:
    """Run the job and return its exit status. Raises ScalableError, UnusableMaster or OSError at start-up."""
    stop = threading.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: stop.set())

    options.directory.mkdir(parents=True, exist_ok=True)
    lease = ReporterLease(_server(options))
    # A standby must find its mistakes now, and not when it is needed.
    lease.server.admin.get_positions(options.topic)
    check_master_and_storage(options.master, options.storage)
    if is_s3(options.storage):
        find_libraries()
    readiness.announce()

    if not lease.acquire(stop):
        return 0
    threading.Thread(target=lease.keep, args=(_exit_replaced,), daemon=True).start()
    try:
        return _run_active(options, lease, stop)
    finally:
        lease.release()


def _run_active(options: ReportOptions, lease: ReporterLease, stop: threading.Event) -> int:
    failure_file = _track_failures(options)
    session = make_session(
        name="scalable-topics load report",
        master=options.master,
        directory=options.directory,
        storage=options.storage,
        defaults=options.default_settings,
        configuration={**options.fixed_settings, **options.conf},
    )

    try:
        try:
            status = run_queries(session, options, lease, stop)
        finally:
            lease.release()  # The process may exit below without unwinding.
            if stop.is_set():
                failure_file.unlink(missing_ok=True)
    except (Py4JError, ConnectionError) as error:
        logger.error("The load reporter's JVM failed or was killed: %s", summarize_error(error))
        _exit_now(1)

    _shut_down(session, status)
    return status


def _exit_replaced() -> NoReturn:
    logger.error("Another load reporter took over, because this one was paused or could not reach a node")
    _exit_now(1)


def _track_failures(options: ReportOptions) -> Path:
    """Report a restart if the last run failed. Return this run's error file, which a clean stop deletes."""
    path = options.directory / "failure"
    error = os.environ.get("SCALABLE_PREVIOUS_FAILURE", "")
    if error or path.exists():
        error = error or path.read_text(errors="replace").strip()[-MAX_ERROR_CHARACTERS:]
        _server(options).admin.report_restart("spark", options.reporter, error=error)

    handler = logging.FileHandler(path, mode="w")
    handler.setLevel(logging.ERROR)
    logger.addHandler(handler)
    return path


def _shut_down(session: SparkSession, status: int) -> None:
    """Stop Spark, or exit the process if a micro-batch is waiting for a node."""

    def stop() -> None:
        for query in session.streams.active:
            query.stop()
        session.stop()

    # Py4J would log the deliberate interruption of a micro-batch as an error.
    logging.getLogger("py4j.clientserver").disabled = True
    stopping = threading.Thread(target=stop, daemon=True)
    stopping.start()
    stopping.join(STOP_TIMEOUT_SECONDS)
    if stopping.is_alive():
        logger.warning("Exiting before Spark has stopped. The next start repeats unfinished micro-batches")
        _exit_now(status)


def _exit_now(status: int) -> NoReturn:
    """Exit without PySpark's clean-up, which needs a responsive JVM."""
    logging.shutdown()
    os._exit(status)


def _server(options: ReportOptions) -> Server:
    file = TokenFile(options.token_file)
    return Server(options.url, DriverTokenFile(file, file()), options.reporter)


def _configure_logging() -> None:
    is_json = os.environ.get("SCALABLE_LOG_FORMAT", "").lower() == "json"
    formatter_class = JsonFormatter if is_json else logging.Formatter

    handler = logging.StreamHandler()
    handler.setFormatter(formatter_class("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.getLogger("httpx").setLevel(logging.WARNING)  # It logs every request at INFO.


def main(arguments: list[str]) -> int:
    _configure_logging()
    try:
        return run(parse_options(arguments, os.environ))
    except (ScalableError, UnusableMaster, OSError) as error:
        logger.error("The load reporter cannot start: %s", error)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
