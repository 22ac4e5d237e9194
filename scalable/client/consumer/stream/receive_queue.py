"""A stream consumer's assignments, prefetched messages and acknowledgements. Performs no I/O."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, repeat, starmap
from operator import add
from sys import maxsize
from typing import Protocol, cast

from scalable.client.consumer.base import locate_batch_errors, message_bytes, permits_due
from scalable.client.consumer.message import Message
from scalable.client.producer.batches import MessageId
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import Ack, Acked, AssignedSegment, Assignment, Delivery
from scalable.wire.frames.consume import MAX_ACK_RANGES
from scalable.wire.records.batch import (
    BatchHeader,
    Columns,
    Record,
    decode_blocks,
    decode_header,
    in_publish_order,
)
from scalable.wire.records.slices import decode_slice

Range = tuple[int, int]

MAX_GAPS = 1_024
"""How many gaps in its offsets a segment remembers. A forgotten gap can only cause a needless redelivery."""


class Sender(Protocol):
    """Sends a segment's permits and acknowledgements."""

    def send_now(self, segment: OwnedSegment) -> None: ...

    def send_with_next_acks(self, segment: OwnedSegment) -> None: ...


class OwnedSegment:
    """The state of a segment while it is assigned to this consumer.

    A message passes five positions, each an exclusive offset: `received` from the server, `consumed` and
    `acknowledged` by the application, `sent` as an acknowledgement, and `durable` on the server.
    """

    def __init__(self, assigned: AssignedSegment) -> None:
        self.assigned = assigned
        self.key = KeyRange(assigned.segment_id, assigned.bucket)
        self.segment_id, self.generation = assigned.segment_id, assigned.generation
        self.sender: Sender | None = None
        self.received = self.consumed = self.acknowledged = self.sent = assigned.position
        self.durable = assigned.position
        self.buffer: deque[Message] = deque()
        self.buffered_bytes = 0
        self._batches: deque[tuple[int, int]] = deque()
        """The end offset and size in bytes of each batch that has buffered messages."""
        self.attached = self.detaching = self.suspended = False
        self.releasing = False
        self.paused = False
        """Set while the application wants no messages. The segment is detached, but stays assigned."""
        self.held_from = maxsize
        """The first offset that a transaction holds. Ordinary acknowledgements wait there for its commit."""
        self._deferred = 0
        self.consumed_at_abort = 0
        """The messages before this position may be the input of a transaction that aborted."""
        self._gaps: deque[Range] = deque(maxlen=MAX_GAPS)
        self.rewound = False
        """Set after an abort. The segment then only waits to be replaced by a new generation."""
        self.has_gap = False
        """Set after buffered messages were dropped. Deliveries are ignored until the segment is
        reattached.
        """
        self.owed_permits = self._granted = 0
        self._refill_at = maxsize
        """The number of owed permits at which to call the sender."""
        self.end_offset: int | None = None
        """The end of a sealed segment, set once all its messages have arrived."""

    @property
    def may_be_released(self) -> bool:
        """Whether the handover can finish: the segment is detached and fully acknowledged."""
        return self.releasing and not self.attached and self.durable >= self.consumed

    @property
    def attach_position(self) -> int | None:
        """The position to request when attaching, or None to use the cursor."""
        return None

    @property
    def unconfirmed(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        return self.durable < self.acknowledged

    @property
    def unacknowledged(self) -> Collection[int]:
        """The offsets that the application has consumed but not acknowledged."""
        return range(self.acknowledged, self.consumed)

    def unacknowledged_between(self, start: int, end: int) -> Iterable[int]:
        """Return the offsets of the unacknowledged messages in a consumed range, without aborted offsets."""
        start = max(start, self.acknowledged)
        for gap_start, gap_end in self._gaps:
            yield from range(start, min(gap_start, end))
            start = max(start, gap_end)
        yield from range(start, end)

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer the messages that have not been received before."""
        header = decode_header(delivery.batch)
        start = max(delivery.first_offset, delivery.base_offset, self.received)
        end = delivery.base_offset + header.count
        kept = 0 if self.has_gap else max(0, end - start)
        # Discarded messages must free their permits too, or delivery would stall.
        self._free_permits(max(0, end - max(delivery.first_offset, delivery.base_offset)) - kept)
        if kept:
            messages = _decode_messages(delivery, topic, header)
            self._add_messages(messages[start - delivery.base_offset :], header.uncompressed_bytes)
            if start > self.received:
                self._gaps.append((self.received, start))
            self.received = end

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
        """Advance past offsets without messages, of which the last `aborted` were aborted.

        A whole segment needs no acknowledgement for them, because the server counts them as consumed.
        """

    def end_at(self, end_offset: int) -> None:
        """Record the end offset. Earlier messages that never arrived were trimmed or aborted."""
        if not self.has_gap:
            self.received = max(self.received, end_offset)
            self.end_offset = end_offset
            self._pass_end()

    def _pass_end(self) -> None:
        """Acknowledge the trimmed tail once every delivered message is acknowledged."""
        if self.end_offset is not None and not self.buffer and self.acknowledged >= self.consumed:
            self.consumed = self.acknowledged = max(self.acknowledged, self.end_offset)
            self._request_ack()

    def _request_ack(self) -> None:
        if self.sender is None:
            return
        is_final = self.releasing or (self.end_offset is not None and not self.buffer)
        if is_final and self.acknowledged >= self.consumed:
            self.sender.send_now(self)  # The next owner or the child segments wait for it.
        else:
            self.sender.send_with_next_acks(self)

    def acknowledge(self, position: int) -> None:
        """Acknowledge the consumed messages before `position`."""
        position = position if position < self.consumed else self.consumed  # Faster than `min`.
        if position > self.held_from:
            position = self._defer(position)
        if position > self.acknowledged:
            is_requested = self.acknowledged > self.sent
            self.acknowledged = position
            if not is_requested or self.releasing:
                self._request_ack()
        if self.end_offset is not None:
            self._pass_end()

    def _defer(self, position: int) -> int:
        self._deferred = max(self._deferred, position)
        return self.held_from

    def on_committed(self, position: int, offsets: Iterable[int]) -> None:
        """Record that a transaction has acknowledged the offsets and everything before `position`."""
        self.sent = max(self.sent, position)
        self.on_acked(Acked(segment_id=self.segment_id, position=position))
        self.acknowledge(max(position, self._deferred))

    def next_ack(self) -> Ack | None:
        """Return the next acknowledgement frame, if any, and mark it as sent."""
        if self.acknowledged <= self.sent:
            return None
        self.sent = self.acknowledged
        return Ack(segment_id=self.segment_id, generation=self.generation, position=self.sent)

    def on_acked(self, acked: Acked) -> None:
        self.durable = max(self.durable, acked.position)

    def release(self) -> None:
        """Start a handover. Buffered messages are dropped and go to the next owner."""
        self.releasing = True
        self.has_gap = self.attached
        self.clear_buffer()

    def clear_buffer(self) -> None:
        self.buffer.clear()
        self._batches.clear()
        self.buffered_bytes = 0
        # Rewind, so that the dropped messages are accepted again if the handover is cancelled.
        self.received, self.end_offset = self.consumed, None

    def end_attachment(self) -> None:
        self.attached = self.detaching = self.has_gap = False

    def on_connection_lost(self) -> None:
        """Reset the connection state. The server redelivers from the durable position."""
        self.end_attachment()
        self.suspended = False
        self.owed_permits = 0
        self.resend_acks()

    def suspend(self) -> None:
        """Pause after a server error. The fetcher later reattaches and resends acknowledgements."""
        self.suspended, self.has_gap = True, self.attached
        self.resend_acks()

    def resend_acks(self) -> None:
        """Queue unconfirmed acknowledgements to be sent again."""
        self.sent = self.durable


def _decode_messages(delivery: Delivery, topic: TopicName, header: BatchHeader) -> list[Message]:
    """Decode a whole batch. `map` builds the messages without running Python code for each."""

    def build(columns: Columns) -> Iterator[Message]:
        offsets = map(add, repeat(delivery.base_offset), columns.positions)
        return map(
            Message,
            repeat(topic),
            columns.keys,
            columns.values,
            map(MessageId, repeat(delivery.segment_id), offsets, columns.positions),
            repeat(header.published_at_ms),
            columns.event_times_ms,
            columns.properties,
            repeat(header.attributes),
            repeat(delivery.generation),
        )

    blocks = decode_blocks(header, delivery.batch)
    return in_publish_order(blocks, map(build, blocks))


def _build_message(
    delivery: Delivery, topic: TopicName, header: BatchHeader, index: int, record: Record
) -> Message:
    message_id = MessageId(delivery.segment_id, delivery.base_offset + index, index)
    return Message(
        topic,
        record.key,
        record.value,
        message_id,
        header.published_at_ms,
        record.event_time_ms,
        record.properties,
        header.attributes,
        delivery.generation,
        delivery.bucket,
    )


class StreamReceiveQueue:
    """Buffers messages from the assigned segments or buckets until the application receives them."""

    def __init__(
        self, topic: TopicName, segment_factory: Callable[[AssignedSegment], OwnedSegment] = OwnedSegment
    ) -> None:
        self._topic, self._segment_factory = topic, segment_factory
        self._order: tuple[int, int, int] = (-1, -1, -1)
        self.restored = 0
        self._rotation: deque[OwnedSegment] = deque()
        """The segments that have buffered messages, in round-robin order."""
        self._releasable: dict[KeyRange, OwnedSegment] = {}
        self.owned: dict[KeyRange, OwnedSegment] = {}
        self.standby = False
        self._by_pair = cast("Mapping[tuple[int, int], OwnedSegment]", self.owned)
        """`owned`, for lookups by a plain tuple, which is much cheaper to build."""
        self.buffered_bytes = 0
        self.on_bytes_freed: list[Callable[[], None]] = []

    def apply(self, assignment: Assignment) -> bool:
        """Apply an assignment. Return False if it is older than the current one."""
        order = (assignment.term, assignment.generation, assignment.epoch)
        if order < self._order:
            return False
        self._order, self.standby = order, assignment.standby
        self.restored = assignment.restored
        assigned_keys = {KeyRange(assigned.segment_id, assigned.bucket) for assigned in assignment.segments}
        releasing = {KeyRange(*key) for key in assignment.releasing}
        for key in self.owned.keys() - assigned_keys - releasing:
            self.discard(key)
        for assigned in assignment.segments:
            self._own(assigned)
        for key in releasing & self.owned.keys():
            self._drop_buffered(self.owned[key])
            self.owned[key].release()
            self.check_releasable(self.owned[key])
        return True

    @property
    def generation(self) -> int:
        """The generation of the current assignment."""
        return self._order[1]

    def _own(self, assigned: AssignedSegment) -> None:
        key = KeyRange(assigned.segment_id, assigned.bucket)
        segment = self.owned.get(key)
        if segment is None or segment.generation != assigned.generation:
            self.discard(key)
            self.owned[key] = self._segment_factory(assigned)
        else:
            if segment.assigned.url != assigned.url:
                segment.on_connection_lost()
            segment.assigned = assigned
            # If a handover was in progress, it has been cancelled.
            segment.releasing = segment.suspended = False

    def discard(self, key: KeyRange) -> None:
        """Drop a segment or bucket and its buffered messages."""
        if (segment := self.owned.pop(key, None)) is not None:
            self._drop_buffered(segment)
            self._releasable.pop(key, None)

    def find(self, segment_id: int, bucket: int, generation: int) -> OwnedSegment | None:
        """Return a segment or bucket if the messages of this generation can still be acknowledged."""
        segment = self._by_pair.get((segment_id, bucket))
        return None if segment is None or segment.generation != generation or segment.rewound else segment

    def rewind(self, segment: OwnedSegment) -> None:
        """Drop the buffered messages and ignore later ones, so that none overtakes the redelivery."""
        self._drop_buffered(segment)
        segment.clear_buffer()
        segment.rewound = True

    def set_paused(self, segment: OwnedSegment, paused: bool) -> None:
        """Stop or resume reading a segment. Its buffered messages are dropped to make room for others."""
        segment.paused = paused
        if paused:
            self._drop_buffered(segment)
            segment.has_gap = segment.attached
            segment.clear_buffer()

    def _drop_buffered(self, segment: OwnedSegment) -> None:
        if segment.buffer:
            self._rotation.remove(segment)
            self._free_bytes(segment.buffered_bytes)

    def _free_bytes(self, size_bytes: int) -> None:
        self.buffered_bytes -= size_bytes
        for callback in self.on_bytes_freed:
            callback()

    def discard_all(self) -> None:
        for key in list(self.owned):
            self.discard(key)

    def drop(self, segment: OwnedSegment) -> None:
        """Drop a released segment, unless it has since been assigned again with a new generation."""
        if self.owned.get(segment.key) is segment:
            self.discard(segment.key)

    def check_releasable(self, segment: OwnedSegment) -> None:
        """Queue the segment for `take_released` if its handover can finish."""
        if segment.may_be_released and self.owned.get(segment.key) is segment:
            self._releasable[segment.key] = segment

    def take_released(self) -> list[OwnedSegment]:
        """Remove and return the segments whose handover can finish, without scanning all segments."""
        releasable, self._releasable = self._releasable, {}
        released = [segment for segment in releasable.values() if segment.may_be_released]
        for segment in released:
            self.discard(segment.key)
        return released

    # Messages

    def deliver(self, delivery: Delivery) -> None:
        """Buffer a delivery, unless it belongs to an earlier generation."""
        segment = self.find(delivery.segment_id, delivery.bucket, delivery.generation)
        if segment is not None:
            was_empty, before_bytes = not segment.buffer, segment.buffered_bytes
            with locate_batch_errors(delivery.segment_id, delivery.base_offset):
                segment.deliver(delivery, self._topic)
            self.buffered_bytes += segment.buffered_bytes - before_bytes
            if was_empty and segment.buffer:
                self._rotation.append(segment)

    def peek(self, limit: int) -> list[Message]:
        """Return the messages that `next_messages` would, and leave them in the buffer."""
        return list(islice(chain.from_iterable(segment.buffer for segment in self._rotation), limit))

    def next_message(self) -> Message | None:
        """Return the next prefetched message, if any, rotating through the segments."""
        if not self._rotation:
            return None
        segment = self._rotation[0]
        before_bytes = segment.buffered_bytes
        try:
            return segment.pop_message()
        finally:
            self._end_turn(segment, before_bytes)

    def next_messages(self, limit: int) -> list[Message]:
        """Return up to `limit` prefetched messages. Each segment in turn gives as many as it has."""
        messages: list[Message] = []
        while self._rotation and len(messages) < limit:
            segment = self._rotation[0]
            before_bytes = segment.buffered_bytes
            try:
                messages += segment.pop_messages(limit - len(messages))
            finally:
                self._end_turn(segment, before_bytes)
        return messages

    def _end_turn(self, segment: OwnedSegment, before_bytes: int) -> None:
        if segment.buffer:
            self._rotation.rotate(-1)
        else:
            self._rotation.popleft()
        if segment.buffered_bytes != before_bytes:
            self._free_bytes(before_bytes - segment.buffered_bytes)

    @property
    def waiting_count(self) -> int:
        return sum(len(segment.buffer) for segment in self.owned.values())

    # Acknowledgements

    def positions(self) -> dict[int, int]:
        """Return the position after the last consumed message, by segment id."""
        return {segment.segment_id: segment.consumed for segment in self.owned.values()}

    def acknowledge(
        self, segment_id: int, position: int, *, generation: int | None = None, bucket: int = 0
    ) -> bool:
        """Acknowledge up to `position`. Return False if the segment has been reassigned."""
        segment = self._by_pair.get((segment_id, bucket))
        if (
            segment is None
            or segment.rewound
            or (generation is not None and segment.generation != generation)
        ):
            return False
        segment.acknowledge(position)
        return True

    def acknowledge_messages(self, messages: Iterable[Message]) -> bool:
        """Acknowledge up to the latest message of each segment. Return False if any has been reassigned."""
        offsets: dict[tuple[int, int, int], int] = {}
        for message in messages:
            message_id = message.message_id
            source = message_id.segment_id, message.bucket, message.generation
            if message_id.offset > offsets.get(source, -1):
                offsets[source] = message_id.offset
        accepted = True
        for (segment_id, bucket, generation), offset in offsets.items():
            accepted &= self.acknowledge(segment_id, offset + 1, generation=generation, bucket=bucket)
        return accepted

    @property
    def unconfirmed(self) -> list[OwnedSegment]:
        """The segments with acknowledgements that the server has not confirmed."""
        return [segment for segment in self.owned.values() if segment.unconfirmed]


class OwnedBucket(OwnedSegment):
    """The state of an entry bucket while it is assigned to this consumer.

    A bucket's offsets are interleaved with those of other buckets. Acknowledging a message also covers the
    foreign offsets just before it. When nothing is outstanding, the position advances to the last scanned
    offset, so every bucket eventually reaches the end of the segment.
    """

    def __init__(self, assigned: AssignedSegment) -> None:
        super().__init__(assigned)
        self._range = HashRange(assigned.bucket_start, assigned.bucket_end)
        self._reached = assigned.position
        self._covers: deque[int] = deque()
        """For each buffered message, the first offset that its acknowledgement covers."""
        self._outstanding: OrderedDict[int, int] = OrderedDict()
        """The first covered offset of each consumed but unacknowledged message, by offset."""
        self._individual_acks: dict[int, int] = {}
        """The same for individually acknowledged messages, until the server confirms them."""
        self._unsent: dict[int, int] = {}
        self._acked_ranges: list[Range] = []
        """Ranges beyond `received` that a previous owner acknowledged individually."""

    @property
    def unconfirmed(self) -> bool:
        return super().unconfirmed or bool(self._individual_acks)

    @property
    def unacknowledged(self) -> Collection[int]:
        return self._outstanding

    def unacknowledged_between(self, start: int, end: int) -> Iterable[int]:
        return (offset for offset in self._outstanding if start <= offset < end)

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer this bucket's records, except those already received or acknowledged."""
        batch = decode_slice(delivery.batch, self._range, base_offset=delivery.base_offset)
        if self.has_gap:
            self._free_permits(batch.count)
            return
        start = max(delivery.first_offset, self.received)
        kept = [
            (position, record)
            for position, record in batch.records
            if delivery.base_offset + position >= start
            and not self._is_acked(delivery.base_offset + position)
        ]
        self._free_permits(batch.count - len(kept))
        for position, _ in kept:
            self._covers.append(self._reached)
            self._reached = delivery.base_offset + position + 1
        if kept:
            messages = [_build_message(delivery, topic, batch.header, *pair) for pair in kept]
            self._add_messages(
                messages, sum(message_bytes(each.key, each.value, each.properties) for each in messages)
            )
        self.skip_to(delivery.base_offset + batch.header.count)

    def _is_acked(self, offset: int) -> bool:
        return bool(self._acked_ranges) and _within(offset, self._acked_ranges)

    def skip_to(self, position: int, *, aborted: int = 0) -> None:
        """Record that the bucket has no further messages before `position`."""
        if not self.has_gap:
            self.received = max(self.received, position)
            self._advance_position()

    def end_at(self, end_offset: int) -> None:
        if not self.has_gap:
            self.end_offset = end_offset
            self.skip_to(end_offset)

    def pop_message(self) -> Message:
        message = super().pop_message()
        self._outstanding[message.message_id.offset] = self._covers.popleft()
        return message

    def pop_messages(self, limit: int) -> list[Message]:
        messages = super().pop_messages(limit)
        for message in messages:
            self._outstanding[message.message_id.offset] = self._covers.popleft()
        return messages

    def clear_buffer(self) -> None:
        super().clear_buffer()
        self._covers.clear()
        self._reached = self.consumed

    # Acknowledgements

    def acknowledge(self, position: int) -> None:
        """Acknowledge the consumed messages before `position`."""
        if position > self.held_from:
            position = self._defer(position)
        while self._outstanding and (offset := next(iter(self._outstanding))) < position:
            del self._outstanding[offset]
        self._advance_position()

    def acknowledge_single(self, offset: int) -> None:
        """Acknowledge one message. Repeated calls have no effect."""
        covers = self._outstanding.pop(offset, None)
        if covers is not None:
            self._individual_acks[offset] = self._unsent[offset] = covers
            self._advance_position()

    def on_committed(self, position: int, offsets: Iterable[int]) -> None:
        for offset in offsets:
            self._outstanding.pop(offset, None)
        super().on_committed(position, offsets)

    def _advance_position(self) -> None:
        if self.rewound:
            return
        if self._outstanding:
            floor = next(iter(self._outstanding.values()))
        elif self._covers:
            floor = self._covers[0]
        else:
            floor = self.consumed = self.received
        self.acknowledged = max(self.acknowledged, floor)
        if self.acknowledged > self.sent or self._unsent:
            self._request_ack()

    def next_ack(self) -> Ack | None:
        """Return a frame with the cumulative position and the acknowledged ranges beyond it, if any."""
        ranges: list[Range] = []
        while self._unsent and len(ranges) < MAX_ACK_RANGES:
            offset, first = self._unsent.popitem()
            if offset >= self.acknowledged:
                ranges.append((max(first, self.acknowledged), offset + 1))
        if self.acknowledged <= self.sent and not ranges:
            return None
        self.sent = self.acknowledged
        segment_id, bucket = self.key
        return Ack(
            segment_id=segment_id,
            generation=self.generation,
            position=self.sent,
            bucket=bucket,
            ranges=sorted(ranges),
        )

    def on_acked(self, acked: Acked) -> None:
        """Record confirmed acknowledgements, including the ranges of a previous owner."""
        super().on_acked(acked)
        durable = (*acked.ranges, (0, acked.position))
        self._individual_acks = {
            offset: first for offset, first in self._individual_acks.items() if not _within(offset, durable)
        }
        self._acked_ranges = [
            span for span in {*self._acked_ranges, *acked.ranges} if span[1] > self.received
        ]

    def resend_acks(self) -> None:
        super().resend_acks()
        self._unsent = dict(self._individual_acks)


def _within(offset: int, ranges: Iterable[Range]) -> bool:
    return any(first <= offset < end for first, end in ranges)
