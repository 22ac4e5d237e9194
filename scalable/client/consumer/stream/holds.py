"""Track the stream messages that open transactions hold, and apply each outcome to the receive queue."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from sys import maxsize
from weakref import WeakSet

from scalable.client.consumer.hold_sender import HeldOffsets, HoldSender, Source, report_conflict
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.receive_queue import OwnedSegment, StreamReceiveQueue
from scalable.client.transactions.work import TransactionWork, aborts, current_caller


@dataclass(slots=True, eq=False)
class _Input:
    """The messages of one topic that a transaction has acknowledged."""

    transaction_id: str
    held: dict[OwnedSegment, HeldOffsets] = field(default_factory=dict)
    requests: set[Future[None]] = field(default_factory=set)
    rewind_on_abort: set[OwnedSegment] = field(default_factory=set)
    is_cumulative: bool = False


class StreamHolds:
    """The transactional acknowledgements of one topic. A transaction can end on any thread."""

    def __init__(self, queue: StreamReceiveQueue, sender: HoldSender, on_change: Callable[[], None]) -> None:
        self._queue, self._sender, self._on_change = queue, sender, on_change
        self._inputs: dict[str, _Input] = {}
        self._rewound: list[OwnedSegment] = []
        self._outcomes: deque[tuple[_Input, bool]] = deque()
        """Ended transactions. The consumer must call `before_receive` before it returns another message."""
        self._peers: WeakSet[StreamHolds] = WeakSet([self])
        self._last_abort = aborts.last
        self.is_transactional = self._should_redeliver = False

    def join(self, peers: WeakSet[StreamHolds]) -> None:
        """Let an abort also rewind the other topics of a multi-topic consumer."""
        self._peers = peers
        peers.add(self)

    def acknowledge(
        self, messages: Iterable[Message], work: TransactionWork, *, cumulative: bool = True
    ) -> bool:
        """Reserve the messages for the transaction, which acknowledges them if it commits.

        If a message is no longer this consumer's to acknowledge, make the commit fail and return False.
        """
        by_source: dict[tuple[int, int, int], list[int]] = {}
        for message in messages:
            source = message.message_id.segment_id, message.bucket, message.generation
            by_source.setdefault(source, []).append(message.message_id.offset)
        self._notice_aborts()
        self.apply_outcomes()
        pending = self._sender.next_hold(work)
        entry = self._enlist(work)
        entry.requests.add(pending.stored)
        self._sender.watch(work.transaction_id, partial(self._on_reported_end, work.transaction_id))
        accepted = True
        for source, offsets in by_source.items():
            segment = self._queue.find(*source)
            position = max(offsets) + 1 if cumulative else 0
            if segment is None:
                report_conflict(work, source[0], "superseded")
                accepted = False
            elif cause := self._find_conflict(entry, segment, offsets, position):
                report_conflict(work, source[0], cause)
                accepted = False
                if self._has_unheld(segment, offsets):
                    entry.rewind_on_abort.add(segment)
            else:
                unsent = pending.sources.setdefault(Source(*source), HeldOffsets())
                for held in (entry.held.setdefault(segment, HeldOffsets()), unsent):
                    held.offsets.update(offsets)
                    held.position = max(held.position, position)
                unsent.acknowledged = segment.acknowledged
                segment.held_from = min(segment.held_from, *offsets)
        if cumulative and entry.held and not entry.is_cumulative:
            self._enlist_all_segments(work)
        return accepted

    def _enlist(self, work: TransactionWork) -> _Input:
        entry = self._inputs.get(work.transaction_id)
        if entry is None:
            entry = _Input(work.transaction_id)
            self.is_transactional = True
            work.on_end(partial(self._on_end, entry))
            self._inputs[entry.transaction_id] = entry
        return entry

    def _enlist_all_segments(self, work: TransactionWork) -> None:
        # A handler can fail halfway through a batch. The next cumulative acknowledgement would skip the rest.
        for peer in self._peers:
            entry = peer._enlist(work)
            entry.is_cumulative = True
            entry.rewind_on_abort.update(peer._queue.owned.values())

    def _holds(self, segment: OwnedSegment) -> list[HeldOffsets]:
        return [entry.held[segment] for entry in self._inputs.values() if segment in entry.held]

    def _find_conflict(
        self, entry: _Input, segment: OwnedSegment, offsets: list[int], position: int
    ) -> str | None:
        if not all(map(segment.unacknowledged.__contains__, offsets)):
            return "acknowledged"
        others = [held for held in self._holds(segment) if held is not entry.held.get(segment)]
        if any(min(held.offsets) < position or any(map(held.covers, offsets)) for held in others):
            return "held"
        if position and self._has_aborted_input(segment, before=min(offsets)):
            return "skipped"
        return None

    def before_receive(self) -> None:
        """Apply the ended transactions, and rewind past messages whose transaction aborted early.

        A transaction that aborts before it acknowledges anything holds nothing on the server. The server
        therefore redelivers nothing, and the consumer has to ask for those messages again.
        """
        if self._outcomes:
            self.apply_outcomes()
        if self._last_abort != aborts.last:
            self._notice_aborts()
        # A consumer that has never used a transaction may be unrelated, and must not get duplicates.
        if self._should_redeliver and self.is_transactional and not self._inputs:
            self._should_redeliver = False
            for segment in filter(self._is_current, self._queue.owned.values()):
                end = segment.consumed
                if end == segment.consumed_at_abort and self._has_aborted_input(segment, before=end):
                    self._queue.rewind(segment)
                    self._rewound.append(segment)
            self._sender.call_soon(self._on_change)

    def _notice_aborts(self) -> None:
        """Remember how far the application had read when a transaction aborted.

        A handler can receive message 5, begin a transaction and fail before it acknowledges 5. A later
        cumulative acknowledgement of 6 would then skip 5. `consumed_at_abort` lets us detect that.
        """
        seen, self._last_abort, caller = self._last_abort, aborts.last, current_caller()
        if max(aborts.last_early, aborts.last_by_caller.get(caller, 0)) > seen:
            self._should_redeliver |= aborts.last_early_by_caller.get(caller, 0) > seen
            for segment in self._queue.owned.values():
                segment.consumed_at_abort = segment.consumed

    def _has_aborted_input(self, segment: OwnedSegment, *, before: int) -> bool:
        start = max([segment.acknowledged, *(held.position for held in self._holds(segment))])
        end = min(before, segment.consumed_at_abort)
        return start < end and self._has_unheld(segment, segment.unacknowledged_between(start, end))

    def _has_unheld(self, segment: OwnedSegment, offsets: Iterable[int]) -> bool:
        holds, unacknowledged = self._holds(segment), segment.unacknowledged
        return any(
            each in unacknowledged and not any(held.covers(each) for held in holds) for each in offsets
        )

    def _on_end(self, entry: _Input, committed: bool) -> None:
        self._outcomes.append((entry, committed))
        self._sender.call_soon(self._apply_and_notify)

    def _on_reported_end(self, transaction_id: str, committed: bool) -> None:
        for peer in self._peers:
            if entry := peer._inputs.get(transaction_id):
                peer._on_end(entry, committed)

    def _apply_and_notify(self) -> None:
        self.apply_outcomes()
        self._on_change()

    def apply_outcomes(self) -> None:
        while self._outcomes:
            entry, committed = self._outcomes.popleft()
            if self._inputs.get(entry.transaction_id) is not entry:
                continue
            del self._inputs[entry.transaction_id]
            self._sender.unwatch(entry.transaction_id)
            # Another client's commit can overtake a request. Reading from the cursor again is always safe.
            if committed and all(each.done() and not each.exception() for each in entry.requests):
                self._commit(entry)
            else:
                self._rewind(entry)

    def _commit(self, entry: _Input) -> None:
        for segment, held in entry.held.items():
            if self._is_current(segment):
                segment.held_from = min((min(each.offsets) for each in self._holds(segment)), default=maxsize)
                segment.on_committed(held.position, held.offsets)
                self._queue.check_releasable(segment)

    def _rewind(self, entry: _Input) -> None:
        for segment in entry.rewind_on_abort.union(entry.held):
            if self._is_current(segment) and (
                segment in entry.held or self._has_unheld(segment, segment.unacknowledged)
            ):
                self._queue.rewind(segment)
                self._rewound.append(segment)

    def _is_current(self, segment: OwnedSegment) -> bool:
        return self._queue.find(*segment.key, segment.generation) is segment

    def request_redelivery(self) -> None:
        """Ask the server to deliver the rewound segments again, under a new generation.

        An abort does that by itself only for segments in which the server had stored a hold. A new generation
        rejects the acknowledgements in flight, so each segment first waits for their confirmations.
        """
        if self._rewound:
            owned = [each for each in self._rewound if self._queue.owned.get(each.key) is each]
            self._rewound = [each for each in owned if each.unconfirmed]
            self._sender.redeliver(
                [Source(*each.key, each.generation) for each in owned if not each.unconfirmed]
            )
