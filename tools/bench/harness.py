"""Start a scenario's servers and run its measurements in interleaved rounds."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from time import perf_counter
from typing import TypeVar

import psutil
from django.db import connection

from launch.processes.process import LaunchError
from tools.bench.results import Comparison
from tools.sandbox import LiveNode, ProcessFactory, Sandbox

# Harness

T = TypeVar("T")

ROUNDS = 5


class Bench:
    """The context of one scenario.

    Attributes:
        quick: Whether this run only checks that the scenario works. Its results cannot be published.
        directory: A temporary directory.
        processes: Starts processes that are stopped when the scenario ends.
        report: Prints a line of progress.
    """

    def __init__(self, sandbox: Sandbox, *, quick: bool, report: Callable[[str], None]) -> None:
        environment = sandbox.environment()
        del environment["SCALABLE_RETENTION_SECONDS"]  # Measure the default.
        self.environment = environment
        self.database_url = environment["DATABASE_URL"]
        self.redis_url = environment["REDIS_URL"]
        self.directory = sandbox.directory
        self.processes = ProcessFactory(sandbox, environment)
        self.quick = quick
        self.rounds = self.size(ROUNDS, quick=1)
        self.report = report

    def size(self, full: T, *, quick: T) -> T:
        """Choose a parameter for a full run or a quick one."""
        return quick if self.quick else full

    def node(self, **environment: str) -> LiveNode:
        return self.processes.node(**environment)

    def interleave(self, label: str, *sides: Callable[[], T], warm_up_rounds: int = 1) -> list[list[T]]:
        """Call every side once per round, and return each side's values without those of the warm-up."""
        values: list[list[T]] = [[] for _ in sides]
        turns = list(zip(sides, values, strict=True))
        for number in range(-self.size(warm_up_rounds, quick=0), self.rounds):
            self.report(f"  {label}: " + ("warm-up" if number < 0 else f"round {number + 1}/{self.rounds}"))
            for side, found in turns:
                found.append(side())
            turns.reverse()  # A side can leave background work that slows down the next one.
        return [found[-self.rounds :] for found in values]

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
        theirs, ours = self.interleave(label, baseline, product, warm_up_rounds=warm_up_rounds)
        return Comparison(
            label=label,
            unit=unit,
            baseline=theirs,
            product=ours,
            required=required,
            goal=goal,
            sides=sides,
            note=note,
        )


# Measure what a piece of work costs the servers


class CostMeter:
    """Reads the WAL position, and the CPU time of PostgreSQL and of the processes that are given by name."""

    def __init__(self, **pids: int) -> None:
        self._processes = {name: psutil.Process(pid) for name, pid in pids.items()}
        self._processes["postgres"] = _find_postmaster()

    @contextmanager
    def measure(self, units: float) -> Iterator[dict[str, float]]:
        """Yield a dict that receives the block's costs per unit: `seconds`, `wal_bytes` and `<name>_ms`."""
        costs: dict[str, float] = {}
        cpu_before, wal_before, started = self._cpu_ms(), _wal_bytes(), perf_counter()
        yield costs
        totals = {"seconds": perf_counter() - started, "wal_bytes": _wal_bytes() - wal_before}
        totals |= {name: value - cpu_before[name] for name, value in self._cpu_ms().items()}
        costs.update({name: total / units for name, total in totals.items()})

    def _cpu_ms(self) -> dict[str, float]:
        return {f"{name}_ms": _cpu_seconds(process) * 1000 for name, process in self._processes.items()}


def _cpu_seconds(parent: psutil.Process) -> float:
    """Return the CPU time of a process and its children, including those that have exited."""
    total = 0.0
    for process in (*parent.children(), parent):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


def _find_postmaster() -> psutil.Process:
    with suppress(psutil.Error):
        backend = psutil.Process(_select("pg_backend_pid()"))
        if backend.name().startswith("postgres"):
            return psutil.Process(backend.ppid())
    raise LaunchError("this scenario needs PostgreSQL on the same machine", "unset DATABASE_URL")


def _wal_bytes() -> int:
    return _select("pg_current_wal_insert_lsn() - '0/0'")


def _select(expression: str) -> int:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {expression}")
        return int(cursor.fetchone()[0])
