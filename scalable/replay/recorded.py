"""Replay a policy on one topic's recorded load, with bounds that suit an interactive request."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec
import numpy as np

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.replay.profile import ProfileRules
from scalable.replay.simulation import simulate
from scalable.replay.topic import History
from scalable.replay.traces import KeyDistribution, ReplayConfig, Series

STEP_MS = 10_000
MAX_POINTS = 720
MAX_SEGMENTS = 1_024


class Period(NamedTuple):
    """A topic's mean and peak message rate in whole minutes. Times are relative to the recording."""

    start_ms: int
    end_ms: int
    mean: float
    peak: float


@dataclass(frozen=True, slots=True)
class Recording:
    """A topic's incoming messages per second, with one value for every STEP_MS since `from_ms`."""

    from_ms: int
    load: Series
    keys: KeyDistribution
    initial_segments: int
    change_threshold: float
    retention_seconds: float
    totals: Mapping[str, float]
    """The volume of each metric over the recording. Only the proportions matter."""

    @property
    def point_ms(self) -> int:
        """The time that each point of a result covers."""
        return math.ceil(len(self.load) / MAX_POINTS) * STEP_MS

    def to_points(self, by_step: Series) -> Series:
        """Reduce a series to at most MAX_POINTS maxima, so that short bursts stay visible."""
        return np.maximum.reduceat(by_step, np.arange(0, len(by_step), self.point_ms // STEP_MS))

    def as_message_rate(self, thresholds: Mapping[str, float]) -> float:
        """Return the lowest incoming message rate at which any metric reaches its threshold.

        The other metrics are assumed to grow in proportion to the message rate.
        """
        messages = self.totals["msgRateIn"]
        rates = (thresholds[metric] * (messages / total) for metric, total in self.totals.items() if total)
        return min(rates) if messages else thresholds["msgRateIn"]

    def summarize(
        self, segments: Series, busiest: Series, *, split_threshold: float, splits: int, merges: int
    ) -> PolicyRun:
        """Summarize the segment count and the busiest segment's rate at each step."""
        return PolicyRun(
            segments=self.to_points(segments).astype(int).tolist(),
            busiest_msg_rate_in=self.to_points(busiest).round(2).tolist(),
            split_threshold=split_threshold,
            overloaded_ms=int(np.sum(busiest > split_threshold)) * STEP_MS,
            mean_segments=round(float(segments.mean()), 3),
            splits=splits,
            merges=merges,
        )


@dataclass(frozen=True, slots=True)
class PolicyRun:
    """The result of one policy. The lists have one maximum per point. Rates are in messages per second."""

    segments: list[int]
    busiest_msg_rate_in: list[float]
    split_threshold: float
    mean_segments: float
    overloaded_ms: int
    splits: int
    merges: int


def estimate_peak(means: Sequence[float], peaks: Sequence[float], *, span_ms: int, interval_ms: int) -> float:
    """Estimate a segment's peak rate from the mean and the highest sample of each histogram bin.

    Bins peak at different times by chance, so their sum overstates the peak of a quiet segment. This
    subtracts about as much as the highest of that many random counts exceeds their mean.
    """
    log_samples = math.log(max(1, span_ms / interval_ms))
    rate_per_message = 1000 / interval_ms
    deviations = sum(map(math.sqrt, means)) * math.sqrt(2 * log_samples * rate_per_message)
    busy_bins = sum(1 for mean in means if mean)
    skew = busy_bins * log_samples * rate_per_message / 3
    return max(sum(means), sum(peaks) - deviations - skew)


def resample(periods: Sequence[Period]) -> Series:
    """Return the rate at each step of disjoint, ascending periods. Gaps count as idle.

    Each period keeps its number of messages and its peak. The messages by which it exceeds its quieter
    neighbour form one burst at the peak rate, next to its busier neighbour.
    """
    rates = np.zeros(periods[-1].end_ms // STEP_MS)

    mean_by_end = {period.end_ms: period.mean for period in periods}
    mean_by_start = {period.start_ms: period.mean for period in periods}
    # Nothing is known beyond the ends of the recording, so a period there counts as its own neighbour.
    mean_by_end[0] = periods[0].mean
    mean_by_start[periods[-1].end_ms] = periods[-1].mean

    for start_ms, end_ms, mean, peak in periods:
        steps = rates[start_ms // STEP_MS : end_ms // STEP_MS]
        steps[:] = mean
        total = mean * len(steps)
        peak = min(peak, total)
        if not peak > mean:
            continue

        mean_before = mean_by_end.get(start_ms, 0.0)
        mean_after = mean_by_start.get(end_ms, 0.0)
        base = min(mean, mean_before, mean_after)
        burst_steps = int(len(steps) * (mean - base) / (peak - base))
        burst_steps = min(max(1, burst_steps), len(steps) - 1)

        steps[:] = max(0.0, total - peak * burst_steps) / (len(steps) - burst_steps)
        if mean_before > mean_after:
            steps[:burst_steps] = peak
        else:
            steps[-burst_steps:] = peak
    return rates


def limit_segments(policy: AutoScalePolicy) -> AutoScalePolicy:
    """Return the policy with no segment count above MAX_SEGMENTS."""
    return replace(
        policy,
        min_segments=min(policy.min_segments, MAX_SEGMENTS),
        max_segments=min(policy.max_segments, MAX_SEGMENTS),
        schedules=tuple(
            msgspec.structs.replace(schedule, min_segments=min(schedule.min_segments, MAX_SEGMENTS))
            for schedule in policy.schedules
        ),
    )


def replay_policy(recording: Recording, policy: AutoScalePolicy, *, on_step: Callable[[], None]) -> PolicyRun:
    """Simulate a policy with at most MAX_SEGMENTS segments. `on_step` can raise to stop the simulation."""
    policy = replace(
        limit_segments(policy),
        split_msg_rate_in_threshold=recording.as_message_rate(policy.split_thresholds),
        merge_msg_rate_in_threshold=recording.as_message_rate(policy.merge_thresholds),
    )
    config = ReplayConfig(
        step_seconds=STEP_MS / 1000,
        start_seconds=recording.from_ms / 1000,
        initial_segments=min(recording.initial_segments, MAX_SEGMENTS),
        max_segments=MAX_SEGMENTS,
        material_change=recording.change_threshold,
        retention_seconds=recording.retention_seconds,
    )

    history = History(recording.load, config)
    outcome = simulate(
        recording.load, ProfileRules(history, policy), history, recording.keys, on_step=on_step
    )
    return recording.summarize(
        outcome.segments,
        outcome.busiest,
        split_threshold=policy.split_msg_rate_in_threshold,
        splits=len(outcome.splits),
        merges=len(outcome.merges),
    )
