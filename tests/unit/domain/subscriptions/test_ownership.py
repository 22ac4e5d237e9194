"""Segment handover between consumers."""

from collections.abc import Mapping

import pytest

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.subscriptions.assignment import Ownership, find_owned_parts
from scalable.domain.subscriptions.balance import AssignmentPlan
from scalable.domain.subscriptions.key_ranges import KeyRange
from tests.support.layouts import initial

Ownerships = dict[int, Ownership]


def rebalanced(before: Mapping[int, Ownership], segments: int, consumers: str) -> Ownerships:
    """Rebalance an exclusive subscription, in which all but the first `segments` are drained."""
    layout = initial(max(segments, len(before)))
    plan = AssignmentPlan(
        layout=layout,
        consumers=frozenset(consumers),
        connected=sorted(consumers),
        owned={KeyRange(key): before.get(key, Ownership()) for key in layout.segments},
        drained={KeyRange(key) for key in layout.segments if key >= segments},
        shares_segments=False,
        multi_topic=False,
        spare_divisions=0,
    )
    plan.rebalance()
    return {key.segment_id: each for key, each in plan.owned.items()}


def owners(ownerships: Mapping[int, Ownership]) -> dict[int, str | None]:
    return {key: ownership.owner for key, ownership in ownerships.items()}


def test_first_owner_starts_at_generation_one() -> None:
    assert rebalanced({}, 2, "a") == {0: Ownership("a", generation=1), 1: Ownership("a", generation=1)}


def test_new_consumer_waits_for_release() -> None:
    held = rebalanced({}, 2, "a")
    pending = rebalanced(held, 2, "ab")
    assert pending == {0: held[0], 1: Ownership("a", "b", 1)}
    released = pending[1].restarted()
    assert released == Ownership("b", generation=2)


def test_segment_moves_immediately_when_owner_leaves() -> None:
    held = rebalanced({}, 2, "ab")
    assert rebalanced(held, 2, "a")[1] == Ownership("a", generation=2)


def test_cancelled_handover_keeps_current_owner() -> None:
    """B joins and leaves before A releases, then C joins. A is the only owner throughout."""
    held = rebalanced({}, 2, "a")
    pending = rebalanced(held, 2, "ab")
    abandoned = rebalanced(pending, 2, "a")
    assert abandoned == held
    restarted = rebalanced(abandoned, 2, "ac")
    assert restarted[1] == Ownership("a", "c", 1)
    assert [
        ownership.owner for state in (held, pending, abandoned, restarted) for ownership in state.values()
    ] == ["a"] * 8


def test_release_after_a_cancelled_handover_starts_a_generation() -> None:
    held = rebalanced({}, 1, "a")[0]
    assert held.restarted() == Ownership("a", generation=2)


def test_release_by_former_owner_is_rejected() -> None:
    transferred = Ownership("b", generation=2)
    with pytest.raises(GenerationSuperseded) as caught:
        find_owned_parts({KeyRange(4): transferred}, KeyRange(4), consumer="a", generation=1)
    assert (caught.value.segment_id, caught.value.generation, caught.value.current_generation) == (4, 1, 2)


@pytest.mark.parametrize(("consumer", "generation"), [("b", 1), ("a", 2), ("nobody", 1)])
def test_only_owner_can_release(consumer: str, generation: int) -> None:
    with pytest.raises(SegmentNotOwned):
        find_owned_parts(
            {KeyRange(0): Ownership("a", "b", 1)}, KeyRange(0), consumer=consumer, generation=generation
        )


def test_third_consumer_takes_over_when_both_parties_leave() -> None:
    pending = rebalanced(rebalanced({}, 2, "a"), 2, "ab")
    assert rebalanced(pending, 2, "c") == {0: Ownership("c", generation=2), 1: Ownership("c", generation=2)}


def test_next_owner_starts_when_owner_leaves() -> None:
    pending = rebalanced(rebalanced({}, 2, "a"), 2, "ab")
    assert rebalanced(pending, 2, "b")[1] == Ownership("b", generation=2)


def test_drained_segment_is_vacated_and_reopens_with_new_generation() -> None:
    held = rebalanced({}, 2, "a")
    drained = rebalanced(held, 1, "a")
    assert drained[1] == Ownership(generation=1)
    assert rebalanced(drained, 2, "a")[1] == Ownership("a", generation=2)


def test_last_consumer_leaving_preserves_generation() -> None:
    assert rebalanced(rebalanced({}, 1, "a"), 1, "") == {0: Ownership(generation=1)}


def test_pending_handover_is_redirected_to_new_consumer() -> None:
    held = rebalanced({}, 6, "a") | {4: Ownership("b", generation=1), 5: Ownership("b", generation=1)}
    pending = rebalanced(held, 6, "ab")
    third = rebalanced(pending, 6, "abc")
    assert owners(third) == owners(held)
    assert {key: ownership.next_owner for key, ownership in third.items() if ownership.in_hand_over} == {
        2: "c",
        3: "c",
    }


def test_seek_changes_only_the_generation() -> None:
    assert Ownership("a", "b", 4).after_seek() == Ownership("a", "b", 5)
    assert Ownership(generation=4).after_seek() == Ownership(generation=5)


def test_old_bounds_name_only_the_parts_of_the_same_ownership() -> None:
    low, high = KeyRange(0).divide([100])
    owned = {low: Ownership("a", generation=1), high: Ownership("b", generation=2)}
    assert find_owned_parts(owned, KeyRange(0), consumer="a", generation=1) == [low]
    # The next owner of `low` gets generation 2 as well, so `b` must not pass with the wide bounds.
    for key in (KeyRange(0), KeyRange(0, (100, 200)), KeyRange(0, (200, 100))):
        with pytest.raises(SegmentNotOwned):
            find_owned_parts(owned, key, consumer="b", generation=2)
