"""Run Spark's processes from a checkout, and measure their whole process trees."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from launch.java import java_environment
from scalable.locations import HISTORY, STORAGE_SETTING
from tools.bench.harness import cpu_seconds
from tools.bench.last_release import ROOT
from tools.bench.spark_costs.history import DAY, POLICIES

MASTER = "local[1]"
"""The default on two cores."""
POLL_SECONDS = 0.2


class Cost(NamedTuple):
    cpu_seconds: float
    peak_mb: float


class Night(NamedTuple):
    """The costs of the nightly jobs. `floor` is that of one plain query on the compacted day, if measured."""

    compaction: Cost
    report: Cost
    floor: Cost | None

    @property
    def cpu_seconds(self) -> float:
        return self.compaction.cpu_seconds + self.report.cpu_seconds

    @property
    def peak_mb(self) -> float:
        return max(self.compaction.peak_mb, self.report.peak_mb)


def job_environment(checkout: Path, storage: Path) -> dict[str, str]:
    return {**java_environment(), "PYTHONPATH": str(checkout), STORAGE_SETTING: str(storage)}


def run_report(checkout: Path, storage: Path) -> Cost:
    arguments = (f"--day={DAY}", f"--policies={storage / POLICIES}")
    return _run_job(checkout, storage, "daily_report", *arguments)


def run_night(checkout: Path, storage: Path, *, with_floor: bool = False) -> Night:
    """Compact a copy of the storage, and report on it."""
    with _linked_copy(storage) as copy:
        compaction = _run_job(checkout, copy, "compact")
        report = run_report(checkout, copy)
        return Night(compaction, report, run_floor(copy, str(copy / HISTORY)) if with_floor else None)


def run_floor(storage: Path, *history: str) -> Cost:
    return _measure(ROOT, storage, "tools.bench.spark_costs.floor", str(storage / "jobs"), MASTER, *history)


def _run_job(checkout: Path, storage: Path, job: str, *arguments: str) -> Cost:
    common = (f"--directory={storage / 'jobs'}", f"--master={MASTER}")
    return _measure(checkout, storage, f"spark.batch.{job}", *common, *arguments)


@contextmanager
def _linked_copy(storage: Path) -> Iterator[Path]:
    with TemporaryDirectory(dir=storage.parent) as directory:
        yield shutil.copytree(storage, Path(directory, "storage"), copy_function=os.link)


def _measure(checkout: Path, storage: Path, module: str, *arguments: str) -> Cost:
    """Sample the tree while the driver lives. That misses the JVM's exit, which follows the driver's."""
    log = storage.with_suffix(".log")
    environment = os.environ | job_environment(checkout, storage)
    argv = [sys.executable, "-m", module, *arguments]

    seconds = peak_mb = 0.0
    with (
        log.open("w") as output,
        subprocess.Popen(argv, cwd=checkout, env=environment, stdout=output, stderr=output) as driver,
    ):
        root = psutil.Process(driver.pid)
        while driver.poll() is None:
            with suppress(psutil.NoSuchProcess):
                # The sum drops when a process leaves the tree without its parent waiting for it.
                seconds = max(seconds, cpu_seconds(root))
                tree = (root, *root.children(recursive=True))
                # Between its fork and its exec, a program that the JVM starts seems as large as the JVM.
                sizes = {process.memory_info().rss for process in tree}
                peak_mb = max(peak_mb, sum(sizes) / 1e6)
            time.sleep(POLL_SECONDS)

    if driver.returncode:
        raise RuntimeError(f"{module} failed:\n{log.read_text()[-3_000:]}")
    return Cost(seconds, peak_mb)
