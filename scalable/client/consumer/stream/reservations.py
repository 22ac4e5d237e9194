"""Track the stream messages that open transactions have reserved, and apply each outcome to the queue.

An acknowledgement in a transaction only *reserves* a message, with a request that the protocol calls `hold`.
A commit acknowledges the message, and after an abort it must come again. By then, the application may have
later messages of its key. An abort therefore *rewinds* the range: the consumer drops its buffer, and reads
from the cursor again under a new generation. A worker avoids that: it makes a message pending before it
reserves it, and after an abort gives back only that key.

A reserved message need not be pending. If it is, the consumer holds it, and its range is a `HeldRange`.

Terms (see docs/design/ordered-delivery.md):

* A transaction's *input* is the messages that it has acknowledged. Each open transaction has an `entry` of
  type `_Input` here. `work` is the transaction's state in this process.
* A message is *unfinished* if the application has received it, and no acknowledgement has taken effect.
* A *pending* message is unacknowledged, but its key range has passed it. It can be retried on its own.
* A *handler* is the application's function that a worker calls for each message.
* An abort is *early* if the transaction had not acknowledged anything yet.

Invariants:

* A message is reserved by at most one transaction. A conflict makes the later one's commit fail.
* An ordinary cumulative acknowledgement does not pass a reserved message before the commit.
* A transaction can end on any thread, so its outcome is queued. It is applied before the next receive.
* A reservation is sent only after the earlier changes to pending messages are stored.

Example: the application has offsets 0, 2 and 3 of a range. It acknowledges 0 in a transaction, and then 2
cumulatively without one. The range's position stays at 0. A commit moves it to 3. After an abort, all three
messages are delivered again.
"""

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from sys import maxsize
from weakref import WeakKeyDictionary, WeakSet

from scalable.client.consumer.message import Message
from scalable.client.consumer.reservation_sender import (
    ReservationRequest,
    ReservationSender,
    ReservedOffsets,
    Source,
    report_conflict,
)
from scalable.client.consumer.stream.held import HeldRange
from scalable.client.consumer.stream.receive_queue import AnyRange, StreamReceiveQueue
from scalable.client.consumer.worker_loop import WorkerLoop
from scalable.client.producer.batches import MessageId
from scalable.client.transactions.work import TransactionWork, aborts, current_caller
from scalable.domain.errors import TransactionAborted, TransactionCommitted, TransactionConflict
from scalable.domain.subscriptions.key_ranges import ALL_HASHES


@dataclass(slots=True, eq=False)
class _Input:
    """The messages of one topic that a transaction has acknowledged."""

    transaction_id: str
    reserved: dict[AnyRange, ReservedOffsets] = field(default_factory=dict)
    requests: set[Future[None]] = field(default_factory=set)
    """The outcomes of the requests that send the reservations to the server."""
    rewind_on_abort: set[AnyRange] = field(default_factory=set)
    """Further ranges whose unfinished messages the application may drop when the transaction fails."""
    is_cumulative: bool = False
    """Whether the transaction has acknowledged cumulatively, in any topic of the consumer."""
    is_of_handler: bool = False
    """Whether a worker retries the messages after an abort, before any later messages of their keys."""

    @property
    def is_stored(self) -> bool:
        """Whether the server has accepted all the reservations."""
        return all(request.done() and not request.exception() for request in self.requests)


class StreamReservations:
    """The transactional acknowledgements of one topic. A transaction can end on any thread."""

    def __init__(
        self, queue: StreamReceiveQueue, sender: ReservationSender, on_change: Callable[[], None]
    ) -> None:
        self._queue = queue
        self._sender = sender
        self._on_change = on_change

        self._inputs: dict[str, _Input] = {}
        """The input of each open transaction, by transaction id."""
        self._outcomes: deque[tuple[_Input, bool]] = deque()
        """The inputs of ended transactions, and whether each has committed. `apply_outcomes` takes them."""
        self._peers: WeakSet[StreamReservations] = WeakSet([self])
        """The reservations of all topics of the consumer, including this topic."""

        self._deferred: WeakKeyDictionary[TransactionWork, list[Message]] = WeakKeyDictionary()
        """The messages that handlers have acknowledged in each transaction, and that are not reserved yet."""
        self._running: dict[MessageId, TransactionWork] = {}
        """The last transaction in which each running handler has acknowledged its message."""

        self._last_abort = aborts.last
        """The number of the last abort that this consumer has noticed. `aborts` counts per process."""
        self.is_transactional = False
        """Whether the application has ever acknowledged a message of this consumer in a transaction."""
        self._should_redeliver = False
        """Whether the receiving task or thread has aborted a transaction that had no acknowledgements."""

    def join(self, peers: WeakSet[StreamReservations]) -> None:
        """Let an abort also rewind the other topics of a multi-topic consumer."""
        self._peers = peers
        peers.add(self)

    def acknowledge(
        self, messages: Iterable[Message], work: TransactionWork, *, cumulative: bool = True
    ) -> bool:
        """Reserve the messages for the transaction, which acknowledges them if it commits.

        If a message is no longer this consumer's to acknowledge, make the commit fail and return False.
        """
        self._notice_aborts()
        return self._reserve(list(messages), work, cumulative=cumulative)

    def defer(self, messages: list[Message], work: TransactionWork, worker: WorkerLoop) -> bool:
        """Accept a handler's acknowledgement, but reserve only when the transaction is flushed or committed.

        Return True, unless the messages had to be reserved at once and had a conflict.
        """
        unfinished = list(filter(self._queue.is_unfinished, messages))
        self._running |= {message.message_id: work for message in unfinished}

        # Another process can commit a joined transaction at any time, so its reservations cannot wait. And if
        # a message is no longer unfinished, reserving now reports that conflict to the handler.
        if work.is_joined or len(unfinished) < len(messages):
            return self._reserve_for_handler(messages, work)

        reserve_in_loop = partial(worker.call_async, partial(self._reserve_deferred, work))
        work.defer(self, reserve_in_loop)
        self.is_transactional = work.has_acknowledgements = True
        self._deferred.setdefault(work, []).extend(messages)
        return True

    async def end_handler(self, message: Message) -> TransactionWork | None:
        """Finish the bookkeeping for a handler that has returned or raised.

        Return the transaction in which the handler acknowledged its message, if the message is still
        unfinished because no commit is known. Return None if there was no such transaction, or if the message
        is finished or lost.

        If the transaction is still open, first reserve the message, so that nobody can claim the message
        before the outcome.
        """
        if not self._running:
            return None
        work = self._running.pop(message.message_id, None)
        if work is None:
            return None

        if work.state == "OPEN":
            with suppress(TransactionAborted, TransactionCommitted, TransactionConflict):  # It is ending.
                self._reserve_deferred(work)
            await work.settle()

        self.apply_outcomes()
        return work if self._queue.is_unfinished(message) else None

    def _reserve_deferred(self, work: TransactionWork) -> None:
        if messages := self._deferred.pop(work, None):
            self._reserve_for_handler(messages, work)

    def _reserve_for_handler(self, messages: list[Message], work: TransactionWork) -> bool:
        """Reserve a handler's messages individually. Return False if any of them has a conflict.

        The messages become pending first. Otherwise an abort would rewind the other keys of their ranges.
        """
        # `hold` takes the messages of only one key.
        for message in messages:
            self._queue.hold([message])

        accepted = self._reserve(messages, work, cumulative=False)
        self._enlist(work).is_of_handler = True
        return accepted

    def _reserve(self, messages: list[Message], work: TransactionWork, *, cumulative: bool) -> bool:
        """Add messages to the transaction's next request. Return False if any of them has a conflict.

        A range reserves single offsets and, if `cumulative`, all before a position. Position 0 means none.
        """
        self.apply_outcomes()

        request = self._sender.next_request(work)
        # The sender waits for this `sync` request, so that the server knows which messages are pending.
        request.sync_id = self._queue.pending.flush()
        entry = self._enlist(work)
        entry.requests.add(request.stored)
        # The transaction can also end by its timeout, or through another client.
        self._sender.watch(work.transaction_id, partial(self._on_reported_end, work.transaction_id))

        offsets_by_range, lost_segment_ids = self._queue.group(messages)
        for segment_id in lost_segment_ids:
            report_conflict(work, segment_id, "superseded")
        accepted = not lost_segment_ids

        # A cumulative acknowledgement also covers what the application received earlier from other ranges.
        if cumulative:
            positions = self._queue.find_covered(offsets_by_range)
        else:
            positions = dict.fromkeys(offsets_by_range, 0)

        for key_range, position in positions.items():
            offsets = offsets_by_range.get(key_range, [])
            if conflict := self._reserve_in_range(entry, request, key_range, offsets, position):
                report_conflict(work, key_range.segment_id, conflict)
                accepted = False

        if cumulative and entry.reserved and not entry.is_cumulative:
            self._enlist_all_ranges(work)
        return accepted

    def _reserve_in_range(
        self,
        entry: _Input,
        request: ReservationRequest,
        key_range: AnyRange,
        offsets: list[int],
        position: int,
    ) -> str | None:
        """Reserve a range's `offsets`, and all before `position`. Return the cause of a conflict, if any.

        `offsets` are the messages that the application has named. The list is empty for a range that a
        cumulative acknowledgement covers only because of another range's message. `position` is 0 for
        individual acknowledgements.
        """
        first_named = min(offsets, default=position)

        # The position must not cover an undecodable message, so the messages after it are named one by one.
        key_range.undecodable.difference_update(offsets)
        first_spared = min(filter(key_range.is_unacknowledged, key_range.undecodable), default=position)
        if first_spared < position:
            covered = set(key_range.unfinished_offsets(first_spared, position)) - key_range.undecodable
            offsets = sorted(covered.union(offsets))
            position = first_spared

        # A request's position cannot pass its last offset, so add the last unfinished message that the
        # position covers. The `deque` keeps only the last offset of the iterator, if there is one.
        if position and position - 1 not in offsets:
            reserved_until = entry.reserved.get(key_range, ReservedOffsets()).position
            last_covered = deque(key_range.unfinished_offsets(reserved_until, position), maxlen=1)
            offsets += last_covered
        if not offsets:
            return None
        position = min(position, max(offsets) + 1)

        conflict = self._find_conflict(entry, key_range, offsets, position, first_named)
        if conflict is None:
            self._add_reservation(entry, request, key_range, offsets, position)
        elif self._has_unreserved(key_range, offsets):
            # The conflict will abort the transaction. The server has no reservation for these messages, and
            # would not deliver them again by itself.
            entry.rewind_on_abort.add(key_range)
        return conflict

    def _add_reservation(
        self,
        entry: _Input,
        request: ReservationRequest,
        key_range: AnyRange,
        offsets: list[int],
        position: int,
    ) -> None:
        """Note a reservation in the unsent `request`, and in `entry`, which awaits the outcome."""
        reserved = entry.reserved.setdefault(key_range, ReservedOffsets())
        # Held messages are named one by one, because a position would also cover the messages of other
        # consumers. They belong to no range, so the member epoch proves ownership in place of a generation.
        if isinstance(key_range, HeldRange):
            offsets += key_range.unfinished_offsets(reserved.position, position)
            source = Source(key_range.segment_id, ALL_HASHES, self._queue.pending.member_epoch)
            unsent = request.sources.setdefault(source, ReservedOffsets(is_pending=True))
        else:
            source = Source(key_range.segment_id, key_range.key.hashes, key_range.generation)
            unsent = request.sources.setdefault(source, ReservedOffsets())
            unsent.position = max(unsent.position, position)
            # An abort must not undo the ordinary acknowledgements, so the request carries their position.
            unsent.acknowledged = key_range.acknowledged

        unsent.offsets.update(offsets)
        reserved.offsets.update(offsets)
        reserved.position = max(reserved.position, position)
        key_range.reserved_from = min(key_range.reserved_from, *offsets)

    def _enlist(self, work: TransactionWork) -> _Input:
        """Return the transaction's input. On first use, ask to be told of its outcome."""
        entry = self._inputs.get(work.transaction_id)
        if entry is None:
            entry = _Input(work.transaction_id)
            self.is_transactional = True
            work.on_end(partial(self._on_end, entry))
            self._inputs[entry.transaction_id] = entry
        return entry

    def _enlist_all_ranges(self, work: TransactionWork) -> None:
        """Have an abort rewind every range with unfinished messages, in all topics of the consumer.

        The application can fail halfway through a batch of messages, and drop the rest. Without a rewind, its
        next cumulative acknowledgement would skip those messages.
        """
        for peer in self._peers:
            entry = peer._enlist(work)
            entry.is_cumulative = True
            entry.rewind_on_abort.update(peer._queue.list_ranges())

    def _list_reserved(self, key_range: AnyRange) -> list[ReservedOffsets]:
        """Return what each open transaction has reserved in a range."""
        return [entry.reserved[key_range] for entry in self._inputs.values() if key_range in entry.reserved]

    def _find_conflict(
        self, entry: _Input, key_range: AnyRange, offsets: list[int], position: int, first_named: int
    ) -> str | None:
        """Return None if the transaction can reserve `offsets` and all before `position`, or else the cause.

        * "acknowledged": one of the messages is acknowledged already.
        * "held": another transaction has reserved one of the messages. This is the protocol's word.
        * "skipped": the position would pass a message that the application may have dropped in an abort. Only
          messages before `first_named`, the first offset that the application itself has named, count.
        """
        if not all(map(key_range.is_unacknowledged, offsets)):
            return "acknowledged"

        own_reservation = entry.reserved.get(key_range)
        for reserved in self._list_reserved(key_range):
            if reserved is own_reservation:
                continue
            if min(reserved.offsets) < position or any(map(reserved.covers, offsets)):
                return "held"

        if position and self._has_aborted_input(key_range, before=first_named):
            return "skipped"
        return None

    @property
    def affects_receive(self) -> bool:
        """Whether `before_receive` may have something to do."""
        return self.is_transactional or bool(self._outcomes) or self._last_abort != aborts.last

    def before_receive(self) -> None:
        """Apply the outcomes of transactions. The consumer calls this before it returns another message.

        An early abort has reserved nothing, so the server redelivers nothing. If the receiving task or thread
        had such an abort, this method rewinds the ranges in which it may have dropped messages.
        """
        if self._outcomes:
            self.apply_outcomes()
        if self._last_abort != aborts.last:
            self._notice_aborts()

        # A consumer that has never used a transaction may be unrelated to the abort, and must not get
        # duplicates. While transactions are open (`_inputs`), the rewind is postponed.
        if self._should_redeliver and self.is_transactional and not self._inputs:
            self._should_redeliver = False
            for key_range in filter(self._queue.is_current, self._queue.list_ranges()):
                # If the application has gone on in a range, `_find_conflict` guards the dropped messages.
                has_received_since_abort = key_range.consumed != key_range.consumed_at_abort
                if has_received_since_abort:
                    continue
                if self._has_aborted_input(key_range, before=key_range.consumed):
                    self._queue.rewind(key_range)
            self._sender.call_soon(self._on_change)

    def _notice_aborts(self) -> None:
        """If a transaction has aborted since the last call, remember how far the application has read.

        The application can receive message 5, begin a transaction and fail before it acknowledges 5. A later
        cumulative acknowledgement of 6 would then skip 5. `consumed_at_abort` lets `_has_aborted_input`
        detect that.
        """
        last_noticed = self._last_abort
        self._last_abort = aborts.last
        caller = current_caller()

        # Two kinds of abort can concern this consumer: those of the calling task or thread, and early aborts
        # of anyone, because nothing shows which messages an early abort was processing.
        last_relevant = max(aborts.last_early, aborts.last_by_caller.get(caller, 0))
        if last_relevant <= last_noticed:
            return

        # Only the caller's own early abort is reason enough to deliver messages again.
        if aborts.last_early_by_caller.get(caller, 0) > last_noticed:
            self._should_redeliver = True
        for key_range in self._queue.list_ranges():
            key_range.consumed_at_abort = key_range.consumed

    def _has_aborted_input(self, key_range: AnyRange, *, before: int) -> bool:
        """Return whether the application may have dropped a message below the offset `before` in an abort.

        Such a message was received before the last abort, and is neither acknowledged nor reserved.
        """
        reserved_positions = [reserved.position for reserved in self._list_reserved(key_range)]
        start = max([key_range.acknowledged, *reserved_positions])
        end = min(before, key_range.consumed_at_abort)
        return start < end and self._has_unreserved(key_range, key_range.unfinished_offsets(start, end))

    def _has_unreserved(self, key_range: AnyRange, offsets: Iterable[int]) -> bool:
        """Return whether any of these messages is unfinished, and reserved by no transaction."""
        reservations = self._list_reserved(key_range)
        return any(
            key_range.is_unacknowledged(offset)
            and not any(reserved.covers(offset) for reserved in reservations)
            for offset in offsets
        )

    def _on_end(self, entry: _Input, committed: bool) -> None:
        self._outcomes.append((entry, committed))
        self._sender.call_soon(self._apply_and_notify)

    def _on_reported_end(self, transaction_id: str, committed: bool) -> None:
        """Handle a transaction that ended by its timeout or through another client."""
        for peer in self._peers:
            if entry := peer._inputs.get(transaction_id):
                peer._on_end(entry, committed)

    def _apply_and_notify(self) -> None:
        self.apply_outcomes()
        self._on_change()

    def apply_outcomes(self) -> None:
        """Acknowledge the input of committed transactions, and rewind the input of the others.

        An unknown outcome counts as an abort. A handler's input is not rewound: it is pending, and the worker
        gives back only its key.
        """
        while self._outcomes:
            entry, committed = self._outcomes.popleft()
            # An end can be reported twice: by the transaction itself, and by the server.
            if self._inputs.get(entry.transaction_id) is not entry:
                continue
            del self._inputs[entry.transaction_id]
            self._sender.unwatch(entry.transaction_id)

            # Another client can commit before all reservations have arrived. That case is treated as an
            # abort, because reading from the cursor again is always safe.
            if committed and entry.is_stored:
                self._commit(entry)
            elif not entry.is_of_handler:
                self._rewind(entry)

    def _commit(self, entry: _Input) -> None:
        """Mark a committed input as acknowledged, and resume the acknowledgements that waited for it."""
        for key_range, reserved in entry.reserved.items():
            if not self._queue.is_current(key_range):
                continue

            # Cumulative acknowledgements now stop at the first message that another transaction has reserved.
            first_offsets = [min(remaining.offsets) for remaining in self._list_reserved(key_range)]
            key_range.reserved_from = min(first_offsets, default=maxsize)
            key_range.on_committed(reserved.position, reserved.offsets)
            self._queue.review(key_range)

    def _rewind(self, entry: _Input) -> None:
        """Have an aborted transaction's input delivered again.

        A range may have been divided meanwhile. Each part is rewound if the transaction has reserved messages
        in it, or if the part has unfinished messages that no other transaction will acknowledge.
        """
        for key_range in entry.rewind_on_abort.union(entry.reserved):
            parts = self._queue.find_parts(key_range.key, key_range.generation)
            for part in filter(self._queue.is_current, parts):
                if part in entry.reserved or self._has_unreserved(part, part.unfinished_offsets()):
                    self._queue.rewind(part)

    def request_redelivery(self) -> None:
        """Ask the server to deliver the rewound ranges again, under a new generation.

        An abort does that by itself only for ranges with a reservation on the server. A new generation
        rejects the acknowledgements in flight, so each range first waits for their confirmations.
        """
        if not self._queue.rewound:
            return

        rewound = list(filter(self._queue.has, self._queue.rewound))
        self._queue.rewound = [owned for owned in rewound if owned.unconfirmed]

        confirmed = [owned for owned in rewound if not owned.unconfirmed]
        self._sender.redeliver([Source(*owned.key, owned.generation) for owned in confirmed])
