"""The state of a key range while it is assigned to this consumer. Performs no I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import repeat, starmap
from operator import add, attrgetter, contains, itemgetter
from sys import maxsize
from time import monotonic
from typing import ClassVar, Protocol

from scalable.client.consumer.base import LastAttempt, permits_due
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.ledger import BATCH_WEIGHT, Entry, Hasher, Ledger
from scalable.client.producer.batches import MessageId
from scalable.domain.names import TopicName
from scalable.domain.ranges import merge_ranges
from scalable.domain.subscriptions.key_ranges import MANY_GAPS, KeyRange, message_hash
from scalable.wire.frames import Ack, Acked, AssignedSegment, Delivery
from scalable.wire.frames.consume import MAX_ACK_RANGES
from scalable.wire.records import reserved
from scalable.wire.records.batch import BatchHeader, Columns, decode_blocks, decode_header, in_publish_order

TRIM_TURNS = 256
"""A range drops its old turns whenever it has had this many more."""


class Sender(Protocol):
    """Sends a range's requests."""

    def send_now(self, owned: OwnedRange) -> None: ...

    def send_with_next_acks(self, owned: OwnedRange) -> None: ...


class Handover(Enum):
    DRAINING = auto()
    """The application gets no more messages of the range."""
    FEEDING = auto()
    """It gets messages again, because it may acknowledge only after it has received more."""


class OwnedRange:
    """A key range's prefetched messages, permits and acknowledgements.

    A message passes three positions, each an exclusive offset: it is `received` from the server, and then
    `consumed` and `acknowledged` by the application.
    """

    acknowledges: ClassVar[bool] = True

    def __init__(self, assigned: AssignedSegment) -> None:
        self.assigned = assigned
        self.key = KeyRange(assigned.segment_id, assigned.hashes)
        self.segment_id, self.generation = assigned.segment_id, assigned.generation
        self.is_whole = self.key.is_whole
        self.parts: Sequence[AssignedSegment] = ()
        """What the server has divided this range into."""
        self.sender: Sender | None = None
        self.received = self.consumed = assigned.position
        self.ledger = Ledger(assigned.position)
        self._is_ack_requested = False
        self.buffer: deque[Message] = deque()
        self.buffered_bytes = 0
        self._batches: deque[tuple[int, int]] = deque()
        """The end offset and size in bytes of each batch that has buffered messages."""
        self._turns: list[tuple[int, int]] = []
        """The number and first offset of each turn: a run of messages that the application received without
        one from another range of the segment in between.
        """
        self.has_turn = False
        self.attached = self.detaching = self.suspended = False
        self.handover: Handover | None = None
        self.paused: dict[int, int] = {}
        """The hashes, by offset, of the messages behind which the application wants no more."""
        self.is_segment_paused = False
        self.stuck: list[int] = []
        """The hashes that the sender should ask the server to isolate."""
        self.skipped = merge_ranges(assigned.skipped)
        """The offsets that an operator has acknowledged."""
        self.attempts = {
            each.offset: LastAttempt(each.state, each.failures, monotonic() + each.delay_ms / 1_000)
            for each in assigned.attempts
        }
        """What earlier owners have recorded, by offset."""
        self.suspects_taken = 0
        self.held_from = maxsize
        """The first offset that a transaction holds. Ordinary acknowledgements wait there for its commit."""
        self._deferred = 0
        self.consumed_at_abort = 0
        """The messages before this position may be the input of a transaction that aborted."""
        self.rewound = False
        """Set after an abort. The range then only waits to be replaced by a new generation."""
        self.has_gap = False
        """Set after buffered messages were dropped. Deliveries are ignored until the range is
        reattached.
        """
        self.owed_permits = self._granted = 0
        self._refill_at = maxsize
        """The number of owed permits at which to call the sender."""
        self.end_offset: int | None = None
        """The end of a sealed segment, set once all its messages have arrived."""

    @property
    def acknowledged(self) -> int:
        self._pass_gap()
        return self.ledger.position

    @property
    def unconfirmed(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        self._pass_gap()
        return not self.ledger.is_confirmed

    @property
    def has_unfinished(self) -> bool:
        """Whether the application has messages that it has neither acknowledged nor given back."""
        self._pass_gap()
        ledger = self.ledger
        return ledger.frontier < self.consumed or len(ledger.overtaken) > len(ledger.given_back)

    @property
    def has_many_gaps(self) -> bool:
        return len(self.ledger.overtaken) >= MANY_GAPS and self.key.size > 1

    @property
    def is_exhausted(self) -> bool:
        """Whether the segment is sealed and the application has received all of this range."""
        return self.end_offset is not None and not self.buffer

    @property
    def wants_messages(self) -> bool:
        return not (
            self.paused or self.is_segment_paused or self.rewound or self.handover is Handover.DRAINING
        )

    @property
    def may_be_released(self) -> bool:
        is_detached = self.handover is Handover.DRAINING and not self.attached
        return is_detached and not (self.parts or self.has_unfinished or self.unconfirmed)

    def is_unacknowledged(self, offset: int) -> bool:
        """Return whether the message at this offset is consumed but not acknowledged."""
        return self.ledger.frontier <= offset < self.consumed or offset in self.ledger.overtaken

    def unfinished_offsets(self, start: int = 0, end: int = maxsize) -> Iterator[int]:
        return map(itemgetter(0), self.ledger.unfinished(min(end, self.consumed), start))

    def _pass_gap(self) -> None:
        if self.acknowledges and not self.rewound:
            self.ledger.pass_gap(self.received)

    # Messages

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer the messages that have not been received before."""
        header, base = decode_header(delivery.batch), delivery.base_offset
        end = base + (delivery.stored_count or header.count)
        offsets = [base + each for each in delivery.positions] or range(base, end)
        first = bisect_left(offsets, delivery.first_offset) if delivery.first_offset > base else 0
        start = bisect_left(offsets, self.received, first) if self.received > base else first
        if self.has_gap:
            start = len(offsets)
        if start > first:  # Discarded messages must free their permits too, or delivery would stall.
            self._free_permits(start - first)
        if start == len(offsets):
            return
        blocks = decode_blocks(header, delivery.batch)
        messages = _build_messages(delivery, topic, header, blocks)
        if start:
            messages, offsets = messages[start:], offsets[start:]
        self._add_messages(messages, header.uncompressed_bytes)
        if self.acknowledges:
            self.ledger.add(offsets, _defer_hashing(blocks, messages, offsets))
            if offsets[0] > self.received:
                self._request_ack()
        self.received = end

    def forget_keys(self, keep: int) -> None:
        """Bound the memory for an application that acknowledges late or never."""
        buffered = len(self.buffer) + BATCH_WEIGHT * len(self._batches)
        self.ledger.forget_keys(keep=keep + buffered, before=self.consumed)

    def _add_messages(self, messages: Sequence[Message], size_bytes: int) -> None:
        self.buffer.extend(messages)
        self._batches.append((messages[-1].message_id.offset + 1, size_bytes))
        self.buffered_bytes += size_bytes

    def pop_message(self) -> Message:
        """Remove and return the next message. The buffer must not be empty."""
        message = self.buffer.popleft()
        position = message.message_id.offset + 1
        if position < self._batches[0][0] and self.owed_permits + 1 < self._refill_at:
            self.consumed = position  # The usual case: neither a batch nor the permits are used up.
            self.owed_permits += 1
        else:
            self._on_consumed(message, 1)
        return message

    def pop_messages(self, limit: int) -> list[Message]:
        """Remove and return up to `limit` messages. The buffer must not be empty."""
        messages = list(starmap(self.buffer.popleft, repeat((), min(limit, len(self.buffer)))))
        self._on_consumed(messages[-1], len(messages))
        return messages

    def _on_consumed(self, last: Message, count: int) -> None:
        self.consumed = last.message_id.offset + 1
        while self._batches and self._batches[0][0] <= self.consumed:
            self.buffered_bytes -= self._batches.popleft()[1]
        self._free_permits(count)

    def _free_permits(self, count: int) -> None:
        self.owed_permits += count
        if self.owed_permits >= self._refill_at and self.sender is not None:
            self._refill_at = maxsize
            self.sender.send_now(self)

    def _plan_refill(self, prefetch: int) -> None:
        self._refill_at = self._granted - prefetch // 2

    def initial_permits(self, prefetch: int) -> int:
        """Reset flow control and return the permits for the `attach` frame."""
        permits = max(1, prefetch - len(self.buffer))
        self._granted, self.owed_permits = permits + len(self.buffer), 0
        self._plan_refill(prefetch)
        return permits

    def take_permits(self, prefetch: int) -> int:
        """Return the permits to grant, or 0 until half of the prefetch limit has been consumed."""
        permits = permits_due(prefetch, self._granted - self.owed_permits)
        if permits:
            self._granted, self.owed_permits = prefetch, 0
        self._plan_refill(prefetch)
        return permits

    def skip_to(self, position: int, *, aborted: int = 0) -> None:
        """Advance past offsets without messages, of which the last `aborted` were aborted."""
        if not self.has_gap:
            self.received = max(self.received, position)
            self._request_ack()

    def end_at(self, end_offset: int) -> None:
        if not self.has_gap:
            self.received, self.end_offset = max(self.received, end_offset), end_offset
            self._on_end()

    def _on_end(self) -> None:
        self._request_ack()

    def clear_buffer(self) -> None:
        """Drop the buffered messages, and ignore deliveries until the range is attached again."""
        self.has_gap = self.attached
        if self.buffer:
            self.received, self.end_offset = max(self.consumed, self.ledger.frontier), None
            self.ledger.truncate(self.consumed)
            self.buffer.clear()
            self._batches.clear()
            self.buffered_bytes = 0

    # The order in which the application received the ranges of a segment

    def begin_turn(self, number: int, *, keep: int) -> None:
        turns, self.has_turn = self._turns, True
        turns.append((number, self.consumed))
        if not len(turns) % TRIM_TURNS:
            finished = bisect_left(turns, self.acknowledged, key=itemgetter(1)) - 1
            del turns[: max(0, finished, len(turns) - keep)]

    def find_turn(self, offset: int) -> int:
        """Return the number of the turn that had a message, or -1 if it is forgotten."""
        index = bisect_right(self._turns, offset, key=itemgetter(1))
        return self._turns[index - 1][0] if index else -1

    def consumed_by(self, turn: int, position: int) -> int:
        """Return how far this range was consumed when a turn in its segment had reached `position`."""
        index = bisect_right(self._turns, turn, key=itemgetter(0))
        if not index:
            return 0
        if self._turns[index - 1][0] == turn:  # The parts of a divided range share its turns.
            return position
        return self._turns[index][1] if index < len(self._turns) else self.consumed

    # Acknowledgements

    def acknowledge(self, position: int) -> None:
        """Acknowledge the consumed messages before `position`."""
        position = position if position < self.consumed else self.consumed  # Faster than `min`.
        if position > self.held_from:
            self._deferred, position = max(self._deferred, position), self.held_from
        ledger = self.ledger
        if position > ledger.frontier:
            ledger.frontier = position
        if ledger.overtaken:
            ledger.acknowledge_overtaken(position)
        if not (self._is_ack_requested and self.buffer):
            self._request_ack()

    def acknowledge_one(self, offset: int) -> None:
        if offset < self.consumed:
            self.ledger.acknowledge_one(offset)
            self._request_ack()

    def acknowledge_gaps(self) -> None:
        """Acknowledge the offsets between and after the unfinished messages."""
        if self.held_from == maxsize:
            self.ledger.overtake(self.consumed)
            self._request_ack()

    def _request_ack(self) -> None:
        if self.sender is None:
            return
        if (self.handover or self.is_exhausted) and not self.has_unfinished:
            self.sender.send_now(self)  # The next owner or the child segments wait for it.
        elif not self._is_ack_requested:
            self._is_ack_requested = True
            self.sender.send_with_next_acks(self)

    def on_committed(self, position: int, offsets: Iterable[int]) -> None:
        """Record that a transaction has acknowledged the offsets and everything before `position`."""
        self.ledger.confirm(position)
        self.acknowledge(max(position, self._deferred))
        for offset in sorted(filter(position.__le__, offsets)):
            self.acknowledge_one(offset)

    def take_acks(self) -> list[Ack]:
        """Return the frames for the unsent acknowledgements."""
        self._is_ack_requested = False
        position = self.acknowledged
        if (ranges := self.ledger.take_unsent()) is None:
            return []
        return [
            Ack(
                segment_id=self.segment_id,
                generation=self.generation,
                position=position,
                hashes=self.key.hashes,
                ranges=list(ranges[start : start + MAX_ACK_RANGES]),
            )
            for start in range(0, len(ranges) or 1, MAX_ACK_RANGES)
        ]

    def on_acked(self, acked: Acked) -> None:
        self.ledger.confirm(acked.position, acked.ranges)

    # Division

    @property
    def is_divisible(self) -> bool:
        """Whether each unfinished message belongs to one known part, and no transaction holds any."""
        hashes = map(itemgetter(1), self.ledger.unfinished(self.consumed))
        return self.held_from == maxsize and None not in hashes

    def divide(self) -> list[OwnedRange]:
        """Return the `parts`, each with its share of the messages. They continue where this range stops."""
        parts = sorted(map(self._make_part, self.parts), key=_key)
        for offset, hash16 in self.ledger.overtaken.items():
            for part in parts if hash16 is None else filter(None, [find_part(parts, hash16)]):
                part.ledger.overtaken[offset] = hash16
                if offset in self.ledger.given_back:
                    part.ledger.given_back.add(offset)
        if not self.rewound:
            self._divide_unfinished(parts)
            self._divide_buffer(parts)
        return parts

    def _make_part(self, assigned: AssignedSegment) -> OwnedRange:
        part = OwnedRange(assigned)
        part.received, part.consumed, part.end_offset = self.received, self.consumed, self.end_offset
        part.consumed_at_abort, part.rewound = self.consumed_at_abort, self.rewound
        part.paused = {offset: each for offset, each in self.paused.items() if part.key.has_hash(each)}
        # The part repeats the acknowledgements in flight, because their confirmations name the old range.
        part.ledger = Ledger(min(self.ledger.durable, self.ledger.position))
        part.ledger.frontier = self.ledger.frontier
        return part

    def _divide_unfinished(self, parts: Sequence[OwnedRange]) -> None:
        shares: defaultdict[OwnedRange | None, list[Entry]] = defaultdict(list)
        for offset, hash16 in self.ledger.ahead(self.consumed):
            assert hash16 is not None
            shares[find_part(parts, hash16)].append((offset, hash16))
        for part in parts:
            if entries := shares.get(part):
                part.ledger.add(*zip(*entries, strict=True))
            part._turns = self._turns[:] if entries or part.ledger.overtaken else self._turns[-1:]

    def _divide_buffer(self, parts: Sequence[OwnedRange]) -> None:
        buffered, start = list(self.buffer), 0
        for end_offset, size_bytes in self._batches:
            end = bisect_left(buffered, end_offset, start, key=_offset)
            shares: defaultdict[OwnedRange, list[Message]] = defaultdict(list)
            for message in buffered[start:end]:
                if part := find_part(parts, hash_of(message)):
                    shares[part].append(message)
            for part, messages in shares.items():
                part._add_messages(messages, size_bytes * len(messages) // (end - start))
                part.ledger.add(list(map(_offset, messages)), _hash_messages(messages))
            start = end

    # The connection

    def end_attachment(self) -> None:
        self.attached = self.detaching = self.has_gap = False

    def on_connection_lost(self) -> None:
        self.end_attachment()
        self.suspended = False
        self.owed_permits = 0
        self.ledger.resend()

    def suspend(self) -> None:
        """Pause after a server error. The fetcher later reattaches and resends acknowledgements."""
        self.suspended, self.has_gap = True, self.attached
        self.ledger.resend()


_key = attrgetter("key")
_hashes = attrgetter("key.hashes")
_offset = attrgetter("message_id.offset")


def hash_of(message: Message) -> int:
    return message_hash(message.key, message.message_id.offset)


def find_part(ranges: Sequence[OwnedRange], hash16: int) -> OwnedRange | None:
    """Return the range that has a hash, among sorted ranges of one segment."""
    index = bisect_right(ranges, (hash16, maxsize), key=_hashes)
    return ranges[index - 1] if index and hash16 <= ranges[index - 1].key.hashes[1] else None


def _hash_messages(messages: Iterable[Message]) -> list[int | None]:
    """An encrypted message can be a batch with several keys, so it has no hash."""
    return [None if each.encrypted else hash_of(each) for each in messages]


def _defer_hashing(
    blocks: Sequence[Columns], messages: Sequence[Message], offsets: Sequence[int]
) -> Hasher | list[int | None]:
    """Keep a batch's keys without its values."""
    for block in blocks:
        if any(block.properties) and any(map(contains, block.properties, repeat(reserved.ENCRYPTION))):
            return _hash_messages(messages)
    return partial(_hash_keys, [(block.positions, block.keys) for block in blocks], offsets)


def _hash_keys(
    blocks: Iterable[tuple[Sequence[int], Sequence[str | None]]], offsets: Sequence[int]
) -> list[int]:
    """Hash the last keys of a batch, which have these offsets."""
    pairs = sorted(pair for block in blocks for pair in zip(*block, strict=True))
    return list(map(message_hash, map(itemgetter(1), pairs[-len(offsets) :]), offsets))


def _build_messages(
    delivery: Delivery, topic: TopicName, header: BatchHeader, blocks: Sequence[Columns]
) -> list[Message]:
    """`map` builds the messages without running Python code for each."""

    def build(columns: Columns) -> Iterator[Message]:
        indexes = columns.positions
        if delivery.positions:
            indexes = list(map(delivery.positions.__getitem__, indexes))
        offsets = map(add, repeat(delivery.base_offset), indexes)
        return map(
            Message,
            repeat(topic),
            columns.keys,
            columns.values,
            map(MessageId, repeat(delivery.segment_id), offsets, indexes),
            repeat(header.published_at_ms),
            columns.event_times_ms,
            columns.properties,
            repeat(header.attributes),
            repeat(delivery.generation),
        )

    return in_publish_order(blocks, map(build, blocks))
