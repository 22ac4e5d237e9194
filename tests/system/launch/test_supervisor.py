"""Restarts, shutdown order and data directory locking."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from launch.data_directory import DataDirectory
from launch.processes.orphans import serialize_processes, stop_orphans
from launch.processes.process import LaunchError
from launch.supervisor import MAX_DELAY_SECONDS, STEADY_SECONDS, Backoff, Supervisor
from tests.support.children import alive, child, kill_hard, spec
from tests.support.waiting import wait_until

pytestmark = pytest.mark.core

SLEEPER = "import time; time.sleep(600)"


@pytest.fixture
def lines() -> list[str]:
    """Collects the supervisor's progress messages."""
    return []


@pytest.fixture
def supervisor(tmp_path: Path, lines: list[str]) -> Iterator[Supervisor]:
    running = Supervisor(DataDirectory(tmp_path / "data"), report=lines.append)
    yield running
    running.stop()


def starts(counter: Path) -> str:
    """Return a script that appends a line to `counter` and then sleeps."""
    return f"import time; open({str(counter)!r}, 'a').write('x\\n'); time.sleep(600)"


def test_killed_process_is_restarted(supervisor: Supervisor, tmp_path: Path, lines: list[str]) -> None:
    counter = tmp_path / "starts"
    process = supervisor.launch(spec(starts(counter)))
    supervisor.watch()
    wait_until(lambda: counter.exists() and counter.read_text() == "x\n")
    kill_hard(process.pid)
    wait_until(lambda: counter.read_text() == "x\nx\n")
    assert any("child exited with status -9; restarting in 0.5 s" in line for line in lines)


@pytest.mark.parametrize(
    ("number", "failure"), [(signal.SIGTERM, ""), (signal.SIGKILL, "Killed by signal 9.")]
)
def test_only_a_failure_is_passed_to_the_successor(
    supervisor: Supervisor, tmp_path: Path, number: signal.Signals, failure: str
) -> None:
    causes = tmp_path / "causes"
    cause = "os.environ.get('SCALABLE_PREVIOUS_FAILURE', 'first')"
    script = f"import os; print({cause}, file=open({str(causes)!r}, 'a'), flush=True); {SLEEPER}"
    process = supervisor.launch(spec(script))
    supervisor.watch()
    wait_until(lambda: causes.exists() and causes.read_text() == "first\n")

    os.kill(process.pid, number)

    wait_until(lambda: causes.read_text().count("\n") == 2)
    assert causes.read_text().splitlines() == ["first", failure]


def test_stop_works_with_pending_restart(supervisor: Supervisor, tmp_path: Path, lines: list[str]) -> None:
    supervisor.launch(spec("raise SystemExit(3)", name="broken"))
    steady = supervisor.launch(spec(SLEEPER, name="steady"))
    supervisor.watch()
    wait_until(lambda: any(line.startswith("broken exited with status 3") for line in lines))
    supervisor.stop()
    assert not alive(steady.pid)
    assert not (tmp_path / "data" / "processes.json").exists()


def test_processes_stop_in_reverse_order(supervisor: Supervisor, lines: list[str]) -> None:
    for name in ("first", "second", "third"):
        supervisor.launch(spec(SLEEPER, name=name))
    supervisor.stop()
    assert lines == ["stopping third", "stopping second", "stopping first"]


def test_failed_step_is_reported_with_log(supervisor: Supervisor) -> None:
    with pytest.raises(LaunchError, match="migration exited with status 1") as caught:
        supervisor.run(spec("raise SystemExit('no such column')", name="prepare"), label="migration")
    assert "no such column" in caught.value.hint


def test_slow_step_shows_its_progress_until_it_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def report(line: str) -> None:
        if line.startswith("waiting for migration") and line.endswith(": Applying 55..."):
            shown.touch()

    shown = tmp_path / "shown"
    script = (
        "import os, time; print('Applying 55...', end='', flush=True)\n"
        f"while not os.path.exists({str(shown)!r}): time.sleep(0.01)"
    )
    monkeypatch.setattr("launch.supervisor.PROGRESS_SECONDS", 0.01)
    supervisor = Supervisor(DataDirectory(tmp_path / "data"), report=report)
    try:
        supervisor.run(spec(script, name="prepare"), label="migration")
    finally:
        supervisor.stop()
    assert shown.exists()


def test_second_instance_in_same_directory_is_rejected(supervisor: Supervisor, tmp_path: Path) -> None:
    script = (
        "import sys; from pathlib import Path\n"
        "from launch.data_directory import DataDirectory\n"
        "DataDirectory(Path(sys.argv[1])).acquire(print)\n"
    )
    second = subprocess.run(
        [sys.executable, "-c", script, str(tmp_path / "data")], capture_output=True, text=True, check=False
    )
    assert second.returncode != 0
    assert f"in use by another instance (process {os.getpid()})" in second.stderr


def test_zombie_lock_owner_does_not_block_start(tmp_path: Path) -> None:
    script = (
        "import os, subprocess, sys; from pathlib import Path\n"
        "from launch.data_directory import DataDirectory\n"
        "directory = DataDirectory(Path(sys.argv[1]))\n"
        "directory.acquire(print)\n"
        "subprocess.Popen(['sleep', '1'], pass_fds=[directory.lock_descriptor])\n"
        "os.kill(os.getpid(), 9)\n"
    )
    lines: list[str] = []
    with subprocess.Popen([sys.executable, "-c", script, str(tmp_path / "data")]) as owner:
        os.waitid(os.P_PID, owner.pid, os.WEXITED | os.WNOWAIT)
        directory = DataDirectory(tmp_path / "data")
        directory.acquire(lines.append)
        directory.release()
    assert lines == ["waiting for the previous instance's processes to stop"]


def test_stop_releases_directory_lock(supervisor: Supervisor, tmp_path: Path) -> None:
    supervisor.stop()
    Supervisor(DataDirectory(tmp_path / "data"), report=print).stop()


def test_orphans_are_stopped_unless_pid_was_reused(tmp_path: Path) -> None:
    with child(spec(SLEEPER), tmp_path) as ours, child(spec(SLEEPER + " "), tmp_path) as unrelated:
        records = serialize_processes([ours])
        reused = {**records[0], "pid": unrelated.pid}
        assert stop_orphans(records, supervisor=os.getpid()) == [], "a copy must spare the original's"
        assert stop_orphans([*records, reused]) == [Path(sys.executable).name]
        assert not alive(ours.pid)
        assert alive(unrelated.pid)


@pytest.mark.parametrize("records", [None, {}, []])
def test_missing_process_records_are_ignored(records: object) -> None:
    assert stop_orphans(records) == []


def test_backoff_doubles_up_to_limit_and_resets() -> None:
    backoff, delays = Backoff(), []
    for _ in range(10):
        backoff = backoff.after_run(1)
        delays.append(backoff.delay_seconds)
    assert delays[:4] == [0.5, 1, 2, 4]
    assert delays[-1] == MAX_DELAY_SECONDS
    assert backoff.after_run(STEADY_SECONDS).delay_seconds == 0.5
