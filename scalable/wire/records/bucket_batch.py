"""Slice batches by entry bucket for key-shared consumers.

A record's bucket hash (0..65535) is the low 16 bits of its key hash. A keyless record uses the batch's
base offset, in decimal, as its key. The hash is clamped to the range of the record's sub-block, so every
record belongs to exactly one bucket even if the producer put it in the wrong sub-block.

A slice has the original header followed by the sub-blocks that overlap the bucket. A sub-block that spans
two buckets is sent to both consumers, and each drops the other's records.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import HashRange, bucket_hash, key_hash
from scalable.wire.records.batch import Record, decode_block
from scalable.wire.records.header import BatchHeader, BucketEntry, Mode, decode_header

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
    blocks = (slice(*header.block_bounds(index)) for index in indexes)
    payload = b"".join([batch[: header.size], *(batch[block] for block in blocks)])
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
    decoded: dict[int, int] = {}
    for index, entry in enumerate(header.buckets):
        block = decode_block(header, index, batch[slice(*header.block_bounds(index))])
        for position, record in zip(*block, strict=True):
            decoded[position] = _record_bucket_hash(record, entry, base_offset)
    return [decoded[position] for position in sorted(decoded)]


def _decode_bucket_records(
    header: BatchHeader, index: int, stored: bytes, bucket_range: HashRange, base_offset: int
) -> Iterator[tuple[int, Record]]:
    entry = header.buckets[index]
    block = zip(*decode_block(header, index, stored), strict=True)
    if bucket_range.start <= entry.start and entry.end <= bucket_range.end:
        return block
    return (pair for pair in block if bucket_range.contains(_record_bucket_hash(pair[1], entry, base_offset)))


def _overlapping(header: BatchHeader, bucket_range: HashRange, base_offset: int) -> list[int]:
    """Return the indexes of the sub-blocks that can contain records of the bucket."""
    if header.mode is Mode.KEYLESS:
        return [
            index
            for index, entry in enumerate(header.buckets)
            if bucket_range.contains(_clamp(_keyless_hash(base_offset), entry))
        ]
    return [
        index
        for index, entry in enumerate(header.buckets)
        if bucket_range.start <= entry.end and entry.start <= bucket_range.end
    ]


def _record_bucket_hash(record: Record, entry: BucketEntry, base_offset: int) -> int:
    hash32 = record.key_hash
    return _clamp(_keyless_hash(base_offset) if hash32 is None else bucket_hash(hash32), entry)


def _clamp(hash16: int, entry: BucketEntry) -> int:
    return min(max(hash16, entry.start), entry.end)


def _keyless_hash(base_offset: int) -> int:
    return bucket_hash(key_hash(str(base_offset)))
