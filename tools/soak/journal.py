"""Append-only journals of client activity that survive SIGKILL."""

import fcntl
import json
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any


class EntryKind(StrEnum):
    """The kind of a journal entry.

    * JOINED: a consumer process registered. Until STARTED, entries come from the process that it replaces.
    * STARTED: the client process began its work.
    * SENT: the producer got a receipt for a message.
    * FAILED: the V5 client gave up a message, because it did not learn of a split or merge in time.
    * RECEIVED: the consumer received and processed a message.
    * COMMITTED: these messages must not be delivered again.
    * BEGAN: a processor began a transaction for these transfers.
    * COMMITTING: the processor is about to request the commit.
    * ENDED: what the processor learned about the outcome.
    * READ: the consumer received a message that this transaction wrote.
    * FAULT: the soak test injected a fault.
    * VIOLATION: the client observed a broken guarantee.
    """

    JOINED = "joined"
    STARTED = "started"
    SENT = "sent"
    FAILED = "failed"
    RECEIVED = "received"
    COMMITTED = "committed"
    BEGAN = "began"
    COMMITTING = "committing"
    ENDED = "ended"
    READ = "read"
    FAULT = "fault"
    VIOLATION = "violation"


@dataclass(frozen=True, slots=True)
class Entry:
    """A journal entry. `at` is a monotonic time, which is comparable across processes."""

    at: float
    kind: EntryKind
    data: Any


class Journal:
    """Writes entries without buffering, so that killing the process loses none."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        size = os.fstat(self._descriptor).st_size
        if size and os.pread(self._descriptor, 1, size - 1) != b"\n":
            os.write(self._descriptor, b"\n")

    def write(self, kind: EntryKind, data: Any) -> None:
        os.write(self._descriptor, json.dumps([time.monotonic(), kind, data]).encode() + b"\n")

    def try_lock(self) -> bool:
        """Lock the journal until this process exits. Return False if another process has locked it."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def record_sent(self, key: str, number: int) -> None:
        self.write(EntryKind.SENT, [key, number])

    def record_received(self, key: str, number: int, position: tuple[int, int]) -> None:
        """Record a delivery. `position` is the segment id and offset."""
        self.write(EntryKind.RECEIVED, [key, number, *position])

    def record_fault(self, target: str, seconds: float = 0.0) -> None:
        """Record an injected fault. These entries are only for debugging."""
        self.write(EntryKind.FAULT, [target, round(seconds, 1)])


class JournalReader:
    """Reads a growing journal incrementally. An incomplete last line is left for the next read."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self.lines: list[Entry] = []

    def read(self) -> Sequence[Entry]:
        """Return the entries added since the previous call."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            complete, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(complete) + len(newline)
        fresh = list(_parse(complete))
        self.lines += fresh
        return fresh


def _parse(chunk: bytes) -> Iterator[Entry]:
    for line in filter(None, chunk.split(b"\n")):
        try:
            at, kind, data = json.loads(line)
        except ValueError:
            continue  # The writer was killed in the middle of this line.
        yield Entry(at, EntryKind(kind), data)
