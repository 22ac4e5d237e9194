"""Frames of the queue socket, on which the consumers of a QUEUE subscription share every segment.

Offset ranges are half-open: [first, end). A consumer holds a claim on each delivered message until it
acknowledges the message, negatively acknowledges it, or the claim expires.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, NamedTuple, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.domain.subscriptions.pending import MAX_ERROR_LENGTH
from scalable.wire.frames.base import MAX_BIGINT, Frame, Number, ServerSent
from scalable.wire.frames.consume import Window

QUEUE_DELIVERY = 0x03
MAX_RANGES = 1_000
MAX_ATTACHED = 4_096
"""How many segments any socket may attach. The welcome allows more on a large topic."""
MAX_DELAY_MS = 7 * 24 * 3_600_000
MIN_ACK_TIMEOUT_MS = 100
MAX_ACK_TIMEOUT_MS = 24 * 3_600_000
_HEADER = struct.Struct(">QQQHI")
_RANGE = struct.Struct(">HHII")
_MAX_DELIVERIES = 2**32 - 1

T = TypeVar("T")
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


class QueueLimit(Frame, frozen=True, tag="limit"):
    """Client request to limit the messages of all segments together, counted since the socket opened.

    Unlike permits, the limit can fall. The first one must precede any `attach`.
    """

    messages: Number


class QueueDetach(Frame, frozen=True, tag="detach"):
    """Client request to stop delivering a segment and release its claims. The response is `detached`."""

    segment_id: Number


class WatchDrained(Frame, frozen=True, tag="watch_drained"):
    """Client request for `segment_reopened` about the welcome's `drained_segments`, which it leaves out."""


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
    suspect: bool = False
    """True if another message may have caused the failure. The delivery then counts as unreported."""
    error: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_LENGTH, pattern=r"^[^\x00]*\Z")] | UnsetType = (
        UNSET
    )
    """Why the messages have failed, for operators. It needs a node of version 0.10, like `may_run`."""
    may_run: bool | UnsetType = UNSET
    """Whether a handler may still have the messages, so that no operator may shorten the delay.

    If this is left out, that is assumed for the first minute.
    """

    @property
    def size_in_ranges(self) -> int:
        """The number of ranges that would take as much space as the ranges and the error."""
        return len(self.ranges) + len(self.error or "") // 4


class Renew(Frame, frozen=True, tag="renew"):
    """Client request to extend its claims within `ranges` by another acknowledgement timeout.

    The server responds with `renewed` if `request_id` is set.
    """

    segment_id: Number
    ranges: Ranges
    request_id: Number = 0
    attempt: bool = False
    """True if the application is about to process the messages. A crash then counts as a failed delivery."""


QueueRequest = QueueAttach | QueueDetach | QueueFlow | QueueLimit | Window | QueueAck | NegativeAck | Renew


class QueueBatch(Frame, frozen=True, tag="queue_batch"):
    """Several client frames in one. The server applies them in order."""

    frames: Annotated[list[QueueRequest], msgspec.Meta(min_length=1, max_length=MAX_RANGES)]


class Renewed(ServerSent, frozen=True, tag="renewed"):
    """Confirmation of a renewal. `complete` is false if some of the claims had already been lost."""

    segment_id: int
    request_id: int
    complete: bool


class QueueAcked(ServerSent, frozen=True, tag="queue_acked"):
    """Confirmation that messages are durably acknowledged."""

    acks: list[tuple[int, int, list[Offsets]]]
    """Each entry is a segment id, a cursor incarnation and the ranges."""


class SegmentDone(ServerSent, frozen=True, tag="segment_done"):
    """Notification that a segment is sealed and fully acknowledged."""

    segment_id: int


class SegmentReopened(ServerSent, frozen=True, tag="segment_reopened"):
    """Notification that a seek has reopened a finished segment. The client should attach it again."""

    segment_id: int


class QueuePaused(ServerSent, frozen=True, tag="paused"):
    """Notification that a pause has begun. The client returns its prefetched messages, without counting them.

    No delivery follows until the pause ends. Only a client that `Hello.follows_pauses` gets this frame.
    """


class DeliveredRange(NamedTuple):
    """A claimed offset range [first, end) and its delivery count.

    `unreported` counts the earlier deliveries that may never have reached the application.
    """

    first: int
    end: int
    deliveries: int
    unreported: int = 0


class QueueDelivery(msgspec.Struct, frozen=True):
    """The claimed messages of the stored batch that starts at `base_offset`.

    `batch` holds only the messages in `ranges`, in offset order, unless the node could not cut it.
    A seek increments the cursor's `incarnation`, which invalidates acknowledgements of earlier deliveries.
    """

    segment_id: int
    incarnation: int
    base_offset: int
    ranges: tuple[DeliveredRange, ...]
    batch: bytes
    timestamp_us: int = 0
    """The stored batch's commit timestamp. It is not encoded."""


class QueueDeliveries(msgspec.Struct, frozen=True):
    """The data frame of the queue socket. It holds the deliveries of one claim, from any segments."""

    deliveries: list[QueueDelivery]


def group_by_ranges(items: Iterable[T], count_ranges: Callable[[T], int]) -> Iterator[list[T]]:
    """Group consecutive items into lists of at most MAX_RANGES ranges, which bounds the size of a frame."""
    group: list[T] = []
    total = 0
    for item in items:
        count = count_ranges(item)
        if group and total + count > MAX_RANGES:
            yield group
            group = []
            total = 0
        group.append(item)
        total += count
    if group:
        yield group


def encode_queue_delivery(*deliveries: QueueDelivery) -> bytes:
    """Encode a queue delivery frame: the kind (u8), followed by the deliveries.

    Each has a segment ID, incarnation and base offset (u64 each), a range count (u16), the batch length
    (u32), the ranges (u16, u16, u32, u32 each, with bounds relative to the base offset) and the batch.
    """
    parts = [bytes([QUEUE_DELIVERY])]
    for delivery in deliveries:
        base = delivery.base_offset
        parts.append(
            _HEADER.pack(
                delivery.segment_id, delivery.incarnation, base, len(delivery.ranges), len(delivery.batch)
            )
        )
        for first, end, count, unreported in delivery.ranges:
            parts.append(_RANGE.pack(first - base, end - base, min(count, _MAX_DELIVERIES), unreported))
        parts.append(delivery.batch)
    return b"".join(parts)


def decode_queue_delivery(data: bytes) -> QueueDeliveries:
    """Decode a queue delivery frame, or raise FrameInvalid or FrameUnknownType."""
    if data and data[0] != QUEUE_DELIVERY:
        raise FrameUnknownType(problem=f"binary frame kind {data[0]}")

    deliveries: list[QueueDelivery] = []
    start = 1
    while start < len(data) or not deliveries:
        ranges_start = start + _HEADER.size
        if len(data) < ranges_start:
            raise FrameInvalid(problem=f"a delivery must have at least {_HEADER.size} bytes")

        segment_id, incarnation, base, range_count, batch_bytes = _HEADER.unpack_from(data, start)
        batch_start = ranges_start + range_count * _RANGE.size
        start = batch_start + batch_bytes
        if not range_count or len(data) < start or max(segment_id, incarnation, base) > MAX_BIGINT:
            raise FrameInvalid(
                problem=f"invalid length, range count ({range_count}), segment ID ({segment_id}) "
                f"or offset ({base})"
            )

        ranges = tuple(
            DeliveredRange(base + first, base + end, *counts)
            for first, end, *counts in _RANGE.iter_unpack(data[ranges_start:batch_start])
        )
        deliveries.append(QueueDelivery(segment_id, incarnation, base, ranges, data[batch_start:start]))
    return QueueDeliveries(deliveries)


QueueServerFrame = QueueAcked | QueuePaused | Renewed | SegmentDone | SegmentReopened
