"""Cutting a batch down to the records that a queue consumer claimed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from scalable.domain.errors import BatchInvalid
from scalable.wire.records.batch import Codec, Record, decode_batch, decode_header, encode_batch
from scalable.wire.records.slices import DecodedBatch

texts = st.text(max_size=4)
values = st.none() | st.binary(max_size=9)
fields = st.tuples(texts, values, st.integers(0, 2**40), st.dictionaries(texts, texts, max_size=2))


@given(st.data(), st.sampled_from(Codec), st.booleans(), st.booleans())
def test_selected_records_are_unchanged(
    data: st.DataObject, codec: Codec, keyed: bool, numbered: bool
) -> None:
    records = [
        Record(key if keyed else None, value, index if numbered else -1, time_ms, properties)
        for index, (key, value, time_ms, properties) in enumerate(data.draw(st.lists(fields, min_size=1)))
    ]
    batch = encode_batch(records, published_at_ms=7, codec=codec, bucket_starts=(20_000, 40_000))
    chosen = sorted(data.draw(st.sets(st.integers(0, len(records) - 1), min_size=1)))
    selected = DecodedBatch(batch).select(chosen)
    assert decode_batch(selected) == [replace(records[index], sequence=-1) for index in chosen]
    assert decode_header(selected).published_at_ms == 7


@pytest.mark.parametrize("codec", Codec)
def test_parts_are_about_as_large_as_the_batch(codec: Codec) -> None:
    records = [Record(f"user-{n}", b'{"order": %d, "state": "paid"}' % n**5, n) for n in range(1_000)]
    batch = encode_batch(records, published_at_ms=7, codec=codec)
    parts = [DecodedBatch(batch).select(range(first, first + 100)) for first in range(0, 1_000, 100)]
    assert sum(map(len, parts)) <= 1.1 * len(batch)


def test_corruption_does_not_get_a_valid_checksum() -> None:
    batch = encode_batch([Record("k", b"value")] * 2, published_at_ms=7)
    with pytest.raises(BatchInvalid):
        DecodedBatch(batch[:-1] + b"!")
