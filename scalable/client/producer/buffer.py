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
from dataclasses import dataclass, field
from itertools import count, repeat
from time import monotonic
from typing import Any

from scalable.client.interrupts import suppress_errors
from scalable.client.producer.accumulator import BLOCKED_ERRORS, SendResult
from scalable.client.producer.batches import Entry, MessageId, Run, Submitted
from scalable.client.producer.receipts import AnyFuture, UnseenErrors, has_taken_error, peek_error
from scalable.client.producer.sequences import SequenceValidator
from scalable.client.producer.validation import MessageLimits
from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import SequenceSkipped

_ALREADY_DONE = (asyncio.InvalidStateError, InvalidStateError)
"""Raised for a future that has timed out or that its owner has cancelled."""
_REFUSED_FOR_NOW = (*BLOCKED_ERRORS, SequenceSkipped)
MAX_EARLIER_FUTURES = 1_000
"""How many futures with an untaken error a rejection inherits from the one that it replaces."""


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
    next call raises the error once. So does `flush`, unless the error was taken from all futures.
    """

    error: Exception
    futures: list[AnyFuture] = field(default_factory=list)
    """The futures of the rejected calls outside transactions."""
    transactions: set[TransactionWork] = field(default_factory=set)
    """The transactions of the other calls. Their commit raises the error, so a later one must not."""
    is_reported: bool = False
    is_settled: bool = False
    """Whether the buffer accepts calls again."""

    def add(self, entries: Sequence[Entry | Run]) -> None:
        self.transactions |= {entry.transaction for entry in entries if entry.transaction is not None}
        self.futures += {_future_of(entry) for entry in entries if entry.transaction is None}

    def list_untaken(self) -> list[AnyFuture]:
        if self.is_reported:
            return []
        return [future for future in self.futures if not has_taken_error(future, BLOCKED_ERRORS)]

    def is_news_to(self, transaction: TransactionWork | None) -> bool:
        """Return whether a new call, in this transaction or in none, has to raise the error."""
        if self.is_reported or self.is_settled:
            return False
        if transaction in self.transactions:
            return True
        futures = self.futures
        return bool(futures) and not any(has_taken_error(future, BLOCKED_ERRORS) for future in futures)

    def report(self) -> Exception:
        """Return the error, which no later call then raises."""
        self.is_reported = True
        self.futures = []
        return self.error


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

        self.sequences = SequenceValidator()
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

        `call_soon` schedules a function on the event loop. Raises the error of a wrong sequence id, a
        rejection that the application has not noticed, or the producer's failure.
        """
        try:
            if self._waiting_callers or not self._accept(entries, handle):
                return False
        except _REFUSED_FOR_NOW:
            self.sequences.record_unsent(entries)
            raise

        if not self._is_collect_scheduled:
            self._is_collect_scheduled = True
            with suppress_errors(RuntimeError):  # The loop is closed, so `failure` is set.
                call_soon(self.collect)

        if self.failure is not None:  # The loop may have collected for the last time.
            raise self.failure
        return True

    async def add(self, entries: Submitted, handle: Any) -> None:
        """Wait for space and accept all entries. Callers are served in order."""
        earlier_rejection = self.rejection

        self._waiting_callers += 1
        try:
            self._raise_if_unnoticed(earlier_rejection, entries)
            async with self._turn:
                while True:
                    # A rejection since this call began fails every waiter, even if it was already reported.
                    # Otherwise a waiter's messages would overtake the rejected ones.
                    if self.rejection is not None and self.rejection is not earlier_rejection:
                        raise self.rejection.report()
                    if self._accept(entries, handle):
                        break
                    await self._progress.wait()
        # The send timeout cancels the wait, and so may a timeout of the application.
        except (*_REFUSED_FOR_NOW, asyncio.CancelledError):
            self.sequences.record_unsent(entries)
            raise
        finally:
            self._waiting_callers -= 1

        self.collect()

    def _raise_if_unnoticed(self, rejection: Rejection | None, entries: Submitted) -> None:
        if rejection is not None and rejection.is_news_to(entries[0].transaction):
            raise rejection.report()

    def _accept(self, entries: Submitted, handle: Any) -> bool:
        """Put a call's entries in the inbox and return True, or return False if they do not fit."""
        if self.failure is not None:
            raise self.failure

        rejection = self.rejection
        if rejection is not None and not rejection.is_settled:
            self._raise_if_unnoticed(rejection, entries)
            # Other segments may still have higher ids, which must not get ahead of an id that is sent again.
            if self.sequences.is_explicit and self.used_messages:
                return False
            rejection.is_settled = True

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

        sequence_state = self.sequences.check(entries)
        state = sequence_state, self.added_messages + messages, added_bytes
        inbox = self._inbox
        call = entries, rejection
        # One line without a call, so that an interrupt cannot use up ids or space for unsent messages.
        self.sequences.state, self.added_messages, self._added_bytes = state; inbox += [call]  # noqa: E702 # fmt: skip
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
                self.sequences.record_refused(entries)
                self.rejection.add(entries)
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
        """Record that the topic has refused these entries. Call this before `complete`."""
        entries = [outcome.entry for outcome in outcomes]
        rejection = Rejection(error)
        rejection.add(entries)

        if (previous := self.rejection) is not None:
            rejection.futures += previous.list_untaken()[:MAX_EARLIER_FUTURES]
            if not previous.is_settled:
                rejection.transactions |= previous.transactions

        self.rejection = rejection
        self.sequences.record_refused(entries)

    def mark_rejection_reported(self) -> None:
        if (rejection := self.rejection) is not None:
            rejection.report()

    def raise_untaken_error(self) -> None:
        """Raise the first error that the application has not taken from its future. Any thread may do so."""
        if (rejection := self.rejection) is not None and rejection.futures:
            if rejection.list_untaken():
                raise rejection.report()
            rejection.report()  # The next flush need not look at the futures again.
        self.unseen_errors.raise_first()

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


def _future_of(entry: Entry | Run) -> AnyFuture:
    handle = entry.handle
    future: AnyFuture = handle.future if type(handle) is BatchResults else handle
    return future


def _fail_future(future: asyncio.Future[Any] | Future[Any], error: Exception) -> None:
    with suppress(*_ALREADY_DONE):
        future.set_exception(error)
        peek_error(future)  # The producer logs the failure, so asyncio need not log it per message.
