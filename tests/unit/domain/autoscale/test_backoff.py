"""A failed operation delays only its own retry, not actions on other segments."""

import pytest

from scalable.domain.autoscale.decision import FailureBackoff, FailureBackoffs, GuardCode
from scalable.domain.autoscale.evaluate import Merge, Rebucket, Snapshot, decide
from scalable.domain.operations import Outcome
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.cases import NOW_MS, OLD_MS, load, snapshot

SEGMENTS = 4
CODES = {Outcome.FAILED: GuardCode.OPERATION_FAILED, Outcome.ABORTED: GuardCode.OPERATION_ABORTED}


def backoffs(kind: str, segment_ids: set[int], outcome: Outcome = Outcome.FAILED) -> FailureBackoffs:
    """Build backoffs for operations that ended one second ago."""
    return {(kind, segment_id): FailureBackoff(outcome, 1, NOW_MS - 1_000) for segment_id in segment_ids}


def short_of_buckets(failed: FailureBackoffs) -> Snapshot:
    """Build a topic at maxSegments whose consumers need more entry buckets."""
    layout = Layout.initial(SEGMENTS, OLD_MS, bucket_budget=SEGMENTS)
    return snapshot(
        layout,
        policy={"profile": "pulsar-5.0", "minSegments": SEGMENTS, "maxSegments": SEGMENTS},
        stream_consumers={"s": 16},
        max_buckets=64,
        backoffs=failed,
    )


@pytest.mark.parametrize("outcome", CODES)
@pytest.mark.parametrize("failed", [{0}, {1, 2}, {0, 1, 3}], ids=str)
def test_rebucket_skips_segments_in_backoff(failed: set[int], outcome: Outcome) -> None:
    decision = decide(short_of_buckets(backoffs("REBUCKET", failed, outcome)), NOW_MS)
    others = tuple(key for key in range(SEGMENTS) if key not in failed)
    assert decision.actions == (Rebucket(others, 4),)
    assert decision.fired_by[0].segment_ids == others


@pytest.mark.parametrize("outcome", CODES)
def test_rebucket_waits_when_all_segments_are_in_backoff(outcome: Outcome) -> None:
    failed = backoffs("REBUCKET", set(range(SEGMENTS)), outcome)
    decision = decide(short_of_buckets(failed), NOW_MS)
    assert decision.actions == ()
    blocked = [guard.segment_ids for guard in decision.held_by if guard.code is CODES[outcome]]
    assert blocked == [(key,) for key in range(SEGMENTS)]
    until_ms = NOW_MS - 1_000 + round(failed["REBUCKET", 0].wait_seconds * 1_000)
    assert decision.next_eligible_at_ms == until_ms
    assert decide(short_of_buckets(failed), until_ms).actions == (Rebucket(tuple(range(SEGMENTS)), 4),)


def hot_at_the_cap(failed: FailureBackoffs, *, max_actions: int) -> Snapshot:
    """Build a topic at maxSegments with two hot segments and three increasingly warm pairs."""
    rates = {0: 20_000.0, 1: 19_000.0, 2: 10.0, 3: 10.0, 4: 20.0, 5: 20.0, 6: 30.0, 7: 30.0}
    policy = {
        "maxSegments": 8,
        "mergeAtMaxSegments": True,
        "maxActionsPerTick": max_actions,
        "mergeMsgRateInThreshold": 0,
    }
    return snapshot(8, {key: load(rate) for key, rate in rates.items()}, policy, backoffs=failed)


@pytest.mark.parametrize(
    ("failed", "max_actions", "merged"),
    [
        (set(), 1, [(2, 3)]),
        ({2, 3}, 1, [(4, 5)]),
        ({3}, 1, [(4, 5)]),
        ({2, 3, 5}, 1, [(6, 7)]),
        (set(), 8, [(2, 3), (4, 5)]),
        ({2, 3}, 8, [(4, 5), (6, 7)]),
        ({4, 5}, 8, [(2, 3), (6, 7)]),
    ],
    ids=str,
)
@pytest.mark.parametrize("outcome", CODES)
def test_capacity_merge_skips_pairs_in_backoff(
    failed: set[int], max_actions: int, merged: list[tuple[int, int]], outcome: Outcome
) -> None:
    decision = decide(hot_at_the_cap(backoffs("MERGE", failed, outcome), max_actions=max_actions), NOW_MS)
    assert decision.rule == "free-capacity"
    assert decision.actions == tuple(Merge(pair) for pair in merged)


def test_no_capacity_merge_when_all_pairs_are_in_backoff() -> None:
    decision = decide(hot_at_the_cap(backoffs("MERGE", set(range(8))), max_actions=8), NOW_MS)
    assert decision.actions == ()
    held = [(guard.code, guard.rule, guard.segment_ids) for guard in decision.held_by]
    assert (GuardCode.OPERATION_FAILED, "free-capacity", (2,)) in held
    assert len(held) == len(set(held))
