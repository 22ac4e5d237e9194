"""Stop processes left behind when both the supervisor and its watchdog were killed.

The supervisor records its children in the data directory. The next start reads these records.
"""

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launch.processes.process import ManagedProcess
from launch.processes.watchdog import has_exited

GRACE_SECONDS = 15
POLL_SECONDS = 0.05


@dataclass(frozen=True)
class ProcessRecord:
    """A child process. `argv` detects whether its PID has been reused."""

    pid: int
    argv: list[str]
    stop_signal: int


def serialize_processes(processes: Sequence[ManagedProcess]) -> list[dict[str, Any]]:
    return [
        vars(ProcessRecord(process.pid, list(process.spec.argv), int(process.spec.stop_signal)))
        for process in processes
    ]


def stop_orphans(records: Any, *, supervisor: int | None = None) -> list[str]:
    """Stop the recorded processes that still run, newest first, and return their program names.

    The caller must hold the data directory lock. The children of the `supervisor` that recorded them are
    no orphans: the directory is then a copy of one that is in use.
    """
    stopped = []
    for entry in reversed(records if isinstance(records, list) else []):
        record = ProcessRecord(**entry)
        if _arguments(record.pid) == record.argv and not _is_child(record.pid, supervisor):
            _stop(record)
            stopped.append(Path(record.argv[0]).name)
    return stopped


def _is_child(pid: int, parent: int | None) -> bool:
    try:
        _, parent_id, *_ = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return False
    return int(parent_id) == parent


def _arguments(pid: int) -> list[str] | None:
    """Return the arguments of a running process, or None."""
    try:
        raw = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return _arguments_by_ps(pid) if not Path("/proc/self").exists() else None
    return [part.decode(errors="replace") for part in raw.split(b"\0")[:-1]]


def _arguments_by_ps(pid: int) -> list[str] | None:
    command = ["ps", "-ww", "-o", "command=", "-p", str(pid)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.stdout.split() if result.returncode == 0 else None


def _stop(record: ProcessRecord) -> None:
    try:
        os.kill(record.pid, record.stop_signal)
        _wait_for_exit(record.pid)
        os.killpg(record.pid, signal.SIGKILL)
        _wait_for_exit(record.pid)
    except ProcessLookupError, PermissionError:
        return


def _wait_for_exit(pid: int) -> None:
    """Wait until the process has exited or the grace period ends.

    The command line is no indicator: it disappears from `/proc` before ports and locks are released.
    """
    deadline = time.monotonic() + GRACE_SECONDS
    while not has_exited(pid) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
