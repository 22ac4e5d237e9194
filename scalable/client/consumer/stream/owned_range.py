"""The state of a key range while it is assigned to this consumer. Performs no I/O.

A range has only some of its segment's messages, but its cursor counts all offsets. The owner therefore
acknowledges every offset that it has passed, except those of its *unfinished* messages: the ones that the
application has taken and not acknowledged. A message that becomes pending leaves the range, and counts as
acknowledged here.

Terms (docs/design/ordered-delivery.md has the full story):

* A *key range* is the part of a segment's messages whose 16-bit *bucket hashes* lie in an interval. The
  server can *divide* a range into *parts*. A *key id* is the full hash of a message's key.
* A *generation* numbers one period of ownership of the range.
* A *pending* message is unacknowledged, but is stored in a row of its own so that its range can move on. A
  key is *blocked* while its next messages must wait for such a message.
* A message is *reserved* while an open transaction has acknowledged it. An abort *rewinds* the range.
* A range is *attached* while a node sends its messages. Each *permit* lets the node send one message.
* A range is *releasing* during its handover to another consumer.

Example: a batch has offsets 0 to 5, of which 0, 2, 3 and 5 are in this range.

                            buffer      fetched    consumed   acknowledged
    deliver(batch)          0 2 3 5     6          0          0
    pop_messages(2)         3 5         6          3          0
    acknowledge(1)          3 5         6          3          2    Offset 1 is another range's.
    clear_buffer()                      3          3          2    The next attachment starts at 3.

Invariants:

* An object serves one generation. A redelivery needs a new generation, and so gets a new object.
* The buffer ascends without a hole. A repeated delivery is ignored, and so is one after dropped messages.
* A cumulative acknowledgement stops at the first message that a transaction has reserved.
* A cumulative acknowledgement leaves out the `undecodable` messages.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import repeat, starmap
from operator import add, attrgetter, contains, itemgetter
from sys import maxsize
from typing import ClassVar, Protocol

from scalable.client.consumer.base import permits_due
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.ledger import BATCH_WEIGHT, Entry, Hasher, Ledger
from scalable.client.consumer.stream.turns import TRIM_TURNS, Turns
from scalable.client.producer.batches import MessageId
from scalable.domain.keyspace import bucket_hash
from scalable.domain.names import TopicName
from scalable.domain.ranges import merge_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.domain.subscriptions.pending import Location, identify_key
from scalable.wire.frames import Ack, Acked, AssignedSegment, Delivery
from scalable.wire.frames.consume import MAX_ACK_RANGES
from scalable.wire.records import reserved
from scalable.wire.records.batch import BatchHeader, Columns, decode_blocks, decode_header, in_publish_order

_BufferedBatch = tuple[int, int]
"""The end offset and the size in bytes of a batch that has buffered messages."""


class Sender(Protocol):
    """Sends a range's requests."""

    def send_now(self, owned: OwnedRange) -> None: ...

    def send_with_next_acks(self, owned: OwnedRange) -> None: ...


class RangeState(Enum):
    """Whether a node sends a range's messages, and whether the range accepts them.

    Once a range has dropped messages, those still in the socket would leave a gap. It ignores them, detaches,
    and later attaches again at its `fetched` position.

        From        To          By                          When
        DETACHED    READING     `begin_attachment`          the range `wants_messages`, and `attach` is sent
        READING     IGNORING    `clear_buffer`, `suspend`   messages are dropped, or the node reports an error
        IGNORING    DETACHING   `begin_detachment`          `detach` is sent
        any         DETACHED    `end_attachment`            `detached` arrives, or the connection is lost
    """

    DETACHED = auto()
    READING = auto()
    IGNORING = auto()
    DETACHING = auto()


class OwnedRange:
    """A key range's prefetched messages, permits and acknowledgements.

    A message passes three positions, each an exclusive offset: it is `fetched` from the server, and then
    `consumed` and `acknowledged` by the application.
    """

    acknowledges: ClassVar[bool] = True
    """False for the segments of a checkpoint consumer, which sends no acknowledgements."""

    def __init__(self, assigned: AssignedSegment) -> None:
        self.assigned = assigned
        self.key = KeyRange(assigned.segment_id, assigned.hashes)
        """Identifies this key range. It is not a message key."""
        self.segment_id = assigned.segment_id
        self.generation = assigned.generation
        self.is_whole = self.key.is_whole
        self.parts: Sequence[AssignedSegment] = ()
        """What the server has divided this range into. Empty unless this consumer has yet to follow."""
        self.sender: Sender | None = None

        self.fetched = self.consumed = assigned.position
        self.buffer: deque[Message] = deque()
        self.buffered_bytes = 0
        self._batches: deque[_BufferedBatch] = deque()
        self.end_offset: int | None = None
        """The end of a sealed segment, set once all its messages have arrived."""
        self.turns = Turns()
        self.has_turn = False
        """Whether the application's last message from this segment came from this range. See `Turns`."""

        self.ledger = Ledger(assigned.position)
        self._is_ack_requested = False
        self.undecodable: set[int] = set()
        """The offsets of the messages that the serializer has refused. Each needs its own acknowledgement."""
        self.skipped = merge_ranges(assigned.skipped)
        """The offsets that an operator has acknowledged."""

        self.state = RangeState.DETACHED
        self.suspended = False
        """Set for a moment after a server error. The fetcher then sends nothing, in any state."""
        self.is_releasing = False
        """Whether the leader waits to hand this range, or one of its `parts`, to another consumer."""
        self.is_segment_paused = False

        self.keys_sync_id = 0
        """The unconfirmed `sync` request that loads this range's blocked keys, or 0."""
        self.records_sync_id = 0
        """The unconfirmed `sync` request that stores the messages that this range has made pending, or 0."""
        self.suspects_taken = 0
        """How many messages a worker has checked for being suspects. Only the first few can be."""

        self.reserved_from = maxsize
        """The first offset that a transaction has reserved. Cumulative acknowledgements wait there."""
        self._deferred_position = 0
        """The position that those acknowledgements would have reached. It takes effect after the commit."""
        self.consumed_at_abort = 0
        """The messages before this position may be the input of a transaction that aborted."""
        self.rewound = False
        """Set after an abort. The range then only waits to be replaced by a new generation."""

        self._granted = 0
        """The permits that this range has had since its last refill. Each lets the node send one message."""
        self.owed_permits = 0
        """How many of those permits are used up, because their messages have left the buffer."""
        self._refill_at = maxsize
        """The number of owed permits at which to call the sender."""

    @property
    def is_attached(self) -> bool:
        return self.state is not RangeState.DETACHED

    @property
    def ignores_deliveries(self) -> bool:
        return self.state in (RangeState.IGNORING, RangeState.DETACHING)

    @property
    def acknowledged(self) -> int:
        """The offset before which everything is acknowledged. Reading it moves past other ranges' offsets."""
        self._pass_gap()
        return self.ledger.position

    @property
    def unconfirmed(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        self._pass_gap()
        return bool(self.records_sync_id) or not self.ledger.is_confirmed

    @property
    def has_unfinished(self) -> bool:
        """Whether the application has messages that it has not acknowledged."""
        self._pass_gap()
        return self.ledger.frontier < self.consumed or bool(self.ledger.overtaken)

    @property
    def is_exhausted(self) -> bool:
        """Whether the segment is sealed and the application has received all of this range."""
        return self.end_offset is not None and not self.buffer

    @property
    def wants_messages(self) -> bool:
        """Whether a node should send messages. A new range first waits for its blocked keys."""
        return not (self.keys_sync_id or self.is_segment_paused or self.rewound or self.is_releasing)

    @property
    def may_be_released(self) -> bool:
        """Whether the handover can finish: nothing arrives any more, and the server knows all progress."""
        if not self.is_releasing or self.is_attached:
            return False
        return not (self.parts or self.has_unfinished or self.unconfirmed)

    def is_unacknowledged(self, offset: int) -> bool:
        """Return whether the message at this offset is consumed but not acknowledged."""
        return self.ledger.frontier <= offset < self.consumed or offset in self.ledger.overtaken

    def is_recalled(self, offset: int) -> bool:
        """Return whether a worker should leave this message to the next owner, rather than start it.

        The answer is the same for all offsets. Only `HeldRange`, which has the same method, needs the offset.
        """
        return self.is_releasing

    def unfinished_offsets(self, start: int = 0, end: int = maxsize) -> Iterator[int]:
        entries = self.ledger.unfinished(min(end, self.consumed), start)
        return map(itemgetter(0), entries)

    def _pass_gap(self) -> None:
        """Acknowledge the offsets before the next message, such as those of other ranges."""
        if self.acknowledges and not self.rewound:
            self.ledger.pass_gap(self.fetched)

    # Messages

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer the messages of a delivered batch that this range has not fetched before.

        Example: a batch has offsets 10 to 19, the node was asked to start at 12, and `fetched` is 15. The
        node has charged permits for 12 to 19. The range frees the permits of 12 to 14, and buffers 15 to 19.
        """
        header = decode_header(delivery.batch)
        base_offset = delivery.base_offset
        # A node can filter a batch, so that only this range's unacknowledged messages remain. It then sends
        # the original size as `stored_count`, and the indexes of the remaining messages as `positions`.
        end_offset = base_offset + (delivery.stored_count or header.count)
        offsets = [base_offset + index for index in delivery.positions] or range(base_offset, end_offset)

        # A batch can begin before the requested offset. The node has charged permits for the messages from
        # index `first_charged` on, and those from index `first_new` on are new to this range.
        first_charged = 0
        if delivery.first_offset > base_offset:
            first_charged = bisect_left(offsets, delivery.first_offset)
        if self.ignores_deliveries:
            first_new = len(offsets)
        elif self.fetched > base_offset:
            first_new = bisect_left(offsets, self.fetched, first_charged)
        else:
            first_new = first_charged

        # Discarded messages must free their permits too, or delivery would stall.
        if first_new > first_charged:
            self._free_permits(first_new - first_charged)
        if first_new == len(offsets):
            return

        blocks = decode_blocks(header, delivery.batch)
        messages = _build_messages(delivery, topic, header, blocks)
        if first_new:
            messages = messages[first_new:]
            offsets = offsets[first_new:]
        self._add_messages(messages, header.uncompressed_bytes)

        if self.acknowledges:
            self.ledger.add(offsets, _defer_hashing(blocks, messages, offsets))
            if offsets[0] > self.fetched:  # The cursor can now pass the offsets before this message.
                self._request_ack()
        self.fetched = end_offset

    def forget_keys(self, keep: int) -> None:
        """Let the ledger forget key ids, so that late acknowledgements do not make the memory grow.

        The key ids of all buffered messages remain, and those of about `keep` consumed messages.
        """
        buffered_weight = len(self.buffer) + BATCH_WEIGHT * len(self._batches)
        self.ledger.forget_keys(keep=keep + buffered_weight, before=self.consumed)

    def _add_messages(self, messages: Sequence[Message], size_bytes: int) -> None:
        self.buffer.extend(messages)
        self._batches.append((messages[-1].message_id.offset + 1, size_bytes))
        self.buffered_bytes += size_bytes

    def pop_message(self) -> Message:
        """Remove and return the next message. The buffer must not be empty."""
        message = self.buffer.popleft()
        position = message.message_id.offset + 1

        batch_end, _ = self._batches[0]
        if position < batch_end and self.owed_permits + 1 < self._refill_at:
            self.consumed = position  # The usual case: neither a batch nor the permits are used up.
            self.owed_permits += 1
        else:
            self._on_consumed(message, 1)
        return message

    def pop_messages(self, limit: int) -> list[Message]:
        """Remove and return up to `limit` messages. The buffer must not be empty."""
        count = min(limit, len(self.buffer))
        # This calls `popleft` `count` times without running Python code for each message.
        messages = list(starmap(self.buffer.popleft, repeat((), count)))
        self._on_consumed(messages[-1], count)
        return messages

    def _on_consumed(self, last: Message, count: int) -> None:
        """Record that the application has received `count` messages up to `last`."""
        self.consumed = last.message_id.offset + 1

        # A batch's bytes are freed when the application has received the batch's last message.
        while self._batches:
            batch_end, size_bytes = self._batches[0]
            if batch_end > self.consumed:
                break
            self._batches.popleft()
            self.buffered_bytes -= size_bytes

        self._free_permits(count)

    def _free_permits(self, count: int) -> None:
        """Count messages that have left the buffer, and call the sender once when a refill is due."""
        self.owed_permits += count
        if self.owed_permits >= self._refill_at and self.sender is not None:
            self._refill_at = maxsize
            self.sender.send_now(self)

    def _plan_refill(self, prefetch: int) -> None:
        """The next permits are due when only half of `prefetch` is still buffered or on its way."""
        self._refill_at = self._granted - prefetch // 2

    def initial_permits(self, prefetch: int) -> int:
        """Reset flow control and return the permits for the `attach` frame."""
        # Messages that are still buffered from an earlier attachment count towards the prefetch limit.
        permits = max(1, prefetch - len(self.buffer))
        self._granted = permits + len(self.buffer)
        self.owed_permits = 0
        self._plan_refill(prefetch)
        return permits

    def take_permits(self, prefetch: int) -> int:
        """Return the permits to grant, or 0 until half of the prefetch limit has been consumed."""
        permits = permits_due(prefetch, self._granted - self.owed_permits)
        if permits:
            self._granted = prefetch
            self.owed_permits = 0
        self._plan_refill(prefetch)
        return permits

    def skip_to(self, position: int, *, aborted: int = 0) -> None:
        """Advance to `position`, because the node reports that the range has no further messages before it.

        The last `aborted` of those offsets belong to aborted transactions. Only `CheckpointSegment` uses that
        number, to tell them from deleted messages.
        """
        if not self.ignores_deliveries:
            self.fetched = max(self.fetched, position)
            self._request_ack()

    def end_at(self, end_offset: int) -> None:
        """Record that the segment is sealed, and that the node has sent all of this range's messages."""
        if not self.ignores_deliveries:
            self.fetched = max(self.fetched, end_offset)
            self.end_offset = end_offset
            self._on_end()

    def _on_end(self) -> None:
        self._request_ack()

    def clear_buffer(self) -> None:
        """Drop the buffered messages, and ignore deliveries until the range is attached again."""
        self._stop_reading()
        if self.buffer:
            # The frontier is ahead of `consumed` if it has passed the offsets of other ranges.
            self.fetched = max(self.consumed, self.ledger.frontier)
            self.end_offset = None
            self.ledger.truncate(self.consumed)
            self.buffer.clear()
            self._batches.clear()
            self.buffered_bytes = 0

    def begin_turn(self, number: int, *, keep: int) -> None:
        """Note that the application's next messages come from this range, in the turn with this `number`.

        The range remembers about `keep` turns. The module `turns` explains what they are for.
        """
        self.has_turn = True
        self.turns.append((number, self.consumed))
        if len(self.turns) % TRIM_TURNS == 0:
            self.turns.trim(self.acknowledged, keep=keep)

    # Acknowledgements

    def acknowledge(self, position: int) -> None:
        """Acknowledge the consumed messages before `position`.

        The acknowledgement stops at the first reserved message. The rest waits for the commit.
        """
        position = position if position < self.consumed else self.consumed  # Faster than `min`.
        if position > self.reserved_from:
            self._deferred_position = max(self._deferred_position, position)
            position = self.reserved_from

        ledger = self.ledger
        if self.undecodable:
            ledger.acknowledge_except(position, self.undecodable)
        else:
            if position > ledger.frontier:
                ledger.frontier = position
            if ledger.overtaken:
                ledger.acknowledge_overtaken(position)

        # A request that is already planned will include this progress. But once the buffer is empty, a
        # handover or a child segment may be waiting, and `_request_ack` must decide whether to send at once.
        if not (self._is_ack_requested and self.buffer):
            self._request_ack()

    def acknowledge_one(self, offset: int) -> None:
        if offset < self.consumed:
            self.undecodable.discard(offset)
            self.ledger.acknowledge_one(offset)
            self._request_ack()

    def _request_ack(self) -> None:
        """Have the progress sent with the next group of acknowledgements, or at once if others wait."""
        if self.sender is None:
            return

        # The next owner waits for a releasing range, and the child segments wait for an exhausted one.
        are_others_waiting = self.is_releasing or self.is_exhausted
        if are_others_waiting and not self.has_unfinished:
            self.sender.send_now(self)
        elif not self._is_ack_requested:
            self._is_ack_requested = True
            self.sender.send_with_next_acks(self)

    def on_committed(self, position: int, offsets: Iterable[int]) -> None:
        """Record that a transaction has acknowledged the offsets and everything before `position`."""
        # The commit has already moved the server's cursor to `position`.
        self.ledger.confirm(position)
        # Ordinary acknowledgements that stopped at a reserved message can go on now.
        self.acknowledge(max(position, self._deferred_position))
        for offset in sorted(offset for offset in offsets if offset >= position):
            self.acknowledge_one(offset)

    def take_acks(self) -> list[Ack]:
        """Return the frames for the unsent acknowledgements, and count them as sent.

        Each frame has the position, and some of the runs of offsets that are acknowledged beyond it.
        """
        self._is_ack_requested = False
        position = self.acknowledged
        if (runs := self.ledger.take_unsent()) is None:
            return []

        # Without any such runs, one frame must still carry the position.
        return [
            Ack(
                segment_id=self.segment_id,
                generation=self.generation,
                position=position,
                hashes=self.key.hashes,
                ranges=list(runs[start : start + MAX_ACK_RANGES]),
            )
            for start in range(0, len(runs) or 1, MAX_ACK_RANGES)
        ]

    def on_acked(self, acked: Acked) -> None:
        self.ledger.confirm(acked.position, acked.ranges)

    def on_synced(self, confirmed_id: int) -> None:
        """Stop waiting for the `sync` requests up to `confirmed_id`."""
        if self.keys_sync_id <= confirmed_id:
            self.keys_sync_id = 0
        if self.records_sync_id <= confirmed_id:
            self.records_sync_id = 0

    # Division

    @property
    def is_divisible(self) -> bool:
        """Whether the unfinished messages can be sorted into parts: all keys are known, none is reserved."""
        key_ids = map(itemgetter(1), self.ledger.unfinished(self.consumed))
        return self.reserved_from == maxsize and None not in key_ids

    def divide(self) -> list[OwnedRange]:
        """Return the `parts`, each with its share of the messages. They continue where this range stops."""
        parts = sorted(map(self._make_part, self.parts), key=_key)

        # Overtaken messages are unfinished although a later message is acknowledged. If the key of such a
        # message is unknown, it could belong to any part, so no part may pass it.
        for offset, key_id in self.ledger.overtaken.items():
            if key_id is None:
                for part in parts:
                    part.ledger.overtaken[offset] = None
            elif part_with_key := find_part(parts, bucket_hash(key_id)):
                part_with_key.ledger.overtaken[offset] = key_id

        # A rewound range will be read again, so its parts need none of its other messages.
        if not self.rewound:
            self._divide_unfinished(parts)
            self._divide_buffer(parts)
        return parts

    def _make_part(self, assigned: AssignedSegment) -> OwnedRange:
        """Return a part that has this range's positions, but no messages yet."""
        part = OwnedRange(assigned)
        part.fetched = self.fetched
        part.consumed = self.consumed
        part.end_offset = self.end_offset
        part.consumed_at_abort = self.consumed_at_abort
        part.rewound = self.rewound
        part.undecodable = set(self.undecodable)
        part.keys_sync_id = self.keys_sync_id
        part.records_sync_id = self.records_sync_id

        # The part's ledger starts at the confirmed position, so the part repeats the acknowledgements in
        # flight. Their confirmations name the old range, and would not reach the part.
        part.ledger = Ledger(min(self.ledger.durable, self.ledger.position))
        part.ledger.frontier = self.ledger.frontier
        return part

    def _divide_unfinished(self, parts: Sequence[OwnedRange]) -> None:
        """Give each part the unfinished messages of its keys, and the turns in which they were received."""
        shares: defaultdict[OwnedRange | None, list[Entry]] = defaultdict(list)
        for offset, key_id in self.ledger.ahead(self.consumed):
            assert key_id is not None
            shares[find_part(parts, bucket_hash(key_id))].append((offset, key_id))

        for part in parts:
            entries = shares.get(part)
            if entries:
                offsets, key_ids = zip(*entries, strict=True)
                part.ledger.add(offsets, key_ids)

            # The older turns matter only for deciding which unfinished messages an acknowledgement covers.
            has_unfinished = entries or part.ledger.overtaken
            part.turns = Turns(self.turns if has_unfinished else self.turns[-1:])

    def _divide_buffer(self, parts: Sequence[OwnedRange]) -> None:
        """Give each part its buffered messages, with their share of each batch's bytes."""
        buffered = list(self.buffer)
        start = 0
        for end_offset, size_bytes in self._batches:
            # The messages of this batch are `buffered[start:end]`.
            end = bisect_left(buffered, end_offset, start, key=_offset)
            shares: defaultdict[OwnedRange, list[Message]] = defaultdict(list)
            for message in buffered[start:end]:
                # A message has no part if another consumer now owns its hash. It is dropped.
                if part := find_part(parts, hash_of(message)):
                    shares[part].append(message)

            for part, messages in shares.items():
                share_bytes = size_bytes * len(messages) // (end - start)
                part._add_messages(messages, share_bytes)
                part.ledger.add(list(map(_offset, messages)), _hash_messages(messages))
            start = end

    # The connection

    def begin_attachment(self) -> None:
        self.state = RangeState.READING

    def _stop_reading(self) -> None:
        if self.state is RangeState.READING:
            self.state = RangeState.IGNORING

    def begin_detachment(self) -> None:
        self.state = RangeState.DETACHING

    def end_attachment(self) -> None:
        self.state = RangeState.DETACHED

    def on_connection_lost(self) -> None:
        self.end_attachment()
        self.suspended = False
        self.owed_permits = 0
        self.ledger.resend()

    def suspend(self) -> None:
        """Pause after a server error. The fetcher later reattaches and resends acknowledgements."""
        self.suspended = True
        self._stop_reading()
        self.ledger.resend()


_key = attrgetter("key")
_hashes = attrgetter("key.hashes")
_offset = attrgetter("message_id.offset")


def hash_of(message: Message) -> int:
    """Return the bucket hash, which decides to which key range a message belongs."""
    return message_hash(message.key, message.message_id.offset)


def locate(message: Message) -> Location:
    return message.message_id.segment_id, message.message_id.offset


def key_id_of(message: Message) -> int:
    return identify_key(message.key, locate(message))


def find_part(ranges: Sequence[OwnedRange], hash16: int) -> OwnedRange | None:
    """Return the range that has a bucket hash, or None. `ranges` are sorted, and belong to one segment."""
    # With `maxsize`, the search also passes a range that begins exactly at the hash.
    index = bisect_right(ranges, (hash16, maxsize), key=_hashes)
    if index == 0:
        return None

    # This is the last range that begins at or before the hash. The hash may still lie in a gap after it.
    candidate = ranges[index - 1]
    _, last_hash = candidate.key.hashes
    return candidate if hash16 <= last_hash else None


def _hash_messages(messages: Iterable[Message]) -> list[int | None]:
    """Return the key ids. An encrypted message can be a batch with several keys, so its id is None."""
    return [None if message.encrypted else key_id_of(message) for message in messages]


def _defer_hashing(
    blocks: Sequence[Columns], messages: Sequence[Message], offsets: Sequence[int]
) -> Hasher | list[int | None]:
    """Return a function that computes the messages' key ids, which most batches never need.

    The function keeps the batch's keys alive, but not its values. If a message is encrypted, the result is
    the list of key ids instead.
    """
    for block in blocks:
        # `any(block.properties)` quickly rules out the usual block, in which no message has properties.
        if any(block.properties) and any(map(contains, block.properties, repeat(reserved.ENCRYPTION))):
            return _hash_messages(messages)

    keys = [(block.positions, block.keys) for block in blocks]
    return partial(_hash_keys, keys, messages[0].message_id.segment_id, offsets)


def _hash_keys(
    blocks: Iterable[tuple[Sequence[int], Sequence[str | None]]], segment_id: int, offsets: Sequence[int]
) -> list[int]:
    """Return the key ids of a batch's last messages, which have these offsets.

    Each block has some of the batch's keys, with their positions in the batch.
    """
    keys_by_position: list[tuple[int, str | None]] = []
    for positions, block_keys in blocks:
        keys_by_position += zip(positions, block_keys, strict=True)
    keys_by_position.sort()

    # `deliver` may have dropped the batch's first messages, which it had fetched before.
    keys = map(itemgetter(1), keys_by_position[-len(offsets) :])
    locations = zip(repeat(segment_id), offsets)
    return list(map(identify_key, keys, locations))


def decode_messages(delivery: Delivery, topic: TopicName) -> list[Message]:
    header = decode_header(delivery.batch)
    return _build_messages(delivery, topic, header, decode_blocks(header, delivery.batch))


def _build_messages(
    delivery: Delivery, topic: TopicName, header: BatchHeader, blocks: Sequence[Columns]
) -> list[Message]:
    """Return the messages of a decoded batch, in the order in which they were published.

    A batch consists of blocks. Each block has some of the records, as one list per field. `map` builds the
    messages from those lists without running Python code for each message.
    """

    def build(columns: Columns) -> Iterator[Message]:
        indexes = columns.positions
        if delivery.positions:  # The batch is filtered, but message ids refer to the stored batch.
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
