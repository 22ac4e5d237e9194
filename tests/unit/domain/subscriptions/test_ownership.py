"""Segment handover between consumers."""

from collections.abc import Mapping

import pytest

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.subscriptions.assignment import Ownership, rebalance

HAND_OVER_MS = 10_000
Ownerships = dict[int, Ownership]


def rebalanced(before: Mapping[int, Ownership], segments: int, consumers: str, now_ms: int = 0) -> Ownerships:
    return rebalance(before, range(segments), list(consumers), now_ms=now_ms, hand_over_ms=HAND_OVER_MS)


def owners(ownerships: Mapping[int, Ownership]) -> dict[int, str | None]:
    return {key: ownership.owner for key, ownership in ownerships.items()}


def deadlines(ownerships: Mapping[int, Ownership]) -> set[int]:
    return {
        ownership.release_deadline_ms
        for ownership in ownerships.values()
        if ownership.release_deadline_ms is not None
    }


def test_first_owner_starts_at_generation_one() -> None:
    assert rebalanced({}, 2, "a") == {0: Ownership("a", generation=1), 1: Ownership("a", generation=1)}


def test_new_consumer_waits_for_release() -> None:
    held = rebalanced({}, 2, "a")
    pending = rebalanced(held, 2, "ab", now_ms=500)
    assert pending == {0: held[0], 1: Ownership("a", "b", 1, 500 + HAND_OVER_MS)}
    released = pending[1].released(segment_id=1, consumer="a", generation=1)
    assert released == Ownership("b", generation=2)


def test_handover_is_forced_at_deadline() -> None:
    pending = rebalanced(rebalanced({}, 2, "a"), 2, "ab")
    assert pending[1].release_deadline_ms == HAND_OVER_MS
    assert rebalanced(pending, 2, "ab", now_ms=HAND_OVER_MS - 1) == pending
    assert rebalanced(pending, 2, "ab", now_ms=HAND_OVER_MS)[1] == Ownership("b", generation=2)
    assert pending[1].past_deadline(HAND_OVER_MS - 1) == pending[1]
    assert pending[1].past_deadline(HAND_OVER_MS) == Ownership("b", generation=2)


def test_segment_moves_immediately_when_owner_leaves() -> None:
    held = rebalanced({}, 2, "ab")
    assert rebalanced(held, 2, "a")[1] == Ownership("a", generation=2)


def test_cancelled_handover_keeps_current_owner() -> None:
    """B joins and leaves before A releases, then C joins. A is the only owner throughout."""
    held = rebalanced({}, 2, "a")
    pending = rebalanced(held, 2, "ab")
    abandoned = rebalanced(pending, 2, "a", now_ms=1)
    assert abandoned == held
    restarted = rebalanced(abandoned, 2, "ac", now_ms=2)
    assert restarted[1] == Ownership("a", "c", 1, 2 + HAND_OVER_MS)
    assert [
        ownership.owner for state in (held, pending, abandoned, restarted) for ownership in state.values()
    ] == ["a"] * 8


def test_unrequested_release_is_ignored() -> None:
    held = rebalanced({}, 1, "a")[0]
    assert held.released(segment_id=0, consumer="a", generation=1) == held


def test_release_by_former_owner_is_rejected() -> None:
    transferred = Ownership("b", generation=2)
    with pytest.raises(GenerationSuperseded) as caught:
        transferred.released(segment_id=4, consumer="a", generation=1)
    assert (caught.value.segment_id, caught.value.generation, caught.value.current_generation) == (4, 1, 2)


@pytest.mark.parametrize(("consumer", "generation"), [("b", 1), ("a", 2), ("nobody", 1)])
def test_only_owner_can_release(consumer: str, generation: int) -> None:
    with pytest.raises(SegmentNotOwned):
        Ownership("a", "b", 1, 99).released(segment_id=0, consumer=consumer, generation=generation)


def test_joins_do_not_extend_release_deadline() -> None:
    state = rebalanced(rebalanced({}, 2, "b"), 2, "bc")
    (deadline_ms,) = deadlines(state)
    for now_ms in range(1_000, 9_000, 1_000):
        state = rebalanced(state, 2, "ab" if now_ms % 2_000 else "bc", now_ms=now_ms)
        assert deadlines(state) == {deadline_ms}


def test_overdue_handover_to_departed_consumer_is_cancelled() -> None:
    pending = rebalanced(rebalanced({}, 2, "a"), 2, "ab")
    assert rebalanced(pending, 2, "a", now_ms=HAND_OVER_MS)[1] == Ownership("a", generation=1)


def test_overdue_handover_is_redirected_immediately() -> None:
    pending = rebalanced(rebalanced({}, 2, "a"), 2, "ab")
    assert rebalanced(pending, 2, "ac", now_ms=HAND_OVER_MS)[1] == Ownership("c", generation=2)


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


def test_blocked_segment_fences_former_owner() -> None:
    held = rebalanced({}, 2, "a")
    blocked = rebalance(held, [0], ["a"], blocked={1}, now_ms=0, hand_over_ms=HAND_OVER_MS)
    assert blocked == {0: held[0], 1: Ownership(generation=2)}
    assert rebalance(blocked, [0], ["a"], blocked={1}, now_ms=0, hand_over_ms=HAND_OVER_MS) == blocked
    assert rebalanced(blocked, 2, "a")[1] == Ownership("a", generation=3)


def test_seek_changes_only_the_generation() -> None:
    assert Ownership("a", "b", 4, 99).after_seek() == Ownership("a", "b", 5, 99)
    assert Ownership(generation=4).after_seek() == Ownership(generation=5)
