"""What the default policy does about new consumers, `minSegments` and a hot key."""

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

import pytest

from scalable.domain.autoscale.evaluate import Decision, Split, decide
from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import LoadRecord
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.cases import NOW_MS, OLD_MS, load, snapshot

DEFAULT = {"profile": resolve().policy.profile}


def play(
    stays: Sequence[tuple[int, float]], segments: int = 1, **policy: Any
) -> tuple[dict[int, int], Layout]:
    """Let consumers join and leave at these seconds. Return the segment count by the second of each split."""
    case, counts = snapshot(segments, {}, DEFAULT | policy), {}
    for second in range(300):
        now_ms, layout = NOW_MS + second * 1000, case.layout
        joins = sorted(NOW_MS + start * 1000 for start, end in stays if start <= second < end)
        case = replace(
            case, bucket_consumers={}, stream_consumers={"s": len(joins)}, joined_at_ms={"s": joins}
        )
        for action in decide(case, now_ms).actions:
            assert isinstance(action, Split)
            layout = layout.apply(layout.plan_split(action.segment_id, action.cuts or None), now_ms)
            case, counts[second] = replace(case, layout=layout, last_split_at_ms=now_ms), len(layout.active)
    return counts, case.layout


@pytest.mark.parametrize("segments", [1, 2, 4])
@pytest.mark.parametrize("gap_seconds", [0, 1, 5])
def test_consumers_that_stay_cause_one_even_split(segments: int, gap_seconds: int) -> None:
    counts, layout = play([(number * gap_seconds, inf) for number in range(16)], segments)
    assert counts == {15 * gap_seconds + 30: 16}
    assert {segment.hash_range.size for segment in layout.active} == {4_096}


def test_short_lived_consumers_neither_cause_nor_prevent_a_split() -> None:
    passing = [(start, start + 25) for start in range(0, 300, 5)]
    assert play([(0, inf), *passing])[0] == {}
    assert play([*[(0, inf)] * 4, *passing])[0] == {120: 4}


def test_many_consumers_reach_max_segments_without_a_cooldown() -> None:
    assert play([(0, inf)] * 100)[0] == {30: 32, 31: 64}


def test_pip_483_still_adds_one_segment_a_minute() -> None:
    assert play([(0, inf)] * 4, profile="pip-483")[0] == {0: 2, 60: 3, 120: 4}


def test_only_an_overload_splits_while_consumers_settle() -> None:
    case = snapshot(
        1, None, DEFAULT, bucket_consumers={}, stream_consumers={"s": 2}, joined_at_ms={"s": [OLD_MS, NOW_MS]}
    )
    waiting = decide(case, NOW_MS)
    assert (waiting.rule, waiting.next_expiry_ms) == ("CONSUMERS_SETTLING", NOW_MS + 30_000)
    assert decide(replace(case, loads={0: load(20_000)}), NOW_MS).rule == "msgRateIn"


@pytest.mark.parametrize(
    ("profile", "rate", "splits"),
    [("recommended", 999, False), ("recommended", 1_000, True), ("pip-483", 0, True)],
)
def test_consumers_that_share_a_quiet_segment_cause_no_split(profile: str, rate: int, splits: bool) -> None:
    counts = {"s": 4}
    case = snapshot(
        1, {0: load(rate)}, {"profile": profile}, stream_consumers=counts, bucket_consumers=counts
    )
    assert (decide(case, NOW_MS).kind == "SPLIT") == splits


def test_topic_grows_to_min_segments() -> None:
    assert play([], minSegments=8)[0] == {0: 8}
    assert play([], minSegments=8, profile="pip-483")[0] == {}


def decide_with_key(record: LoadRecord, share: float) -> Decision:
    heat = [record.rates.msg_rate_in * part for part in (share, *[(1 - share) / 31] * 31)]
    return decide(snapshot(1, {0: record}, DEFAULT, heat={0: heat}), NOW_MS)


@pytest.mark.parametrize(("record", "share"), [(load(35_000), 1), (load(35_000), 0.98), (load(100, 9e7), 1)])
def test_hot_key_is_reported_instead_of_split(record: LoadRecord, share: float) -> None:
    assert decide_with_key(record, share).rule == "HOT_KEY"


@pytest.mark.parametrize(
    ("record", "share"),
    [
        pytest.param(load(35_000), 0.8, id="the other keys are busy"),
        pytest.param(load(11_600), 0.95, id="the key alone fits"),
        pytest.param(load(100, 9e7), 0.98, id="the other keys may have the bytes"),
    ],
)
def test_segment_with_a_hot_key_splits_if_that_helps(record: LoadRecord, share: float) -> None:
    assert decide_with_key(record, share).kind == "SPLIT"
