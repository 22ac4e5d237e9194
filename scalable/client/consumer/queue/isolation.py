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


class SuspectIsolation:
    """Decides when the application may receive a message. All topics of a consumer share one instance."""

    def __init__(self) -> None:
        self.segments: WeakSet[QueueSegment] = WeakSet()
        self.transactions: WeakKeyDictionary[TransactionWork, Callable[[TransactionWork], None] | None] = (
            WeakKeyDictionary()
        )
        """The transactions with reservations. While one has only one, a function marks that as shared."""
        self.demand: Demand | None = None
        """Set by a worker."""

        self._attempts: list[Attempt] = []
        self._error: LastAttemptShared | None = None
        self._has_rejected = False
        self._batch_has_messages = self._batch_is_closed = False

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
            each.segment is segment and each.claimed.offset == offset and each.claimed.is_isolated
            for each in self._attempts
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
        attempts = self._attempts = [
            each
            for each in self._attempts
            if each.is_waiting
            or each.is_running
            or each.has_unconfirmed_ack
            or each.is_reserved(now - ack_timeout_seconds)
        ]
        waiting = next((each for each in attempts if each.is_waiting), None)
        if waiting is not None and waiting.claimed is not claimed:
            return False
        if waiting is None and claimed.suspect:
            attempts.append(Attempt(segment, claimed))
        if any(each.claimed.last for each in attempts) and self._wait_for_handlers(now, ack_timeout_seconds):
            return False
        if claimed.suspect and not claimed.recorded:
            if not segment.is_reporting(claimed):
                segment.starting = claimed
            return False
        # If this message crashed the worker now, a successful attempt would count as a failure.
        return not any(each.has_unconfirmed_ack for each in attempts)

    def _wait_for_handlers(self, now: float, ack_timeout_seconds: float) -> bool:
        if self.demand is not None:  # The worker's time limit ends the wait.
            return self.demand.free_slots < self.demand.slots

        # The wait must end: a handler can hang, and an application can acknowledge in batches.
        started = [each.started_at for segment in self.segments for each in segment.running.values()]
        started += [each.claimed.started_at for each in self._attempts if each.claimed.transaction]
        limit_seconds = min(MAX_WAIT_SECONDS, ack_timeout_seconds * WAIT_FRACTION)
        return bool(started) and now - min(started) < limit_seconds

    @property
    def has_running(self) -> bool:
        return any(segment.running for segment in self.segments)

    def _running(self) -> list[Attempt]:
        return [Attempt(segment, each) for segment in self.segments for each in segment.running.values()]

    def mark_concurrent(self) -> None:
        """Treat all running messages like a batch, because one handler may be delaying the others."""
        if len(running := self._running()) > 1:
            for each in running:
                each.claimed.batch = each.claimed.batch or object()

    def reject(self, claimed: Claimed) -> None:
        """Keep a negative acknowledgement until it is known whether the rest of the batch fails too."""
        claimed.rejected = self._has_rejected = True

    def release_rejected(self) -> None:
        """Release the rejected messages of finished batches. Only a batch's sole failure counts."""
        if not self._has_rejected:
            return

        running = self._running()
        unfinished = {each.claimed.batch for each in running if not each.claimed.rejected}
        failures = Counter(each.claimed.batch for each in running if each.claimed.rejected)
        self._has_rejected = not unfinished.isdisjoint(failures)

        for each in running:
            if each.claimed.batch not in unfinished:
                each.segment.fail_attempt(each.claimed.offset, suspect=failures[each.claimed.batch] > 1)


def mark_batches(claims: list[Claimed], batch_size: int) -> None:
    """Record which of the claims the application received together."""
    if batch_size > 1:
        # The loop ends early, because a last batch of one message needs no mark.
        for start in range(0, len(claims) - 1, batch_size):
            batch = object()
            for claimed in claims[start : start + batch_size]:
                claimed.batch = batch
