"""Deliver only a part of a batch."""

import struct
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import accumulate

from crc32c import crc32c

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import MAX_HASH, HashRange, bucket_hash, key_hash
from scalable.wire.records.batch import (
    HAS_PROPERTIES,
    NULL_LENGTH,
    ColumnReader,
    Record,
    column_formats,
    compress,
    decode_block,
    decode_blocks,
    decompress,
    in_publish_order,
)
from scalable.wire.records.header import (
    MAX_BATCH_BYTES,
    MAX_UNCOMPRESSED_BYTES,
    NO_SEQUENCE,
    BatchHeader,
    BucketEntry,
    Mode,
    check_batch,
    decode_header,
    encode_header,
)

# Slices by entry bucket
#
# A record's bucket hash (0..65535) is the low 16 bits of its key hash. A keyless record uses the batch's base
# offset, in decimal, as its key. The hash is clamped to the range of the record's sub-block, so every record
# belongs to exactly one bucket even if the producer put it in the wrong sub-block.
#
# A slice has the original header followed by the sub-blocks that overlap the bucket. A sub-block that spans
# two buckets is sent to both consumers, and each drops the other's records.

RECORDS_PER_SUB_BLOCK = 32
"""The minimum average number of records in a sub-block."""


@dataclass(frozen=True, slots=True)
class BatchSlice:
    """An encoded slice. `count` includes records of other buckets that share its sub-blocks."""

    payload: bytes
    count: int


@dataclass(frozen=True, slots=True)
class BucketBatch:
    """A decoded slice, with the bucket's records as ascending (position in the batch, record) pairs."""

    header: BatchHeader
    count: int
    records: Sequence[tuple[int, Record]]


def sub_block_starts(entry_bucket_splits: Sequence[int], records: int) -> Sequence[int]:
    """Choose the bucket boundaries at which to divide a batch into sub-blocks.

    Small batches use fewer boundaries, because a tiny sub-block costs more than it saves a key-shared
    consumer.
    """
    step = -(-RECORDS_PER_SUB_BLOCK * (len(entry_bucket_splits) + 1) // records)
    return entry_bucket_splits[step - 1 :: step]


def slice_batch(batch: bytes, bucket_range: HashRange, *, base_offset: int) -> BatchSlice | None:
    """Slice a stored batch without decompressing it. Return None if it has no records for the bucket."""
    header = decode_header(batch)
    indexes = _overlapping(header, bucket_range, base_offset)
    if len(indexes) == len(header.buckets):
        return BatchSlice(batch, header.count)
    if not indexes:
        return None
    starts = list(accumulate([entry.stored_bytes for entry in header.buckets], initial=header.size))
    payload = b"".join(
        [batch[: header.size], *(batch[starts[index] : starts[index + 1]] for index in indexes)]
    )
    return BatchSlice(payload, sum(header.buckets[index].count for index in indexes))


def decode_slice(payload: bytes, bucket_range: HashRange, *, base_offset: int) -> BucketBatch:
    """Decode a slice and drop the records of other buckets, or raise BatchInvalid."""
    header = decode_header(payload, sliced=True)
    indexes = _overlapping(header, bucket_range, base_offset)
    decoded: list[tuple[int, Record]] = []
    start = header.size
    for index in indexes:
        entry = header.buckets[index]
        stored = payload[start : start + entry.stored_bytes]
        start += entry.stored_bytes
        decoded.extend(_decode_bucket_records(header, index, stored, bucket_range, base_offset))
    if start != len(payload):
        raise BatchInvalid(problem="it was sliced for another bucket")
    if len(indexes) > 1:
        decoded.sort(key=lambda pair: pair[0])
    return BucketBatch(header, sum(header.buckets[index].count for index in indexes), decoded)


def record_bucket_hashes(batch: bytes, *, base_offset: int) -> list[int]:
    """Return the bucket hash of each record in publish order, or raise BatchInvalid."""
    header = decode_header(batch)
    blocks = decode_blocks(header, batch, properties=False)
    hashes = (
        [_key_bucket_hash(key, entry, base_offset) for key in block.keys]
        for entry, block in zip(header.buckets, blocks, strict=True)
    )
    return in_publish_order(blocks, hashes)


def _decode_bucket_records(
    header: BatchHeader, index: int, stored: bytes, bucket_range: HashRange, base_offset: int
) -> Iterator[tuple[int, Record]]:
    entry = header.buckets[index]
    block = zip(*decode_block(header, index, stored), strict=True)
    if bucket_range.start <= entry.start and entry.end <= bucket_range.end:
        return block
    return (
        pair for pair in block if bucket_range.contains(_key_bucket_hash(pair[1].key, entry, base_offset))
    )


def _overlapping(header: BatchHeader, bucket_range: HashRange, base_offset: int) -> list[int]:
    """Return the indexes of the sub-blocks that can contain records of the bucket."""
    if header.mode is Mode.KEYLESS:
        hash16 = _keyless_hash(base_offset)
        return [
            index
            for index, entry in enumerate(header.buckets)
            if bucket_range.contains(_clamp(hash16, entry))
        ]
    return [
        index
        for index, entry in enumerate(header.buckets)
        if bucket_range.start <= entry.end and entry.start <= bucket_range.end
    ]


def _key_bucket_hash(key: str | None, entry: BucketEntry, base_offset: int) -> int:
    return _clamp(_keyless_hash(base_offset) if key is None else bucket_hash(key_hash(key)), entry)


def _clamp(hash16: int, entry: BucketEntry) -> int:
    return min(max(hash16, entry.start), entry.end)


def _keyless_hash(base_offset: int) -> int:
    return bucket_hash(key_hash(str(base_offset)))


# Selections
#
# A queue consumer receives a new batch with only the records that it claimed.

Ranges = Sequence[tuple[int, int]]
_Row = tuple[int, int, int, bytes, bytes, bytes]
"""A record's position, event time and value length, and its encoded key, value and properties."""


def select_records(batch: bytes, ranges: Ranges) -> bytes:
    """Return a batch of the records whose positions are in the ascending, disjoint `ranges` [first, end).

    The result keeps the codec and attributes. It has one sub-block and no sequence ids, to compress better.
    Raises BatchInvalid if the batch is corrupt or the result would exceed the size limits.
    """
    header = check_batch(batch)
    selected = [position for bounds in ranges for position in range(*bounds)]
    wanted, start = set(selected), header.size
    rows: list[_Row] = []
    for entry in header.buckets:
        plain = decompress(batch[start : start + entry.stored_bytes], entry, header.codec)
        start += entry.stored_bytes
        try:
            rows += _read_rows(plain, header, entry.count, wanted)
        except (struct.error, IndexError) as error:
            raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error
    rows.sort()
    if [row[0] for row in rows] != selected:
        raise BatchInvalid(problem="its record positions are missing or repeated")
    plain = _pack_rows(rows, header.mode)
    stored = compress(plain, header.codec)
    head = encode_header(
        codec=header.codec,
        mode=header.mode,
        hashes=(header.hash_min, header.hash_max),
        sequences=(NO_SEQUENCE, NO_SEQUENCE),
        published_at_ms=header.published_at_ms,
        buckets=[BucketEntry(0, MAX_HASH, len(rows), len(stored), len(plain), crc32c(stored))],
        attributes=header.attributes,
    )
    if len(head) + len(stored) > MAX_BATCH_BYTES or len(plain) > MAX_UNCOMPRESSED_BYTES:
        raise BatchInvalid(problem="the selected records exceed the batch size limit")
    return head + stored


def _read_rows(plain: bytes, header: BatchHeader, count: int, wanted: Set[int]) -> list[_Row]:
    if plain[0] & ~HAS_PROPERTIES:
        raise BatchInvalid(problem=f"a sub-block has unknown flags {plain[0]:#04x}")
    u16, u32, i64 = column_formats(count)
    columns, absent = ColumnReader(plain), (0,) * count
    positions, event_times, lengths = (
        columns.numbers(u16),
        columns.numbers(i64),
        columns.numbers(u32),
    )
    if header.first_sequence != NO_SEQUENCE:
        columns.skip(u32)
    key_sizes = columns.numbers(u16) if header.mode is Mode.KEYED else absent
    property_sizes = columns.numbers(u32) if plain[0] else absent
    value_sizes = (
        [0 if each == NULL_LENGTH else each for each in lengths] if NULL_LENGTH in lengths else lengths
    )
    key_bounds, value_bounds, property_bounds = map(columns.bounds, (key_sizes, value_sizes, property_sizes))
    columns.check_end()
    return [
        (
            position,
            event_times[index],
            lengths[index],
            plain[key_bounds[index] : key_bounds[index + 1]],
            plain[value_bounds[index] : value_bounds[index + 1]],
            plain[property_bounds[index] : property_bounds[index + 1]],
        )
        for index, position in enumerate(positions)
        if position in wanted
    ]


def _pack_rows(rows: Sequence[_Row], mode: Mode) -> bytes:
    _, event_times, lengths, keys, values, properties = zip(*rows, strict=True)
    count, flags = len(rows), HAS_PROPERTIES if any(properties) else 0
    parts = [struct.pack(f">B{count}H{count}q{count}I", flags, *range(count), *event_times, *lengths)]
    if mode is Mode.KEYED:
        parts.append(struct.pack(f">{count}H", *map(len, keys)))
    if flags:
        parts.append(struct.pack(f">{count}I", *map(len, properties)))
    return b"".join([*parts, *keys, *values, *properties])
