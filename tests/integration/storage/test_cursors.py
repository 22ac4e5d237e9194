"""Cursors: cumulative acknowledgements, seeks and fencing."""

from threading import Barrier

import pytest
from django.db import transaction

from scalable.domain.errors import CursorReset, GenerationSuperseded, PositionInvalid, SubscriptionNotFound
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import CursorAck, CursorState, NewStore, SegmentKey
from tests.support.storage import (
    append_batches,
    batch,
    create_store,
    get_backlog,
    get_cursor_incarnation,
    in_threads,
    new_store,
)

pytestmark = pytest.mark.core


def filled_store(storage: SegmentStorage) -> SegmentKey:
    key = new_store(storage, "s")
    append_batches(storage, key, [batch(0, 10)], producer="p")
    return key


def test_ack_never_moves_cursor_back(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    positions = [
        storage.acknowledge(key, subscription="s", generation=0, position=position).position
        for position in (3, 3, 1, 10, 0)
    ]
    assert positions == [3, 3, 3, 10, 10]
    initial = get_cursor_incarnation(storage, key)
    assert storage.cursor(key, subscription="s") == CursorState("s", 10, initial, 0)


def test_ack_from_another_generation_is_rejected(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    storage.advance_generations(incarnation=key.incarnation, generations=[(KeyRange(key.segment_id), "s", 2)])
    storage.advance_generations(incarnation=key.incarnation, generations=[(KeyRange(key.segment_id), "s", 1)])
    for generation in (0, 1, 3):
        with pytest.raises(GenerationSuperseded) as caught:
            storage.acknowledge(key, subscription="s", generation=generation, position=5)
        assert caught.value.current_generation == 2
    assert storage.acknowledge(key, subscription="s", generation=2, position=5).position == 5
    with pytest.raises(GenerationSuperseded):
        storage.acknowledge(key, subscription="s", generation=1, position=5)


def test_invalid_position_or_unknown_cursor_is_rejected(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    for position in (11, -1):
        with pytest.raises(PositionInvalid):
            storage.acknowledge(key, subscription="s", generation=0, position=position)
    with pytest.raises(SubscriptionNotFound):
        storage.acknowledge(key, subscription="other", generation=0, position=1)
    with pytest.raises(SubscriptionNotFound):
        storage.seek(key, subscription="other", position=1)
    assert storage.cursor(key, subscription="other") is None


def test_terminated_store_accepts_acks(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    storage.terminate(key)
    assert storage.acknowledge(key, subscription="s", generation=0, position=10).position == 10


def test_seek_moves_both_ways_and_rejects_stale_acks(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    initial = get_cursor_incarnation(storage, key)
    storage.acknowledge(key, subscription="s", generation=0, position=8, incarnation=initial)
    assert storage.seek(key, subscription="s", position=2) == CursorState("s", 2, initial + 1, 0)
    with pytest.raises(CursorReset) as caught:
        storage.acknowledge(key, subscription="s", generation=0, position=9, incarnation=initial)
    assert caught.value.current == initial + 1
    state = storage.acknowledge(key, subscription="s", generation=0, position=3, incarnation=initial + 1)
    assert state.position == 3
    assert storage.seek(key, subscription="s", position=10).position == 10
    storage.trim(key, before_offset=10, max_batches=1)
    for position in (9, 11):
        with pytest.raises(PositionInvalid):
            storage.seek(key, subscription="s", position=position)


def test_cursor_rejects_incarnations_of_other_and_deleted_cursors(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    sibling, child = SegmentKey(key.incarnation, 1), SegmentKey(key.incarnation, 2)
    create_store(storage, sibling, hash_range=FULL_RANGE, subscriptions=["s", "t"])
    storage.create(incarnation=key.incarnation, stores=[NewStore(2, FULL_RANGE, ["s", "t"])])
    incarnations = [each.incarnation for store in (sibling, child) for each in storage.cursors(store)]
    for recreate in (recreate_cursor, recreate_store):
        incarnations += [
            get_cursor_incarnation(storage, key),
            storage.seek(key, subscription="s", position=0).incarnation,
        ]
        recreate(storage, key)
        for incarnation in incarnations:
            with pytest.raises(CursorReset):
                acknowledge_all(storage, key, incarnation)
        assert get_backlog(storage, key, subscription="s") == 10
        assert 0 < get_cursor_incarnation(storage, key) < 2**53
    incarnations.append(get_cursor_incarnation(storage, key))
    assert len(incarnations) == len(set(incarnations))
    acknowledge_all(storage, key, incarnations[-1])


def recreate_cursor(storage: SegmentStorage, key: SegmentKey) -> None:
    storage.delete_cursor(key, subscription="s")
    storage.create_cursor(key, subscription="s", position=None)


def recreate_store(storage: SegmentStorage, key: SegmentKey) -> None:
    storage.delete(incarnation=key.incarnation, segment_ids=[key.segment_id])
    storage.create(incarnation=key.incarnation, stores=[NewStore(key.segment_id, FULL_RANGE, ["s"])])
    append_batches(storage, key, [batch(0, 10)], producer="p")


def test_create_and_delete_cursor(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    storage.create_cursor(key, subscription="latest", position=10)
    storage.create_cursor(key, subscription="latest", position=4)
    append_batches(storage, key, [batch(10, 11)], producer="p")
    storage.trim(key, before_offset=10, max_batches=1)
    storage.create_cursor(key, subscription="earliest", position=None)
    found = {cursor.subscription: cursor.position for cursor in storage.cursors(key)}
    assert found == {"s": 10, "latest": 10, "earliest": 10}
    for _ in range(2):
        storage.delete_cursor(key, subscription="s")
    assert storage.cursor(key, subscription="s") is None


def test_former_owner_cannot_ack_after_concurrent_takeover(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    start = Barrier(3)

    def former_owner() -> int:
        start.wait(20)
        reached = 0
        for position in range(1, 10):
            try:
                reached = storage.acknowledge(key, subscription="s", generation=0, position=position).position
            except GenerationSuperseded:
                break
        return reached

    def new_owner() -> int:
        start.wait(20)
        storage.advance_generations(
            incarnation=key.incarnation, generations=[(KeyRange(key.segment_id), "s", 1)]
        )
        cursor = storage.cursor(key, subscription="s")
        assert cursor is not None
        return cursor.position

    *reached, seen = in_threads([former_owner, former_owner, new_owner])
    final = storage.cursor(key, subscription="s")
    assert final is not None
    assert final.position == seen == max(reached)


def acknowledge_all(storage: SegmentStorage, key: SegmentKey, incarnation: int) -> None:
    storage.acknowledge_ranges(
        key, subscription="s", generation=None, ranges=[(0, 10)], incarnation=incarnation
    )


def test_generations_advance_in_bulk_and_never_decrease(storage: SegmentStorage) -> None:
    key = new_store(storage, "s", "other")
    storage.advance_generations(
        incarnation=key.incarnation,
        generations=[
            (KeyRange(0), "s", 3),
            (KeyRange(0), "gone", 4),
            (KeyRange(7), "s", 5),
            (KeyRange(0), "other", 1),
        ],
    )
    storage.advance_generations(incarnation=key.incarnation, generations=[(KeyRange(0), "s", 2)])
    storage.advance_generations(incarnation=key.incarnation, generations=[])
    assert {each.subscription: each.generation for each in storage.cursors(key)} == {"s": 3, "other": 1}


def test_grouped_acks_skip_locked_and_rejected_cursors(storage: SegmentStorage) -> None:
    key = new_store(storage, "locked", "fenced", "free")
    append_batches(storage, key, [batch(0, 3)], producer="p")
    storage.advance_generations(incarnation=key.incarnation, generations=[(KeyRange(0), "fenced", 1)])
    acks = [CursorAck(key.incarnation, 0, cursor, 0, 2) for cursor in ("locked", "fenced", "missing", "free")]
    with transaction.atomic():
        storage.seek(key, subscription="locked", position=0)
        (positions,) = in_threads([lambda: storage.try_acknowledge(acks)])
    assert positions == [None, None, None, 2]
    assert [cursor.subscription for cursor in storage.cursors(key) if cursor.position] == ["free"]


def test_grouped_acks_keep_the_rules_of_single_acks(storage: SegmentStorage) -> None:
    key = new_store(storage, "backward", "gaps", "past-end", "twice")
    append_batches(storage, key, [batch(0, 9)], producer="p")
    storage.acknowledge(key, subscription="backward", generation=0, position=5)
    storage.acknowledge_ranges(key, subscription="gaps", generation=0, ranges=[(2, 4)])
    targets = [("backward", 3), ("gaps", 2), ("past-end", 10), ("twice", 9), ("twice", 9)]
    acks = [CursorAck(key.incarnation, 0, cursor, 0, position) for cursor, position in targets]
    assert storage.try_acknowledge(acks) == [5, 4, None, 9, 9]
    assert [cursor.position for cursor in storage.cursors(key)] == [5, 4, 0, 9]
