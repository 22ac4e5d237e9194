"""A queue consumer's prefetched messages, claims and pending acknowledgements. Performs no I/O."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from scalable.client.consumer.base import Membership, locate_batch_errors, permits_due
from scalable.client.producer.batches import MessageId
from scalable.domain.names import TopicName
from scalable.wire.frames import (
    MAX_ATTACHED,
    MAX_RANGES,
    Frame,
    NegativeAck,
    QueueAck,
    QueueDelivery,
    Renew,
)
from scalable.wire.records.batch import Record, decode_batch, decode_header

Range = tuple[int, int]
SEGMENTS_PER_SOCKET = MAX_ATTACHED // 2
"""Half the server's limit, because the server may still count segments that the client has dropped."""
MAX_AGE_FRACTION = 1 / 2
"""A prefetched message is discarded once this fraction of its lease has passed without renewal."""


@dataclass(frozen=True, slots=True)
class QueueMessage:
    """A message received from a QUEUE subscription.

    Attributes:
        topic: The topic that the message was read from.
        key: The routing key, or `None`.
        value: The payload as bytes, or as decoded by the consumer's serializer. `None` for a null value.
        message_id: The segment and offset of the message.
        published_at_ms: The publish time, as Unix time in milliseconds.
        event_time_ms: The event time set by the producer, as Unix time in milliseconds; 0 if unset.
        properties: The properties set by the producer.
        deliveries: How many times the message has been delivered to any consumer, starting at 1.
        incarnation: The incarnation of the cursor that delivered it. A seek starts a new one.
        subscription_id: The id of the subscription. A recreated subscription has a new id.
    """

    topic: TopicName
    key: str | None
    value: Any
    message_id: MessageId
    published_at_ms: int
    event_time_ms: int
    properties: Mapping[str, str]
    deliveries: int
    incarnation: int
    subscription_id: int = 0


@dataclass(slots=True)
class Claimed:
    """A prefetched message and the start of its lease, in seconds on the local clock."""

    message: QueueMessage
    since: float


@dataclass(frozen=True, slots=True)
class Renewal:
    """A pending request to renew claims. `requested_at` is in seconds on the local clock."""

    requested_at: float
    ranges: list[Range]


@dataclass(slots=True)
class QueueSegment:
    """The consumer's state for one segment.

    Acknowledgements stay in `acknowledged` until they are sent, then in `sent` until the server confirms
    them.
    """

    segment_id: int
    socket: int = 0
    """The index of the socket that attaches this segment."""
    buffer: OrderedDict[int, Claimed] = field(default_factory=OrderedDict)
    dead: OrderedDict[int, Claimed] = field(default_factory=OrderedDict)
    """Messages that exceeded `max_deliveries`."""
    acknowledged: set[tuple[int, int]] = field(default_factory=set)
    """Pairs of cursor incarnation and offset."""
    sent: set[tuple[int, int]] = field(default_factory=set)
    returned: dict[tuple[int, bool], set[int]] = field(default_factory=dict)
    """Offsets to release, keyed by the delay in milliseconds and whether the delivery counts."""
    renewals: dict[int, Renewal] = field(default_factory=dict)
    """Pending renewals by request id."""
    incarnation: int = 0
    owed_permits: int = 0
    granted_permits: int = 0
    attached: bool = False
    paused: bool = False
    done: bool = False
    decoded: tuple[int, list[Record]] | None = None
    """The last decoded batch, cached because consecutive deliveries often share a batch."""

    def drop_claims(self) -> None:
        """Discard prefetched messages whose claims the server has released."""
        self.owed_permits += len(self.buffer) + len(self.dead)
        self.buffer.clear()
        self.dead.clear()
        self.returned.clear()
        self.renewals.clear()

    def on_connection_lost(self) -> None:
        """Reset the connection state. The server releases all claims of a lost connection."""
        self.drop_claims()
        self.attached = self.paused = self.done = False
        self.owed_permits = 0
        self.resend_acks()

    def resend_acks(self) -> None:
        """Queue unconfirmed acknowledgements to be sent again."""
        self.acknowledged |= self.sent
        self.sent.clear()
        self.renewals.clear()

    def initial_permits(self, prefetch: int) -> int:
        """Reset flow control and return the permits for the `attach` frame."""
        self.granted_permits, self.owed_permits = prefetch, 0
        return prefetch

    def take_permits(self, prefetch: int) -> int:
        """Return the permits to grant, or 0 until half of the prefetch limit has been consumed."""
        permits = permits_due(prefetch, self.granted_permits - self.owed_permits)
        if permits:
            self.granted_permits, self.owed_permits = prefetch, 0
        return permits

    def return_message(self, offset: int) -> None:
        """Release a prefetched message. The application never saw it, so the delivery does not count."""
        self.buffer.pop(offset, None)
        self.dead.pop(offset, None)
        self.owed_permits += 1
        self.returned.setdefault((0, False), set()).add(offset)

    def is_acknowledged(self, message: QueueMessage) -> bool:
        ack = message.incarnation, message.message_id.offset
        return ack in self.acknowledged or ack in self.sent

    @property
    def has_pending_acks(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        return bool(self.acknowledged or self.sent)


class QueueReceiveQueue:
    """Buffers messages from all segments until the application receives them.

    A claim lasts `lease_seconds`. A message is discarded if half of that passes without a confirmed
    renewal, because another consumer may soon claim it. Messages that exceed `max_deliveries` go to
    `dead_messages` instead of the application.
    """

    def __init__(self, membership: Membership, *, max_deliveries: int | None = None) -> None:
        self._membership = membership
        self._max_deliveries = max_deliveries
        self._rotation: deque[int] = deque()
        self._request_ids = count(1)
        self.lease_seconds = 0.0
        self.segments: dict[int, QueueSegment] = {}
        self._segments_by_socket: list[dict[int, QueueSegment]] = [{}]

    def set_segments(self, segment_ids: Collection[int]) -> None:
        """Add new segments and drop pruned ones."""
        for segment_id in self.segments.keys() - set(segment_ids):
            self.discard(segment_id)
        for segment_id in segment_ids:
            if segment_id not in self.segments:
                self._add(segment_id)

    def _add(self, segment_id: int) -> None:
        socket = self._choose_socket()
        segment = QueueSegment(segment_id, socket)
        self.segments[segment_id] = self._segments_by_socket[socket][segment_id] = segment
        self._rotation.append(segment_id)

    def _choose_socket(self) -> int:
        for socket, segments in enumerate(self._segments_by_socket):
            if len(segments) < SEGMENTS_PER_SOCKET:
                return socket
        self._segments_by_socket.append({})
        return len(self._segments_by_socket) - 1

    @property
    def sockets(self) -> int:
        """The number of sockets needed to attach every segment."""
        return len(self._segments_by_socket)

    def socket_segments(self, socket: int) -> list[QueueSegment]:
        return list(self._segments_by_socket[socket].values())

    def discard(self, segment_id: int) -> None:
        segment = self.segments.pop(segment_id, None)
        if segment is not None:
            del self._segments_by_socket[segment.socket][segment_id]
            self._rotation.remove(segment_id)

    def on_connection_lost(self, socket: int) -> None:
        for segment in self._segments_by_socket[socket].values():
            segment.on_connection_lost()

    # Messages

    def deliver(self, delivery: QueueDelivery, since: float) -> None:
        """Buffer claimed messages, without duplicating those already buffered or acknowledged.

        `since` is the earliest time that the frame can have arrived. The lease is measured from it.
        """
        segment = self.segments.get(delivery.segment_id)
        if segment is None:
            return
        if delivery.incarnation > segment.incarnation:
            self._begin_incarnation(segment, delivery.incarnation)
        for message in self._messages(segment, delivery):
            self._queue(segment, Claimed(message, since))

    def _queue(self, segment: QueueSegment, claimed: Claimed) -> None:
        offset = claimed.message.message_id.offset
        acknowledged = segment.is_acknowledged(claimed.message)
        buffered = segment.buffer.pop(offset, None) or segment.dead.pop(offset, None)
        if not acknowledged:
            (segment.dead if self.is_dead(claimed.message) else segment.buffer)[offset] = claimed
        if acknowledged or buffered:
            # Discarded messages must free their permits too, or delivery would stall.
            segment.owed_permits += 1

    def _begin_incarnation(self, segment: QueueSegment, incarnation: int) -> None:
        """Drop all claims after a seek. The server redelivers from the new position."""
        segment.incarnation = incarnation
        segment.drop_claims()

    def _messages(self, segment: QueueSegment, delivery: QueueDelivery) -> Iterator[QueueMessage]:
        base = delivery.base_offset
        if segment.decoded is None or segment.decoded[0] != base:
            with locate_batch_errors(delivery.segment_id, base):
                segment.decoded = base, decode_batch(delivery.batch)
        records = segment.decoded[1]
        published_at_ms = decode_header(delivery.batch).published_at_ms
        for first, end, deliveries in delivery.ranges:
            for offset in range(first, end):
                record = records[offset - base]
                yield QueueMessage(
                    topic=self._membership.topic,
                    key=record.key,
                    value=record.value,
                    message_id=MessageId(delivery.segment_id, offset, offset - base),
                    published_at_ms=published_at_ms,
                    event_time_ms=record.event_time_ms,
                    properties=record.properties,
                    deliveries=deliveries,
                    incarnation=delivery.incarnation,
                    subscription_id=self._membership.subscription_id or 0,
                )

    def next_message(self, now: float) -> QueueMessage | None:
        """Return the next prefetched message, if any, rotating through the segments."""
        for _ in range(len(self._rotation)):
            self._rotation.rotate(-1)
            segment = self.segments[self._rotation[-1]]
            message = self._take(segment, now)
            if message is not None:
                return message
        return None

    def dead_messages(self) -> list[QueueMessage]:
        """Return the messages that exceeded `max_deliveries`. They remain until acknowledged."""
        return [claimed.message for segment in self.segments.values() for claimed in segment.dead.values()]

    def _take(self, segment: QueueSegment, now: float) -> QueueMessage | None:
        while segment.buffer:
            _, claimed = segment.buffer.popitem(last=False)
            segment.owed_permits += 1
            if now - claimed.since <= self.lease_seconds * MAX_AGE_FRACTION:
                return claimed.message
        return None

    def is_dead(self, message: QueueMessage) -> bool:
        return self._max_deliveries is not None and message.deliveries > self._max_deliveries

    # Acknowledgements

    def _find_segment(self, message: QueueMessage) -> QueueSegment | None:
        """Return the message's segment, or None if it is pruned or belongs to another subscription.

        Message ids repeat across topics, so accepting a foreign message would acknowledge an unread one.
        """
        membership = self._membership
        if membership.topic != message.topic or membership.subscription_id != message.subscription_id:
            return None
        return self.segments.get(message.message_id.segment_id)

    def acknowledge(self, message: QueueMessage) -> None:
        """Queue an acknowledgement, unless the segment was pruned or its cursor was reset."""
        segment = self._find_segment(message)
        if segment is not None and message.incarnation >= segment.incarnation:
            offset = message.message_id.offset
            segment.acknowledged.add((message.incarnation, offset))
            # If the acknowledgement is late, a redelivered copy may already be buffered.
            buffered = segment.buffer.pop(offset, None) or segment.dead.pop(offset, None)
            segment.owed_permits += buffered is not None

    def return_message(self, message: QueueMessage, *, delay_ms: int) -> None:
        """Queue a negative acknowledgement that requests redelivery after `delay_ms`."""
        segment = self._find_segment(message)
        offset = message.message_id.offset
        if segment is None or message.incarnation != segment.incarnation or offset in segment.dead:
            return
        segment.owed_permits += segment.buffer.pop(offset, None) is not None
        segment.returned.setdefault((delay_ms, True), set()).add(offset)

    def return_buffered(self, socket: int) -> None:
        """Release the socket's prefetched messages without counting their delivery."""
        for segment in self._segments_by_socket[socket].values():
            returned = segment.returned.setdefault((0, False), set())
            returned |= segment.buffer.keys() | segment.dead.keys()
            segment.buffer.clear()
            segment.dead.clear()

    def take_outcomes(self, segment: QueueSegment) -> list[Frame]:
        """Return frames for the queued acknowledgements, followed by the negative ones."""
        frames: list[Frame] = []
        for incarnation in sorted({ack_incarnation for ack_incarnation, _ in segment.acknowledged}):
            offsets = [
                offset for ack_incarnation, offset in segment.acknowledged if ack_incarnation == incarnation
            ]
            frames += [
                QueueAck(segment_id=segment.segment_id, incarnation=incarnation, ranges=page)
                for page in _group_ranges(offsets)
            ]
        segment.sent |= segment.acknowledged
        segment.acknowledged.clear()
        for (delay_ms, counted), returned_offsets in segment.returned.items():
            frames += [
                NegativeAck(
                    segment_id=segment.segment_id, ranges=page, delay_ms=delay_ms, count_delivery=counted
                )
                for page in _group_ranges(returned_offsets)
            ]
        segment.returned.clear()
        return frames

    def take_renewals(self, segment: QueueSegment, now: float) -> list[Frame]:
        """Return frames that renew the claims on buffered messages, unless a renewal is pending."""
        if segment.renewals:
            return []
        pages = _group_ranges(segment.buffer.keys() | segment.dead.keys())
        segment.renewals = {next(self._request_ids): Renewal(now, page) for page in pages}
        return [
            Renew(segment_id=segment.segment_id, ranges=renewal.ranges, request_id=request_id)
            for request_id, renewal in segment.renewals.items()
        ]

    def on_renewed(self, segment_id: int, request_id: int, *, complete: bool) -> None:
        """Extend the leases from the time of the request. If any claim was lost, release them all."""
        segment = self.segments.get(segment_id)
        renewal = segment.renewals.pop(request_id, None) if segment is not None else None
        if segment is None or renewal is None:
            return
        for offset in (offset for first, end in renewal.ranges for offset in range(first, end)):
            claimed = segment.buffer.get(offset) or segment.dead.get(offset)
            if claimed is not None and complete:
                claimed.since = max(claimed.since, renewal.requested_at)
            elif claimed is not None:
                segment.return_message(offset)

    def on_acked(self, segment_id: int, incarnation: int, ranges: Iterable[Range]) -> None:
        """Drop the acknowledgements that the server has confirmed."""
        segment = self.segments.get(segment_id)
        if segment is not None:
            segment.sent -= {(incarnation, offset) for first, end in ranges for offset in range(first, end)}

    def on_cursor_reset(self, segment_id: int, rejected: int, current: int) -> None:
        """Drop the acknowledgements that a cursor reset has invalidated."""
        segment = self.segments.get(segment_id)
        if segment is not None:
            if current > segment.incarnation:
                self._begin_incarnation(segment, current)
            stale = {
                (ack_incarnation, offset)
                for ack_incarnation, offset in segment.sent
                if ack_incarnation < current or ack_incarnation == rejected
            }
            segment.sent -= stale

    @property
    def has_pending_acks(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        return any(segment.has_pending_acks for segment in self.segments.values())

    @property
    def waiting_count(self) -> int:
        """The number of buffered messages, including pending dead letters."""
        return sum(len(segment.buffer) + len(segment.dead) for segment in self.segments.values())


def _group_ranges(offsets: Iterable[int]) -> list[list[Range]]:
    """Merge offsets into ranges and group these into lists that each fit one frame."""
    ranges: list[Range] = []
    for offset in sorted(offsets):
        if ranges and ranges[-1][1] == offset:
            ranges[-1] = ranges[-1][0], offset + 1
        else:
            ranges.append((offset, offset + 1))
    return [ranges[start : start + MAX_RANGES] for start in range(0, len(ranges), MAX_RANGES)]
