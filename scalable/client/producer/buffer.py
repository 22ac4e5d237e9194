"""Track a producer's messages from their submission to their result, and limit their memory.

A *call* is one `submit` or `submit_batch`. Its messages are entries or a run (see `batches.py`). Its *handle*
receives their results: a future for a single message, and `BatchResults` for a batch. A call has three steps:

1. The caller's thread *accepts* it into the inbox, if the buffer has space.
2. The event loop *collects* it from the inbox, and passes its messages on to be sent.
3. The event loop *completes* each message with its id or an error, which frees its space.

A *rejection* means that the topic takes no messages for now, for example because of a quota.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, repeat
from time import monotonic
from typing import Any

from scalable.client.interrupts import suppress_errors
from scalable.client.producer.accumulator import BLOCKED_ERRORS, SendResult
from scalable.client.producer.batches import Entry, MessageId, Run, Submitted
from scalable.client.producer.receipts import UnseenErrors, peek_error
from scalable.client.producer.validation import MessageLimits, SequenceValidator

_ALREADY_DONE = (asyncio.InvalidStateError, InvalidStateError)
"""Raised for a future that has timed out or that its owner has cancelled."""


class BatchResults:
    """Tracks all messages of a `submit_batch` call, and collects their ids for its single future.

    An entry or a run refers to this object. A reference back would be a cycle that is never collected.
    """

    def __init__(self, entries: Submitted, future: asyncio.Future[Any] | Future[Any]) -> None:
        self.future = future
        if entries and isinstance(entries[0], Run):
            self.remaining = len(entries[0].keys)
        else:
            self.remaining = len(entries)
        self.remaining_bytes = sum([entry.size for entry in entries])
        self.added_at = 0.0

        self.ids: list[MessageId | None] = [None] * self.remaining
        self._rejection: Exception | None = None
        if not entries:
            future.set_result([])

    def record(self, entry: Entry | Run, result: MessageId | Exception) -> int:
        """Record the result of an entry or a run, and return its number of messages."""
        messages = len(entry.keys) if isinstance(entry, Run) else 1
        self.remaining -= messages
        self.remaining_bytes -= entry.size

        if isinstance(result, BLOCKED_ERRORS):
            # Wait for the other segments, or their rejections would fail the application's next call too.
            self._rejection = result
        elif not isinstance(result, MessageId):
            _fail_future(self.future, result)
        elif isinstance(entry, Entry):
            self.ids[entry.result_index] = result
        else:
            # `result` is the id of the run's first message. The others follow it, and `ids` is endless.
            ids = map(MessageId, repeat(result.segment_id), count(result.offset), count(result.index))
            for index, message_id in zip(entry.result_indexes, ids, strict=False):
                self.ids[index] = message_id

        if not self.remaining:
            self._resolve_future()
        return messages

    def _resolve_future(self) -> None:
        if self._rejection is not None:
            _fail_future(self.future, self._rejection)
        else:
            with suppress(*_ALREADY_DONE):
                self.future.set_result(self.ids)


Pending = Entry | BatchResults
"""One unconfirmed call: a single message, or all messages of a `submit_batch`."""


@dataclass(slots=True)
class Rejection:
    """One of `BLOCKED_ERRORS`, which the application has to see.

    An application that ignores the futures of `submit` would not notice that messages are missing, so its
    next call raises the error once.
    """

    error: Exception
    first_sequence: int
    """The lowest sequence id among the rejected messages."""
    reported: bool = False
    rewound: bool = False
    """Whether the buffer accepts the rejected sequence ids again."""


class SendBuffer:
    """The unconfirmed messages of a producer.

    Any one thread at a time may call `try_add`. Everything else belongs to the event loop, which passes new
    entries to `on_entries`. The two sides share no lock, because a signal handler that flushes can interrupt
    `try_add`. Instead, each counter has a single writer.
    """

    def __init__(
        self, on_entries: Callable[[list[Entry | Run]], None], *, max_bytes: int, max_messages: int
    ) -> None:
        if min(max_bytes, max_messages) < 1:
            raise ValueError("max_pending_bytes and max_pending_messages must be at least 1.")

        self._on_entries = on_entries
        self._max_bytes = max_bytes
        self._max_messages = max_messages

        self.limits = MessageLimits(0, 0)
        """The server's size limits. They are 0 until the producer has connected."""
        self.failure: Exception | None = None
        """The error with which the producer has stopped for good."""
        self.rejection: Rejection | None = None
        self.unseen_errors = UnseenErrors(max_messages)
        """The errors of single messages. A failure or a rejection has its own way to the application."""

        self.added_messages = self._added_bytes = 0
        self._released_messages = self._released_bytes = 0

        self._sequences = SequenceValidator()
        self._inbox: deque[tuple[Submitted, Rejection | None]] = deque()
        """The accepted calls that the event loop has yet to collect, each with the rejection it knew of."""
        self._is_collect_scheduled = False
        self._pending: dict[Pending, None] = {}
        """The collected calls without a complete result, oldest first."""

        self._progress = asyncio.Event()
        """Wakes the current waiters whenever messages are completed."""
        self._turn = asyncio.Lock()
        """Serves the callers that wait for space in their order of arrival."""
        self._waiting_callers = 0

    @property
    def used_messages(self) -> int:
        return self.added_messages - self._released_messages

    @property
    def used_bytes(self) -> int:
        return self._added_bytes - self._released_bytes

    def count_pending(self, until: float) -> int:
        """Count the entries that were added up to a monotonic time. Any thread may call this."""
        # Read the inbox first, because `collect` moves calls from there to `_pending`.
        calls = {_pending_of(entries[0]) for entries, _ in list(self._inbox)}
        calls.update(list(self._pending))

        messages = 0
        for call in calls:
            if call.added_at <= until:
                messages += call.remaining if isinstance(call, BatchResults) else 1
        return messages

    # Adding

    def try_add(self, entries: Submitted, handle: Any, call_soon: Callable[..., object]) -> bool:
        """Accept all entries, or return False if the caller must wait with `add`.

        `call_soon` schedules a function on the event loop. Raises BatchInvalid for a wrong sequence id, an
        unreported rejection, or the producer's failure.
        """
        if self._waiting_callers or not self._accept(entries, handle):
            return False

        if not self._is_collect_scheduled:
            self._is_collect_scheduled = True
            with suppress_errors(RuntimeError):  # The loop is closed, so `failure` is set.
                call_soon(self.collect)

        if self.failure is not None:  # The loop may have collected for the last time.
            raise self.failure
        return True

    async def add(self, entries: Submitted, handle: Any) -> None:
        """Wait for space and accept all entries. Callers are served in order."""
        self.report_rejection()
        earlier_rejection = self.rejection

        self._waiting_callers += 1
        try:
            async with self._turn:
                while True:
                    # A rejection since this call began fails every waiter, even if it was already reported.
                    # Otherwise a waiter's messages would overtake the rejected ones.
                    self.report_rejection(again=self.rejection is not earlier_rejection)
                    if self._accept(entries, handle):
                        break
                    await self._progress.wait()
        finally:
            self._waiting_callers -= 1

        self.collect()

    def _accept(self, entries: Submitted, handle: Any) -> bool:
        """Put a call's entries in the inbox and return True, or return False if they do not fit."""
        if self.failure is not None:
            raise self.failure

        # After a rejection, the application must first see the error. It may then reuse the rejected ids.
        rejection = self.rejection
        if rejection is not None and not rejection.rewound:
            self.report_rejection()
            self._sequences.rewind(rejection.first_sequence)
            rejection.rewound = True

        now = monotonic()
        added_bytes = self._added_bytes
        messages = 1
        if type(handle) is BatchResults:
            handle.added_at = now
            messages = handle.remaining
        for entry in entries:
            entry.handle = handle
            entry.added_at = now
            added_bytes += entry.size

        used_messages = self.added_messages - self._released_messages
        exceeds_limit = (
            used_messages + messages > self._max_messages
            or added_bytes - self._released_bytes > self._max_bytes
        )
        # An empty buffer accepts anything, because an oversized call would otherwise wait forever.
        if exceeds_limit and used_messages > 0:
            return False

        sequence_state = self._sequences.check(entries)
        state = sequence_state, self.added_messages + messages, added_bytes
        inbox = self._inbox
        call = entries, rejection
        # One line without a call, so that an interrupt cannot use up ids or space for unsent messages.
        self._sequences.state, self.added_messages, self._added_bytes = state; inbox += [call]  # noqa: E702 # fmt: skip
        return True

    def collect(self) -> None:
        """Move the accepted calls from the inbox to `_pending`, and pass their entries to `on_entries`."""
        self._is_collect_scheduled = False
        collected: list[Entry | Run] = []

        for _ in range(len(self._inbox)):
            entries, known_rejection = self._inbox[0]
            self._pending[_pending_of(entries[0])] = None
            self._inbox.popleft()  # Only now, so that `count_pending` cannot miss the entries.
            if self.rejection is None or self.rejection is known_rejection:
                collected += entries
            else:  # The call came before this rejection, so its messages must not overtake the rejected ones.
                self.complete([SendResult(entry, self.rejection.error) for entry in entries])

        if collected and self.failure is not None:
            self.complete([SendResult(entry, self.failure) for entry in collected])
        elif collected:
            self._on_entries(collected)

    # Results

    def complete(self, outcomes: Sequence[SendResult]) -> None:
        """Free the entries' space and resolve their futures."""
        self._released_bytes += sum([outcome.entry.size for outcome in outcomes])

        for outcome in outcomes:
            entry = outcome.entry
            result = outcome.result
            handle = entry.handle
            if isinstance(result, Exception) and not isinstance(result, BLOCKED_ERRORS) and not self.failure:
                self.unseen_errors.add(handle.future if type(handle) is BatchResults else handle, result)

            if type(handle) is BatchResults:
                self._released_messages += handle.record(entry, result)
                if not handle.remaining:
                    del self._pending[handle]
            elif isinstance(entry, Entry):
                self._released_messages += 1
                try:
                    if isinstance(result, MessageId):
                        handle.set_result(result)
                    else:
                        _fail_future(handle, result)
                except _ALREADY_DONE:
                    pass
                del self._pending[entry]

            # An error's traceback can refer to the entry, which would be a cycle.
            entry.handle = entry.transaction = None

        # Wake the current waiters only.
        self._progress.set()
        self._progress.clear()

    def reject(self, error: Exception, outcomes: Sequence[SendResult]) -> None:
        """Record that the topic has refused these entries, so that the application's next call raises."""
        first_sequence = min(outcome.entry.sequence for outcome in outcomes)
        # If the previous rejection's ids have not been made reusable yet, this rejection covers them too.
        if self.rejection is not None and not self.rejection.rewound:
            first_sequence = min(first_sequence, self.rejection.first_sequence)
        self.rejection = Rejection(error, first_sequence)

    def report_rejection(self, *, again: bool = False) -> None:
        """Raise the latest rejection, unless it was already reported. With `again`, raise it even then."""
        rejection = self.rejection
        if rejection is not None and (again or not rejection.reported):
            rejection.reported = True
            raise rejection.error

    def mark_rejection_reported(self) -> None:
        if (rejection := self.rejection) is not None:
            rejection.reported = True

    def expire(self, added_before: float, make_error: Callable[[], Exception]) -> None:
        """Fail overdue futures. Their messages stay queued, so that no key has a gap."""
        self.collect()

        for call in self._pending:
            if call.added_at > added_before:
                break
            future = call.future if isinstance(call, BatchResults) else call.handle
            if not future.done():
                _fail_future(future, make_error())

    def fail(self, error: Exception) -> None:
        """Fail all entries and waiters, now and in the future."""
        self.failure = self.failure or error
        self.collect()

        batch_calls = [call for call in self._pending if isinstance(call, BatchResults)]
        for call in batch_calls:
            self._released_messages += call.remaining
            self._released_bytes += call.remaining_bytes
            _fail_future(call.future, error)
            del self._pending[call], call.future  # The error's traceback can refer to the call's entries.

        self.complete([SendResult(entry, error) for entry in self._pending if isinstance(entry, Entry)])

    async def wait_for_results(self) -> None:
        """Wait until the entries that have been collected so far are complete."""
        newest_call = next(reversed(self._pending), None)
        if newest_call is None:
            return

        while self._pending:
            oldest_call = next(iter(self._pending))
            if oldest_call.added_at > newest_call.added_at:
                return
            await self._progress.wait()


def _pending_of(entry: Any) -> Pending:
    """Return what stands for an entry's call in `SendBuffer._pending`."""
    handle = entry.handle
    return handle if type(handle) is BatchResults else entry


def _fail_future(future: asyncio.Future[Any] | Future[Any], error: Exception) -> None:
    with suppress(*_ALREADY_DONE):
        future.set_exception(error)
        peek_error(future)  # The producer logs the failure, so asyncio need not log it per message.
