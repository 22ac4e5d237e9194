"""Encoding, decoding and validation of record batches."""

import copy
import json
import pickle
import struct
from compression import zstd

import pytest
import zstandard
from crc32c import crc32c
from hypothesis import example, given
from hypothesis import strategies as st

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import bucket_hash, key_hash, segment_hash
from scalable.wire.records.batch import (
    MAX_BATCH_BYTES,
    MAX_UNCOMPRESSED_BYTES,
    Codec,
    Mode,
    Record,
    check_batch,
    decode_batch,
    decode_block,
    decode_header,
    encode_batch,
    encode_pairs,
)
from tests.support.paths import ROOT
from tests.unit.wire.strategies import BUCKET_STARTS, record_lists

DELAYS = st.sampled_from([0, 1, 1_700_000_000_000, 2**63 - 1])
FIXED_BYTES = 44


@given(record_lists(), st.sampled_from(Codec), BUCKET_STARTS, DELAYS)
@example([Record("", b"")], Codec.ZSTD, [], 0)
def test_records_round_trip_in_order(
    records: list[Record], codec: Codec, starts: list[int], deliver_at_ms: int
) -> None:
    batch = encode_batch(
        records, published_at_ms=7, codec=codec, bucket_starts=starts, deliver_at_ms=deliver_at_ms
    )
    header = check_batch(batch)
    assert (header.version, header.deliver_at_ms) == (2 if deliver_at_ms else 1, deliver_at_ms)
    assert (header.published_at_ms, header.count) == (7, len(records))
    assert decode_batch(batch) == records
    assert decode_batch(memoryview(batch)) == records


@pytest.mark.slow
@given(st.lists(st.tuples(st.text(), st.binary()), min_size=1), st.sampled_from(Codec))
@example([("k", b"v")], Codec.NONE)
def test_columns_encode_like_records(pairs: list[tuple[str, bytes]], codec: Codec) -> None:
    records = [Record(key, value, sequence) for sequence, (key, value) in enumerate(pairs, 5)]
    keys, values = [key for key, _ in pairs], [value for _, value in pairs]
    columns = [key.encode() for key in keys], values, list(map(key_hash, keys))
    batch = encode_pairs(*columns, first_sequence=5, published_at_ms=7, codec=codec)
    assert batch == encode_batch(records, published_at_ms=7, codec=codec)


@pytest.mark.nightly
@given(record_lists(), st.sampled_from(Codec), BUCKET_STARTS)
def test_each_bucket_decodes_independently(records: list[Record], codec: Codec, starts: list[int]) -> None:
    batch = encode_batch(records, published_at_ms=7, codec=codec, bucket_starts=starts)
    header = decode_header(batch)
    for index, entry in enumerate(header.buckets):
        begin, end = header.block_bounds(index)
        expected = [
            (position, record)
            for position, record in enumerate(records)
            if record.key_hash is None or entry.start <= bucket_hash(record.key_hash) <= entry.end
        ]
        assert list(zip(*decode_block(header, index, batch[begin:end]), strict=True)) == expected


@pytest.mark.nightly
@given(record_lists(), BUCKET_STARTS)
def test_header_decodes_without_body(records: list[Record], starts: list[int]) -> None:
    batch = encode_batch(records, published_at_ms=99, bucket_starts=starts)
    size = decode_header(batch).size
    header = decode_header(batch[:size] + b"\xff" * (len(batch) - size))
    hashes = [segment_hash(record.key_hash) for record in records if record.key_hash is not None]
    assert (header.count, header.published_at_ms) == (len(records), 99)
    assert (header.first_sequence, header.last_sequence) == (records[0].sequence, records[-1].sequence)
    assert (header.hash_min, header.hash_max) == ((min(hashes), max(hashes)) if hashes else (0, 65535))
    assert header.unrouted == (header.mode is Mode.KEYLESS) == (not hashes)


@pytest.mark.slow
@given(record_lists(), st.sampled_from(Codec), BUCKET_STARTS, DELAYS, st.data())
def test_any_flipped_bit_is_rejected(
    records: list[Record], codec: Codec, starts: list[int], deliver_at_ms: int, data: st.DataObject
) -> None:
    batch = bytearray(
        encode_batch(
            records, published_at_ms=7, codec=codec, bucket_starts=starts, deliver_at_ms=deliver_at_ms
        )
    )
    bit = data.draw(st.integers(0, len(batch) * 8 - 1))
    batch[bit // 8] ^= 1 << bit % 8
    for read in (check_batch, decode_batch):
        with pytest.raises(BatchInvalid):
            read(bytes(batch))


@pytest.mark.slow
@given(record_lists(), st.sampled_from(Codec), BUCKET_STARTS, DELAYS, st.data())
def test_truncated_or_padded_batch_is_rejected(
    records: list[Record], codec: Codec, starts: list[int], deliver_at_ms: int, data: st.DataObject
) -> None:
    batch = encode_batch(
        records, published_at_ms=7, codec=codec, bucket_starts=starts, deliver_at_ms=deliver_at_ms
    )
    truncated = batch[: data.draw(st.integers(0, len(batch) - 1))]
    for wrong in (truncated, batch + b"\0"):
        with pytest.raises(BatchInvalid):
            decode_header(wrong)


@given(st.binary(max_size=200))
def test_garbage_is_rejected(data: bytes) -> None:
    for read in (decode_header, check_batch, decode_batch):
        with pytest.raises(BatchInvalid):
            read(data)


def _reseal(batch: bytes, offset: int, replacement: bytes) -> bytes:
    """Overwrite header bytes and recompute the header checksum."""
    size = decode_header(batch).size
    changed = bytearray(batch)
    changed[offset : offset + len(replacement)] = replacement
    changed[size - 4 : size] = struct.pack(">I", crc32c(bytes(changed[: size - 4])))
    return bytes(changed)


@pytest.mark.parametrize(
    ("offset", "replacement"),
    [
        pytest.param(0, b"SC", id="magic"),
        pytest.param(2, b"\x02", id="version of a longer header"),
        pytest.param(2, b"\x03", id="version"),
        pytest.param(3, b"\x09", id="codec"),
        pytest.param(4, b"\x07", id="mode"),
        pytest.param(5, b"\x01", id="reserved"),
        pytest.param(8, struct.pack(">I", 4), id="count above the index"),
        pytest.param(8, struct.pack(">I", 0), id="count zero"),
        pytest.param(12, b"\xff\xff\x00\x00", id="hashes reversed"),
        pytest.param(16, struct.pack(">q", -1), id="only the first sequence absent"),
        pytest.param(16, struct.pack(">q", -5), id="negative sequence"),
        pytest.param(24, struct.pack(">q", 11), id="fewer sequences than records"),
        pytest.param(24, struct.pack(">q", 2**40), id="sequences too far apart"),
        pytest.param(
            40, struct.pack(">I", MAX_UNCOMPRESSED_BYTES), id="uncompressed size differs from the index"
        ),
        pytest.param(FIXED_BYTES, b"\x00\x05\x00\x04", id="sub-block ends before it starts"),
        pytest.param(FIXED_BYTES + 4, struct.pack(">I", 0), id="sub-block without records"),
        pytest.param(FIXED_BYTES + 8, struct.pack(">I", 1), id="stored size differs from the length"),
    ],
)
def test_inconsistent_header_is_rejected(offset: int, replacement: bytes) -> None:
    batch = encode_batch(
        [Record("a", b"1", 10), Record("b", b"2", 11), Record("c", b"3", 12)], published_at_ms=0
    )
    with pytest.raises(BatchInvalid):
        decode_header(_reseal(batch, offset, replacement))


@pytest.mark.parametrize("deliver_at_ms", [0, -1])
def test_delivery_time_must_be_positive(deliver_at_ms: int) -> None:
    batch = encode_batch([Record("a", b"1")], published_at_ms=0, deliver_at_ms=5)
    with pytest.raises(BatchInvalid, match="delivery time"):
        decode_header(_reseal(batch, 40, struct.pack(">q", deliver_at_ms)))
    with pytest.raises(BatchInvalid):
        encode_batch([Record("a", b"1")], published_at_ms=0, deliver_at_ms=-1)


def replace_block(replace):
    """Return a compressed batch of one record, with a changed sub-block and checksums that match."""
    batch = encode_batch([Record("a", b"1" * 999)], published_at_ms=0, codec=Codec.ZSTD)
    header = decode_header(batch)
    block = replace(batch[header.size :])

    header_bytes = bytearray(batch[: header.size])
    index_entry = struct.pack(">III", len(block), header.uncompressed_bytes, crc32c(block))
    header_bytes[FIXED_BYTES + 8 : FIXED_BYTES + 20] = index_entry
    header_bytes[-4:] = struct.pack(">I", crc32c(bytes(header_bytes[:-4])))
    return bytes(header_bytes) + block


@pytest.mark.parametrize(
    ("replace", "problem"),
    [
        pytest.param(lambda _: zstd.compress(bytes(MAX_UNCOMPRESSED_BYTES * 2)), "declared size", id="bomb"),
        pytest.param(lambda block: block + b"x", "exactly one frame", id="trailing byte"),
        pytest.param(lambda block: block + zstd.compress(b""), "exactly one frame", id="second frame"),
        pytest.param(lambda block: block[:-1], "exactly one frame", id="cut off"),
        pytest.param(lambda _: b"not a frame", "cannot be decompressed", id="no frame"),
    ],
)
def test_compressed_block_must_be_one_frame_of_the_declared_size(replace, problem):
    with pytest.raises(BatchInvalid, match=problem):
        decode_batch(replace_block(replace))


def test_block_that_the_zstandard_library_compressed_opens():
    batch = replace_block(lambda block: zstandard.compress(zstandard.decompress(block), 1))

    assert [record.value for record in decode_batch(batch)] == [b"1" * 999]


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([], id="none"),
        pytest.param([Record("k", b"")] * 65_536, id="too many"),
        pytest.param([Record("k", b"", 1), Record(None, b"", 2)], id="keyed and keyless"),
        pytest.param([Record("k", b"", 2), Record("k", b"", 2)], id="repeated sequence"),
        pytest.param([Record("k", b"", 2), Record("k", b"", 1)], id="decreasing sequence"),
        pytest.param([Record("k", b"", -1), Record("k", b"", 1)], id="sequence on some"),
        pytest.param([Record("k", b"", 0), Record("k", b"", 2**32)], id="sequences too far apart"),
        pytest.param([Record("k", b"", 0, 2**63)], id="time out of range"),
        pytest.param([Record("k" * 65_536, b"")], id="key too long"),
        pytest.param([Record("\ud800", b"")], id="key without UTF-8 form"),
        pytest.param([Record("k", b"", properties={"a": "x" * 65_536})], id="property too long"),
        pytest.param([Record("k", bytes(MAX_BATCH_BYTES))], id="too large"),
    ],
)
def test_unrepresentable_records_are_rejected(records: list[Record]) -> None:
    with pytest.raises(BatchInvalid):
        encode_batch(records, published_at_ms=0)


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (Record("\u00e9" * 32_768, b""), "a key has 65536 bytes"),
        (Record("k", b"", properties={"a": "", "b": "x" * 65_536}), "the property 'b' has 65536 bytes"),
        (Record("k", b"", properties={"x" * 70_000: ""}), "a property name has 70000 bytes"),
    ],
    ids=["key", "value", "name"],
)
def test_oversized_text_error_names_the_field(record: Record, message: str) -> None:
    with pytest.raises(BatchInvalid, match=f"{message}, but the limit is 65535"):
        encode_batch([Record("k", b""), record], published_at_ms=0)


@pytest.mark.parametrize("starts", [[0], [5, 5], [9, 3], [65_536], list(range(1, 1025))])
def test_entry_buckets_must_ascend_within_the_bucket_space(starts: list[int]) -> None:
    with pytest.raises(BatchInvalid):
        encode_batch([Record("k", b"")], published_at_ms=0, bucket_starts=starts)


def test_keyless_batch_carries_routing_hash() -> None:
    header = decode_header(encode_batch([Record(None, b"x")], published_at_ms=0, keyless_hash=0x8000))
    assert (header.mode, header.hash_min, header.hash_max) == (Mode.KEYLESS, 0x8000, 0x8000)
    assert not header.unrouted


def test_documented_example_matches_encoder() -> None:
    page = (ROOT / "docs" / "reference/batch-format.md").read_text()
    example = bytes.fromhex(page.split("```hex\n")[1].split("```")[0])
    records = [
        Record("k1", b"hello", 7, 1_700_000_000_000, {"a": "b"}),
        Record("x", b"", 9),
    ]
    written = encode_batch(records, published_at_ms=1_700_000_000_123, bucket_starts=[0x4000, 0x8000])
    assert written == example
    assert decode_batch(example) == records


@pytest.mark.parametrize("keys", [["a\r\nb", "\r", "\n", "", "\0"], ["a", "é", "", "日本"]])
def test_keys_keep_their_characters(keys: list[str]) -> None:
    batch = encode_batch([Record(key, b"") for key in keys], published_at_ms=1)
    assert [record.key for record in decode_batch(batch)] == keys


@pytest.mark.parametrize("sent", [{}, {"a": "b"}])
def test_decoded_properties_are_read_only_but_can_be_copied(sent: dict[str, str]) -> None:
    (record,) = decode_batch(encode_batch([Record("key", b"", properties=sent)], published_at_ms=1))
    properties = record.properties
    assert isinstance(properties, dict)
    with pytest.raises(TypeError, match="read-only"):
        properties["c"] = "d"
    with pytest.raises(TypeError, match="read-only"):
        properties.update(c="d")
    assert pickle.loads(pickle.dumps(properties)) == copy.deepcopy(properties) == sent
    assert json.loads(json.dumps(properties)) == sent
    changed = properties.copy()
    changed["c"] = "d"
    assert properties | {"c": "d"} == changed != properties
