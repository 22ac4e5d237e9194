"""Key sampling and its CPU budget."""

from hypothesis import given
from hypothesis import strategies as st

from scalable.node.sampling import KEY_RECORDS_PER_SECOND, MAX_KEY_RECORDS, HotKeySampler, SegmentCounts
from scalable.wire.records.batch import Record, decode_header, encode_batch

TEXT = st.text(st.characters(codec="utf-8"), max_size=5)
PROPERTIES = st.dictionaries(TEXT, TEXT, max_size=1)
RECORD = st.builds(Record, TEXT, st.binary(max_size=5), st.just(-1), st.just(0), PROPERTIES)
RECORDS = st.lists(RECORD, min_size=1, max_size=50)


@given(RECORDS, st.booleans())
def test_sampled_keys_match_records(records: list[Record], numbered: bool) -> None:
    if numbered:
        records = [
            Record(record.key, record.value, number, 0, record.properties)
            for number, record in enumerate(records)
        ]
    batch = encode_batch(records, published_at_ms=1)
    found = HotKeySampler(clock=lambda: 0.0).keys(batch, decode_header(batch))
    assert sorted(found) == sorted(str(record.key) for record in records)


def test_budget_limits_sampling() -> None:
    now = [0.0]
    sampler = HotKeySampler(clock=lambda: now[0])
    batch = encode_batch([Record(f"k{number}", b"") for number in range(1_000)], published_at_ms=1)
    header = decode_header(batch)

    def sampled(batches: int) -> int:
        return sum(len(sampler.keys(batch, header)) for _ in range(batches))

    first = sampled(100)
    assert 0 < first <= MAX_KEY_RECORDS + 1_000
    assert sampled(10) == 0
    now[0] += 0.5
    assert 0 < sampled(100) <= KEY_RECORDS_PER_SECOND / 2 + 1_000


def test_keyless_and_corrupt_batches_are_tolerated() -> None:
    sampler = HotKeySampler(clock=lambda: 0.0)
    keyless = encode_batch([Record(None, b"x")], published_at_ms=1)
    assert sampler.keys(keyless, decode_header(keyless)) == []
    keyed = encode_batch([Record("k", b"x" * 100)] * 10, published_at_ms=1)
    for at in range(decode_header(keyed).size, len(keyed)):
        damaged = keyed[:at] + bytes([keyed[at] ^ 0xFF]) + keyed[at + 1 :]
        sampler.keys(damaged, decode_header(damaged))  # Must not raise.
    counts = SegmentCounts()
    counts.add_keys([])
    assert counts.keys is None


def test_corrupt_batches_use_budget() -> None:
    sampler = HotKeySampler(clock=lambda: 0.0)
    batch = encode_batch([Record(f"k{number}", b"") for number in range(1_000)], published_at_ms=1)
    header = decode_header(batch)
    cut_off = batch[: header.size + 10]
    assert HotKeySampler(clock=lambda: 0.0).keys(cut_off, header) == []
    for _ in range(10):
        sampler.keys(cut_off, header)
    assert sampler.keys(batch, header) == []
