"""Validation accepts what the encoder writes, and nothing that a reader rejects."""

from collections.abc import Callable
from contextlib import suppress

import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from scalable.domain.errors import BatchInvalid, BatchTooLarge, MessageTooLarge, TooManyProperties
from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.wire.records.batch import MAX_PROPERTIES, Codec, Record, decode_batch, encode_batch
from scalable.wire.records.header import BatchHeader, Mode, decode_header, encode_header
from scalable.wire.records.slices import DecodedBatch, HashIndex
from scalable.wire.records.validation import validate_batch

RECORDS = [
    Record("k1", b"hello", 7, properties={"é": "b"}),
    Record("x", None, 9),
    Record("ü", b"", 10, properties={"a": ""}),
]
PLAIN = encode_batch(RECORDS, published_at_ms=1)
DIVIDED = encode_batch(RECORDS, published_at_ms=1, bucket_starts=[0x4000, 0x8000])


def seal(header: BatchHeader, body: bytes) -> bytes:
    """Give any body the right checksums."""
    entries, start = [], 0
    for entry in header.buckets:
        entries.append(replace(entry, crc=crc32c(body[start : start + entry.stored_bytes])))
        start += entry.stored_bytes
    head = encode_header(
        codec=header.codec,
        mode=header.mode,
        hashes=(header.hash_min, header.hash_max),
        sequences=(header.first_sequence, header.last_sequence),
        published_at_ms=1,
        buckets=entries,
    )
    return head + body


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("starts", [(), (0x4000, 0x8000)])
@pytest.mark.parametrize("records", [RECORDS, [Record(None, b"a"), Record(None, None)]])
def test_encoded_batch_is_valid(codec: Codec, starts: tuple[int, ...], records: list[Record]) -> None:
    batch = encode_batch(records, published_at_ms=1, codec=codec, bucket_starts=starts)
    assert validate_batch(batch) == decode_header(batch)


@settings(max_examples=500)
@given(st.sampled_from([PLAIN, DIVIDED]), st.integers(0, 999), st.sampled_from([0, 1, 2, 3, 0x80, 0xFF]))
def test_every_reader_decodes_a_valid_batch(batch: bytes, index: int, byte: int) -> None:
    header = decode_header(batch)
    body = bytearray(batch[header.size :])
    body[index % len(body)] = byte
    changed, is_valid = seal(header, bytes(body)), False
    with suppress(BatchInvalid):
        is_valid = bool(validate_batch(changed))
    if is_valid:
        sequences = [record.sequence for record in decode_batch(changed)]
        assert sequences == [7, sequences[1], 10] == sorted(set(sequences))
        assert len(HashIndex(changed, base_offset=0).find(ALL_HASHES)) == 3
        assert len(decode_batch(DecodedBatch(changed).select([1, 2]))) == 2


def is_valid(batch: bytes) -> bool:
    with suppress(BatchInvalid):
        return bool(validate_batch(batch))
    return False


def test_short_path_for_one_record_accepts_nothing_more(monkeypatch: pytest.MonkeyPatch) -> None:
    batch = encode_batch([Record("key", b"value", 7)], published_at_ms=1)
    header = decode_header(batch)
    body, (entry,) = batch[header.size :], header.buckets
    bodies = [
        body[:at] + bytes([byte]) + body[at + 1 :] for at in range(len(body)) for byte in (0, 1, 4, 0xFF)
    ]
    headers = [
        replace(header, hash_min=0, hash_max=0),
        replace(header, last_sequence=8),
        replace(header, first_sequence=-1, last_sequence=-1),
        replace(header, codec=Codec.ZSTD),
        replace(header, mode=Mode.KEYLESS),
        replace(header, buckets=(replace(entry, end=1),)),
        replace(header, buckets=(replace(entry, uncompressed_bytes=1),)),
    ]
    batches = [seal(replace(header, hash_min=0, hash_max=0xFFFF), each) for each in bodies]
    batches += [seal(each, body) for each in headers]
    verdicts = list(map(is_valid, batches))
    monkeypatch.setattr("scalable.wire.records.validation._is_plain", lambda *_: False)
    assert list(map(is_valid, batches)) == verdicts


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda header: replace(header, hash_min=header.hash_max), "outside the range"),
        (lambda header: replace(header, last_sequence=2**30), "sequence numbers"),
        (lambda header: replace(header, buckets=(replace(header.buckets[0], end=1),)), "does not belong"),
    ],
)
def test_header_must_describe_the_records(change: Callable[[BatchHeader], BatchHeader], problem: str) -> None:
    header = decode_header(PLAIN)
    with pytest.raises(BatchInvalid, match=problem):
        validate_batch(seal(change(header), PLAIN[header.size :]))


def test_message_limit_covers_the_value_and_the_properties() -> None:
    validate_batch(PLAIN, max_message_bytes=8)
    with pytest.raises(MessageTooLarge):
        validate_batch(PLAIN, max_message_bytes=7)


def test_properties_are_limited_per_message_and_per_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    full = Record(None, b"", properties=dict.fromkeys(map(str, range(MAX_PROPERTIES)), ""))
    excess = [Record(None, b"", properties={**full.properties, "more": ""})]
    validate_batch(encode_batch([full], published_at_ms=1), max_batch_bytes=2**20)
    with pytest.raises(BatchTooLarge):
        validate_batch(encode_batch([full] * 11, published_at_ms=1), max_batch_bytes=2**20)
    with pytest.raises(TooManyProperties):
        encode_batch(excess, published_at_ms=1)
    monkeypatch.setattr("scalable.wire.records.batch.MAX_PROPERTIES", MAX_PROPERTIES + 1)
    batch = encode_batch(excess, published_at_ms=1)
    with pytest.raises(TooManyProperties):
        validate_batch(batch)
