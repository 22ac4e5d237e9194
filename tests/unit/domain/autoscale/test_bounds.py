"""Limits that apply to the combined actions of a decision."""

from typing import Any

import pytest
from hypothesis import assume, event, given
from hypothesis import strategies as st

from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.autoscale.evaluate import Decision, Merge, Snapshot, Split, decide
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.cases import NOW_MS, OLD_MS, load, snapshot

BUCKETS = 16
RATES = st.sampled_from([0.0, 10.0, 900.0, 4_000.0, 15_000.0, 90_000.0])


@st.composite
def layouts(draw: st.DrawFn) -> Layout:
    """Generate layouts with entry buckets and a history of merges."""
    count = draw(st.integers(2, 12))
    layout = Layout.initial(count, OLD_MS, bucket_budget=BUCKETS * count)
    for _ in range(draw(st.integers(0, 4))):
        first = draw(st.integers(0, len(layout.active) - 2))
        pair = [each.segment_id for each in layout.active[first : first + 2]]
        layout = layout.apply(layout.plan_merge(pair, max_buckets=BUCKETS), OLD_MS)
        layout = layout.apply(layout.plan_split(layout.active[first].segment_id), OLD_MS)
    return layout


@st.composite
def nearly_full_topics(draw: st.DrawFn) -> Snapshot:
    """Generate topics near maxSegments, with mixed load and several actions per tick."""
    layout = draw(layouts())
    count = len(layout.active)
    policy: dict[str, Any] = {
        "profile": draw(st.sampled_from(["pip-483", "recommended"])),
        "minSegments": draw(st.integers(1, count)),
        "maxSegments": draw(st.integers(count, count + 1)),
        "maxDagDepth": draw(st.integers(1, 3)),
        "maxActionsPerTick": draw(st.integers(1, 8)),
        "minMergeSegments": draw(st.integers(2, 3)),
        "maxMergeSegments": draw(st.integers(2, 6)),
        "mergeTargetShare": draw(st.sampled_from([0, 0.5, 1])),
        "mergeAtMaxSegments": True,
        "mergeKeepsConsumers": draw(st.booleans()),
        "mergeMinAgeSeconds": 0,
        "mergePeakSeconds": 0,
        "lookAheadSeconds": 0,
        "entryBucketLane": draw(st.booleans()),
        "splitVsRebucketMinMsgRateInThreshold": 1e9,
    }
    counts = st.dictionaries(st.sampled_from("ab"), st.integers(0, count * (BUCKETS + 1)), max_size=2)
    return snapshot(
        layout,
        {each.segment_id: load(draw(RATES)) for each in layout.active},
        policy,
        stream_consumers=draw(
            st.dictionaries(st.just("s"), st.integers(0, count)) if draw(st.booleans()) else counts
        ),
        bucket_consumers=draw(counts),
        max_buckets=BUCKETS,
    )


def apply_decision(case: Snapshot, decision: Decision) -> Layout:
    """Return the layout after applying the decision."""
    layout = case.layout
    for action in decision.actions:
        if isinstance(action, Split):
            layout = layout.apply(layout.plan_split(action.segment_id, action.cuts or None), NOW_MS)
        elif isinstance(action, Merge):
            plan = layout.plan_merge(action.segment_ids, max_buckets=case.max_buckets)
            layout = layout.apply(plan, NOW_MS)
    return layout


@pytest.mark.nightly
@given(nearly_full_topics())
def test_combined_merges_respect_policy_limits(case: Snapshot) -> None:
    decision = decide(case, NOW_MS)
    merged = [action.segment_ids for action in decision.actions if isinstance(action, Merge)]
    assume(merged)
    event(f"{decision.rule}, {len(merged)} merges")
    policy, result = case.policy, apply_decision(case, decision)
    assert len(result.active) >= policy.min_segments
    if policy.merge_keeps_consumers:
        assert len(result.active) >= max(case.stream_consumers.values(), default=0)
    for segment_id in (key for ids in merged for key in ids):
        assert case.layout.merge_depth(segment_id) < policy.max_dag_depth
    if policy.entry_bucket_lane:
        before, left = (sum(each.bucket_count for each in layout.active) for layout in (case.layout, result))
        assert case.bucket_consumers is not None
        assert left >= min(before, max(case.bucket_consumers.values(), default=0))


HOT_AND_COLD = {0: load(15_000), 1: load(14_000), **{key: load(10) for key in range(2, 8)}}


@pytest.mark.parametrize(
    ("policy", "merges"),
    [
        ({"minSegments": 1}, 2),
        ({"minSegments": 7}, 1),
        ({"minSegments": 8}, 0),
        ({"mergeKeepsConsumers": True}, 1),
        ({"maxDagDepth": 0}, 0),
    ],
)
def test_capacity_merges_respect_policy_limits(policy: dict[str, Any], merges: int) -> None:
    override = {"maxSegments": 8, "mergeAtMaxSegments": True, "maxActionsPerTick": 8, **policy}
    case = snapshot(8, HOT_AND_COLD, override, stream_consumers={"s": 7})
    decision = decide(case, NOW_MS)
    assert len(decision.actions) == merges
    assert GuardCode.MAX_SEGMENTS in [guard.code for guard in decision.held_by]
    if "maxDagDepth" in policy:
        guards = [(guard.code, guard.rule) for guard in decision.held_by]
        assert (GuardCode.MAX_DAG_DEPTH, "free-capacity") in guards


def test_capacity_merge_preserves_dominant_key_isolation() -> None:
    layout = Layout.initial(1, OLD_MS)
    layout = layout.apply(layout.plan_split(0, (1, 2, 0x8000)), OLD_MS).prune(0)
    loads = {1: load(100), 2: load(6_500), 3: load(100), 4: load(10_500)}
    heat = {key: [record.rates.msg_rate_in / 32] * 32 for key, record in loads.items()}
    policy = {"maxSegments": 4, "mergeAtMaxSegments": True, "mergeMsgRateInThreshold": 0}
    assert decide(snapshot(layout, loads, policy, heat=heat), NOW_MS).action == Merge((1, 2))
    isolating = {**policy, "isolateDominantKey": True, "dominantKeyShare": 0.375}
    decision = decide(snapshot(layout, loads, isolating, heat=heat), NOW_MS)
    assert decision.action is None
    assert (GuardCode.DOMINANT_KEY, "free-capacity") in [(each.code, each.rule) for each in decision.held_by]


def test_combined_merges_leave_a_bucket_per_consumer() -> None:
    layout = Layout.initial(4, OLD_MS, bucket_budget=256)
    policy = {"entryBucketLane": True, "maxActionsPerTick": 2}
    for consumers, merges in ((128, 2), (129, 1), (150, 1), (193, 0)):
        case = snapshot(layout, policy=policy, stream_consumers={"s": consumers}, max_buckets=64)
        assert len(decide(case, NOW_MS).actions) == merges
