"""Replay a policy on one topic's recorded load, with bounds that suit an interactive request."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

import numpy as np

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.load.rollups import MINUTE_MS
from scalable.replay.config import ReplayConfig
from scalable.replay.history import History
from scalable.replay.keys import KeyDistribution
from scalable.replay.profile import ProfileRules
from scalable.replay.simulation import simulate
from scalable.replay.traces import Series

MIN_STEP_MS = 10_000
MAX_STEPS = 720
MAX_SEGMENTS = 1_024


@dataclass(frozen=True, slots=True)
class Recording:
    """A topic's incoming messages per second, with one value for every `step_ms` since `from_ms`."""

    from_ms: int
    step_ms: int
    load: Series
    keys: KeyDistribution
    initial_segments: int
    totals: Mapping[str, float]
    """The volume of each metric over the recording. Only the proportions matter."""

    def as_message_rate(self, thresholds: Mapping[str, float]) -> float:
        """Return the lowest incoming message rate at which any metric reaches its threshold.

        The other metrics are assumed to grow in proportion to the message rate.
        """
        messages = self.totals["msgRateIn"]
        rates = (thresholds[metric] * (messages / total) for metric, total in self.totals.items() if total)
        return min(rates) if messages else thresholds["msgRateIn"]


@dataclass(frozen=True, slots=True)
class PolicyRun:
    """The result of one policy. The lists have one value per step, and rates are in messages per second."""

    segments: list[int]
    busiest_msg_rate_in: list[float]
    split_threshold: float
    overloaded_ms: int
    splits: int
    merges: int


def resample(intervals: Iterable[tuple[int, int, float]], *, duration_ms: int) -> tuple[int, Series]:
    """Sum (start ms, end ms, rate) intervals of whole minutes. Return the step in ms and each step's rate.

    Times are relative to the start of the recording. Minutes without an interval count as idle.
    """
    rates = np.zeros(duration_ms // MIN_STEP_MS)
    for start_ms, end_ms, rate in intervals:
        rates[start_ms // MIN_STEP_MS : end_ms // MIN_STEP_MS] += rate
    width = math.ceil(len(rates) / MAX_STEPS)
    means = [rates[first : first + width].mean() for first in range(0, len(rates), width)]
    return width * MIN_STEP_MS, np.array(means)


def replay_policy(recording: Recording, policy: AutoScalePolicy, *, on_step: Callable[[], None]) -> PolicyRun:
    """Simulate a policy with at most MAX_SEGMENTS segments. `on_step` can raise to stop the simulation."""
    step_seconds = recording.step_ms / 1000
    policy = replace(
        policy,
        split_msg_rate_in_threshold=recording.as_message_rate(policy.split_thresholds),
        merge_msg_rate_in_threshold=recording.as_message_rate(policy.merge_thresholds),
        min_segments=min(policy.min_segments, MAX_SEGMENTS),
        max_segments=min(policy.max_segments, MAX_SEGMENTS),
        # The rules measure the merge window in evaluations, which happen only on whole steps.
        auto_scale_interval_seconds=max(1, round(policy.auto_scale_interval_seconds / step_seconds))
        * step_seconds,
    )
    config = ReplayConfig(
        step_seconds=step_seconds,
        initial_segments=min(recording.initial_segments, MAX_SEGMENTS),
        max_segments=MAX_SEGMENTS,
        rate_window_seconds=max(1, policy.rate_window_seconds),
        trend_seconds=MINUTE_MS / 1000,  # The recorded rate changes at most once per minute.
    )
    history = History(recording.load, config)
    outcome = simulate(
        recording.load, ProfileRules(history, policy), history, recording.keys, on_step=on_step
    )
    threshold = policy.split_msg_rate_in_threshold
    return PolicyRun(
        segments=outcome.segments.astype(int).tolist(),
        busiest_msg_rate_in=outcome.busiest.round(2).tolist(),
        split_threshold=threshold,
        overloaded_ms=int(np.sum(outcome.busiest > threshold)) * recording.step_ms,
        splits=len(outcome.splits),
        merges=len(outcome.merges),
    )
