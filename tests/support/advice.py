"""Loads with recurring peaks, and the history that a simulated topic would record."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from scalable.domain.autoscale.policy import resolve
from scalable.replay.advice import STEPS_PER_MINUTE, RecordedLoad
from scalable.replay.simulation import Outcome
from scalable.replay.studies import replay
from scalable.replay.traces import ReplayConfig, Series, uniform

THRESHOLD = resolve().policy.split_msg_rate_in_threshold
WEEK_MINUTES = 7 * 1_440


def batches(*, minutes: int, every_minutes: int, late_seconds: int = 0, seed: int = 0) -> Series:
    """Return 3,000 messages a second, and 60,000 for five minutes from the tenth minute of each period.

    Each batch starts up to `late_seconds` late.
    """
    load = np.full(minutes * STEPS_PER_MINUTE, 3_000.0)
    random = np.random.default_rng(seed)
    for minute in range(10, minutes, every_minutes):
        first_step = minute * STEPS_PER_MINUTE + random.integers(late_seconds // 10 + 1)
        load[first_step : first_step + 5 * STEPS_PER_MINUTE] = 60_000
    return load


def run_topic(load: Series, override: Mapping[str, Any], *, segments: int = 1) -> Outcome:
    """Simulate a topic in steps of ten seconds, from midnight UTC."""
    config = ReplayConfig(initial_segments=segments, warm_up_seconds=0)
    return replay("topic", load, "recommended", config=config, keys=uniform(), override=override)[1]


def overloaded_minutes(outcome: Outcome) -> float:
    return int(np.sum(outcome.busiest > THRESHOLD)) / STEPS_PER_MINUTE


def record_minutes(outcome: Outcome) -> RecordedLoad:
    """Reduce a simulation to the one-minute means of the load history."""
    load, segments, busiest = (
        series.reshape(-1, STEPS_PER_MINUTE) for series in (outcome.load, outcome.segments, outcome.busiest)
    )
    return RecordedLoad(
        from_ms=0,
        demand=load.mean(axis=1) / THRESHOLD,
        segments=segments.max(axis=1),
        overload=(busiest.mean(axis=1) > THRESHOLD).astype(float),
        keys=uniform(),
        present_segments=int(outcome.segments[-1]),
        is_whole_week=len(load) >= WEEK_MINUTES,
    )
