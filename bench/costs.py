"""Measure what a piece of work costs the servers."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from time import perf_counter

import psutil
from django.db import connection

from launch.processes.process import LaunchError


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
