"""Measure append latency and dead rows while a long transaction blocks vacuum.

The baseline updates a counter row, as a log that stores its next offset in a column would.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

import django
import psycopg
from django.core.management import call_command

from scalable.domain.keyspace import FULL_RANGE
from scalable.storage.registry import SegmentStorage, get_storage
from scalable.storage.types import NewStore, SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tools.bench.results import machine
from tools.bench.storage import append_batch
from tools.sandbox import Sandbox

KEY = SegmentKey(10**9, 0)
APPENDS_PER_ACKNOWLEDGEMENT = 25
RECORDS_PER_BATCH = 10
SAMPLES = 10
RESULTS = Path(__file__).resolve().parents[2] / "docs" / "development/hot-tables.md"
HEAD = """# Append latency during a long transaction

A long transaction, such as a backup, stops PostgreSQL from vacuuming dead rows. To measure the effect on
appends and regenerate this page, run:

```bash
.venv/bin/python -m tools.bench.hot_tables --seconds 600
```

One client appends continuously and acknowledges every {every}th append while another transaction stays open.
As a baseline, the client also updates a counter row after each append. On a busy machine, the ratio of the
two is more reliable than either latency.

Each row covers a tenth of the run. Latencies are in milliseconds. The last two columns count dead rows in the
log tables (logs, batches, producer sequences and cursors) and in the table of cursor positions.

Measured on {machine}, {date}.

| seconds | appends/s | append p50 | p99 | ack p50 | counter p50 | append/counter | dead: log | positions |
|---|---|---|---|---|---|---|---|---|
"""
FOOT = """
Appends leave no dead rows, so a long transaction does not slow them down. The ratio falls because each
counter update has more dead versions to skip. An acknowledgement leaves one dead row, the previous cursor
position, which vacuum removes after the transaction ends. See the [storage design](../design/storage.md).
"""
LOG_TABLES = ("segment_log", "segment_batch", "segment_sequence", "segment_cursor")
WATCHED = (*LOG_TABLES, "segment_position", "bench_counter")
DEAD_ROWS = "SELECT relname, n_dead_tup FROM pg_stat_user_tables WHERE relname = ANY(%s)"


@dataclass(frozen=True, slots=True)
class Sample:
    """The measurements of one interval. Dead rows are counted at its end."""

    seconds: float
    appends: int
    append_p50_ms: float
    append_p99_ms: float
    acknowledge_p50_ms: float
    counter_update_p50_ms: float
    dead_rows: dict[str, int]


def _timed(work: Callable[[], object], into: list[float]) -> None:
    started = time.perf_counter()
    work()
    into.append((time.perf_counter() - started) * 1000)


class HotTables:
    """A single client that appends and acknowledges continuously."""

    def __init__(self, url: str) -> None:
        self._storage: SegmentStorage = get_storage()
        self._connection = psycopg.connect(url, autocommit=True)
        self._connection.execute("CREATE TABLE bench_counter (id integer PRIMARY KEY, next_offset bigint)")
        self._connection.execute("INSERT INTO bench_counter VALUES (0, 0)")

        self._storage.create(
            incarnation=KEY.incarnation, stores=[NewStore(KEY.segment_id, FULL_RANGE, ["s"])]
        )
        self._sequence = 0

    def run(self, seconds: float) -> Iterator[Sample]:
        """Run for `seconds` and yield `SAMPLES` evenly spaced samples."""
        began = time.perf_counter()
        for tenth in range(1, SAMPLES + 1):
            yield self._sample(began, until=began + seconds * tenth / SAMPLES)

    def _sample(self, began: float, *, until: float) -> Sample:
        appends: list[float] = []
        acknowledgements: list[float] = []
        updates: list[float] = []

        while time.perf_counter() < until or not acknowledgements:
            _timed(self._append, appends)
            _timed(self._update_counter, updates)
            if len(appends) % APPENDS_PER_ACKNOWLEDGEMENT == 0:
                _timed(self._acknowledge, acknowledgements)

        return Sample(
            seconds=round(time.perf_counter() - began, 1),
            appends=len(appends),
            append_p50_ms=round(statistics.median(appends), 3),
            append_p99_ms=round(statistics.quantiles(appends, n=100)[98], 3),
            acknowledge_p50_ms=round(statistics.median(acknowledgements), 3),
            counter_update_p50_ms=round(statistics.median(updates), 3),
            dead_rows=self._dead_rows(),
        )

    def _append(self) -> None:
        records = [Record("key", b"value", self._sequence + index) for index in range(RECORDS_PER_BATCH)]
        append_batch(KEY, encode_batch(records, published_at_ms=0), producer="bench")
        self._sequence += RECORDS_PER_BATCH

    def _acknowledge(self) -> None:
        self._storage.acknowledge(KEY, subscription="s", generation=0, position=self._sequence)

    def _update_counter(self) -> None:
        self._connection.execute("UPDATE bench_counter SET next_offset = next_offset + 1 WHERE id = 0")

    def _dead_rows(self) -> dict[str, int]:
        return dict(self._connection.execute(DEAD_ROWS, [list(WATCHED)]).fetchall())


def _old_snapshot(url: str) -> psycopg.Connection:
    """Open a transaction whose snapshot prevents vacuum from removing newer dead rows."""
    connection = psycopg.connect(url, options="-c idle_in_transaction_session_timeout=0")
    connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    connection.execute("SELECT 1")
    return connection


def render(samples: Sequence[Sample]) -> str:
    """Render the results page as Markdown."""
    today = datetime.now(tz=UTC).date().isoformat()
    head = HEAD.format(every=APPENDS_PER_ACKNOWLEDGEMENT, machine=machine(), date=today)
    start_seconds = [0.0, *(sample.seconds for sample in samples)]
    return head + "".join(map(_line, start_seconds, samples)) + FOOT


def _line(began: float, sample: Sample) -> str:
    dead_rows = sample.dead_rows
    cells = [
        f"{sample.seconds:,.0f}",
        f"{sample.appends / (sample.seconds - began):,.0f}",
        f"{sample.append_p50_ms:.2f}",
        f"{sample.append_p99_ms:.2f}",
        f"{sample.acknowledge_p50_ms:.2f}",
        f"{sample.counter_update_p50_ms:.2f}",
        f"{sample.append_p50_ms / sample.counter_update_p50_ms:.2f}",
        f"{sum(dead_rows.get(table, 0) for table in LOG_TABLES):,}",
        f"{dead_rows.get('segment_position', 0):,}",
    ]
    return "| " + " | ".join(cells) + " |\n"


def main(argv: list[str]) -> int:
    """Run on a temporary database and rewrite `docs/development/hot-tables.md`."""
    parser = argparse.ArgumentParser(prog="python -m tools.bench.hot_tables", description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    seconds = parser.parse_args(argv).seconds

    sandbox = Sandbox(durable=True)
    environment = sandbox.environment()
    try:
        os.environ.update(environment, DJANGO_SETTINGS_MODULE="scalable.settings")
        sandbox.start()
        django.setup()
        call_command("migrate", verbosity=0)

        tables = HotTables(environment["DATABASE_URL"])
        with _old_snapshot(environment["DATABASE_URL"]):
            samples = []
            for sample in tables.run(seconds):
                samples.append(sample)
                print(json.dumps(asdict(sample)), flush=True)
    finally:
        sandbox.stop()

    RESULTS.write_text(render(samples))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
