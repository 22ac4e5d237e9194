"""The Arrow columns equal what the SDK decodes from the same batches."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.client.reading.slices import SegmentSlice
from scalable.domain.names import TopicName
from scalable.spark.rows import to_rows
from scalable.wire.records import reserved
from scalable.wire.records.batch import Codec, Record, decode_batch, decode_header, encode_batch
from scalable.wire.records.header import BatchAttributes

TEXTS = st.text(max_size=3)


@st.composite
def batches(draw: st.DrawFn) -> bytes:
    is_keyed, is_numbered = draw(st.booleans()), draw(st.booleans())
    records = [
        Record(
            draw(TEXTS) if is_keyed else None,
            draw(st.none() | st.binary(max_size=3)),
            2**40 + 3 * index if is_numbered else -1,
            draw(st.sampled_from([0, -5, 2**40])),
            draw(st.dictionaries(TEXTS | st.just(reserved.ENCRYPTION), TEXTS, max_size=2)),
        )
        for index in range(draw(st.integers(1, 5)))
    ]
    return encode_batch(
        records,
        published_at_ms=draw(st.integers(1, 9)),
        codec=draw(st.sampled_from(Codec)),
        bucket_starts=draw(st.sampled_from([(), (20_000, 40_000)])),
        deliver_at_ms=draw(st.integers(0, 1)),
        attributes=BatchAttributes(schema_version=draw(st.none() | st.integers(0, 2))),
    )


@pytest.mark.nightly
@given(st.lists(batches(), max_size=4), st.integers(0, 6), st.integers(7, 25))
def test_rows_equal_the_decoded_records(encoded: list[bytes], first: int, end: int) -> None:
    stored = [(6 * index, data) for index, data in enumerate(encoded)]
    expected = [
        (
            offset,
            each,
            each.is_encrypted,
            header.attributes.schema_version,
            each.event_time_ms or header.published_at_ms,
        )
        for base_offset, data in stored
        for header in [decode_header(data)]
        for offset, each in enumerate(decode_batch(data), base_offset)
        if first <= offset < end
    ]
    found = []
    for rows in to_rows(SegmentSlice(TopicName.resolve("t"), 1, 3, first, end), stored):
        rows.validate(full=True)
        for row in rows.to_pylist():
            event_ms, time_ms = (
                round(row[name].timestamp() * 1000) if row[name] else 0
                for name in ("event_time", "timestamp")
            )
            record = Record(row["key"], row["value"], row["sequence"], event_ms, dict(row["properties"]))
            found.append((row["offset"], record, row["encrypted"], row["schema_version"], time_ms))
    assert found == expected
