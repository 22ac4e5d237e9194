"""Find the message that fails, without blaming the messages that were processed or prefetched with it.

A message that has failed before gets a batch of its own. After a crash, the server cannot tell which of the
worker's messages the application was processing, so all of them become *suspects*. So do messages that fail
together on their last attempt. A suspect reaches the application only after the server has recorded the
attempt. Its last attempt also runs alone, so that a concurrent handler cannot take it down. Performs no I/O.

* A *batch* is the messages that one receive call returns to the application.
* A *last attempt* is one whose failure makes the message a dead letter.
* A message is *waiting* while it is prefetched, and *running* once the application has received it.
* A message is *reserved* if the application has acknowledged it in a transaction that is still open.

Example: a consumer crashes with offsets 1 to 3, because of 2. The next consumer reports 1, receives it alone
and acknowledges it. Only when that is stored does it report and receive 2. The next crash thus counts against
2 only. See docs/design/queues.md#poison-messages.
"""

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
    """An attempt to process a message, usually a suspect.

    Its state is derived from the segment, so the attempt ends by itself if the consumer loses the message.
    """

    segment: QueueSegment
    claimed: Claimed

    @property
    def is_waiting(self) -> bool:
        return self.segment.buffer.get(self.claimed.offset) is self.claimed

    @property
    def is_running(self) -> bool:
        return self.segment.running.get(self.claimed.offset) is self.claimed

    def is_reserved(self, started_after: float) -> bool:
        """Return whether the attempt began after `started_after`, and can still fail with its transaction.

        The limit keeps a transaction that never ends from blocking other messages forever.
        """
        work = self.claimed.transaction
        return work is not None and work.state == "OPEN" and self.claimed.started_at > started_after

    @property
    def has_unconfirmed_ack(self) -> bool:
        """Whether the message is acknowledged, and the server's confirmation can still be expected."""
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
        """The segments that may have running messages."""
        self.transactions: WeakKeyDictionary[TransactionWork, Callable[[TransactionWork], None] | None] = (
            WeakKeyDictionary()
        )
        """The transactions with reservations.

        While a transaction has only one message, its value is a function that marks that message as shared.
        """
        self.demand: Demand | None = None
        """Set by a worker."""

        self._attempts: list[Attempt] = []
        """The attempts of suspects that were still open at the last `_may_start`."""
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
        """Return whether this message is a suspect on its last attempt, which must run alone."""
        return any(
            attempt.segment is segment and attempt.claimed.offset == offset and attempt.claimed.is_isolated
            for attempt in self._attempts
        )

    def admit(self, segment: QueueSegment, claimed: Claimed, now: float, ack_timeout_seconds: float) -> bool:
        """Return whether the message may join the current batch, and if so, count it as part of the batch.

        An ordinary message always may, unless the batch is closed. A suspect is refused until the server has
        recorded its attempt: this sets `segment.starting`, which makes the fetcher report the attempt.
        """
        if self._batch_is_closed:
            return False

        # A message needs a batch of its own if it has failed before, or while a suspect's attempt is open.
        if claimed.alone or self._attempts:
            if self._batch_has_messages or not self._may_start(segment, claimed, now, ack_timeout_seconds):
                return False
            # `_may_start` has dropped the attempts that ended, so the batch may stay open after all.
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

        # A suspect's last attempt runs alone: it waits for the running messages, and others wait for it.
        has_last_attempt = any(attempt.claimed.last for attempt in self._attempts)
        if has_last_attempt and self._must_wait_for_handlers(now, ack_timeout_seconds):
            return False

        # The server must record a suspect's attempt first, or another crash would not count.
        if claimed.suspect and not claimed.recorded:
            if not segment.is_reporting(claimed):
                segment.starting = claimed
            return False

        # Wait until the suspects' acknowledgements are stored. If this message crashed the process before
        # that, their successful attempts would count as failures.
        return not any(attempt.has_unconfirmed_ack for attempt in self._attempts)

    def _must_wait_for_handlers(self, now: float, ack_timeout_seconds: float) -> bool:
        """Return whether a message must wait because the application is still processing others."""
        # A worker knows whether any handler is running. Its time limit ends the wait.
        if self.demand is not None:
            return self.demand.free_slots < self.demand.slots

        # A suspect that was acknowledged in a transaction is no longer running, but can still fail.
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
        """Return an attempt for every running message, whether or not it is a suspect."""
        running = []
        for segment in self.segments:
            running += [Attempt(segment, claimed) for claimed in segment.running.values()]
        return running

    def mark_concurrent(self) -> None:
        """Treat all running messages like a batch, because one handler may be delaying the others.

        If several are running, each of them gets a `batch`. That makes `Claimed.may_be_blamed` true for a
        last attempt, so that a timeout makes the message a suspect instead of a dead letter.
        """
        running = self._running()
        if len(running) > 1:
            for attempt in running:
                if attempt.claimed.batch is None:
                    attempt.claimed.batch = object()

    def reject(self, claimed: Claimed) -> None:
        """Keep a negative acknowledgement until it is known whether the rest of the batch fails too."""
        claimed.rejected = self._has_rejected = True

    def release_rejected(self) -> None:
        """Release the rejected messages of each batch in which no other message is still running.

        If only one message of a batch was rejected, its failure counts. Several become suspects instead.
        """
        if not self._has_rejected:
            return

        running = self._running()
        unfinished_batches = {attempt.claimed.batch for attempt in running if not attempt.claimed.rejected}
        failures_by_batch = Counter(attempt.claimed.batch for attempt in running if attempt.claimed.rejected)
        # Rejections in unfinished batches remain for a later call.
        self._has_rejected = not unfinished_batches.isdisjoint(failures_by_batch)

        for attempt in running:
            claimed = attempt.claimed
            # A running message outside the unfinished batches is a rejected one.
            if claimed.batch not in unfinished_batches:
                attempt.segment.fail_attempt(claimed.offset, suspect=failures_by_batch[claimed.batch] > 1)


def mark_batches(claims: list[Claimed], batch_size: int) -> None:
    """Give the messages that the application received together the same `batch` marker.

    The application received `claims` in this order, in calls of `batch_size` messages.
    """
    if batch_size > 1:
        # The loop ends early, because a last batch of one message needs no mark.
        for start in range(0, len(claims) - 1, batch_size):
            batch = object()
            for claimed in claims[start : start + batch_size]:
                claimed.batch = batch
