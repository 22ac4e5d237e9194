"""Start a scenario's servers and run its measurements in interleaved rounds."""

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from time import perf_counter
from typing import TypeVar

import psutil
from django.db import connection

from launch.processes.process import LaunchError, ManagedProcess
from tools.bench.results import Comparison
from tools.sandbox import LiveNode, ProcessFactory, Sandbox

# Harness

T = TypeVar("T")

ROUNDS = 5
ROUND_SECONDS = 10.0
"""Shorter rounds measure buffers and start-up, and differ by a third between runs."""
MIN_FREE_BYTES = 10e9


class Bench:
    """The context of one scenario.

    Attributes:
        quick: Whether this run only checks that the scenario works. Its results cannot be published.
        round_seconds: How long a round measures a rate.
        directory: A temporary directory.
        processes: Starts processes that are stopped when the scenario ends.
        report: Prints a line of progress.
    """

    def __init__(
        self, sandbox: Sandbox, *, quick: bool, report: Callable[[str], None], parts: Sequence[str]
    ) -> None:
        environment = sandbox.environment() | sandbox.postgres_settings
        del environment["SCALABLE_RETENTION_SECONDS"]  # Measure the default.

        self.environment = environment
        self.database_url = environment["DATABASE_URL"]
        self.sandbox = sandbox
        self.directory = sandbox.directory
        self.processes = ProcessFactory(sandbox, environment)

        self.quick = quick
        self.rounds = self.size(ROUNDS, quick=1)
        self.round_seconds = self.size(ROUND_SECONDS, quick=0.3)
        self.report = report

        self._parts = parts
        self._started = perf_counter()

    def begin(self, part: str) -> bool:
        """Return whether a part of the scenario is selected, and announce it if so."""
        is_selected = not self._parts or part in self._parts
        if is_selected:
            self.report(f"  [{perf_counter() - self._started:3.0f} s] {part}")
        return is_selected

    def size(self, full: T, *, quick: T) -> T:
        """Choose a parameter for a full run or a quick one."""
        return quick if self.quick else full

    def node(self, **environment: str) -> LiveNode:
        return self.processes.node(**environment)

    def start_background_tasks(self, **environment: str) -> ManagedProcess:
        """Start a worker and beat, which trim messages and free their space. Return the worker."""
        self.worker = self.processes.worker(concurrency=4, **environment)
        self.processes.beat(**environment)
        return self.worker

    def flush_disk(self) -> None:
        """Write out what earlier rounds left in memory, so that the next round does not pay for it."""
        if shutil.disk_usage(self.directory).free < MIN_FREE_BYTES and not self.quick:
            raise LaunchError(
                f"{self.directory} has less than {MIN_FREE_BYTES / 1e9:.0f} GB free", "free some space"
            )

        execute("CHECKPOINT")
        os.sync()

    def interleave(self, label: str, *sides: Callable[[], T], warm_up_rounds: int = 1) -> list[list[T]]:
        """Call every side once per round, and return each side's values without those of the warm-up."""
        values_by_side: list[list[T]] = [[] for _ in sides]
        turns = list(zip(sides, values_by_side, strict=True))

        first_number = -self.size(warm_up_rounds, quick=0)
        for number in range(first_number, self.rounds):
            step = "warm-up" if number < 0 else f"round {number + 1}/{self.rounds}"
            self.report(f"  [{perf_counter() - self._started:3.0f} s] {label}: {step}")
            for side, values in turns:
                values.append(side())
            turns.reverse()  # A side can leave background work that slows down the next one.

        return [values[-self.rounds :] for values in values_by_side]

    def compare(
        self,
        label: str,
        *,
        unit: str,
        baseline: Callable[[], float],
        product: Callable[[], float],
        required: str = "",
        goal: str = "",
        sides: tuple[str, str] = ("Baseline", "Result"),
        note: str = "",
        warm_up_rounds: int = 1,
    ) -> Comparison:
        """Interleave two functions that each measure one round. See `Comparison` for the arguments."""
        baseline_values, product_values = self.interleave(
            label, baseline, product, warm_up_rounds=warm_up_rounds
        )
        return Comparison(
            label=label,
            unit=unit,
            baseline=baseline_values,
            product=product_values,
            required=required,
            goal=goal,
            sides=sides,
            note=note,
        )


# Measure what a piece of work costs the servers


class CostMeter:
    """Measures the work of PostgreSQL and of the processes that are given by name."""

    def __init__(self, **pids: int) -> None:
        self._processes = {name: psutil.Process(pid) for name, pid in pids.items()}
        self._processes["postgres"] = find_postmaster()

    @contextmanager
    def measure(self, units: float) -> Iterator[dict[str, float]]:
        """Yield a dict that receives the block's costs.

        `seconds`, `statements`, their `rows`, `wal_bytes` and the CPU times `<name>_ms` are per unit.
        `<name>_mb` is a process's resident memory at the end.
        """
        costs: dict[str, float] = {}
        statements_before = count_statements()
        rows_before = _sum_statements("rows")
        counters_before = self._counters()
        started = perf_counter()

        yield costs

        costs["seconds"] = (perf_counter() - started) / units
        costs |= {name: (value - counters_before[name]) / units for name, value in self._counters().items()}
        costs["statements"] = (count_statements() - statements_before) / units
        costs["rows"] = (_sum_statements("rows") - rows_before) / units
        costs |= {f"{name}_mb": process.memory_info().rss / 1e6 for name, process in self._processes.items()}

    def _counters(self) -> dict[str, float]:
        cpu_ms = {f"{name}_ms": cpu_seconds(process) * 1000 for name, process in self._processes.items()}
        return {**cpu_ms, "wal_bytes": select("pg_current_wal_insert_lsn() - '0/0'")}


def cpu_seconds(parent: psutil.Process) -> float:
    """Return the CPU time of a process and its descendants, including those that have exited."""
    total = 0.0
    for process in (*parent.children(recursive=True), parent):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


def find_postmaster() -> psutil.Process:
    with suppress(psutil.Error):
        backend = psutil.Process(select("pg_backend_pid()"))
        if backend.name().startswith("postgres"):
            return psutil.Process(backend.ppid())
    raise LaunchError("this scenario needs PostgreSQL on the same machine", "unset DATABASE_URL")


def count_statements() -> int:
    """Return how many statements clients have sent, including `BEGIN` and `COMMIT`."""
    return _sum_statements("calls")


def _sum_statements(column: str) -> int:
    execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    # PostgreSQL lists its own checks of deferred foreign keys too.
    ignored = "pg_stat_statements|FOR KEY SHARE OF x$"
    return select(f"sum({column}) FROM pg_stat_statements WHERE toplevel AND query !~ '{ignored}'")


def execute(statement: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement)


def select(expression: str) -> int:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {expression}")
        return int(cursor.fetchone()[0])
