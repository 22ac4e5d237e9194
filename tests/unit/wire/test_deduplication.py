"""Compare sequence range operations with a naive per-hash model."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.keyspace import HashRange, segment_hash
from scalable.wire.records.batch import Record
from scalable.wire.records.deduplication import SequenceRange, bounds, clip, flatten
from tests.support.deduplication import Verdict, classify_batch, rebatch_unstored

HASHES = st.integers(0, 65535)
RANGES = st.tuples(HASHES, HASHES).map(lambda pair: HashRange(min(pair), max(pair)))
SEQUENCE_RANGES = st.lists(
    st.builds(
        lambda position, last: SequenceRange(position.start, position.end, last), RANGES, st.integers(0, 30)
    ),
    max_size=6,
)


def last_sequence_at(ranges: list[SequenceRange], position: int) -> int:
    return max(
        (entry.last_sequence for entry in ranges if entry.hash_start <= position <= entry.hash_end),
        default=-1,
    )


def breakpoints(ranges: list[SequenceRange], hash_range: HashRange) -> set[int]:
    """Return the hashes in a range at which the last sequence can change."""
    edges = {edge for entry in ranges for edge in (entry.hash_start, entry.hash_end + 1)}
    return {edge for edge in edges if hash_range.contains(edge)} | {hash_range.start}


@given(SEQUENCE_RANGES, st.lists(HASHES, max_size=10))
def test_flattened_ranges_are_equivalent_and_disjoint(ranges: list[SequenceRange], probes: list[int]) -> None:
    flat = flatten(ranges)
    for position in {*probes, *breakpoints(ranges, HashRange(0, 65535))}:
        assert last_sequence_at(flat, position) == last_sequence_at(ranges, position)
    for before, after in pairwise(flat):
        assert before.hash_end < after.hash_start
        assert before.hash_end + 1 < after.hash_start or before.last_sequence != after.last_sequence


@given(SEQUENCE_RANGES, RANGES)
def test_clip_preserves_sequences_within_range(ranges: list[SequenceRange], hash_range: HashRange) -> None:
    clipped = clip(ranges, hash_range)
    assert all(
        last_sequence_at(clipped, position) == last_sequence_at(ranges, position)
        for position in breakpoints(ranges, hash_range)
    )
    assert all(hash_range.start <= entry.hash_start <= entry.hash_end <= hash_range.end for entry in clipped)


@given(SEQUENCE_RANGES, RANGES, st.integers(0, 31), st.integers(0, 5))
def test_classification_considers_every_hash_in_range(
    ranges: list[SequenceRange], hash_range: HashRange, first: int, span: int
) -> None:
    sequences = [last_sequence_at(ranges, position) for position in breakpoints(ranges, hash_range)]
    assert bounds(ranges, hash_range) == (min(sequences), max(sequences))
    verdict = classify_batch(ranges, hash_range, first, first + span)
    assert (verdict is Verdict.NEW) == (first > max(sequences))
    assert (verdict is Verdict.DUPLICATE) == (first + span <= min(sequences))


@given(SEQUENCE_RANGES, st.sets(st.integers(0, 31), min_size=1), st.data())
def test_rebatching_drops_only_stored_records(
    ranges: list[SequenceRange], numbers: set[int], data: st.DataObject
) -> None:
    keys = data.draw(st.lists(st.text(max_size=3), min_size=len(numbers), max_size=len(numbers)))
    records = [Record(key, b"", sequence) for key, sequence in zip(keys, sorted(numbers), strict=True)]
    batches = rebatch_unstored(records, ranges)
    own = SequenceRange(0, 65535, -1)
    for batch in batches:
        hashes = [segment_hash(record.key_hash or 0) for record in batch]
        position = HashRange(min(hashes), max(hashes))
        assert classify_batch([own, *ranges], position, batch[0].sequence, batch[-1].sequence) is Verdict.NEW
        own = SequenceRange(0, 65535, batch[-1].sequence)
    expected = [r for r in records if r.sequence > last_sequence_at(ranges, segment_hash(r.key_hash or 0))]
    assert [record for batch in batches for record in batch] == expected


def test_keyless_records_are_rebatched_by_routing_hash() -> None:
    records = [Record(None, b"", sequence) for sequence in range(6)]
    ranges = [[0, 99, 2], [100, 65535, 9]]
    assert rebatch_unstored(records, ranges, keyless_hash=50) == [records[3:]]
    assert rebatch_unstored(records, ranges, keyless_hash=100) == []
    with pytest.raises(ValueError, match="require the keyless_hash"):
        rebatch_unstored(records, ranges)
