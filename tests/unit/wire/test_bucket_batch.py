"""Slicing batches by entry bucket."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import HashRange, bucket_hash, key_hash
from scalable.domain.segments import equal_splits
from scalable.domain.subscriptions.assignment import bucket_ranges
from scalable.wire.records.batch import Codec, Record, decode_batch, decode_header, encode_batch
from scalable.wire.records.header import encode_header
from scalable.wire.records.slices import decode_slice, record_bucket_hashes, slice_batch
from tests.unit.wire.strategies import BUCKET_STARTS, record_lists

KEYS = [f"key {number}" for number in range(200)]


def keyed(keys: Sequence[str] = KEYS) -> list[Record]:
    return [Record(key, key.encode(), number) for number, key in enumerate(keys)]


def parts(batch: bytes, splits: Sequence[int], *, base_offset: int = 0) -> list[list[tuple[int, Record]]]:
    """Return the records that each bucket receives from a batch."""
    by_bucket: list[list[tuple[int, Record]]] = []
    for bucket_range in bucket_ranges(splits):
        sliced = slice_batch(batch, bucket_range, base_offset=base_offset)
        if sliced is None:
            by_bucket.append([])
        else:
            decoded = decode_slice(sliced.payload, bucket_range, base_offset=base_offset)
            assert decoded.count == sliced.count >= len(decoded.records)
            by_bucket.append(list(decoded.records))
    return by_bucket


@pytest.mark.slow
@given(record_lists(), st.sampled_from(Codec), BUCKET_STARTS, BUCKET_STARTS, st.integers(0, 2**62))
def test_buckets_partition_the_records(
    records: list[Record], codec: Codec, written: list[int], splits: list[int], base_offset: int
) -> None:
    batch = encode_batch(records, published_at_ms=7, codec=codec, bucket_starts=written)
    by_bucket = parts(batch, splits, base_offset=base_offset)
    assert sorted(pair for part in by_bucket for pair in part) == list(enumerate(records))
    assert all(part == sorted(part, key=lambda pair: pair[0]) for part in by_bucket)
    ranges = bucket_ranges(splits)
    for position, hash16 in enumerate(record_bucket_hashes(batch, base_offset=base_offset)):
        (bucket,) = [index for index, part in enumerate(by_bucket) if position in dict(part)]
        assert ranges[bucket].contains(hash16)


@pytest.mark.parametrize("written", [(), equal_splits(4), equal_splits(3), (1, 65535)])
def test_a_key_is_always_in_the_bucket_of_its_hash(written: Sequence[int]) -> None:
    splits = equal_splits(4)
    batch = encode_batch(keyed(), published_at_ms=7, bucket_starts=written)
    for bucket_range, part in zip(bucket_ranges(splits), parts(batch, splits), strict=True):
        keys = [record.key for _, record in part]
        assert keys == [key for key in KEYS if bucket_range.contains(bucket_hash(key_hash(key)))]


def test_aligned_sub_blocks_are_sent_only_once() -> None:
    splits = equal_splits(4)
    batch = encode_batch(keyed(), published_at_ms=7, codec=Codec.ZSTD, bucket_starts=splits)
    slices = [slice_batch(batch, bucket_range, base_offset=0) for bucket_range in bucket_ranges(splits)]
    sizes = [len(sliced.payload) for sliced in slices if sliced is not None]
    header = decode_header(batch)
    assert sum(sizes) - 4 * header.size == len(batch) - header.size
    assert [sliced.count for sliced in slices if sliced is not None] == [
        entry.count for entry in header.buckets
    ]


def test_bucket_without_records_gets_no_slice() -> None:
    splits = equal_splits(4)
    batch = encode_batch(keyed(["k1"]), published_at_ms=7, bucket_starts=splits)  # its bucket hash is 602a
    slices = [slice_batch(batch, bucket_range, base_offset=0) for bucket_range in bucket_ranges(splits)]
    assert [sliced is not None for sliced in slices] == [False, True, False, False]


def test_keyless_batches_are_spread_by_offset() -> None:
    splits = equal_splits(4)
    batch = encode_batch([Record(None, b"1"), Record(None, b"2")], published_at_ms=7)
    counts = [0, 0, 0, 0]
    for base_offset in range(0, 2_000, 2):
        sizes = [len(part) for part in parts(batch, splits, base_offset=base_offset)]
        assert sorted(sizes) == [0, 0, 0, 2]
        counts[sizes.index(2)] += 1
    assert min(counts) > 150


def test_record_in_wrong_sub_block_is_not_lost() -> None:
    right = encode_batch(keyed(["k1"]), published_at_ms=7, bucket_starts=equal_splits(4))
    wrong = encode_batch(keyed(["k1"]), published_at_ms=7, bucket_starts=(1,))
    header = decode_header(wrong)
    assert (header.buckets[0].start, header.buckets[0].end) == (1, 65535)
    assert decode_batch(right) == decode_batch(wrong)
    forged = _with_sub_block_in(right, HashRange(0, 10))
    assert [len(part) for part in parts(forged, equal_splits(4))] == [1, 0, 0, 0]
    assert record_bucket_hashes(forged, base_offset=0) == [10]


def _with_sub_block_in(batch: bytes, hash_range: HashRange) -> bytes:
    """Rewrite the indexed range of a batch's only sub-block."""
    header = decode_header(batch)
    entry = replace(header.buckets[0], start=hash_range.start, end=hash_range.end)
    head = encode_header(
        codec=header.codec,
        mode=header.mode,
        hashes=(header.hash_min, header.hash_max),
        sequences=(header.first_sequence, header.last_sequence),
        published_at_ms=header.published_at_ms,
        buckets=[entry],
    )
    return head + batch[header.size :]


def test_corrupt_or_mismatched_slice_is_rejected() -> None:
    splits = equal_splits(4)
    first, second, *_ = bucket_ranges(splits)
    batch = encode_batch(keyed(), published_at_ms=7, bucket_starts=splits)
    sliced = slice_batch(batch, first, base_offset=0)
    assert sliced is not None
    for payload, bucket_range in [
        (sliced.payload, second),
        (sliced.payload[:-1], first),
        (sliced.payload + b"x", first),
        (sliced.payload[:-1] + bytes([sliced.payload[-1] ^ 1]), first),
        (batch, first),
    ]:
        with pytest.raises(BatchInvalid):
            decode_slice(payload, bucket_range, base_offset=0)
