"""Run the load reporter: `scalable-topics-server report_load`.

The job exits with 0 on SIGTERM or SIGINT, and with 1 on failure. After a restart it resumes from its
checkpoint and counts nothing twice.
"""

import fcntl
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from py4j.protocol import Py4JError
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from scalable.client import TokenFile
from scalable.domain.errors import DatabaseRolledBack, ScalableError
from scalable.spark.options import DriverTokenFile
from scalable.spark.topics import TopicChanged
from spark.errors import summarize_error
from spark.history import History
from spark.master import UnusableMaster
from spark.session import make_session
from spark.streaming.checkpoint import open_checkpoint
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
POLL_SECONDS = 0.5
STOP_TIMEOUT_SECONDS = 3.0
MAX_ERROR_CHARACTERS = 1_000
_UNUSABLE_CHECKPOINT = (DatabaseRolledBack.__name__, TopicChanged.__name__, "CANNOT_LOAD_STATE_STORE")
"""These errors come from other processes, so only their text is available."""
_SLOW_WORKER = "Python worker failed to connect back"
"""Spark gives a query's source ten seconds to start. The limit is fixed, and a busy machine can exceed it."""


class Pipeline:
    """The two queries on one checkpoint. The session must have `options.query_settings`."""

    def __init__(self, session: SparkSession, options: ReportOptions, *, reset: bool = False) -> None:
        self.queries: dict[str, StreamingQuery] = {}
        self._session = session
        self._options = options
        self._server = _server(options)
        self._generation = open_checkpoint(options.checkpoint, partitions=options.partitions, reset=reset)
        self._rates_sink = RatesSink(self._server, self._generation, options.directory / "status.json")
        session.dataSource.register(SampleSource)

    def run(self, stop: threading.Event) -> Exception | None:
        """Start the queries and wait until `stop` is set or a query ends. Return that query's error."""
        self.start_rates()
        deadline = time.monotonic() + HEAD_START_SECONDS
        while not stop.wait(POLL_SECONDS):
            if error := self.supervise():
                return error
            is_due = self._rates_sink.has_reported.is_set() or time.monotonic() > deadline
            if is_due and "minutes" not in self.queries:
                self.start_minutes()
        return None

    def supervise(self) -> Exception | None:
        """Restart the queries whose source was too slow to start. Return any other query's error."""
        for name, start in (("rates", self.start_rates), ("minutes", self.start_minutes)):
            if name in self.queries and not self.queries[name].isActive:
                error = self.queries[name].exception() or RuntimeError(f"Spark stopped the {name} query.")
                if _SLOW_WORKER not in str(error):
                    return error
                logger.warning("Python took too long to start for the %s query. Trying again", name)
                start()
        return None

    def start_rates(self) -> None:
        summaries = report_rates(
            self._read("rates", statusFile=str(self._rates_sink.status_file)),
            self._server,
            shards=self._options.partitions * SHARDS_PER_PARTITION,
            change_threshold=self._options.change_threshold,
        )
        # The query runs whenever there are samples. With an interval, Spark would warn of each longer batch.
        self._start("rates", summaries, self._rates_sink, trigger_ms=0)

    def start_minutes(self) -> None:
        options = self._options
        history = (
            History(options.history, kept_days=options.history_days, zone=options.zone)
            if options.history_days > 0
            else None
        )
        sink = MinutesSink(self._session, self._server, self._generation, history)
        self._start("minutes", minute_windows(self._read("minutes")), sink, options.rollup_trigger_ms)

    def stop(self) -> None:
        for query in self.queries.values():
            query.stop()

    def _read(self, name: str, **options: str) -> DataFrame:
        records = self._session.readStream.format(FORMAT).options(
            url=self._options.url,
            topic=self._options.topic,
            tokenFile=str(self._options.token_file),
            subscription=f"load-{name}",
            maxMessagesPerSegment=self._options.max_messages,
            query=name,
            reporter=self._options.reporter,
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
            .option("checkpointLocation", f"{self._options.checkpoint}/{self._generation}/{name}")
            .start()
        )
        logger.info("Started the %s query", name)


def run_queries(session: SparkSession, options: ReportOptions, stop: threading.Event) -> int:
    """Run until `stop` is set or a query fails, and return the exit status. The caller stops the queries.

    An unusable checkpoint is replaced once.
    """
    pipeline = Pipeline(session, options)
    error = pipeline.run(stop)
    if error is not None and any(text in str(error) for text in _UNUSABLE_CHECKPOINT):
        logger.warning("The checkpoint is unusable: %s", summarize_error(error))
        pipeline.stop()
        error = Pipeline(session, options, reset=True).run(stop)
    if error is None or stop.is_set():
        return 0
    logger.error("The load reporter failed: %s", summarize_error(error))
    return 1


def run(options: ReportOptions) -> int:
    """Run the job and return its exit status. Raises ScalableError, UnusableMaster or OSError at start-up."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    options.directory.mkdir(parents=True, exist_ok=True)
    with _locked(options.directory / "lock"):
        _server(options).admin.get_positions(options.topic)  # Check the URL and token before starting a JVM.
        failure_file = _track_failures(options)
        session = make_session(
            name="scalable-topics load report",
            master=options.master,
            directory=options.directory,
            configuration=options.session_settings,
        )
        try:
            try:
                status = run_queries(session, options, stop)
            finally:
                if stop.is_set():
                    failure_file.unlink(missing_ok=True)
        except (Py4JError, ConnectionError) as error:
            logger.error("The load reporter's JVM failed or was killed: %s", summarize_error(error))
            _exit_now(1)
        _shut_down(session, status)
        return status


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


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Lock the directory, because two jobs would corrupt one checkpoint."""
    with path.open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError(f"Another load reporter uses {path.parent}. Stop it first.") from None
        yield


def main(arguments: list[str]) -> int:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    logging.getLogger("httpx").setLevel(logging.WARNING)  # It logs every request at INFO.
    try:
        return run(parse_options(arguments, os.environ))
    except (ScalableError, UnusableMaster, OSError) as error:
        logger.error("The load reporter cannot start: %s", error)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
