"""Creating, terminating and deleting stores."""

import pytest

from scalable.domain.errors import SegmentStoreMissing, SegmentTerminated
from scalable.domain.keyspace import FULL_RANGE
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import STORE_BATCH_SIZE, NewStore, SegmentKey
from tests.support.storage import (
    append_batches,
    batch,
    create_store,
    fresh_key,
    new_store,
    read_all,
    remove_store,
    sequences,
    unnumbered,
)


def test_create_adds_missing_cursors_to_existing_store(storage: SegmentStorage) -> None:
    key = new_store(storage, "a")
    append_batches(storage, key, [batch(0, 3)], producer="p")
    storage.acknowledge(key, subscription="a", generation=0, position=2)
    create_store(storage, key, hash_range=FULL_RANGE, subscriptions=["a", "b"])
    assert [(cursor.subscription, cursor.position) for cursor in storage.cursors(key)] == [
        ("a", 2),
        ("b", 0),
    ]
    assert sequences(storage, key) == [0, 1, 2]


def test_terminate_is_permanent_and_idempotent(storage: SegmentStorage) -> None:
    key = new_store(storage)
    append_batches(storage, key, [batch(0, 3)], producer="p")
    assert [storage.terminate(key), storage.terminate(key)] == [3, 3]
    for producer, payload in [("p", batch(3, 4)), ("p", batch(0, 3)), (None, unnumbered(1))]:
        with pytest.raises(SegmentTerminated):
            append_batches(storage, key, [payload], producer=producer)
    assert storage.stats(key).terminated
    page = storage.read(key, offset=0, max_bytes=1, max_batches=1)
    assert page.at_end


def test_delete_removes_contents_and_is_idempotent(storage: SegmentStorage) -> None:
    key, other = new_store(storage, "a"), new_store(storage, "a")
    append_batches(storage, key, [batch(0, 3)], producer="p")
    for _ in range(2):
        remove_store(storage, key)
    assert storage.keys(incarnation=key.incarnation) == []
    assert list(storage.keys(incarnation=other.incarnation)) == [other]
    assert {key, other} & set(storage.keys()) == {other}
    create_store(storage, key, hash_range=FULL_RANGE, subscriptions=[])
    assert storage.cursors(key) == []
    assert read_all(storage, key) == []
    assert storage.producer_sequences(key, producer="p") == []


@pytest.mark.nightly
def test_bulk_create_preserves_existing_stores(storage: SegmentStorage) -> None:
    key = new_store(storage, "a")
    append_batches(storage, key, [batch(0, 3), batch(3, 5)], producer="p")
    storage.acknowledge(key, subscription="a", generation=0, position=4)
    storage.trim(key, before_offset=3, max_batches=1)
    stores = [NewStore(number, FULL_RANGE, ["a", "b"]) for number in reversed(range(STORE_BATCH_SIZE))]
    for _ in range(2):
        storage.create(incarnation=key.incarnation, stores=stores)
    created = [SegmentKey(key.incarnation, number) for number in range(STORE_BATCH_SIZE)]
    assert list(storage.keys(incarnation=key.incarnation)) == created
    found = {
        each: [(cursor.subscription, cursor.position) for cursor in storage.cursors(each)] for each in created
    }
    assert found.pop(key) == [("a", 4), ("b", 3)]
    assert all(cursors == [("a", 0), ("b", 0)] for cursors in found.values())
    append_batches(storage, created[-1], [batch(0, 3)], producer="p")
    assert sequences(storage, created[-1]) == [0, 1, 2]


def test_bulk_delete_removes_only_listed_stores(storage: SegmentStorage) -> None:
    key, other = new_store(storage, "a"), new_store(storage, "a")
    stores = [NewStore(number, FULL_RANGE, ["a"]) for number in range(4)]
    storage.create(incarnation=key.incarnation, stores=stores)
    for number in range(4):
        append_batches(storage, SegmentKey(key.incarnation, number), [batch(0, 3)], producer="p")
    for _ in range(2):
        storage.delete(incarnation=key.incarnation, segment_ids=[2, 0, 77])
    kept = [SegmentKey(key.incarnation, number) for number in (1, 3)]
    assert list(storage.keys(incarnation=key.incarnation)) == kept
    assert list(storage.keys(incarnation=other.incarnation)) == [other]
    assert [sequences(storage, each) for each in kept] == [[0, 1, 2]] * 2
    storage.create(incarnation=key.incarnation, stores=[NewStore(2, FULL_RANGE, [])])
    recreated = SegmentKey(key.incarnation, 2)
    assert (storage.cursors(recreated), read_all(storage, recreated)) == ([], [])
    assert storage.producer_sequences(recreated, producer="p") == []


def test_create_and_delete_accept_empty_lists(storage: SegmentStorage) -> None:
    key = new_store(storage)
    storage.create(incarnation=key.incarnation, stores=[])
    storage.delete(incarnation=key.incarnation, segment_ids=[])
    assert list(storage.keys(incarnation=key.incarnation)) == [key]


def test_missing_store_raises(storage: SegmentStorage) -> None:
    key = fresh_key()
    for call in (
        lambda: append_batches(storage, key, [batch(0, 1)], producer="p"),
        lambda: storage.read(key, offset=0, max_bytes=1, max_batches=1),
        lambda: storage.terminate(key),
        lambda: storage.stats(key),
        lambda: storage.cursors(key),
        lambda: storage.create_cursor(key, subscription="s", position=None),
        lambda: storage.trim(key, before_offset=1, max_batches=1),
    ):
        with pytest.raises(SegmentStoreMissing):
            call()
    storage.delete_cursor(key, subscription="s")
