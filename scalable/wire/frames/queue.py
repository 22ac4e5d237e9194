"""Frames of the queue socket, on which the consumers of a QUEUE subscription share every segment.

Offset ranges are half-open: [first, end). A consumer holds a claim on each delivered message until it
acknowledges the message, negatively acknowledges it, or the claim expires.
"""

import struct
from typing import Annotated, NamedTuple

import msgspec

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.wire.frames.base import MAX_BIGINT, Frame, Number, ServerSent

QUEUE_DELIVERY = 0x03
MAX_RANGES = 1_000
MAX_ATTACHED = 4_096
"""The maximum number of segments attached to one socket."""
MAX_DELAY_MS = 7 * 24 * 3_600_000
MIN_ACK_TIMEOUT_MS = 100
MAX_ACK_TIMEOUT_MS = 24 * 3_600_000
_HEADER = struct.Struct(">BHQQQ")
_RANGE = struct.Struct(">QQII")
_MAX_DELIVERIES = 2**32 - 1

Offsets = tuple[Number, Number]
Ranges = Annotated[list[Offsets], msgspec.Meta(min_length=1, max_length=MAX_RANGES)]


class QueueAttach(Frame, frozen=True, tag="attach"):
    """Client request to deliver up to `permits` messages from a segment.

    `ack_timeout_ms` is how long a claim lasts before the message is redelivered. None uses the server
    default.
    """

    segment_id: Number
    permits: Number
    ack_timeout_ms: Annotated[int, msgspec.Meta(ge=MIN_ACK_TIMEOUT_MS, le=MAX_ACK_TIMEOUT_MS)] | None = None


class QueueFlow(Frame, frozen=True, tag="flow"):
    """Client grant of `permits` more messages for a segment."""

    segment_id: Number
    permits: Number


class QueueDetach(Frame, frozen=True, tag="detach"):
    """Client request to stop delivering a segment and release its claims. The response is `detached`."""

    segment_id: Number


class QueueAck(Frame, frozen=True, tag="queue_ack"):
    """Acknowledgement of messages that were delivered under the cursor's `incarnation`."""

    segment_id: Number
    incarnation: Number
    ranges: Ranges


class NegativeAck(Frame, frozen=True, tag="negative_ack"):
    """Client request to redeliver messages, to any consumer, after `delay_ms`."""

    segment_id: Number
    ranges: Ranges
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_DELAY_MS)] = 0
    count_delivery: bool = True
    """False if the application never saw the messages, so the delivery should not be counted."""


class Renew(Frame, frozen=True, tag="renew"):
    """Client request to extend its claims within `ranges` by another acknowledgement timeout.

    The server responds with `renewed` if `request_id` is set.
    """

    segment_id: Number
    ranges: Ranges
    request_id: Number = 0
    attempt: bool = False
    """True if the application is about to process the messages. A crash then counts as a failed delivery."""


class Renewed(ServerSent, frozen=True, tag="renewed"):
    """Confirmation of a renewal. `complete` is false if some of the claims had already been lost."""

    segment_id: int
    request_id: int
    complete: bool


class QueueAcked(ServerSent, frozen=True, tag="queue_acked"):
    """Confirmation that messages are durably acknowledged."""

    segment_id: int
    incarnation: int
    ranges: list[Offsets]


class SegmentDone(ServerSent, frozen=True, tag="segment_done"):
    """Notification that a segment is sealed and fully acknowledged."""

    segment_id: int


class SegmentReopened(ServerSent, frozen=True, tag="segment_reopened"):
    """Notification that a seek has reopened a finished segment. The client should attach it again."""

    segment_id: int


class DeliveredRange(NamedTuple):
    """A claimed offset range [first, end) and its delivery count.

    `unreported` counts the earlier deliveries that may never have reached the application.
    """

    first: int
    end: int
    deliveries: int
    unreported: int = 0


class QueueDelivery(msgspec.Struct, frozen=True):
    """An encoded batch for a queue consumer, which owns only the messages in `ranges`.

    A seek increments the cursor's `incarnation`, which invalidates acknowledgements of earlier deliveries.
    """

    segment_id: int
    incarnation: int
    base_offset: int
    ranges: tuple[DeliveredRange, ...]
    batch: bytes


def encode_queue_delivery(frame: QueueDelivery) -> bytes:
    """Encode a queue delivery frame.

    The fields are kind (u8), range count (u16), segment ID, incarnation and base offset (u64 each), the
    ranges (u64, u64, u32, u32 each) and the batch.
    """
    header = _HEADER.pack(
        *(QUEUE_DELIVERY, len(frame.ranges), frame.segment_id, frame.incarnation, frame.base_offset)
    )
    ranges = [
        _RANGE.pack(claim.first, claim.end, min(claim.deliveries, _MAX_DELIVERIES), claim.unreported)
        for claim in frame.ranges
    ]
    return b"".join((header, *ranges, frame.batch))


def decode_queue_delivery(data: bytes) -> QueueDelivery:
    """Decode a queue delivery frame, or raise FrameInvalid or FrameUnknownType."""
    if len(data) < _HEADER.size:
        raise FrameInvalid(problem=f"a delivery frame must have at least {_HEADER.size} bytes")
    kind, count, segment_id, incarnation, base_offset = _HEADER.unpack_from(data)
    if kind != QUEUE_DELIVERY:
        raise FrameUnknownType(problem=f"binary frame kind {kind}")
    end = _HEADER.size + count * _RANGE.size
    if not count or len(data) < end or max(segment_id, incarnation, base_offset) > MAX_BIGINT:
        raise FrameInvalid(
            problem=f"invalid range count ({count}), segment ID ({segment_id}) or offset ({base_offset})"
        )
    ranges = tuple(DeliveredRange(*values) for values in _RANGE.iter_unpack(data[_HEADER.size : end]))
    return QueueDelivery(segment_id, incarnation, base_offset, ranges, data[end:])


QueueServerFrame = QueueAcked | Renewed | SegmentDone | SegmentReopened
