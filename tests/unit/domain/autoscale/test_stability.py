"""With unchanged inputs, no action can fire before a reported guard expires."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.autoscale.evaluate import Decision, Merge, Snapshot, decide
from scalable.domain.load import Peak, SegmentRates, Trend
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.cases import MINUTE_MS, NOW_MS, load, snapshot

MAX_EVALUATIONS = 60
LATEST_MS = NOW_MS + 60 * MINUTE_MS
RATES = st.sampled_from([0.0, 0.0, 300.0, 500.0, 900.0, 2_500.0, 6_000.0])
HOT = st.sampled_from([0.0] * 20 + [12_000.0])


def timestamps(first_minute: int, last_minute: int) -> st.SearchStrategy[int]:
    return st.integers(first_minute, last_minute).map(lambda minute: NOW_MS + minute * MINUTE_MS)


PEAKS = st.lists(st.builds(Peak, st.builds(SegmentRates, RATES), timestamps(-1, 25)), max_size=3)


@st.composite
def policies(draw: st.DrawFn) -> dict[str, Any]:
    return {
        "profile": draw(st.sampled_from(["pip-483", "pulsar-5.0", "recommended"])),
        "enabled": draw(st.integers(0, 9)) > 0,
        "minSegments": draw(st.integers(1, 3)),
        "maxSegments": draw(st.sampled_from([8, 64])),
        "maxDagDepth": draw(st.sampled_from([1, 10])),
        "minMergeSegments": draw(st.integers(2, 5)),
        "maxMergeSegments": draw(st.integers(2, 6)),
        "mergeTargetShare": draw(st.sampled_from([0, 0.3, 0.9])),
        "mergePeakSeconds": draw(st.sampled_from([0, 1_200])),
        "mergeMinAgeSeconds": draw(st.sampled_from([0, 600])),
        "mergeRepeatSeconds": draw(st.sampled_from([0, 900])),
        "mergeWindowSeconds": draw(st.sampled_from([0, 300])),
        "isolateDominantKey": draw(st.booleans()),
        "dominantKeyShare": draw(st.sampled_from([0.1, 0.5])),
    }


@st.composite
def guarded_topics(draw: st.DrawFn) -> Snapshot:
    """Generate topics that are likely to have time-based guards."""
    count = draw(st.integers(2, 8))
    layout = Layout.initial(count, NOW_MS)
    segments = {
        key: replace(segment, created_at_ms=draw(timestamps(-20, 0)))
        for key, segment in layout.segments.items()
    }
    rates = {key: draw(RATES) + draw(HOT) for key in range(count)}
    return snapshot(
        replace(layout, segments=segments),
        {key: load(rate, at_ms=draw(timestamps(-10, 0))) for key, rate in rates.items()},
        draw(policies()),
        heat={key: [rate / 32] * 32 for key, rate in rates.items()},
        trends={key: Trend(SegmentRates(rate)) for key, rate in rates.items()},
        peaks=draw(st.dictionaries(st.integers(0, count - 1), PEAKS, min_size=count - 1)),
        stream_consumers=draw(st.dictionaries(st.sampled_from("ab"), st.integers(0, count + 1))),
        last_split_at_ms=draw(st.none() | timestamps(-10, 0)),
        last_merge_at_ms=draw(st.none() | timestamps(-10, 0)),
        last_rebucket_at_ms=draw(st.none() | timestamps(-10, 0)),
        operations_in_flight=int(draw(st.integers(0, 9)) == 0),
    )


def next_expiry_ms(decision: Decision) -> int:
    """Return the earliest guard expiry."""
    expiries = (guard.next_eligible_at_ms for guard in decision.held_by)
    return min((at_ms for at_ms in expiries if at_ms is not None), default=LATEST_MS)


@pytest.mark.nightly
@given(guarded_topics(), st.floats(0, 1, exclude_max=True))
def test_no_action_fires_before_next_guard_expiry(case: Snapshot, part: float) -> None:
    at_ms = NOW_MS
    for evaluation in range(MAX_EVALUATIONS):
        decision = decide(case, at_ms)
        if decision.action or at_ms >= LATEST_MS:
            event(f"{decision.rule} at evaluation {evaluation}")
            return
        following_ms = next_expiry_ms(decision)
        assert following_ms > at_ms
        between_ms = at_ms + int(part * (following_ms - at_ms))
        assert decide(case, between_ms).action is None
        assert decide(case, following_ms - 1).action is None
        at_ms = following_ms
    raise AssertionError("the evaluations did not converge")


@pytest.mark.nightly
@given(guarded_topics())
def test_action_fires_at_next_eligible_time(case: Snapshot) -> None:
    decision = decide(case, NOW_MS)
    if decision.next_eligible_at_ms is not None:
        event(decision.rule)
        assert decide(case, decision.next_eligible_at_ms).action is not None


@pytest.mark.parametrize("blocker", [{"policy": {"enabled": False}}, {"operations_in_flight": 1}])
def test_topic_wide_guard_has_no_next_eligible_time(blocker: dict[str, Any]) -> None:
    hot = {0: load(20_000)}
    assert decide(snapshot(1, hot, last_split_at_ms=NOW_MS), NOW_MS).next_eligible_at_ms is not None
    decision = decide(snapshot(1, hot, last_split_at_ms=NOW_MS, **blocker), NOW_MS)
    assert GuardCode.SPLIT_COOLDOWN in [guard.code for guard in decision.held_by]
    assert decision.next_eligible_at_ms is None


def test_run_is_eligible_when_its_youngest_segment_is_old_enough() -> None:
    layout = Layout.initial(4, NOW_MS - 3_600_000)
    young = {key: replace(layout.segments[key], created_at_ms=NOW_MS - key * 1_000) for key in (2, 3)}
    layout = replace(layout, segments={**layout.segments, **young})
    policy = {"minMergeSegments": 4, "maxMergeSegments": 4, "mergeMinAgeSeconds": 600}
    case = snapshot(layout, policy=policy)
    decision = decide(case, NOW_MS)
    assert [(guard.code, guard.segment_ids) for guard in decision.held_by] == [
        (GuardCode.SEGMENT_TOO_YOUNG, (0, 1, 2, 3))
    ]
    assert decision.next_eligible_at_ms == NOW_MS - 2_000 + 600_000
    assert decide(case, decision.next_eligible_at_ms).action == Merge((0, 1, 2, 3))


def test_short_run_is_reported() -> None:
    loads = {0: load(10), 1: load(10), 2: load(9_000), 3: load(10), 4: load(10)}
    policy = {"minMergeSegments": 4, "maxMergeSegments": 4}
    decision = decide(snapshot(5, loads, policy), NOW_MS)
    assert [(guard.code, guard.current, guard.threshold) for guard in decision.held_by] == [
        (GuardCode.RUN_TOO_SHORT, 2, 4)
    ]
    policy = {"minMergeSegments": 5, "maxMergeSegments": 3}  # The minimum is clamped to 3.
    (blocker,) = decide(snapshot(5, loads, policy), NOW_MS).held_by
    assert (blocker.code, blocker.current, blocker.threshold) == (GuardCode.RUN_TOO_SHORT, 2, 3)
    assert decision.next_eligible_at_ms is None
