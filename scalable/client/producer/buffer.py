"""Track a producer's messages from their submission to their result, and limit their memory."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

from scalable.client.producer.accumulator import SendResult
from scalable.client.producer.batches import Entry, MessageId
from scalable.client.producer.validation import MessageLimits, SequenceValidator

_ALREADY_DONE = (asyncio.InvalidStateError, InvalidStateError)
"""Raised for a future that has timed out or that its owner has cancelled."""


class BatchResults:
    """Collects the message ids of a `submit_batch` call for its single future."""

    def __init__(self, entries: Sequence[Entry], future: asyncio.Future[Any] | Future[Any]) -> None:
        self.future = future
        # An entry refers to this object. A reference back would be a cycle that is never collected.
        self._ids: list[MessageId | None] = [None] * len(entries)
        for index, entry in enumerate(entries):
            entry.result_index = index
        self._remaining = len(entries)
        if not entries:
            future.set_result([])

    def record(self, entry: Entry, message_id: MessageId) -> None:
        self._ids[entry.result_index] = message_id
        self._remaining -= 1
        if not self._remaining:
            self.future.set_result(self._ids)


@dataclass(slots=True)
class Rejection:
    """A QuotaExceeded or DiskFull error that the application has to see.

    An application that ignores the futures of `submit` would not notice that messages are missing, so its
    next call raises the error once.
    """

    error: Exception
    first_sequence: int
    reported: bool = False
    rewound: bool = False


class SendBuffer:
    """The unconfirmed messages of a producer.

    Any one thread at a time may call `try_add`. Everything else belongs to the event loop, which passes new
    entries to `on_entries`. The two sides share no lock, because a signal handler that flushes can interrupt
    `try_add`. Instead, each counter has a single writer.
    """

    def __init__(
        self, on_entries: Callable[[list[Entry]], None], *, max_bytes: int, max_messages: int
    ) -> None:
        if min(max_bytes, max_messages) < 1:
            raise ValueError("max_pending_bytes and max_pending_messages must be at least 1.")
        self._on_entries = on_entries
        self._max_bytes, self._max_messages = max_bytes, max_messages
        self.limits = MessageLimits(0, 0)
        self.failure: Exception | None = None
        self.rejection: Rejection | None = None
        self.added_messages = self._added_bytes = 0
        self._released_messages = self._released_bytes = 0
        self._sequences = SequenceValidator()
        self._inbox: deque[tuple[Sequence[Entry], Rejection | None]] = deque()
        self._is_collect_scheduled = False
        self._pending: dict[Entry, None] = {}
        self._progress = asyncio.Event()
        self._turn = asyncio.Lock()
        self._waiting = 0

    @property
    def used_messages(self) -> int:
        return self.added_messages - self._released_messages

    @property
    def used_bytes(self) -> int:
        return self._added_bytes - self._released_bytes

    def count_pending(self, until: float) -> int:
        """Count the entries that were added up to a monotonic time. Any thread may call this."""
        entries = {entry for entries, _ in list(self._inbox) for entry in entries}
        return sum(entry.added_at <= until for entry in entries.union(list(self._pending)))

    # Adding

    def try_add(self, entries: Sequence[Entry], handle: Any, call_soon: Callable[..., object]) -> bool:
        """Accept all entries, or return False if the caller must wait with `add`.

        `call_soon` schedules a function on the event loop. Raises BatchInvalid for a wrong sequence id, an
        unreported rejection, or the producer's failure.
        """
        if self._waiting or not self._accept(entries, handle):
            return False
        if not self._is_collect_scheduled:
            self._is_collect_scheduled = True
            with suppress(RuntimeError):  # The loop is closed, so `failure` is set.
                call_soon(self.collect)
        if self.failure is not None:  # The loop may have collected for the last time.
            raise self.failure
        return True

    async def add(self, entries: Sequence[Entry], handle: Any) -> None:
        """Wait for space and accept all entries. Callers are served in order."""
        self.report_rejection()
        earlier_rejection = self.rejection
        self._waiting += 1
        try:
            async with self._turn:
                while True:
                    # Each waiter must fail, or it would take the place of the rejected messages.
                    self.report_rejection(again=self.rejection is not earlier_rejection)
                    if self._accept(entries, handle):
                        break
                    await self._progress.wait()
        finally:
            self._waiting -= 1
        self.collect()

    def _accept(self, entries: Sequence[Entry], handle: Any) -> bool:
        if self.failure is not None:
            raise self.failure
        if (rejection := self.rejection) is not None and not rejection.rewound:
            self.report_rejection()
            self._sequences.rewind(rejection.first_sequence)
            rejection.rewound = True
        now, added_bytes = monotonic(), self._added_bytes
        for entry in entries:
            entry.handle, entry.added_at = handle, now
            added_bytes += entry.size
        used_messages = self.added_messages - self._released_messages
        # An empty buffer accepts anything, because an oversized call would otherwise wait forever.
        if used_messages > 0 and (
            used_messages + len(entries) > self._max_messages
            or added_bytes - self._released_bytes > self._max_bytes
        ):
            return False
        state = self._sequences.check(entries), self.added_messages + len(entries), added_bytes
        inbox, item = self._inbox, (entries, rejection)
        # One line without a call, so that an interrupt cannot use up ids or space for unsent messages.
        self._sequences.state, self.added_messages, self._added_bytes = state; inbox += [item]  # noqa: E702 # fmt: skip
        return True

    def collect(self) -> None:
        """Take over the accepted entries on the event loop."""
        self._is_collect_scheduled = False
        collected: list[Entry] = []
        for _ in range(len(self._inbox)):
            entries, known_rejection = self._inbox[0]
            for entry in entries:
                self._pending[entry] = None
            self._inbox.popleft()  # Only now, so that `count_pending` cannot miss the entries.
            if self.rejection is None or self.rejection is known_rejection:
                collected += entries
            else:
                self.complete([SendResult(entry, self.rejection.error) for entry in entries])
        if collected and self.failure is not None:
            self.complete([SendResult(entry, self.failure) for entry in collected])
        elif collected:
            self._on_entries(collected)

    # Results

    def complete(self, outcomes: Sequence[SendResult]) -> None:
        """Free the entries' space and resolve their futures."""
        self._released_messages += len(outcomes)
        self._released_bytes += sum([outcome.entry.size for outcome in outcomes])
        for outcome in outcomes:
            entry, result = outcome.entry, outcome.result
            try:
                if not isinstance(result, MessageId):
                    _fail_future(entry, result)
                elif type(entry.handle) is BatchResults:
                    entry.handle.record(entry, result)
                else:
                    entry.handle.set_result(result)
            except _ALREADY_DONE:
                pass
            # An error's traceback can refer to the entry, which would be a cycle.
            entry.handle = entry.transaction = None
            del self._pending[entry]
        self._progress.set()
        self._progress.clear()

    def reject(self, error: Exception, outcomes: Sequence[SendResult]) -> None:
        """Record that the server had no space for these entries."""
        first_sequence = min(outcome.entry.sequence for outcome in outcomes)
        if self.rejection is not None and not self.rejection.rewound:
            first_sequence = min(first_sequence, self.rejection.first_sequence)
        self.rejection = Rejection(error, first_sequence)

    def report_rejection(self, *, again: bool = False) -> None:
        """Raise the latest rejection, unless the application already knows it."""
        if (rejection := self.rejection) is not None and (again or not rejection.reported):
            rejection.reported = True
            raise rejection.error

    def mark_rejection_reported(self) -> None:
        if (rejection := self.rejection) is not None:
            rejection.reported = True

    def expire(self, added_before: float, make_error: Callable[[], Exception]) -> None:
        """Fail overdue futures. Their messages stay queued, so that no key has a gap."""
        self.collect()
        for entry in self._pending:
            if entry.added_at > added_before:
                break
            if not _future(entry).done():
                _fail_future(entry, make_error())

    def fail(self, error: Exception) -> None:
        """Fail all entries and waiters, now and in the future."""
        self.failure = self.failure or error
        self.collect()
        self.complete([SendResult(entry, error) for entry in self._pending])

    async def wait_for_results(self) -> None:
        """Wait until the entries that have been collected so far are complete."""
        last = next(reversed(self._pending), None)
        while last is not None and self._pending and next(iter(self._pending)).added_at <= last.added_at:
            await self._progress.wait()


def _future(entry: Entry) -> Any:
    return entry.handle.future if isinstance(entry.handle, BatchResults) else entry.handle


def _fail_future(entry: Entry, error: Exception) -> None:
    with suppress(*_ALREADY_DONE):
        _future(entry).set_exception(error)
        _future(entry).exception()  # The producer logs the failure, so asyncio need not log it per message.
