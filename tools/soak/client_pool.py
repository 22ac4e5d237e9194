"""Start, kill and restart the client processes of a soak test."""

import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from launch.data_directory import RunningServices
from launch.processes.logs import RotatingLog
from launch.processes.process import ManagedProcess, ProcessSpec, Watchdog
from tools.soak.journal import Entry, EntryKind, JournalReader
from tools.soak.plan import Role, SoakPlan

STOP_SECONDS = 150.0


@dataclass
class ClientProcess:
    """One client. After a kill, `process` is None until the monotonic time `restart_at`."""

    role: Role
    name: str
    journal: JournalReader
    process: ManagedProcess | None = None
    restart_at: float = 0.0
    retired: bool = False
    spawned_at: float = 0.0
    replaced: ManagedProcess | None = None
    """The previous process with this name, until it exits."""

    @property
    def is_working(self) -> bool:
        """Whether the current process has begun its work and is the only one with this name."""
        self.journal.read()
        starts = (line.at for line in reversed(self.journal.lines) if line.kind is EntryKind.STARTED)
        return self.process is not None and self.replaced is None and next(starts, 0.0) > self.spawned_at


class ClientPool:
    """All client processes. `crashes` lists their unexpected exits."""

    def __init__(
        self, plan: SoakPlan, services: RunningServices, folder: Path, commands: Mapping[Role, Sequence[str]]
    ) -> None:
        """`commands` starts the roles that do not use the SDK."""
        self._plan, self._services, self._folder, self._commands = plan, services, folder, commands
        self._watchdog = Watchdog()
        self.members = [
            ClientProcess(role, name, JournalReader(folder / f"{name}.journal"))
            for role, name in _roles_and_names(plan)
        ]
        self.crashes: list[str] = []
        self._lock = threading.Lock()  # `kill` is called from other threads.

    def with_role(self, role: Role) -> list[ClientProcess]:
        return [member for member in self.members if member.role is role]

    def journals(self, *roles: Role) -> list[list[Entry]]:
        """Return the complete, current journal of each client with one of these roles."""
        members = [member for member in self.members if member.role in roles]
        for member in members:
            member.journal.read()
        return [member.journal.lines for member in members]

    def kill(self, member: ClientProcess, *, downtime_seconds: float) -> bool:
        """Kill a client and schedule its restart. Return False if it is not running or is being replaced."""
        with self._lock:
            process = member.process
            if process is None or process.returncode is not None or member.replaced is not None:
                return False
            member.process, member.restart_at = None, time.monotonic() + downtime_seconds
            process.kill_group()
        process.wait(STOP_SECONDS)
        return True

    def replace(self, member: ClientProcess) -> bool:
        """Start a second process under a working client's name, as a rolling deployment does."""
        with self._lock:
            if not member.is_working:
                return False
            member.replaced = member.process
            self._start(member)
            return True

    def hang(self, member: ClientProcess) -> bool:
        """Make a working stream consumer's handler hang until the consumer loses its segments."""
        with self._lock:
            if member.process is None or not member.is_working:
                return False
            member.process.send_signal(signal.SIGUSR1)
            return True

    def restart_due(self) -> None:
        """Start the clients that have crashed or whose downtime is over."""
        for member in self.members:
            if not member.retired:
                with self._lock:
                    self._restart_if_due(member)

    def _restart_if_due(self, member: ClientProcess) -> None:
        if member.replaced is not None and member.replaced.returncode is not None:
            if member.replaced.returncode != 0:
                self._record_crash(member.replaced)
            member.replaced = None
        process = member.process
        if process is not None and process.returncode is not None:
            self._record_crash(process)
            member.process = None
        if member.process is None and member.restart_at <= time.monotonic():
            self._start(member)

    def _record_crash(self, process: ManagedProcess) -> None:
        self.crashes.append(
            f"{process.spec.name} exited with status {process.returncode}:\n{process.log.tail()}"
        )

    def stop(self, role: Role) -> None:
        """Stop the clients with this role gracefully and permanently."""
        for member in self.with_role(role):
            member.retired = True
        running = [member.process for member in self.with_role(role) if member.process is not None]
        for process in running:
            process.send_signal(process.spec.stop_signal)
        for process in running:
            # A second signal could arrive while asyncio closes its loop, which logs an error.
            process.wait(process.spec.stop_timeout_seconds)
            process.stop()
            # A client that has just started has no SIGTERM handler yet.
            if process.returncode not in (0, -signal.SIGTERM):
                self._record_crash(process)

    def close(self) -> None:
        """Kill all remaining clients."""
        for member in self.members:
            for process in filter(None, (member.process, member.replaced)):
                process.kill_group()
                process.stop()
        self._watchdog.close()

    def _start(self, member: ClientProcess) -> None:
        log = RotatingLog(self._folder / f"{member.name}.log", name=member.name)
        spec = ProcessSpec(
            name=member.name,
            argv=self._build_command(member),
            environment={"PYTHONUNBUFFERED": "1"},
            stop_timeout_seconds=STOP_SECONDS,
        )
        member.process = ManagedProcess(spec, log=log, watchdog=self._watchdog)
        member.spawned_at = time.monotonic()
        member.process.spawn()

    def _build_command(self, member: ClientProcess) -> tuple[str, ...]:
        plan, services = self._plan, self._services
        token_file = str(services.data_directory / "admin-token")
        journal = str(self._folder / f"{member.name}.journal")
        rate = str(plan.rate_of(member.role))
        if command := self._commands.get(member.role):
            url = "pulsar://" + ",".join(each.removeprefix("pulsar://") for each in services.binary_urls)
            return (*command, member.role, member.name, url, token_file, journal, rate)
        return (
            *(sys.executable, "-m", "tools.soak.client", member.role, "--name", member.name),
            *("--urls", ",".join(services.public_urls), "--token-file", token_file, "--journal", journal),
            *("--rate", rate, "--input-topic", str(plan.topics[0])),
        )


def _roles_and_names(plan: SoakPlan) -> Iterator[tuple[Role, str]]:
    for role, count in plan.clients.items():
        for number in range(1, count + 1):
            yield role, f"{role}-{number}"
