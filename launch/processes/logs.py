"""Write the output of child processes to size-limited log files, and find the errors in them."""

import os
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

MAX_LOG_BYTES = 10 * 1024 * 1024
MAX_LINE_BYTES = 64 * 1024
JSON_PREFIX = b'{"'
"""JSON log lines get no prefix, so that a collector can parse them."""
PLANNED_RESTART = "INFO supervisor: Restarting the process, which was killed on request, with status"
UNPLANNED_RESTART = "ERROR supervisor: Restarting the process, which exited with status"
MAX_EXAMPLES = 20
MAX_ERROR_CHARACTERS = 600
_PREFIX = re.compile(r"[0-9:.]{12} \S+ *\| ?")
_LEVEL = re.compile(
    r"""(?: [\[\d][\d/:,.\- ]+ (?:UTC\ \[\d+\]\ )?    # The time, as Python, Spark or PostgreSQL writes it.
          | \{".*?"level(?:name)?":\ ?"
        )?
        (DEBUG|INFO|LOG|WARN|WARNING|ERROR|CRITICAL|FATAL|PANIC)\b""",
    re.VERBOSE,
)
_ERROR_LEVELS = frozenset({"ERROR", "CRITICAL", "FATAL", "PANIC"})
_UNCAUGHT = re.compile(r"Exception (in thread|ignored) |Fatal Python error")
_ROUTINE = (
    r"FATAL:  the database system is starting up",  # The answer to the readiness probe.
    r"ERROR:  function scalable_current_timeline\(\) does not exist",  # Before the first migration.
    r"ERROR:  canceling autovacuum task",
)
"""PostgreSQL logs these as errors, although nothing has failed."""
_UNAVAILABLE = r"django\.request: Service Unavailable|errors\.\w+\.Unavailable: "
DATABASE_OUTAGE = (
    r"FATAL:  (terminating connection|the database system is)"
    rf"|django\.db\.utils\.(Operational|Interface)Error: (?!deadlock)|{_UNAVAILABLE}"
)
"""Matches the errors that follow when PostgreSQL is killed or ends a session."""
VALKEY_OUTAGE = (
    r"(redis|kombu)\.exceptions\.(Connection|BusyLoading|Operational)Error"
    r"|Cannot connect to (redis|sentinel)://|beat: Connection error"
)
KILLED_CLIENT = r"FATAL:  connection to client lost"
PAUSED_CLIENT = rf"due to (lock|idle-in-transaction) timeout|{_UNAVAILABLE}"
"""Matches the errors that follow when a process is paused while it holds a lock."""
SLOW_SPARK_START = r"Python worker failed to connect back|CANNOT_OPEN_SOCKET"
"""Spark gives a query's Python process ten seconds to start. If it takes longer, the reporter retries."""
_TRACEBACK = "Traceback (most recent call last):"


class RotatingLog:
    """A thread-safe log that prefixes each line with the time and the process name.

    At `limit_bytes` the file is rotated to `<name>.log.1`. One rotated file is kept.
    """

    def __init__(
        self, path: Path, *, name: str, limit_bytes: int = MAX_LOG_BYTES, echo: bool = False
    ) -> None:
        self.path = path
        self._name = name
        self._limit = limit_bytes
        self._echo = echo
        self._partial = b""
        self._last = b""
        self._lock = threading.Lock()
        path.parent.mkdir(parents=True, exist_ok=True)

    def write(self, chunk: bytes) -> None:
        """Write complete lines and buffer the rest. Lines longer than `MAX_LINE_BYTES` may be split."""
        with self._lock:
            *lines, self._partial = (self._partial + chunk).split(b"\n")
            if len(self._partial) > MAX_LINE_BYTES:
                lines.append(self._partial)
                self._partial = b""
            if lines:
                self._append(lines)

    def write_line(self, line: str) -> None:
        """Add a line that does not come from the process."""
        with self._lock:
            self._append([line.encode()])

    def finish(self) -> None:
        """Flush a final line that has no newline."""
        with self._lock:
            if self._partial:
                self._append([self._partial])
                self._partial = b""

    def _append(self, lines: list[bytes]) -> None:
        self._last = lines[-1]
        stamp = datetime.now(UTC).strftime("%H:%M:%S.%f")[:-3]
        prefix = f"{stamp} {self._name:<8}| ".encode()
        text = b"".join((line if line.startswith(JSON_PREFIX) else prefix + line) + b"\n" for line in lines)
        if self.path.exists() and self.path.stat().st_size + len(text) > self._limit:
            self.path.replace(self.path.with_name(self.path.name + ".1"))
        with open(self.path, "ab", opener=partial(os.open, mode=0o600)) as file:
            file.write(text)
        if self._echo:
            print(text.decode(errors="replace"), end="", flush=True)

    @property
    def last_line(self) -> str:
        """The latest output, even if its line is incomplete."""
        return (self._partial or self._last).decode(errors="replace").strip()

    def tail(self, line_count: int = 8) -> str:
        if not self.path.exists():
            return "(nothing)"
        with self.path.open("rb") as file:
            file.seek(max(0, self.path.stat().st_size - MAX_LINE_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
        return "\n".join(lines[-line_count:])


def find_errors(lines: Iterable[str]) -> Iterator[str]:
    """Yield each error record and uncaught exception as one line, without its stack frames."""
    error, has_record = "", False
    for line in (_PREFIX.sub("", each.rstrip(), count=1) for each in lines):
        if level := _LEVEL.match(line):
            # A warning or an error owns the traceback below it.
            is_error, has_record = level[1] in _ERROR_LEVELS, level[1] not in ("DEBUG", "INFO")
        elif _UNCAUGHT.match(line) or (line == _TRACEBACK and not has_record):
            is_error = has_record = True
        else:
            if error and line[:1].strip() and line != _TRACEBACK:
                error = f"{error} | {line}"[:MAX_LINE_BYTES]
            continue
        if error:
            yield error
        error = line if is_error else ""
    if error:
        yield error


class LogCheck:
    """Counts the unplanned restarts and unexpected errors that are logged after its creation.

    It reads the logs in `directories`, also across a rotation. `expected` holds regular expressions,
    which are searched for in `<file name>: <error>`.
    """

    def __init__(self, *directories: Path, expected: Iterable[str] = (), from_start: bool = False) -> None:
        self.restarts = 0
        self.errors = 0
        self.examples: list[str] = []
        self._directories = directories
        self._expected = [re.compile(pattern) for pattern in (*_ROUTINE, *expected)]
        self._offsets = {} if from_start else {each.st_ino: each.st_size for _, each in self._files()}

    def _files(self) -> Iterator[tuple[Path, os.stat_result]]:
        for directory in self._directories:
            for path in (*sorted(directory.glob("*.log.1")), *sorted(directory.glob("*.log"))):
                with suppress(FileNotFoundError):
                    yield path, path.stat()

    def update(self) -> None:
        """Read the new lines."""
        offsets = {}
        for path, status in self._files():
            offset = self._offsets.get(status.st_ino, 0)
            offsets[status.st_ino] = offset
            if offset == status.st_size:
                continue
            with suppress(FileNotFoundError), path.open("rb") as file:
                file.seek(offset if offset <= status.st_size else 0)
                for error in find_errors(line.decode(errors="replace") for line in file):
                    self._record(f"{path.name}: {error}")
                offsets[status.st_ino] = file.tell()
        self._offsets = offsets

    def _record(self, error: str) -> None:
        if any(pattern.search(error) for pattern in self._expected):
            return
        if UNPLANNED_RESTART in error:
            self.restarts += 1
        else:
            self.errors += 1
        if len(self.examples) < MAX_EXAMPLES:
            self.examples.append(error[:MAX_ERROR_CHARACTERS])

    def counts(self) -> dict[str, int]:
        return {"restarts": self.restarts, "errors_logged": self.errors}

    def problems(self) -> list[str]:
        """Read the new lines. Return a message for each count above 0, followed by examples."""
        self.update()
        failed = [f"{name} is {count}, expected 0" for name, count in self.counts().items() if count]
        return failed + self.examples
