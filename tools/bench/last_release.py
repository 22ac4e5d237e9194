"""Measure this code and the last release in turns, each with its own SDK, node and database.

The release comes from the Git history. It gets a copy of this package, so the same code measures both.
"""

import gc
import multiprocessing
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar, cast

from launch.processes.process import LaunchError
from tools.bench.harness import Bench
from tools.bench.runner import open_bench
from tools.sandbox import LiveNode
from webui import vendor

T = TypeVar("T")

VERSION = "0.9.0"
COMMIT = "995a45cc7"
ROOT = Path(__file__).resolve().parents[2]


class Installation:
    """A node with its periodic tasks and its database, which another process has started."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def start(self, function: Callable[[Bench, LiveNode], object]) -> None:
        """Call a function in that process. It must be picklable."""
        self._connection.send(function)

    def finish(self) -> Any:
        """Wait for the function's result."""
        return self._connection.recv()


class Versions:
    def __init__(self, bench: Bench, release: Installation) -> None:
        self._bench = bench
        self.release = release
        self.node = _start_node(bench)

    def interleave(
        self, label: str, measure: Callable[[Bench, LiveNode], T], *, warm_up_rounds: int = 1
    ) -> list[list[T]]:
        """Return the rounds of the release and those of this code. `measure` must be picklable."""

        def measure_release() -> T:
            self.release.start(measure)
            return cast(T, self.release.finish())

        return self._bench.interleave(
            label, measure_release, lambda: measure(self._bench, self.node), warm_up_rounds=warm_up_rounds
        )


@contextmanager
def start_versions(bench: Bench) -> Iterator[Versions]:
    directory = bench.directory / COMMIT
    check_out(COMMIT, directory)
    install_libraries(directory)

    with start_installation(bench, directory) as release:
        yield Versions(bench, release)


@contextmanager
def start_installation(bench: Bench, directory: Path) -> Iterator[Installation]:
    """Start another installation, with the code in `directory`."""
    environment = {name: value for name, value in os.environ.items() if name not in bench.environment}
    environment["PYTHONPATH"] = str(directory)

    scenario_end, other_end = multiprocessing.Pipe()
    argv = [sys.executable, "-m", __name__, str(other_end.fileno())]
    with (
        subprocess.Popen(argv, cwd=directory, env=environment, pass_fds=[other_end.fileno()]),
        scenario_end,
    ):
        other_end.close()
        scenario_end.send(bench.quick)
        yield Installation(scenario_end)


def install_libraries(directory: Path) -> None:
    """Give a release the console's third-party files. It downloads only those that differ from ours."""
    shutil.copytree(vendor.DIRECTORY, directory / vendor.DIRECTORY.relative_to(ROOT))
    subprocess.run([sys.executable, "-m", "webui.vendor"], cwd=directory, check=True)


def check_out(commit: str, directory: Path) -> None:
    archive = directory.with_suffix(".zip")
    if subprocess.run(["git", "archive", "--output", archive, commit], cwd=ROOT, check=False).returncode:
        raise LaunchError(f"this scenario needs commit {commit}", "run it in a clone with the full history")
    shutil.unpack_archive(archive, directory)
    shutil.copytree(ROOT / "tools/bench", directory / "tools/bench", dirs_exist_ok=True)


def _start_node(bench: Bench) -> LiveNode:
    bench.start_background_tasks()
    return bench.node()


def _serve(scenario: Connection) -> None:
    """Run the scenario's measurements on the release, until the scenario closes the connection."""
    with open_bench(quick=scenario.recv()) as bench, suppress(EOFError):
        node = _start_node(bench)
        gc.freeze()  # As in the scenario's process.

        while True:
            measure = scenario.recv()
            scenario.send(measure(bench, node))


if __name__ == "__main__":
    _serve(Connection(int(sys.argv[1])))
