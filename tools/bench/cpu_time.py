"""Measure the CPU time of Spark, whose JVM outlives its parent and so is missing from the parent's total."""

import time
from collections.abc import Callable
from contextlib import suppress

import psutil

from tools.bench.harness import cpu_seconds, find_postmaster

POLL_SECONDS = 0.25


class CpuMeter:
    """Adds up the CPU time that some processes, their descendants and PostgreSQL use from now on.

    It samples each process while it waits, so it misses the last quarter second of one that exits.
    """

    def __init__(self, *pids: int) -> None:
        self._roots = [psutil.Process(pid) for pid in pids]
        self._postmaster = find_postmaster()
        self._seconds_by_process: dict[psutil.Process, float] = {}
        self._initial_seconds = self._sample()

    @property
    def seconds(self) -> float:
        return self._sample() - self._initial_seconds

    def include(self, pid: int) -> None:
        """Count a process that was started after the meter."""
        self._roots.append(psutil.Process(pid))

    def wait(self, condition: Callable[[], bool], *, timeout_seconds: float) -> None:
        """Measure until the condition holds. Raises TimeoutError."""
        deadline = time.monotonic() + timeout_seconds
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"The measured work took more than {timeout_seconds} s.")
            self._sample()
            time.sleep(POLL_SECONDS)

    def _sample(self) -> float:
        descendants = [child for root in self._roots for child in root.children(recursive=True)]
        for process in {*self._roots, *descendants, *self._seconds_by_process}:
            with suppress(psutil.NoSuchProcess):
                if process.is_running():  # Another process may have reused the id.
                    times = process.cpu_times()
                    self._seconds_by_process[process] = times.user + times.system
        return sum(self._seconds_by_process.values()) + cpu_seconds(self._postmaster)
