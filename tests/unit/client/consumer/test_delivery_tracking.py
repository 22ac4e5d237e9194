"""Cumulative acknowledgement tracking and shared prefetch limits."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.client.consumer.base import Prefetch, SharedPrefetch
from scalable.client.consumer.multi_topic.stream import DeliveryTracker, Ownership
from scalable.client.consumer.queue.segment import QueueSegment
from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import AssignedSegment

A, B = Ownership(1, KeyRange(0), 7), Ownership(2, KeyRange(0), 7)


def test_message_covers_all_earlier_messages() -> None:
    tracker = DeliveryTracker(lambda _: 0)
    numbers = [
        tracker.record(ownership, position) for ownership, position in ((A, 1), (B, 1), (A, 2), (B, 2))
    ]
    assert numbers == [0, 1, 2, 3]
    assert tracker.up_to(0) == {A: 1}
    assert tracker.up_to(2) == {A: 2, B: 1}
    tracker.acknowledge({A: 2, B: 1})
    assert tracker.up_to(3) == {B: 2}
    tracker.discard(B.consumer)
    assert len(tracker) == 0
    assert tracker.up_to(3) == {}


def test_acknowledged_entries_make_room_first() -> None:
    tracker = DeliveryTracker(lambda _: 8, 10)
    for position in range(1, 12):
        tracker.record(A, position)
    assert [tracker.up_to(number) for number in range(7, 11)] == [{}, {A: 9}, {A: 10}, {A: 11}]


def test_generations_are_tracked_separately() -> None:
    tracker = DeliveryTracker(lambda _: 0)
    tracker.record(A, 9)
    number = tracker.record(A._replace(generation=8), 5)  # restarts at an earlier position
    assert tracker.up_to(number) == {A: 9, A._replace(generation=8): 5}


@given(st.lists(st.sampled_from([A, B, Ownership(3, KeyRange(1), 1)]), max_size=60), st.integers(2, 20))
def test_tracker_is_bounded_and_never_covers_later_messages(ownerships: list[Ownership], bound: int) -> None:
    tracker = DeliveryTracker(lambda _: 0, bound)
    exact = DeliveryTracker(lambda _: 0)
    for position, ownership in enumerate(ownerships, start=1):
        number = tracker.record(ownership, position)
        exact.record(ownership, position)
        assert len(tracker) <= bound + 1
        for earlier in range(number + 1):
            truth = exact.up_to(earlier)
            found = tracker.up_to(earlier)
            assert all(found[each] <= truth[each] for each in found)
        assert tracker.up_to(number)[ownership] == position


def test_shared_prefetch_is_even_and_at_least_one() -> None:
    shared = SharedPrefetch(10)
    assert shared.per_segment == 10
    shared.set_segment_count("one", 4)
    shared.set_segment_count("two", 1)
    assert shared.per_segment == 2
    shared.set_segment_count("one", 40)
    assert shared.per_segment == 1
    shared.set_segment_count("one", 0)
    assert shared.per_segment == 10
    with pytest.raises(ValueError, match="at least 1"):
        Prefetch(0)


def owned() -> OwnedRange:
    return OwnedRange(
        AssignedSegment(
            segment_id=0, start=0, end=65535, name="", state="ACTIVE", generation=1, position=0, url=""
        )
    )


@pytest.mark.parametrize("make", [owned, lambda: QueueSegment(0)])
def test_permits_follow_changing_limit(make: Callable[[], OwnedRange | QueueSegment]) -> None:
    segment = make()
    assert segment.initial_permits(10) == 10
    segment.owed_permits += 4
    assert segment.take_permits(10) == 0  # less than half consumed
    segment.owed_permits += 1
    assert segment.take_permits(10) == 5
    segment.owed_permits += 6
    assert segment.take_permits(4) == 0  # 4 permits are still outstanding
    segment.owed_permits += 4
    assert segment.take_permits(4) == 4
    assert segment.take_permits(10) == 6  # the limit was raised
