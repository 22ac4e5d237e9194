"""Advice is given only if it helps in a replay."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from scalable.domain.autoscale.policy import resolve, validate
from scalable.domain.keyspace import HashRange
from scalable.domain.reports.advice import Advice, Replayed, change_policy, relieves, saves
from scalable.replay import peaks
from scalable.replay.advice import RecordedLoad, advise, to_steps
from scalable.replay.traces import dominant, from_histograms, with_dominant_key
from tests.support.advice import batches, overloaded_minutes, record_minutes, run_topic

Fields = dict[str, Any]


def steady(rate: float, override: Fields, *, segments: int = 1, **fields: Any) -> RecordedLoad:
    """Record half an hour of constant load."""
    return replace(record_minutes(run_topic(np.full(180, rate), override, segments=segments)), **fields)


def get_advice(load: RecordedLoad, override: Fields) -> Advice:
    policy = resolve(override).policy
    advice = advise(load, policy)
    assert isinstance(advice, Advice)
    validate(change_policy(policy, advice.changes))
    return advice


@pytest.mark.parametrize(
    ("override", "changes"),
    [
        ({"maxSegments": 2}, {"maxSegments": 4}),
        ({"enabled": False}, {"enabled": True}),
        ({"enabled": False, "maxSegments": 2}, {"enabled": True, "maxSegments": 4}),
        pytest.param({"maxSegments": 1}, {}, id="total order"),
    ],
)
def test_overload_at_a_limit_is_relieved(override: Fields, changes: Fields) -> None:
    advice = get_advice(steady(33_000, override), override)

    assert (advice.changes, advice.replayed_minutes) == (changes, 30)
    assert advice.before is not None
    assert advice.after is not None
    assert advice.before.overloaded_minutes == 30
    assert advice.after.overloaded_minutes < 2
    assert advice.after.segment_hours > advice.before.segment_hours


def test_hourly_peak_gets_a_window_beside_the_existing_ones() -> None:
    existing = {"cron": "0 0 1 6 *", "durationSeconds": 60, "minSegments": 2}
    override = {"schedules": [existing]}
    load = batches(minutes=360, every_minutes=60)

    advice = get_advice(record_minutes(run_topic(load, override)), override)

    window = {"name": "Peak at :10 UTC", "cron": "8 * * * *", "durationSeconds": 300, "minSegments": 7}
    assert advice.changes == {"schedules": [existing, window]}
    assert overloaded_minutes(run_topic(load, advice.changes)) == 0


def test_jumps_and_ramps_are_restored_from_the_means_of_minutes() -> None:
    for load in (batches(minutes=180, every_minutes=30, late_seconds=50), np.arange(60.0)):
        restored = to_steps(load.reshape(-1, 6).mean(axis=1))
        assert restored[6:-6] == pytest.approx(load[6:-6])


def test_peaks_recur_across_midnight_and_ignore_single_events() -> None:
    overload = np.zeros(7 * 1_440)
    overload[[1_438, 2 * 1_440 + 3, 3 * 1_440 - 1, 4 * 1_440, 5_000]] = 1

    (peak,) = peaks.find_peaks(overload, overload * 3, from_ms=0, cycle=peaks.DAY)

    assert (peak.time, peak.minutes, peak.demand) == ("23:58", 6, 3)
    assert peak.to_schedule(4)["cron"] == "48 23 * * *"


def test_change_that_does_not_help_is_not_advised() -> None:
    override = {"enabled": False}
    heat = dominant(0.9).heat(HashRange(0, 65_535), 32)
    one_key = with_dominant_key(from_histograms([(HashRange(0, 65_535), heat)]))

    assert advise(steady(33_000, override, keys=one_key), resolve(override).policy) == "no_improvement"


def test_segments_that_the_replay_cannot_explain_prevent_advice() -> None:
    override = {"maxSegments": 2}
    load = steady(33_000, override)
    load.segments[5:] = 8

    assert advise(load, resolve(override).policy) == "not_reproduced"


def test_key_is_blamed_only_for_most_of_the_overload() -> None:
    override = {"enabled": False}
    load = steady(33_000, override, hot_key="K")

    assert get_advice(replace(load, hot_key_minutes=15), override).key == "K"
    assert get_advice(replace(load, hot_key_minutes=14), override).cause == "disabled"


@pytest.mark.parametrize("override", [{"minSegments": 16}, {"enabled": False}])
def test_shrinking_needs_a_whole_week_and_keeps_a_segment_for_each_node(override: Fields) -> None:
    load = steady(500, override, segments=16)
    assert advise(load, resolve(override).policy) is None

    week = replace(load, is_whole_week=True)
    assert get_advice(week, override).changes["minSegments"] == 1
    assert get_advice(replace(week, nodes=3), override).changes["minSegments"] == 3


def test_no_change_may_make_a_day_worse() -> None:
    before = Replayed((30, 0), 100)

    assert relieves(before, Replayed((15, 0), 100), minutes=2_880)
    assert not relieves(before, Replayed((16, 0), 100), minutes=2_880)
    assert not relieves(before, Replayed((0, 1), 100), minutes=2_880)
    assert saves(before, Replayed((30, 0), 80))
    assert not saves(before, Replayed((30, 0), 81))
    assert not saves(before, Replayed((0, 1), 10))


def test_rare_overload_justifies_only_cheap_relief() -> None:
    before = Replayed((5,), 100)

    assert relieves(before, Replayed((0,), 150), minutes=1_440)
    assert not relieves(before, Replayed((0,), 151), minutes=1_440)
