"""Merges are delayed after a split has reverted an earlier merge."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.autoscale.decision import Action, GuardCode, Merge, Rebucket, Split, merged_for_ms
from scalable.domain.autoscale.evaluate import decide
from scalable.domain.segments import Segment
from scalable.domain.topics import Layout
from scalable.replay import traces
from scalable.replay.topic import SimulatedTopic
from scalable.replay.traces import ReplayConfig
from tests.unit.domain.autoscale.cases import MINUTE_MS, NOW_MS, load, snapshot

HOUR = {"mergeRepeatSeconds": 3_600, "mergeCooldownSeconds": 0, "mergeWindowSeconds": 0}


def apply(layout: Layout, action: Action, at_ms: int) -> Layout:
    plan = (
        layout.plan_split(action.segment_id, action.cuts or None)
        if isinstance(action, Split)
        else layout.plan_merge(action.segment_ids)
        if isinstance(action, Merge)
        else layout.plan_rebucket(action.segment_ids[0], action.bucket_count)
    )
    return layout.apply(plan, at_ms)


def merged_and_split(*, lifetime_ms: int, split_at_ms: int) -> Layout:
    """Merge segments 0 and 1 into 2, then split 2 into 3 and 4 after `lifetime_ms`."""
    layout = apply(Layout.initial(2, 0), Merge((0, 1)), split_at_ms - lifetime_ms)
    return apply(layout, Split(2), split_at_ms)


def sealed(layout: Layout) -> list[Segment]:
    return [segment for segment in layout.segments.values() if not segment.is_active]


def test_children_report_lifetime_of_merged_parent() -> None:
    layout = merged_and_split(lifetime_ms=7, split_at_ms=NOW_MS)
    assert merged_for_ms(layout.active, sealed(layout)) == {3: 7, 4: 7}
    further = apply(layout, Split(3), NOW_MS)
    assert merged_for_ms(further.active, sealed(further)) == {4: 7}
    again = apply(layout, Merge((3, 4)), NOW_MS)
    assert merged_for_ms(again.active, sealed(again)) == {}


def test_merge_lifetime_needs_history_but_not_parent_links() -> None:
    layout = merged_and_split(lifetime_ms=7, split_at_ms=NOW_MS)
    orphans = [replace(segment, parent_ids=()) for segment in layout.active]
    past = {segment.segment_id: replace(segment, parent_ids=()) for segment in sealed(layout)}
    assert merged_for_ms(orphans, past.values()) == {3: 7, 4: 7}
    for missing in past:
        left = [segment for key, segment in past.items() if key != missing]
        assert merged_for_ms(orphans, left) == {}, missing


@pytest.mark.parametrize(
    ("lifetime", "age", "blocked"),
    [(59, 59, True), (59, 60, False), (60, 1, False), (1, 1, True)],
)
def test_reverted_merge_is_delayed_by_merge_repeat_seconds(lifetime: int, age: int, blocked: bool) -> None:
    layout = merged_and_split(lifetime_ms=lifetime * MINUTE_MS, split_at_ms=NOW_MS - age * MINUTE_MS)
    lifetimes = merged_for_ms(layout.active, sealed(layout))
    decision = decide(snapshot(layout, policy=HOUR, merged_for_ms=lifetimes), NOW_MS)
    assert decision.action == (None if blocked else Merge((3, 4)))
    codes = [guard.code for guard in decision.held_by]
    assert codes == ([GuardCode.RECENT_MERGE_REVERTED] if blocked else [])
    if blocked:
        assert decision.next_eligible_at_ms == NOW_MS + (60 - age) * MINUTE_MS
        assert decide(
            snapshot(layout, policy=HOUR, merged_for_ms=lifetimes), decision.next_eligible_at_ms
        ).action
    off = {**HOUR, "mergeRepeatSeconds": 0}
    assert decide(snapshot(layout, policy=off, merged_for_ms=lifetimes), NOW_MS).action == Merge((3, 4))


@pytest.mark.parametrize(
    ("segments", "max_segments", "blocked"),
    [(4, 4, True), (5, 4, False), (16, 64, True), (17, 64, False), (17, 68, True)],
)
def test_reverted_merge_delay_applies_only_to_small_topics(
    segments: int, max_segments: int, blocked: bool
) -> None:
    lifetimes = dict.fromkeys(range(segments), 0)
    policy = {**HOUR, "maxSegments": max_segments}
    layout = Layout.initial(segments, NOW_MS)
    decision = decide(snapshot(layout, policy=policy, merged_for_ms=lifetimes), NOW_MS)
    assert (decision.action is None) == blocked
    assert {guard.code for guard in decision.held_by} == (
        {GuardCode.RECENT_MERGE_REVERTED} if blocked else set()
    )


@pytest.mark.parametrize(("rate", "action"), [(999, Merge((0, 1))), (1_000, None)])
def test_idle_range_can_repeat_a_reverted_merge(rate: float, action: Action | None) -> None:
    policy = {**HOUR, "mergeTargetShare": 0.8, "mergeIdleShare": 0.02}
    loads = {0: load(rate), 1: load(rate)}
    case = snapshot(Layout.initial(2, NOW_MS), loads, policy, merged_for_ms={0: 1, 1: 1})
    assert decide(case, NOW_MS).action == action


def choices(layout: Layout) -> Iterator[Action]:
    """Yield valid actions that keep the topic small."""
    active = [segment.segment_id for segment in layout.active]
    for segment in layout.active:
        if segment.hash_range.size > 1 and len(active) < 6:
            yield Split(segment.segment_id)
    for first in range(len(active) - 1):
        yield Merge(tuple(active[first : first + 2]))
    yield Rebucket((active[0],), 2 * layout.active[0].bucket_count)


@given(st.data())
def test_simulated_merge_lifetimes_match_production(data: st.DataObject) -> None:
    """The simulation prunes immediately, so it tracks the lifetimes separately."""
    topic = SimulatedTopic(ReplayConfig(initial_segments=2), traces.uniform())
    layout = topic.layout
    for minute in range(1, data.draw(st.integers(1, 12))):
        action = data.draw(st.sampled_from(list(choices(layout))))
        topic.act(action, minute * MINUTE_MS)
        layout = apply(layout, action, minute * MINUTE_MS)
        assert [segment.segment_id for segment in layout.active] == [
            segment.segment_id for segment in topic.layout.active
        ]
        assert topic.merged_for_ms == merged_for_ms(layout.active, sealed(layout))
