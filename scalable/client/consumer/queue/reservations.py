"""Acknowledge queue messages in a transaction. Once they are reserved, the server handles the outcome.

To *reserve* a message is to store its acknowledgement as part of an open transaction. The commit acknowledges
the message, and an abort has it delivered again and counts a failed attempt.

A reservation is *shared* if another message may be the cause of the abort. A shared last attempt does not
make its message a dead letter, but a *suspect*. The last attempt of a suspect is *isolated*: it must run
alone, so that its failure can count. See isolation.py.
"""

from collections.abc import Iterable
from functools import partial
from weakref import WeakKeyDictionary

from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.client.consumer.queue.segment import QueueMessage
from scalable.client.consumer.reservation_sender import (
    ReservationRequest,
    ReservationSender,
    ReservedOffsets,
    Source,
    report_conflict,
)
from scalable.client.producer.batches import MessageId
from scalable.client.transactions.work import TransactionWork
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes

Offsets = dict[tuple[int, Hashes, int], list[int]]
"""Offsets by the fields of their `Source`."""


class QueueReservations:
    """The transactional acknowledgements of one topic."""

    def __init__(self, queue: QueueReceiveQueue, sender: ReservationSender, *, limits_attempts: bool) -> None:
        self._queue = queue
        self._sender = sender
        self._limits_attempts = limits_attempts
        """Whether the consumer has `max_deliveries`. Otherwise the cause of an abort does not matter."""
        self._deliveries: WeakKeyDictionary[TransactionWork, dict[MessageId, MessageId]] = WeakKeyDictionary()
        """For each transaction, the id object of the first delivery of each message that it has acknowledged.

        Two deliveries of a message have equal ids, but not the same object. So `is` reveals a message that
        was processed twice in one transaction.
        """

    def acknowledge(self, messages: Iterable[QueueMessage], work: TransactionWork) -> None:
        """Queue the reservation of the messages in the transaction `work`.

        The commit fails with a conflict if a message is from before a seek, has become a dead letter, is
        already acknowledged, or was processed twice in this transaction.
        """
        request = self._sender.next_request(work)
        first_deliveries = self._deliveries.setdefault(work, {})

        by_source: Offsets = {}
        has_batch_message = has_isolated_message = False
        for message in messages:
            message_id = message.message_id
            segment = self._queue.find_segment(message)
            if segment is None or message.incarnation < segment.incarnation:
                report_conflict(work, message_id.segment_id, "superseded")
                continue
            if message_id.offset in segment.dead:
                report_conflict(work, segment.segment_id, "dead")
                continue
            if segment.is_acknowledged(message):
                report_conflict(work, segment.segment_id, "acknowledged")
                continue

            first_delivery = first_deliveries.get(message_id)
            if first_delivery is message_id:  # The transaction has acknowledged this very delivery before.
                continue
            if first_delivery is None:
                first_deliveries[message_id] = message_id
            else:
                # The message is still reserved below, so that the abort returns it.
                report_conflict(work, segment.segment_id, "repeated")

            # From here on, the transaction's outcome decides about the message, and not its deadline.
            claimed = segment.stop_running(message_id.offset)
            if claimed is not None:
                claimed.transaction = work
                has_batch_message = has_batch_message or claimed.batch is not None
                has_isolated_message = has_isolated_message or claimed.is_isolated
            segment.discard(message_id.offset)  # A redelivered copy may already be buffered.

            # A queue's cursor always covers its whole segment.
            source = segment.segment_id, ALL_HASHES, message.incarnation
            by_source.setdefault(source, []).append(message_id.offset)

        _add(request, by_source)
        if by_source and self._limits_attempts:
            self._check_shared(work, by_source, shared=has_batch_message, isolated=has_isolated_message)

    def _check_shared(
        self, work: TransactionWork, by_source: Offsets, *, shared: bool, isolated: bool
    ) -> None:
        """Tell the server when a transaction's abort cannot be blamed on one message.

        If a transaction acknowledges messages 1 and 2 and then aborts, either may be the cause. The server
        must not send a healthy message to the dead-letter topic for that. `shared` says whether a message was
        received in a batch, and `isolated` whether one is a suspect that must run alone.
        """
        isolation = self._queue.isolation

        # Messages that are still running may cause the abort too. That does not excuse an isolated attempt,
        # or a slow message that always fails would never become a dead letter.
        if isolated:
            shared = False
        elif isolation.has_running:
            shared = True
        reserve_as_shared = partial(self._reserve_as_shared, by_source, isolated)

        has_several_messages = work in isolation.transactions or sum(map(len, by_source.values())) > 1
        if not (shared or has_several_messages):
            # The transaction may still get a second message. This one then becomes shared too.
            isolation.transactions[work] = reserve_as_shared
            return

        # If the transaction's first message was reserved as its only one, correct that too, but only once.
        reserve_as_shared(work)
        reserve_first_as_shared = isolation.transactions.get(work)
        if reserve_first_as_shared is not None:
            reserve_first_as_shared(work)
        isolation.transactions[work] = None

    def _reserve_as_shared(self, by_source: Offsets, isolated: bool, work: TransactionWork) -> None:
        """Reserve messages again with the `shared` flag, and warn if one of them had to run alone."""
        request = self._sender.next_request(work)
        request.shared = True
        _add(request, by_source)
        if isolated:
            self._queue.isolation.report_shared(work)

    def return_rejected(self, rejected: ReservationRequest) -> None:
        """Release the messages of a reservation that the server rejected.

        The server did not store the reservation, so the transaction's abort would not redeliver them.
        """
        for source, reserved in rejected.sources.items():
            segment = self._queue.use_segment(source.segment_id)
            if segment is None or segment.incarnation != source.fence:
                # The segment is gone, or a seek has already ended these deliveries.
                continue

            # A message in `buffer` or `dead` has been delivered again, and that delivery must stay.
            for offset in reserved.offsets.difference(segment.buffer, segment.dead):
                if self._queue.demand is not None and offset in segment.running:
                    continue  # The worker has received a newer delivery.
                if rejected.shared and self._queue.isolation.is_isolated(segment, offset):
                    segment.return_message(offset)  # Take back the attempt that the server has recorded.
                else:
                    segment.fail_attempt(offset, suspect=rejected.shared)


def _add(request: ReservationRequest, by_source: Offsets) -> None:
    for source, offsets in by_source.items():
        reserved = request.sources.setdefault(Source(*source), ReservedOffsets())
        reserved.offsets.update(offsets)
