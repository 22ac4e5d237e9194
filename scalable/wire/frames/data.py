"""Binary frames that carry record batches. All integers are big-endian."""

import struct
from collections.abc import Iterable

import msgspec

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.domain.keyspace import HashRange
from scalable.wire.frames.base import MAX_BIGINT

PUBLISH = 0x01
DELIVERY = 0x02
FLAG_RESTART = 0x01
FLAG_PARTS = 0x02
PARTS = 32
_PUBLISH = struct.Struct(">BBIQ")
_PARTS = struct.Struct(f">{PARTS}H")
_DELIVERY = struct.Struct(">BHQQQQ")


class Publish(msgspec.Struct, frozen=True):
    """An encoded batch that a producer sends to one segment.

    `parts` is a histogram of the records over 32 equal parts of the segment's range, used for load
    metrics. Without it, the server assumes an even spread between the batch's minimum and maximum hash.
    """

    request_id: int
    segment_id: int
    restart: bool
    batch: bytes
    parts: tuple[int, ...] | None = None


class Delivery(msgspec.Struct, frozen=True):
    """An encoded batch that the server delivers to a consumer.

    The client skips records below `first_offset` and, on a key-shared subscription, records outside
    `bucket`.
    """

    segment_id: int
    generation: int
    base_offset: int
    first_offset: int
    batch: bytes
    bucket: int = 0


def count_parts(hash_range: HashRange, segment_hashes: Iterable[int]) -> tuple[int, ...]:
    """Build the histogram for `Publish.parts`."""
    start, size, counts = hash_range.start, hash_range.size, [0] * PARTS
    for segment_hash in segment_hashes:
        counts[(segment_hash - start) * PARTS // size] += 1
    return tuple(counts)


def encode_publish(frame: Publish) -> bytes:
    """Encode kind (u8), flags (u8), request ID (u32), segment ID (u64), optional parts (32 u16), batch."""
    flags = (FLAG_RESTART if frame.restart else 0) | (FLAG_PARTS if frame.parts else 0)
    header = _PUBLISH.pack(PUBLISH, flags, frame.request_id, frame.segment_id)
    return b"".join((header, _PARTS.pack(*frame.parts) if frame.parts else b"", frame.batch))


def decode_publish(data: bytes) -> Publish:
    """Decode a publish frame, or raise FrameInvalid or FrameUnknownType."""
    if len(data) < _PUBLISH.size:
        raise FrameInvalid(problem=f"a publish frame must have at least {_PUBLISH.size} bytes")
    kind, flags, request_id, segment_id = _PUBLISH.unpack_from(data)
    if kind != PUBLISH:
        raise FrameUnknownType(problem=f"binary frame kind {kind}")
    if flags & ~(FLAG_RESTART | FLAG_PARTS) or segment_id > MAX_BIGINT:
        raise FrameInvalid(problem=f"invalid flags ({flags:#04x}) or segment ID ({segment_id})")
    start, parts = _PUBLISH.size, None
    if flags & FLAG_PARTS:
        if len(data) < start + _PARTS.size:
            raise FrameInvalid(problem="the parts histogram is truncated")
        parts = _PARTS.unpack_from(data, start)
        start += _PARTS.size
    return Publish(request_id, segment_id, bool(flags & FLAG_RESTART), data[start:], parts)


def encode_delivery(frame: Delivery) -> bytes:
    """Encode kind (u8), bucket (u16), segment ID, generation, base and first offset (u64 each), batch."""
    header = _DELIVERY.pack(
        *(DELIVERY, frame.bucket, frame.segment_id, frame.generation, frame.base_offset, frame.first_offset)
    )
    return header + frame.batch


def decode_delivery(data: bytes) -> Delivery:
    """Decode a delivery frame, or raise FrameInvalid or FrameUnknownType."""
    if len(data) < _DELIVERY.size:
        raise FrameInvalid(problem=f"a delivery frame must have at least {_DELIVERY.size} bytes")
    kind, bucket, segment_id, generation, base_offset, first_offset = _DELIVERY.unpack_from(data)
    if kind != DELIVERY:
        raise FrameUnknownType(problem=f"binary frame kind {kind}")
    batch = data[_DELIVERY.size :]
    return Delivery(segment_id, generation, base_offset, first_offset, batch, bucket)
