"""Find the message that fails, without blaming the messages that were processed or prefetched with it.

A message that has failed before gets a batch of its own. After a crash, the server cannot tell which of the
worker's messages the application was processing, so all of them become *suspects*. So do messages that fail
together on their last attempt. A suspect reaches the application only after the server has recorded the
attempt. Its last attempt also runs alone, so that a concurrent handler cannot take it down. Performs no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary, WeakSet

from scalable.client.connection import logger
from scalable.client.consumer.demand import Demand
from scalable.client.consumer.queue.segment import Claimed, QueueSegment
from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import LastAttemptShared

MAX_WAIT_SECONDS = 30.0
WAIT_FRACTION = 1 / 4
"""The longest wait for a running handler, as a fraction of the acknowledgement timeout."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """An attempt to process a suspect. Its state is derived from the segment, so a lost claim ends it."""

    segment: QueueSegment
    claimed: Claimed

    @property
    def is_waiting(self) -> bool:
        return self.segment.buffer.get(self.claimed.offset) is self.claimed

    @property
    def is_running(self) -> bool:
        return self.segment.running.get(self.claimed.offset) is self.claimed

    def is_reserved(self, started_after: float) -> bool:
        """Return whether a recent attempt can still fail with its transaction."""
        work = self.claimed.transaction
        return work is not None and work.state == "OPEN" and self.claimed.started_at > started_after

    @property
    def has_unconfirmed_ack(self) -> bool:
        return self.segment.attached and self.segment.is_acknowledged(self.claimed.message)

    def is_open(self, started_after: float) -> bool:
        """Return whether the attempt has yet to start, or its outcome is not stored yet."""
        return (
            self.is_waiting or self.is_running or self.has_unconfirmed_ack or self.is_reserved(started_after)
        )


class SuspectIsolation:
    """Decides when the application may receive a message. All topics of a consumer share one instance."""

    def __init__(self) -> None:
        self.segments: WeakSet[QueueSegment] = WeakSet()
        self.transactions: WeakKeyDictionary[TransactionWork, Callable[[TransactionWork], None] | None] = (
            WeakKeyDictionary()
        )
        """The transactions with reservations.

        While a transaction has only one message, its value is a function that marks that message as shared.
        """
        self.demand: Demand | None = None
        """Set by a worker."""

        self._attempts: list[Attempt] = []
        self._error: LastAttemptShared | None = None
        """The error for the application's next receive call."""
        self._has_rejected = False
        """Whether a negative acknowledgement may still wait for the rest of its batch."""

        self._batch_has_messages = False
        self._batch_is_closed = False
        """Whether the current batch has a message that must not share it."""

    @property
    def is_active(self) -> bool:
        """Whether buffered messages may have to wait."""
        return bool(self._attempts) or self._error is not None

    def start_batch(self) -> None:
        """Begin a new batch for the application, or raise a recorded LastAttemptShared.

        The error is raised here, before the batch has messages. Raised later, it would fail them too.
        """
        if (error := self._error) is not None:
            self._error = None
            raise error

        self._batch_has_messages = self._batch_is_closed = False

    def report_shared(self, work: TransactionWork) -> None:
        """Warn that a message that must run alone shares its transaction with others.

        If the transaction aborts, the server does not count the attempt. Unless the application changes, the
        message would repeat forever and never become a dead letter.
        """
        # The callback does not run if another process ends the transaction.
        logger.warning(
            "Transaction %s has several messages, one of which must run alone. If it aborts, the attempt "
            "does not count. Use one transaction for each result of receive_batch.",
            work.transaction_id,
        )
        work.on_end(partial(self._on_shared_end, work.transaction_id))

    def _on_shared_end(self, transaction_id: str, committed: bool) -> None:
        if not committed:
            self._error = LastAttemptShared(transaction_id=transaction_id)

    def is_isolated(self, segment: QueueSegment, offset: int) -> bool:
        return any(
            attempt.segment is segment and attempt.claimed.offset == offset and attempt.claimed.is_isolated
            for attempt in self._attempts
        )

    def admit(self, segment: QueueSegment, claimed: Claimed, now: float, ack_timeout_seconds: float) -> bool:
        """Return whether the message may join the current batch.

        For a suspect, this sets `segment.starting`, which makes the fetcher report the attempt.
        """
        if self._batch_is_closed:
            return False

        if claimed.alone or self._attempts:
            if self._batch_has_messages or not self._may_start(segment, claimed, now, ack_timeout_seconds):
                return False
            self._batch_is_closed = claimed.alone or bool(self._attempts)

        self._batch_has_messages = True
        return True

    def _may_start(
        self, segment: QueueSegment, claimed: Claimed, now: float, ack_timeout_seconds: float
    ) -> bool:
        """Return whether the open attempts allow a message to start. For a suspect, open its attempt."""
        started_after = now - ack_timeout_seconds
        self._attempts = [attempt for attempt in self._attempts if attempt.is_open(started_after)]

        # One suspect at a time waits for its start, and no other message may overtake it.
        waiting = next((attempt for attempt in self._attempts if attempt.is_waiting), None)
        if waiting is not None and waiting.claimed is not claimed:
            return False
        if waiting is None and claimed.suspect:
            self._attempts.append(Attempt(segment, claimed))

        has_last_attempt = any(attempt.claimed.last for attempt in self._attempts)
        if has_last_attempt and self._must_wait_for_handlers(now, ack_timeout_seconds):
            return False

        if claimed.suspect and not claimed.recorded:
            if not segment.is_reporting(claimed):
                segment.starting = claimed
            return False

        # If this message crashed the worker now, a successful attempt would count as a failure.
        return not any(attempt.has_unconfirmed_ack for attempt in self._attempts)

    def _must_wait_for_handlers(self, now: float, ack_timeout_seconds: float) -> bool:
        if self.demand is not None:  # The worker's time limit ends the wait.
            return self.demand.free_slots < self.demand.slots

        start_times = [attempt.claimed.started_at for attempt in self._running()]
        start_times += [
            attempt.claimed.started_at for attempt in self._attempts if attempt.claimed.transaction
        ]
        if not start_times:
            return False

        # The wait must end: a handler can hang, and an application can acknowledge in batches.
        limit_seconds = min(MAX_WAIT_SECONDS, ack_timeout_seconds * WAIT_FRACTION)
        return now - min(start_times) < limit_seconds

    @property
    def has_running(self) -> bool:
        return any(segment.running for segment in self.segments)

    def _running(self) -> list[Attempt]:
        running = []
        for segment in self.segments:
            running += [Attempt(segment, claimed) for claimed in segment.running.values()]
        return running

    def mark_concurrent(self) -> None:
        """Treat all running messages like a batch, because one handler may be delaying the others."""
        running = self._running()
        if len(running) > 1:
            for attempt in running:
                if attempt.claimed.batch is None:
                    attempt.claimed.batch = object()

    def reject(self, claimed: Claimed) -> None:
        """Keep a negative acknowledgement until it is known whether the rest of the batch fails too."""
        claimed.rejected = self._has_rejected = True

    def release_rejected(self) -> None:
        """Release the rejected messages of finished batches.

        The failure counts if a batch has only one. Several messages that fail together become suspects.
        """
        if not self._has_rejected:
            return

        running = self._running()
        unfinished_batches = {attempt.claimed.batch for attempt in running if not attempt.claimed.rejected}
        failures_by_batch = Counter(attempt.claimed.batch for attempt in running if attempt.claimed.rejected)
        self._has_rejected = not unfinished_batches.isdisjoint(failures_by_batch)

        for attempt in running:
            claimed = attempt.claimed
            if claimed.batch not in unfinished_batches:
                attempt.segment.fail_attempt(claimed.offset, suspect=failures_by_batch[claimed.batch] > 1)


def mark_batches(claims: list[Claimed], batch_size: int) -> None:
    """Record which of the claims the application received together."""
    if batch_size > 1:
        # The loop ends early, because a last batch of one message needs no mark.
        for start in range(0, len(claims) - 1, batch_size):
            batch = object()
            for claimed in claims[start : start + batch_size]:
                claimed.batch = batch
