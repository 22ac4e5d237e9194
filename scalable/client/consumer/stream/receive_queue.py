"""A stream consumer's assignments, prefetched messages and acknowledgements. Performs no I/O."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from scalable.client.consumer.base import locate_batch_errors, message_bytes, permits_due
from scalable.client.producer.batches import MessageId
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.wire.frames import Ack, Acked, AssignedSegment, Assignment, Delivery
from scalable.wire.frames.consume import MAX_ACK_RANGES
from scalable.wire.records.batch import Record, decode_batch, decode_header
from scalable.wire.records.bucket_batch import decode_slice

Range = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Message:
    """A message received by a stream, key-shared or checkpoint consumer.

    Attributes:
        topic: The topic that the message was read from.
        key: The routing key, or `None`.
        value: The payload as bytes, or as decoded by the consumer's serializer. `None` for a null value.
        message_id: The segment and offset of the message.
        published_at_ms: The publish time, as Unix time in milliseconds.
        event_time_ms: The event time set by the producer, as Unix time in milliseconds; 0 if unset.
        properties: The properties set by the producer.
        generation: The assignment generation. The message can be acknowledged only while it is current.
        bucket: The entry bucket, on a key-shared subscription.
    """

    topic: TopicName
    key: str | None
    value: Any
    message_id: MessageId
    published_at_ms: int
    event_time_ms: int
    properties: Mapping[str, str]
    generation: int
    bucket: int = 0


class OwnedSegment:
    """The state of a segment while it is assigned to this consumer.

    A message passes five positions, each an exclusive offset: `received` from the server, `consumed` and
    `acknowledged` by the application, `sent` as an acknowledgement, and `durable` on the server.
    """

    def __init__(self, assigned: AssignedSegment) -> None:
        self.assigned = assigned
        self.received = self.consumed = self.acknowledged = self.sent = assigned.position
        self.durable = assigned.position
        self.buffer: deque[Message] = deque()
        self.buffered_bytes = 0
        self.attached = self.detaching = self.suspended = False
        self.releasing = False
        self.has_gap = False
        """Set after buffered messages were dropped. Deliveries are ignored until the segment is
        reattached.
        """
        self.owed_permits = self._granted = 0
        self.end_offset: int | None = None
        """The end of a sealed segment, set once all its messages have arrived."""

    @property
    def key(self) -> BucketKey:
        return BucketKey(self.assigned.segment_id, self.assigned.bucket)

    @property
    def segment_id(self) -> int:
        return self.assigned.segment_id

    @property
    def generation(self) -> int:
        return self.assigned.generation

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

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer the messages that have not been received before."""
        header = decode_header(delivery.batch)
        start = max(delivery.first_offset, self.received)
        end = delivery.base_offset + header.count
        kept = 0 if self.has_gap else max(0, end - start)
        # Discarded messages must free their permits too, or delivery would stall.
        self.owed_permits += max(0, end - max(delivery.first_offset, delivery.base_offset)) - kept
        if kept:
            first = start - delivery.base_offset
            records = islice(enumerate(decode_batch(delivery.batch)), first, None)
            self._add_messages(build_messages(delivery, topic, header.published_at_ms, records))
            self.received = end

    def _add_messages(self, messages: list[Message]) -> None:
        self.buffer.extend(messages)
        self.buffered_bytes += sum(message_bytes(each.key, each.value, each.properties) for each in messages)

    def pop_message(self) -> Message | None:
        """Remove and return the next buffered message, if any."""
        if not self.buffer:
            return None
        message = self.buffer.popleft()
        self.buffered_bytes -= message_bytes(message.key, message.value, message.properties)
        self.consumed = message.message_id.offset + 1
        self.owed_permits += 1
        return message

    def initial_permits(self, prefetch: int) -> int:
        """Reset flow control and return the permits for the `attach` frame."""
        permits = max(1, prefetch - len(self.buffer))
        self._granted, self.owed_permits = permits + len(self.buffer), 0
        return permits

    def take_permits(self, prefetch: int) -> int:
        """Return the permits to grant, or 0 until half of the prefetch limit has been consumed."""
        permits = permits_due(prefetch, self._granted - self.owed_permits)
        if permits:
            self._granted, self.owed_permits = prefetch, 0
        return permits

    def skip_to(self, position: int) -> None:
        """Advance past offsets of other buckets. This does not apply to a whole segment."""

    def end_at(self, end_offset: int) -> None:
        """Record the end offset. Earlier messages that never arrived were trimmed."""
        if not self.has_gap:
            self.received = max(self.received, end_offset)
            self.end_offset = end_offset
            self._pass_end()

    def _pass_end(self) -> None:
        """Acknowledge the trimmed tail once every delivered message is acknowledged."""
        if self.end_offset is not None and not self.buffer and self.acknowledged >= self.consumed:
            self.consumed = self.acknowledged = max(self.acknowledged, self.end_offset)

    def acknowledge(self, position: int) -> None:
        """Acknowledge the consumed messages before `position`."""
        self.acknowledged = max(self.acknowledged, min(position, self.consumed))
        self._pass_end()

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
        self.buffer.clear()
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


def build_messages(
    delivery: Delivery, topic: TopicName, published_at_ms: int, records: Iterable[tuple[int, Record]]
) -> list[Message]:
    """Build messages from (index in batch, record) pairs."""
    return [
        Message(
            topic=topic,
            key=record.key,
            value=record.value,
            message_id=MessageId(delivery.segment_id, delivery.base_offset + index, index),
            published_at_ms=published_at_ms,
            event_time_ms=record.event_time_ms,
            properties=record.properties,
            generation=delivery.generation,
            bucket=delivery.bucket,
        )
        for index, record in records
    ]


class StreamReceiveQueue:
    """Buffers messages from the assigned segments or buckets until the application receives them."""

    def __init__(
        self, topic: TopicName, segment_factory: Callable[[AssignedSegment], OwnedSegment] = OwnedSegment
    ) -> None:
        self._topic, self._segment_factory = topic, segment_factory
        self._order: tuple[int, int, int] = (-1, -1, -1)
        self.restored = 0
        self._rotation: OrderedDict[BucketKey, OwnedSegment] = OrderedDict()
        """The segments that have buffered messages, in round-robin order."""
        self._releasable: dict[BucketKey, OwnedSegment] = {}
        self.owned: dict[BucketKey, OwnedSegment] = {}
        self.standby = False

    def apply(self, assignment: Assignment) -> bool:
        """Apply an assignment. Return False if it is older than the current one."""
        order = (assignment.term, assignment.generation, assignment.epoch)
        if order < self._order:
            return False
        self._order, self.standby = order, assignment.standby
        self.restored = assignment.restored
        assigned_keys = {BucketKey(assigned.segment_id, assigned.bucket) for assigned in assignment.segments}
        releasing = {BucketKey(*key) for key in assignment.releasing}
        for key in self.owned.keys() - assigned_keys - releasing:
            self.discard(key)
        for assigned in assignment.segments:
            self._own(assigned)
        for key in releasing & self.owned.keys():
            self.owned[key].release()
            self.check_releasable(self.owned[key])
        return True

    @property
    def generation(self) -> int:
        """The generation of the current assignment."""
        return self._order[1]

    def _own(self, assigned: AssignedSegment) -> None:
        key = BucketKey(assigned.segment_id, assigned.bucket)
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

    def discard(self, key: BucketKey) -> None:
        """Drop a segment or bucket and its buffered messages."""
        if self.owned.pop(key, None) is not None:
            self._rotation.pop(key, None)
            self._releasable.pop(key, None)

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
        segment = self.owned.get(BucketKey(delivery.segment_id, delivery.bucket))
        if segment is not None and segment.generation == delivery.generation:
            with locate_batch_errors(delivery.segment_id, delivery.base_offset):
                segment.deliver(delivery, self._topic)
            if segment.buffer:
                self._rotation.setdefault(segment.key, segment)

    def next_message(self) -> Message | None:
        """Return the next prefetched message, if any, rotating through the segments."""
        while self._rotation:
            key, segment = self._rotation.popitem(last=False)
            message = segment.pop_message()
            if segment.buffer:
                self._rotation[key] = segment
            if message is not None:
                return message
        return None

    @property
    def buffered_bytes(self) -> int:
        return sum(segment.buffered_bytes for segment in self._rotation.values())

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
        segment = self.owned.get(BucketKey(segment_id, bucket))
        if segment is None or (generation is not None and segment.generation != generation):
            return False
        segment.acknowledge(position)
        return True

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
        self._outstanding: dict[int, int] = {}
        """The first covered offset of each consumed but unacknowledged message, by offset."""
        self._individual_acks: dict[int, int] = {}
        """The same for individually acknowledged messages, until the server confirms them."""
        self._unsent: dict[int, int] = {}
        self._acked_ranges: list[Range] = []
        """Ranges beyond `received` that a previous owner acknowledged individually."""

    @property
    def unconfirmed(self) -> bool:
        return super().unconfirmed or bool(self._individual_acks)

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer this bucket's records, except those already received or acknowledged."""
        batch = decode_slice(delivery.batch, self._range, base_offset=delivery.base_offset)
        self.owed_permits += batch.count
        if self.has_gap:
            return
        start = max(delivery.first_offset, self.received)
        kept = [
            (position, record)
            for position, record in batch.records
            if delivery.base_offset + position >= start
            and not self._is_acked(delivery.base_offset + position)
        ]
        self.owed_permits -= len(kept)
        for position, _ in kept:
            self._covers.append(self._reached)
            self._reached = delivery.base_offset + position + 1
        self._add_messages(build_messages(delivery, topic, batch.header.published_at_ms, kept))
        self.skip_to(delivery.base_offset + batch.header.count)

    def _is_acked(self, offset: int) -> bool:
        return any(first <= offset < end for first, end in self._acked_ranges)

    def skip_to(self, position: int) -> None:
        """Record that the bucket has no further messages before `position`."""
        if not self.has_gap:
            self.received = max(self.received, position)
            self._advance_position()

    def end_at(self, end_offset: int) -> None:
        self.skip_to(end_offset)

    def pop_message(self) -> Message | None:
        message = super().pop_message()
        if message is not None:
            self._outstanding[message.message_id.offset] = self._covers.popleft()
        return message

    def release(self) -> None:
        super().release()
        self._covers.clear()
        self._reached = self.consumed

    # Acknowledgements

    def acknowledge(self, position: int) -> None:
        """Acknowledge the consumed messages before `position`."""
        while self._outstanding and (offset := next(iter(self._outstanding))) < position:
            del self._outstanding[offset]
        self._advance_position()

    def acknowledge_single(self, offset: int) -> None:
        """Acknowledge one message. Repeated calls have no effect."""
        covers = self._outstanding.pop(offset, None)
        if covers is not None:
            self._individual_acks[offset] = self._unsent[offset] = covers
            self._advance_position()

    def _advance_position(self) -> None:
        if self._outstanding:
            floor = next(iter(self._outstanding.values()))
        elif self._covers:
            floor = self._covers[0]
        else:
            floor = self.consumed = self.received
        self.acknowledged = max(self.acknowledged, floor)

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
