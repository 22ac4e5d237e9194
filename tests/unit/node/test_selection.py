"""Selecting the records of a key range."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.errors import BatchInvalid
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, KeyRange, message_hash
from scalable.node.selection import hash_records, select
from scalable.storage.types import StoredBatch
from scalable.wire.records import slices
from scalable.wire.records.batch import Codec, Record, decode_batch, encode_batch
from tests.unit.wire.strategies import BUCKET_STARTS, record_lists

TEN = StoredBatch(
    100, 10, encode_batch([Record(None, bytes(1_000))] * 10, published_at_ms=7, codec=Codec.NONE)
)


@pytest.mark.slow
@given(record_lists(), st.sampled_from(Codec), BUCKET_STARTS, BUCKET_STARTS, st.integers(0, 2**62))
def test_each_record_goes_to_the_range_of_its_hash(
    records: list[Record], codec: Codec, written: list[int], starts: list[int], base: int
) -> None:
    payload = encode_batch(records, published_at_ms=7, codec=codec, bucket_starts=written)
    hashes = [message_hash(each.key, offset) for offset, each in enumerate(records, base)]
    assert slices.record_bucket_hashes(payload, base_offset=base) == hashes
    for key in KeyRange(0).divide(starts):
        found = select(
            StoredBatch(base, len(records), payload), key.hashes, first_offset=base, acknowledged=()
        )
        decoded = decode_batch(found.payload) if found.payload else []
        positions = list(found.positions or range(len(decoded)))
        assert positions == [at for at, hash16 in enumerate(hashes) if key.has_hash(hash16)]
        for at, each in zip(positions, decoded, strict=True):
            assert (each.key, each.value, each.properties) == (
                records[at].key,
                records[at].value,
                records[at].properties,
            )


def test_acknowledged_records_are_left_out() -> None:
    found = select(TEN, ALL_HASHES, first_offset=102, acknowledged=((104, 106), (109, 500)))
    assert (found.positions, found.scanned) == ((2, 3, 6, 7, 8), 10)


def test_selection_above_the_size_limit_is_sent_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "MAX_BATCH_BYTES", 5_000)
    found = select(TEN, ALL_HASHES, first_offset=101, acknowledged=())
    assert (found.positions, found.scanned) == ((1, 2, 3, 4), 5)


def test_corrupt_batch_is_rejected() -> None:
    with pytest.raises(BatchInvalid):
        select(StoredBatch(100, 10, TEN.payload[:-1] + b"x"), (0, 9), first_offset=100, acknowledged=())


@pytest.mark.parametrize("key", [None, "", "clé"])
@pytest.mark.parametrize("value", [None, b"value" * 500], ids=["null", "long"])
@pytest.mark.parametrize("fields", [{}, {"sequence": 3}, {"properties": {"name": "text"}}])
@pytest.mark.parametrize("codec", Codec)
def test_single_record_has_the_hash_of_its_message(
    key: str | None, value: bytes | None, fields: dict[str, Any], codec: Codec
) -> None:
    payload = encode_batch([Record(key, value, **fields)], published_at_ms=1, codec=codec)
    assert hash_records(StoredBatch(7, 1, payload)) == (message_hash(key, 7),)
