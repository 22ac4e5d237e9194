"""Binary frames that carry record batches. All integers are big-endian."""

import struct
from collections.abc import Iterable

import msgspec

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.domain.keyspace import HashRange
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.wire.frames.base import MAX_BIGINT

PUBLISH = 0x01
DELIVERY = 0x02
FLAG_RESTART = 0x01
FLAG_PARTS = 0x02
FLAG_TRANSACTION = 0x04
FLAG_PRODUCER = 0x08
_KNOWN_FLAGS = FLAG_RESTART | FLAG_PARTS | FLAG_TRANSACTION | FLAG_PRODUCER
TRANSACTION_ID_BYTES = 16
PARTS = 32
MAX_PUBLISH_BATCHES = 1_024
_PUBLISH = struct.Struct(">BIQI")
_PRODUCER_ID = struct.Struct(">I")
_PARTS = struct.Struct(f">{PARTS}H")
PUBLISH_OVERHEAD_BYTES = 1 + _PUBLISH.size + _PARTS.size + TRANSACTION_ID_BYTES + _PRODUCER_ID.size
"""The most that a publish frame adds to the size of each batch."""
_DELIVERY = struct.Struct(">BHHQQQQIII")


class Publish(msgspec.Struct, frozen=True):
    """An encoded batch that a producer sends to one segment.

    `parts` is a histogram of the records over 32 equal parts of the segment's range, used for load
    metrics. Without it, the server assumes an even spread between the batch's minimum and maximum hash.
    `transaction_id` holds the 16 bytes of the transaction's UUID. `producer_id` is set on a shared socket.
    """

    request_id: int
    segment_id: int
    restart: bool
    batch: bytes
    parts: tuple[int, ...] | None = None
    transaction_id: bytes | None = None
    producer_id: int = 0


class Delivery(msgspec.Struct, frozen=True):
    """An encoded batch that the server delivers to a consumer.

    The client skips records below `first_offset`. If that is below `base_offset`, the offsets between them
    were aborted.

    If there are `positions`, `batch` has only those of the stored batch's `stored_count` records. The others
    are acknowledged or belong to other key ranges. A record's offset is `base_offset` plus its position.
    """

    segment_id: int
    generation: int
    base_offset: int
    first_offset: int
    batch: bytes
    hashes: Hashes = ALL_HASHES
    positions: tuple[int, ...] = ()
    stored_count: int = 0
    timestamp_us: int = 0
    """The stored batch's commit timestamp. It is not encoded."""
    stored_batch: bytes = b""
    """The stored batch, if a reader of the whole segment gets only a part. It is not encoded."""
    is_cut: bool = False
    """Whether `base_offset` can be within the stored batch. It is not encoded."""


class Deliveries(msgspec.Struct, frozen=True):
    """The batches of one delivery frame. They can belong to different segments."""

    batches: list[Delivery]


def count_parts(hash_range: HashRange, segment_hashes: Iterable[int]) -> tuple[int, ...]:
    """Build the histogram for `Publish.parts`."""
    start = hash_range.start
    size = hash_range.size
    counts = [0] * PARTS

    for segment_hash in segment_hashes:
        counts[(segment_hash - start) * PARTS // size] += 1
    return tuple(counts)


def encode_publish(*batches: Publish) -> bytes:
    """Encode a publish frame: the kind (u8), then the batches.

    Each has flags (u8), request ID (u32), segment ID (u64), length (u32), optional parts (32 u16),
    an optional transaction ID (16 bytes), an optional producer ID (u32) and data.
    """
    pieces = [bytes([PUBLISH])]
    for publish in batches:
        flags = (
            (FLAG_RESTART if publish.restart else 0)
            | (FLAG_PARTS if publish.parts else 0)
            | (FLAG_TRANSACTION if publish.transaction_id else 0)
            | (FLAG_PRODUCER if publish.producer_id else 0)
        )
        header = _PUBLISH.pack(flags, publish.request_id, publish.segment_id, len(publish.batch))

        pieces += (
            header,
            _PARTS.pack(*publish.parts) if publish.parts else b"",
            publish.transaction_id or b"",
            _PRODUCER_ID.pack(publish.producer_id) if publish.producer_id else b"",
            publish.batch,
        )
    return b"".join(pieces)


def decode_publish(data: bytes) -> list[Publish]:
    """Decode the batches of a publish frame, or raise FrameInvalid or FrameUnknownType."""
    if len(data) <= _PUBLISH.size:
        raise FrameInvalid(problem=f"a publish frame must have at least {1 + _PUBLISH.size} bytes")
    if data[0] != PUBLISH:
        raise FrameUnknownType(problem=f"binary frame kind {data[0]}")

    batches: list[Publish] = []
    end = 1
    while end < len(data):
        if len(batches) == MAX_PUBLISH_BATCHES:
            raise FrameInvalid(problem=f"a publish frame may have at most {MAX_PUBLISH_BATCHES} batches")
        if len(data) < end + _PUBLISH.size:
            raise FrameInvalid(problem="the publish frame is truncated")

        flags, request_id, segment_id, length = _PUBLISH.unpack_from(data, end)
        if flags & ~_KNOWN_FLAGS or segment_id > MAX_BIGINT:
            raise FrameInvalid(problem=f"invalid flags ({flags:#04x}) or segment ID ({segment_id})")

        parts_end = end + _PUBLISH.size + (_PARTS.size if flags & FLAG_PARTS else 0)
        transaction_end = parts_end + (TRANSACTION_ID_BYTES if flags & FLAG_TRANSACTION else 0)
        start = transaction_end + (_PRODUCER_ID.size if flags & FLAG_PRODUCER else 0)
        end = start + length
        if len(data) < end:
            raise FrameInvalid(problem="the publish frame is truncated")

        parts = _PARTS.unpack_from(data, parts_end - _PARTS.size) if flags & FLAG_PARTS else None
        restart = bool(flags & FLAG_RESTART)
        transaction_id = data[parts_end:transaction_end] or None
        producer_id = int.from_bytes(data[transaction_end:start])
        batches.append(
            Publish(request_id, segment_id, restart, data[start:end], parts, transaction_id, producer_id)
        )
    return batches


def encode_delivery(*deliveries: Delivery) -> bytes:
    """Encode a delivery frame with one entry per batch.

    An entry has kind (u8), first and last hash (u16 each), segment ID, generation, base and first offset (u64
    each), stored count, number of positions and batch length (u32 each), positions (u16 each) and batch.
    """
    parts: list[bytes] = []
    for delivery in deliveries:
        header = _DELIVERY.pack(
            DELIVERY,
            *delivery.hashes,
            delivery.segment_id,
            delivery.generation,
            delivery.base_offset,
            delivery.first_offset,
            delivery.stored_count,
            len(delivery.positions),
            len(delivery.batch),
        )
        parts.append(header)

        if delivery.positions:
            parts.append(struct.pack(f">{len(delivery.positions)}H", *delivery.positions))
        parts.append(delivery.batch)
    return b"".join(parts)


def decode_delivery(data: bytes) -> Deliveries:
    """Decode a delivery frame, or raise FrameInvalid or FrameUnknownType."""
    batches: list[Delivery] = []
    end = 0
    while end < len(data) or not batches:
        start = end + _DELIVERY.size
        if len(data) < start:
            raise FrameInvalid(problem=f"a delivery must have at least {_DELIVERY.size} bytes")

        (
            kind,
            first_hash,
            last_hash,
            segment_id,
            generation,
            base_offset,
            first_offset,
            stored_count,
            position_count,
            size,
        ) = _DELIVERY.unpack_from(data, end)
        if kind != DELIVERY:
            raise FrameUnknownType(problem=f"binary frame kind {kind}")

        end = start + 2 * position_count + size
        if len(data) < end:
            raise FrameInvalid(problem="a delivered batch is truncated")

        positions = struct.unpack_from(f">{position_count}H", data, start) if position_count else ()
        batch = data[end - size : end]
        batches.append(
            Delivery(
                segment_id,
                generation,
                base_offset,
                first_offset,
                batch,
                (first_hash, last_hash),
                positions,
                stored_count,
            )
        )
    return Deliveries(batches)
