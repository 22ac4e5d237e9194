"""Deduplication of resent batches, including across splits, merges and trimming."""

import pytest
from django.db import connection
from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.domain.errors import BatchPartlyDuplicate
from scalable.domain.keyspace import FULL_RANGE
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import AppendResult, SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.integration.storage.lineage import check_history
from tests.support.pulsar_storage import example_count
from tests.support.storage import (
    HIGH,
    LOW,
    append_batches,
    batch,
    create_store,
    fresh_key,
    new_store,
    remove_store,
    sequences,
    unnumbered,
)

pytestmark = pytest.mark.core


def test_resent_batch_returns_original_offset(storage: SegmentStorage) -> None:
    key = new_store(storage)
    append_batches(storage, key, [batch(0, 3), batch(3, 5)], producer="p")
    again = append_batches(storage, key, [batch(3, 5), batch(5, 6)], producer="p")
    assert again == [AppendResult(3, True), AppendResult(5, False)]
    assert append_batches(storage, key, [batch(1, 4)], producer="p") == [AppendResult(-1, True)]
    assert sequences(storage, key) == [0, 1, 2, 3, 4, 5]


def test_duplicate_within_one_append_is_stored_once(storage: SegmentStorage) -> None:
    key = new_store(storage)
    first, second = append_batches(storage, key, [batch(0, 3), batch(0, 3)], producer="p")
    assert (first, second.duplicate) == (AppendResult(0, False), True)
    assert sequences(storage, key) == [0, 1, 2]


def test_partly_duplicate_batch_rejects_the_entire_append(storage: SegmentStorage) -> None:
    key = new_store(storage)
    append_batches(storage, key, [batch(0, 3)], producer="p")
    with pytest.raises(BatchPartlyDuplicate) as caught:
        append_batches(storage, key, [batch(3, 4), batch(2, 6)], producer="p")
    assert caught.value.sequence == 2
    assert caught.value.sequence_ranges == [[0, 65535, 2]]
    assert sequences(storage, key) == [0, 1, 2]


def test_deduplication_is_per_producer_and_needs_sequences(storage: SegmentStorage) -> None:
    key = new_store(storage)
    for producer in ("p", "q", None, None):
        assert not append_batches(storage, key, [batch(0, 2)], producer=producer)[0].duplicate
    for _ in range(2):
        assert not append_batches(storage, key, [unnumbered(1)], producer="p")[0].duplicate
    assert [entry.last_sequence for entry in storage.producer_sequences(key, producer="p")] == [1]
    assert sequences(storage, key) == [0, 1] * 4 + [-1, -1]


def test_sequences_are_inherited_per_hash_range(storage: SegmentStorage) -> None:
    incarnation = fresh_key().incarnation
    parent, low, high, merged = (SegmentKey(incarnation, number) for number in range(4))
    create_store(storage, parent, hash_range=FULL_RANGE, subscriptions=[])
    append_batches(storage, parent, [batch(0, 5)], producer="p")
    storage.terminate(parent)
    for child, hash_range in ((low, LOW), (high, HIGH)):
        create_store(storage, child, hash_range=hash_range, subscriptions=[])
        assert [(m.hash_range, m.last_sequence) for m in storage.producer_sequences(child, producer="p")] == [
            (hash_range, 4)
        ]
    assert append_batches(storage, low, [batch(0, 5, within=LOW)], producer="p")[0].duplicate
    append_batches(storage, low, [batch(5, 8, within=LOW)], producer="p")
    append_batches(storage, high, [batch(100, 101, within=HIGH)], producer="p")
    for key in (low, high):
        storage.terminate(key)
    create_store(storage, merged, hash_range=FULL_RANGE, subscriptions=[])
    inherited = [(m.hash_range, m.last_sequence) for m in storage.producer_sequences(merged, producer="p")]
    assert inherited == [(LOW, 7), (HIGH, 100)]
    with pytest.raises(BatchPartlyDuplicate) as caught:
        append_batches(storage, merged, [batch(8, 30)], producer="p")
    assert caught.value.sequence_ranges == [[LOW.start, LOW.end, 7], [HIGH.start, HIGH.end, 100]]
    assert not append_batches(storage, merged, [batch(8, 10, within=LOW)], producer="p")[0].duplicate
    assert append_batches(storage, merged, [batch(50, 60, within=HIGH)], producer="p")[0].duplicate


def test_keyless_batch_is_deduplicated_by_routing_hash(storage: SegmentStorage) -> None:
    incarnation = fresh_key().incarnation
    parent, low, high = (SegmentKey(incarnation, number) for number in range(3))
    keyless = [
        encode_batch([Record(None, b"", 7)], published_at_ms=0, keyless_hash=routing_hash)
        for routing_hash in (None, LOW.start, HIGH.start)
    ]
    create_store(storage, parent, hash_range=FULL_RANGE, subscriptions=[])
    append_batches(storage, parent, keyless[:1], producer="p")
    storage.terminate(parent)
    for child, hash_range in ((low, LOW), (high, HIGH)):
        create_store(storage, child, hash_range=hash_range, subscriptions=[])
    assert [result.duplicate for result in append_batches(storage, low, keyless[:2], producer="p")] == [
        True,
        True,
    ]
    newer = [
        encode_batch([Record(None, b"", 8)], published_at_ms=0, keyless_hash=half.start)
        for half in (LOW, HIGH)
    ]
    assert not append_batches(storage, low, newer[:1], producer="p")[0].duplicate
    results = append_batches(storage, high, [keyless[2], newer[1]], producer="p")
    assert [result.duplicate for result in results] == [True, False]


def test_trim_preserves_sequences_and_offsets(storage: SegmentStorage) -> None:
    key = new_store(storage)
    child = SegmentKey(key.incarnation, 1)
    append_batches(storage, key, [batch(0, 4)], producer="old")
    append_batches(storage, key, [batch(0, 4), batch(4, 8)], producer="p")
    assert storage.trim(key, before_offset=3, max_batches=10) == 0
    assert storage.trim(key, before_offset=11, max_batches=1) == 4
    assert storage.trim(key, before_offset=11, max_batches=10) == 8
    assert sequences(storage, key) == [4, 5, 6, 7]
    for _ in range(2):
        assert storage.trim(key, before_offset=99, max_batches=10) == 12
    assert (
        append_batches(storage, key, [batch(0, 4), batch(4, 8)], producer="p") == [AppendResult(-1, True)] * 2
    )
    assert append_batches(storage, key, [batch(0, 4)], producer="old") == [AppendResult(-1, True)]
    assert append_batches(storage, key, [batch(8, 9)], producer="p") == [AppendResult(12, False)]
    assert storage.read(key, offset=0, max_bytes=1, max_batches=1).batches[0].base_offset == 12
    storage.terminate(key)
    create_store(storage, child, hash_range=FULL_RANGE, subscriptions=[])
    inherited = {
        name: storage.producer_sequences(child, producer=name)[0].last_sequence for name in ("old", "p")
    }
    assert inherited == {"old": 3, "p": 8}


def test_resent_records_are_stored_once_and_in_order(storage: SegmentStorage) -> None:
    @settings(max_examples=example_count(storage, 40), deadline=None, derandomize=True)
    @given(st.data())
    def history(data: st.DataObject) -> None:
        check_history(storage, data)

    history()


def test_state_of_pruned_segments_does_not_pile_up(storage: SegmentStorage) -> None:
    key = new_store(storage)
    for number in range(1, 10):
        append_batches(storage, key, [batch(number, number + 1)], producer="p")
        storage.terminate(key)
        parent, key = key, SegmentKey(key.incarnation, number)
        create_store(storage, key, hash_range=FULL_RANGE, subscriptions=[])
        remove_store(storage, parent)
        assert append_batches(storage, key, [batch(number, number + 1)], producer="p")[0].duplicate
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM segment_sequence JOIN segment_producer USING (producer_id)"
            " WHERE incarnation = %s",
            [key.incarnation],
        )
        assert cursor.fetchone() == (2,)


def test_resent_batch_is_a_duplicate_after_it_was_skipped(storage: SegmentStorage) -> None:
    key = new_store(storage)
    append_batches(storage, key, [batch(0, 3)], producer="p")
    storage.hide_batch(key, base_offset=0)
    assert append_batches(storage, key, [batch(0, 3)], producer="p") == [AppendResult(0, True)]
    storage.trim(key, before_offset=3, max_batches=1)
    assert append_batches(storage, key, [batch(0, 3)], producer="p") == [AppendResult(-1, True)]
