"""Propose changes to a topic's policy, and advise the first one that helps in a replay of the topic's load.

A topic's *demand* is the number of fully loaded segments that its traffic amounts to, by the rate that is
closest to its split threshold. See docs/design/autoscaling.md#replays-and-advice.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from scalable.domain.autoscale.policy import AutoScalePolicy, violations
from scalable.domain.autoscale.schedules import MAX_SCHEDULES
from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD, MINUTE_MS
from scalable.domain.reports.advice import (
    MIN_RECORDED_OVERLOAD_MINUTES,
    MIN_REPLAYED_OVERLOAD_MINUTES,
    Advice,
    Cause,
    Changes,
    Reason,
    Replayed,
    change_policy,
    is_affordable,
    is_serious,
    relieves,
    saves,
    size_for,
)
from scalable.replay import peaks
from scalable.replay.profile import ProfileRules
from scalable.replay.recorded import MAX_SEGMENTS, STEP_MS, limit_segments
from scalable.replay.simulation import simulate
from scalable.replay.topic import History
from scalable.replay.traces import KeyDistribution, ReplayConfig, Series

STEPS_PER_MINUTE = MINUTE_MS // STEP_MS
FULL_SEGMENT_RATE = 10_000.0
"""The message rate that stands for a demand of 1, whatever the topic's own thresholds are."""
MAX_UNEXPLAINED_SEGMENTS = 1.2
"""The most recorded segments per replayed one. More have a cause that the replay does not know."""
UNEVEN_HEADROOM = 1.5
"""The extra size of a second attempt, for topics whose keys or segments are uneven."""
MAX_DRIFT_AROUND_JUMP = 0.25
"""The most that the load changes in the minutes around a jump, relative to the jump."""
MIN_NODE_DEMAND = 0.01
"""A topic with less demand cannot fill a node, even with single messages."""
RETENTION_SECONDS = 86_400
LIMITING_DAG_DEPTH = 1_000


@dataclass(frozen=True, kw_only=True)
class RecordedLoad:
    """A topic's history. Each series has a value for every minute since `from_ms`.

    Attributes:
        segments: The highest segment count, or 0 in a minute without traffic.
        overload: The part of the minute in which a segment was overloaded.
        present_segments: The segment count at the end.
        is_whole_week: Whether the series cover a week, and lack no samples.
        hot_key: The key whose incoming load most often overloaded a segment by itself.
        hot_key_minutes: The overloaded time that a single key caused.
        nodes: The number of the installation's nodes.
    """

    from_ms: int
    demand: Series
    segments: Series
    overload: Series
    keys: KeyDistribution
    present_segments: int
    is_whole_week: bool
    hot_key: str | None = None
    hot_key_minutes: float = 0
    nodes: int = 1
    change_threshold: float = DEFAULT_CHANGE_THRESHOLD

    @property
    def minutes(self) -> int:
        return len(self.demand)

    @property
    def node_segments(self) -> int:
        """The segments that the topic may need to spread over the nodes, which the replay does not model."""
        return self.nodes if self.demand.max() >= MIN_NODE_DEMAND else 1


class Run(NamedTuple):
    """A replay's result, and its highest segment count and its overload in each minute."""

    result: Replayed
    segments: Series
    overload: Series


class Candidate(NamedTuple):
    cause: Cause
    advice: str
    finding: str
    changes: Changes


def advise(
    load: RecordedLoad, policy: AutoScalePolicy, *, on_step: Callable[[], None] = lambda: None
) -> Advice | Reason | None:
    """Return the advice for a topic, the reason why it gets none, or None if it needs none.

    `on_step` can raise to stop the replays.
    """
    if violations(policy):
        return None

    recorded_overload = float(load.overload.sum())
    is_overloaded = recorded_overload >= MIN_RECORDED_OVERLOAD_MINUTES
    if is_overloaded and load.hot_key_minutes * 2 >= recorded_overload:
        return _blame_key(load)

    shrinking = _propose_shrinking(load, policy)
    if not is_overloaded and shrinking is None:
        return None

    present = replay(load, policy, on_step=on_step)
    has_traffic = load.segments > 0
    replayed_segments = present.segments[has_traffic].sum()
    if load.segments.sum() > replayed_segments * MAX_UNEXPLAINED_SEGMENTS:
        return "not_reproduced"

    before = present.result
    if is_overloaded and before.overloaded_minutes >= MIN_REPLAYED_OVERLOAD_MINUTES:
        for candidate in _propose_relief(load, policy, present):
            after = replay(load, change_policy(policy, candidate.changes), on_step=on_step).result
            if relieves(before, after, minutes=load.minutes):
                return _to_advice(candidate, load, policy, before, after)
        return "no_improvement" if is_serious(before.overloaded_minutes, minutes=load.minutes) else None

    if shrinking is None:
        return "not_reproduced" if is_serious(recorded_overload, minutes=load.minutes) else None

    after = replay(load, change_policy(policy, shrinking.changes), on_step=on_step).result
    return _to_advice(shrinking, load, policy, before, after) if saves(before, after) else None


def replay(load: RecordedLoad, policy: AutoScalePolicy, *, on_step: Callable[[], None]) -> Run:
    """Run the autoscaler on the recorded demand."""
    recorded_counts = load.segments[load.segments > 0]
    # Without autoscaling, the topic would keep the segments that it has now.
    is_fixed = not policy.enabled or len(recorded_counts) == 0
    initial = load.present_segments if is_fixed else int(recorded_counts[0])

    config = ReplayConfig(
        step_seconds=STEP_MS / 1000,
        start_seconds=load.from_ms / 1000,
        initial_segments=min(initial, MAX_SEGMENTS),
        max_segments=MAX_SEGMENTS,
        material_change=load.change_threshold,
        # Sealed segments slow the replay down, and only `maxDagDepth` depends on them.
        retention_seconds=RETENTION_SECONDS if policy.max_dag_depth <= LIMITING_DAG_DEPTH else 0,
    )

    # Only the message rate is replayed, so both of its thresholds are scaled to the unit of the demand.
    merge_share = policy.merge_msg_rate_in_threshold / policy.split_msg_rate_in_threshold
    scaled = replace(
        limit_segments(policy),
        split_msg_rate_in_threshold=FULL_SEGMENT_RATE,
        merge_msg_rate_in_threshold=FULL_SEGMENT_RATE * merge_share,
    )
    rates = to_steps(load.demand) * FULL_SEGMENT_RATE
    history = History(rates, config)
    outcome = simulate(rates, ProfileRules(history, scaled), history, load.keys, on_step=on_step)

    overloaded_steps = (outcome.busiest > FULL_SEGMENT_RATE).reshape(-1, STEPS_PER_MINUTE).sum(axis=1)
    by_day = np.add.reduceat(overloaded_steps, np.arange(0, load.minutes, peaks.DAY.minutes))
    segment_hours = float(outcome.segments.sum()) / STEPS_PER_MINUTE / 60
    return Run(
        Replayed(tuple((by_day / STEPS_PER_MINUTE).tolist()), segment_hours),
        segments=outcome.segments.reshape(-1, STEPS_PER_MINUTE).max(axis=1),
        overload=overloaded_steps / STEPS_PER_MINUTE,
    )


def to_steps(means: Series) -> Series:
    """Estimate the load at each step from the means of minutes, keeping each mean.

    Holding each mean would turn a jump within a minute into two jumps, the second of them during the split
    cooldown, and so overstate the overload. A minute between two levels therefore has one jump from the first
    to the second. Any other minute follows the gentler slope towards its neighbours.
    """
    changes = np.diff(np.pad(means, 2, mode="edge"))
    # Around each minute m, these are the changes from m-2 to m-1, to m, to m+1 and to m+2.
    earlier = changes[:-3]
    rise_into = changes[1:-2]
    rise_after = changes[2:-1]
    later = changes[3:]
    is_between = rise_into * rise_after > 0

    gentler_slope = np.where(abs(rise_into) < abs(rise_after), rise_into, rise_after)
    offsets = (np.arange(STEPS_PER_MINUTE) + 0.5) / STEPS_PER_MINUTE - 0.5
    steps: Series = means[:, None] + np.where(is_between, gentler_slope, 0)[:, None] * offsets

    height = rise_into + rise_after
    is_jump = is_between & (abs(earlier) + abs(later) < abs(height) * MAX_DRIFT_AROUND_JUMP)
    # This many steps must be at the new level for the minute to keep its mean.
    steps_after_jump = STEPS_PER_MINUTE * rise_into[is_jump] / height[is_jump]
    progress = np.clip(steps_after_jump[:, None] - np.arange(STEPS_PER_MINUTE)[::-1], 0, 1)
    steps[is_jump] = (means - rise_into)[is_jump, None] + height[is_jump, None] * progress
    return steps.ravel().clip(0)


def _blame_key(load: RecordedLoad) -> Advice:
    duration = _count(load.hot_key_minutes, "minute")
    return Advice(
        cause="hot_key",
        advice="Spread the busiest key over several keys",
        finding=f"One key overloaded its segment for {duration}. A split cannot divide a key.",
        key=load.hot_key,
    )


def _to_advice(
    candidate: Candidate, load: RecordedLoad, policy: AutoScalePolicy, before: Replayed, after: Replayed
) -> Advice:
    if policy.max_segments == 1 and "maxSegments" in candidate.changes:
        # This limit protects the order of messages, so no button should lift it.
        advice = f"{candidate.advice}, unless the topic needs total order or has encrypted batches"
        candidate = candidate._replace(advice=advice, changes={})
    return Advice(**candidate._asdict(), before=before, after=after, replayed_minutes=load.minutes)


# Candidates


def _propose_relief(load: RecordedLoad, policy: AutoScalePolicy, present: Run) -> Iterator[Candidate]:
    """Yield the changes that might halve the overload, cheapest first."""
    size = size_for(float(load.demand.max()), policy, limit=MAX_SEGMENTS)

    if policy.enabled:
        overload_at_limit = present.overload[present.segments >= policy.max_segments].sum()
        is_limited = bool(overload_at_limit * 2 >= present.overload.sum())
    else:
        is_limited = size > policy.max_segments

    if is_limited:
        yield from _propose_maximums(load, policy, size)
    elif not policy.enabled:
        finding = "A segment was overloaded, and autoscaling is off."
        yield Candidate("disabled", "Turn autoscaling on", finding, _enable(load, policy))

    if policy.max_segments > 1:
        yield from _propose_windows(load, policy, present)
        yield from _propose_minimums(load, policy, present, size)


def _propose_maximums(load: RecordedLoad, policy: AutoScalePolicy, size: int) -> Iterator[Candidate]:
    if policy.enabled:
        action = "Allow"
        finding = f"The topic was overloaded at its limit of {_count(policy.max_segments, 'segment')}."
    else:
        action = "Turn autoscaling on, and allow"
        finding = f"A segment was overloaded. Autoscaling is off, and limited to {policy.max_segments:,}."

    for maximum in _with_headroom(max(size, policy.max_segments + 1)):
        changes = {**_enable(load, policy), "maxSegments": maximum}
        yield Candidate("max_segments", f"{action} up to {_count(maximum, 'segment')}", finding, changes)


def _propose_windows(load: RecordedLoad, policy: AutoScalePolicy, present: Run) -> Iterator[Candidate]:
    for cycle in (peaks.HOUR, peaks.DAY):
        recurring_peaks = peaks.find_peaks(present.overload, load.demand, from_ms=load.from_ms, cycle=cycle)
        explained_minutes = sum(peak.overloaded_minutes for peak in recurring_peaks)
        explains_overload = explained_minutes * 2 >= present.overload.sum()
        if not explains_overload or len(policy.schedules) + len(recurring_peaks) > MAX_SCHEDULES:
            continue

        times = " and ".join(peak.time for peak in recurring_peaks)
        finding = f"Every {cycle.name} at about {times} UTC, the load rises faster than the topic splits."

        for headroom in (1, UNEVEN_HEADROOM):
            sizes = [size_for(peak.demand * headroom, policy, limit=MAX_SEGMENTS) for peak in recurring_peaks]
            windows = [peak.to_schedule(size) for peak, size in zip(recurring_peaks, sizes, strict=True)]
            changes = {
                **_make_room(load, policy, max(sizes)),
                "schedules": [*policy.to_json()["schedules"], *windows],
            }
            advice = f"Scale to {_count(max(sizes), 'segment')} ahead of the peak"
            yield Candidate("recurring_peak", advice, finding, changes)


def _propose_minimums(
    load: RecordedLoad, policy: AutoScalePolicy, present: Run, size: int
) -> Iterator[Candidate]:
    finding = "The load rises faster than the topic splits, and no scaling window helps."
    for minimum in _with_headroom(max(size, policy.min_segments + 1)):
        least_hours = minimum * load.minutes / 60
        if is_affordable(least_hours, present.result, minutes=load.minutes):
            changes = {**_make_room(load, policy, minimum), "minSegments": minimum}
            yield Candidate("late_splits", f"Keep at least {_count(minimum, 'segment')}", finding, changes)


def _propose_shrinking(load: RecordedLoad, policy: AutoScalePolicy) -> Candidate | None:
    size = max(size_for(float(load.demand.max()), policy, limit=MAX_SEGMENTS), load.node_segments)
    kept_segments = policy.min_segments if policy.enabled else load.present_segments
    if not load.is_whole_week or size >= kept_segments or size > policy.max_segments:
        return None

    finding = f"The topic keeps {_count(kept_segments, 'segment')}, but the week's peak fits into {size:,}."
    if policy.enabled:
        advice = f"Lower the minimum to {_count(size, 'segment')}"
        return Candidate("min_segments", advice, finding, {"minSegments": size})

    advice = f"Turn autoscaling on, with at least {_count(size, 'segment')}"
    return Candidate("disabled", advice, finding, {"enabled": True, "minSegments": size})


def _enable(load: RecordedLoad, policy: AutoScalePolicy) -> Changes:
    """Return the changes that turn autoscaling on, and keep the segments that relieve a busy node."""
    if policy.enabled:
        return {}

    minimum = min(load.node_segments, load.present_segments, policy.max_segments)
    return {"enabled": True, "minSegments": minimum} if minimum > policy.min_segments else {"enabled": True}


def _make_room(load: RecordedLoad, policy: AutoScalePolicy, size: int) -> Changes:
    """Return the changes that let the topic grow to `size`."""
    maximum = {"maxSegments": size} if size > policy.max_segments else {}
    return {**_enable(load, policy), **maximum}


def _with_headroom(size: int) -> list[int]:
    return [count for count in (size, round(size * UNEVEN_HEADROOM)) if count <= MAX_SEGMENTS]


def _count(number: float, noun: str) -> str:
    return f"{number:,.0f} {noun}{'' if round(number) == 1 else 's'}"
