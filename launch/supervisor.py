"""Start an instance's processes in order, restart them when they exit, and stop them in reverse order.

Process managers such as Honcho and Circus do not serve here, because they cannot check whether a process is
ready.
"""

import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from launch.data_directory import DataDirectory
from launch.processes.logs import (
    MAX_ERROR_CHARACTERS,
    PLANNED_RESTART,
    UNPLANNED_RESTART,
    RotatingLog,
    find_errors,
)
from launch.processes.orphans import serialize_processes, stop_orphans
from launch.processes.process import PROGRESS_SECONDS, LaunchError, ManagedProcess, ProcessSpec, Watchdog
from scalable.utils.exit_status import is_failure

FIRST_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 30.0
STEADY_SECONDS = 60.0
SEARCHED_LINES = 500
MAX_PROGRESS_CHARACTERS = 200

Report = Callable[[str], None]


@dataclass(frozen=True)
class Backoff:
    """Exponential restart delay. It resets after a process has run for `STEADY_SECONDS`."""

    failures: int = 0

    def after_run(self, seconds: float) -> Backoff:
        """Return the next state after a process exits, having run for `seconds`."""
        return Backoff(1 if seconds >= STEADY_SECONDS else self.failures + 1)

    @property
    def delay_seconds(self) -> float:
        doublings = max(0, self.failures - 1)
        return min(MAX_DELAY_SECONDS, FIRST_DELAY_SECONDS * 2.0 ** min(doublings, 16))


@dataclass
class Supervised:
    """A supervised service. `process` is replaced on each restart."""

    spec: ProcessSpec
    process: ManagedProcess
    backoff: Backoff = field(default_factory=Backoff)
    restart_at_monotonic: float | None = None
    is_exit_planned: bool = False
    failure: str = ""


def describe_failure(process: ManagedProcess) -> str:
    """Describe how a process ended, with the last error that it logged."""
    status = process.returncode or 0
    ending = f"Exited with status {status}." if status >= 0 else f"Killed by signal {-status}."
    process.drain_output()
    own_lines = process.log.tail(SEARCHED_LINES).rpartition("supervisor: Restarting")[2].splitlines()
    errors = list(find_errors(own_lines))
    last = errors[-1][:MAX_ERROR_CHARACTERS].replace("\0", "") if errors else ""
    return f"{ending} Last logged error: {last}" if last else ending


class Supervisor:
    """Manages the processes of one instance. Call `start` for each, then `watch`, and finally `stop`.

    The supervisor locks the data directory until `stop`. The watchdog inherits the lock, so even after a
    SIGKILL the directory stays locked until all children have exited.
    """

    def __init__(
        self,
        directory: DataDirectory,
        *,
        report: Report,
        echo: bool = False,
        on_restart: Callable[[str, str], None] = lambda name, failure: None,
    ) -> None:
        self._on_restart = on_restart
        self.directory = directory
        self._report = report
        self._echo = echo
        self._children: list[Supervised] = []
        self._exits: queue.SimpleQueue[ManagedProcess | None] = queue.SimpleQueue()
        self._watcher: threading.Thread | None = None
        directory.acquire(report)
        for name in stop_orphans(directory.read_json("processes.json"), supervisor=directory.previous_owner):
            report(f"stopped orphaned process {name}")
        self._watchdog = Watchdog(keep=(directory.lock_descriptor,))

    def launch(self, spec: ProcessSpec) -> ManagedProcess:
        """Start a supervised process without waiting until it is ready."""
        process = self._spawn(spec)
        self._children.append(Supervised(spec, process))
        self._save_processes()
        return process

    def start(self, spec: ProcessSpec, *, label: str) -> None:
        """Start a supervised process and wait until it is ready."""
        self.await_ready(self.launch(spec), label=label)

    def await_ready(self, process: ManagedProcess, *, label: str) -> None:
        """Wait until a launched process is ready and report its startup time."""
        seconds = process.wait_ready(lambda: self._show_progress(process, label))
        self._report(f"{label} ready after {seconds:.1f} s")

    def run(self, spec: ProcessSpec, *, label: str) -> None:
        """Run a one-off process, which must limit its own waits. Raise LaunchError if it fails."""
        process = self._spawn(spec, keep=False)
        try:
            while (status := process.wait(PROGRESS_SECONDS)) is None:
                self._show_progress(process, label)
        finally:
            process.stop()
        if status != 0:
            problem = f"exited with status {status}"
            raise LaunchError(f"{label} {problem}", f"see {process.log.path}:\n{process.log.tail()}")
        self._report(f"{label} done in {time.monotonic() - process.started_monotonic:.1f} s")

    def _show_progress(self, process: ManagedProcess, label: str) -> None:
        seconds = time.monotonic() - process.started_monotonic
        output = process.log.last_line[:MAX_PROGRESS_CHARACTERS] or "starting"
        self._report(f"waiting for {label} ({seconds:.0f} s): {output}")

    def _spawn(self, spec: ProcessSpec, *, keep: bool = True) -> ManagedProcess:
        log = RotatingLog(self.directory.logs / f"{spec.name}.log", name=spec.name, echo=self._echo)
        process = ManagedProcess(
            spec, log=log, watchdog=self._watchdog, on_exit=self._exits.put if keep else None
        )
        process.spawn()
        return process

    def _save_processes(self) -> None:
        self.directory.write_json(
            "processes.json", serialize_processes([child.process for child in self._children])
        )

    def running(self, name: str) -> ManagedProcess | None:
        """Return the named process, or None if it is not running."""
        for child in self._children:
            if child.spec.name == name and child.process.returncode is None:
                return child.process
        return None

    def process_ids(self) -> dict[str, int]:
        return {
            child.spec.name: child.process.pid for child in self._children if self.running(child.spec.name)
        }

    def expect_exit(self, process: ManagedProcess) -> None:
        """Announce that a process is about to be killed, so that its restart is not logged as an error."""
        for child in self._children:
            if child.process is process:
                child.is_exit_planned = True

    def watch(self) -> None:
        """Start the background thread that restarts processes."""
        self._watcher = threading.Thread(target=self._watch, name="supervisor", daemon=True)
        self._watcher.start()

    def _watch(self) -> None:
        while True:
            try:
                ended = self._exits.get(timeout=self._next_restart_seconds())
            except queue.Empty:
                self._restart_due()
                continue
            if ended is None:
                return
            self._schedule(ended)

    def _next_restart_seconds(self) -> float | None:
        due = [
            child.restart_at_monotonic for child in self._children if child.restart_at_monotonic is not None
        ]
        return max(0.0, min(due) - time.monotonic()) if due else None

    def _schedule(self, ended: ManagedProcess) -> None:
        now = time.monotonic()
        for child in self._children:
            if child.process is ended:
                child.backoff = child.backoff.after_run(now - ended.started_monotonic)
                delay = child.backoff.delay_seconds
                child.restart_at_monotonic = now + delay
                ended.kill_group()
                child.failure = describe_failure(ended)
                notice = PLANNED_RESTART if child.is_exit_planned else UNPLANNED_RESTART
                ended.log.write_line(f"{notice} {ended.returncode}")
                child.is_exit_planned = False
                self._report(
                    f"{child.spec.name} exited with status {ended.returncode}; restarting in {delay:g} s"
                    f" (see {ended.log.path})"
                )

    def _restart_due(self) -> None:
        now = time.monotonic()
        for child in self._children:
            if child.restart_at_monotonic is not None and child.restart_at_monotonic <= now:
                child.restart_at_monotonic = None
                failure = child.failure if is_failure(child.process.returncode) else ""
                environment = {**child.spec.environment, "SCALABLE_PREVIOUS_FAILURE": failure}
                child.process = self._spawn(replace(child.spec, environment=environment))
                self._on_restart(child.spec.name, child.failure)
        self._save_processes()

    def stop(self) -> None:
        """Stop all processes in reverse order and release the lock. Idempotent."""
        if self._watcher is not None:
            self._exits.put(None)
            self._watcher.join()
            self._watcher = None
        self.directory.unpublish()
        for child in reversed(self._children):
            self._report(f"stopping {child.spec.name}")
            child.process.stop()
        self._children.clear()
        self._watchdog.close()
        (self.directory.path / "processes.json").unlink(missing_ok=True)
        self.directory.release()
