"""Size-limited log files for child process output."""

import threading
from datetime import UTC, datetime
from pathlib import Path

MAX_LOG_BYTES = 10 * 1024 * 1024
MAX_LINE_BYTES = 64 * 1024
JSON_PREFIX = b'{"'
"""JSON log lines get no prefix, so that a collector can parse them."""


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

    def finish(self) -> None:
        """Flush a final line that has no newline."""
        with self._lock:
            if self._partial:
                self._append([self._partial])
                self._partial = b""

    def _append(self, lines: list[bytes]) -> None:
        stamp = datetime.now(UTC).strftime("%H:%M:%S.%f")[:-3]
        prefix = f"{stamp} {self._name:<8}| ".encode()
        text = b"".join((line if line.startswith(JSON_PREFIX) else prefix + line) + b"\n" for line in lines)
        if self.path.exists() and self.path.stat().st_size + len(text) > self._limit:
            self.path.replace(self.path.with_name(self.path.name + ".1"))
        with self.path.open("ab") as file:
            file.write(text)
        if self._echo:
            print(text.decode(errors="replace"), end="", flush=True)

    def tail(self, line_count: int = 8) -> str:
        if not self.path.exists():
            return "(nothing)"
        with self.path.open("rb") as file:
            file.seek(max(0, self.path.stat().st_size - MAX_LINE_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
        return "\n".join(lines[-line_count:])
