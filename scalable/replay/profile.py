"""Run the production `decide` function on snapshots built from simulated load."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from scalable.domain.autoscale.decision import Action, Decision
from scalable.domain.autoscale.evaluate import Snapshot, decide
from scalable.domain.autoscale.policy import AutoScalePolicy, resolve
from scalable.domain.autoscale.split_points import hottest_part
from scalable.domain.load.rates import LoadRecord, Peak, SegmentRates, Trend, is_material
from scalable.domain.topics.layout import Layout, Segment
from scalable.replay.history import History
from scalable.replay.topic import MILLISECONDS, SimulatedTopic
from scalable.replay.traces import Series


class Runs(NamedTuple):
    """The groups of adjacent segments that could merge, as arrays with one entry per group.

    `shares` is the group's fraction of the topic's load, and `largest` that of its busiest segment.
    `created_seconds` is when its newest segment was created.
    """

    layout: Layout
    shares: Series
    min_share: float
    largest: Series
    created_seconds: Series


class ProfileRules:
    """Evaluate an autoscaling policy at its configured interval."""

    def __init__(self, history: History, policy: AutoScalePolicy, *, every_tick: bool = False) -> None:
        self.history = history
        self.policy = policy
        self.every_tick = every_tick or history.config.material_change > 0
        self.interval_seconds = policy.auto_scale_interval_seconds
        rate, ahead = history.rate, np.zeros_like(history.rate)
        if policy.look_ahead_seconds:
            ahead = history.seen + history.slope * policy.look_ahead_seconds
        self.demand = np.maximum(rate, ahead)
        self.peak = history.peak(policy.merge_peak_seconds) if policy.merge_peak_seconds else None
        self.rate, self.seen, self.slope = rate, history.seen, history.slope
        self.last_ms: dict[str, int] = {}
        self.records: dict[int, LoadRecord] = {}
        self.heat: dict[int, tuple[float, ...]] = {}
        self.dominated: dict[int, bool] = {}
        self.largest_dominated: tuple[Layout | None, float] = (None, 0.0)
        self.runs: Runs | None = None
        self.last_decision: Decision | None = None

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> tuple[Action, ...]:
        """Return the actions for a step. For speed, `decide` is skipped when no rule can fire."""
        should_evaluate = self.every_tick or self._may_split(topic, step, now_ms)
        if not (should_evaluate or self._may_merge(topic, step, now_ms)):
            return ()
        decision = decide(self._snapshot(topic, step, now_ms), now_ms)
        self.last_decision = decision
        if decision.kind:
            self.last_ms[decision.kind] = now_ms
        return decision.actions

    def _may_split(self, topic: SimulatedTopic, step: int, now_ms: int) -> bool:
        """Return whether a hot segment could trigger a split, or a merge that frees capacity for one."""
        if now_ms < self._split_cooldown_end_ms and len(topic.shares) < self.policy.max_segments:
            return False
        demand, limit = self.demand[step], self.policy.split_msg_rate_in_threshold
        if topic.largest_share * demand > limit:
            return True
        return self.policy.isolate_dominant_key and self._largest_dominated(topic) * demand > limit / 2

    def _may_merge(self, topic: SimulatedTopic, step: int, now_ms: int) -> bool:
        """Return whether any run of the minimum length is cold enough and old enough to merge."""
        policy = self.policy
        if len(topic.shares) <= policy.min_segments or now_ms < self._merge_cooldown_end_ms:
            return False
        runs, highest = self._runs(topic), self.demand[step]
        if not policy.merge_target_share:
            cold = runs.largest * highest < policy.merge_msg_rate_in_threshold
        else:
            highest = highest if self.peak is None else max(highest, self.peak[step])
            limit = policy.merge_target_share * policy.split_msg_rate_in_threshold * (1 + 1e-9)
            if runs.min_share * highest > limit:
                return False
            cold = runs.shares * highest <= limit
        return bool(
            np.any(cold & (now_ms / MILLISECONDS - runs.created_seconds >= policy.merge_min_age_seconds))
        )

    def _runs(self, topic: SimulatedTopic) -> Runs:
        """Return the runs of the minimum merge length, cached per layout."""
        if self.runs is None or self.runs.layout is not topic.layout:
            policy, max_length = self.policy, len(topic.shares) - self.policy.min_segments + 1
            windows = partial(
                sliding_window_view,
                window_shape=min(policy.min_merge_segments, policy.max_merge_segments, max_length),
            )
            shares = windows(topic.shares)
            sums = shares.sum(axis=1)
            created_seconds = windows(topic.created_seconds).max(axis=1)
            self.runs = Runs(topic.layout, sums, float(sums.min()), shares.max(axis=1), created_seconds)
        return self.runs

    @property
    def _split_cooldown_end_ms(self) -> float:
        return self.last_ms.get("SPLIT", -np.inf) + self.policy.split_cooldown_seconds * MILLISECONDS

    @property
    def _merge_cooldown_end_ms(self) -> float:
        return self.last_ms.get("MERGE", -np.inf) + self.policy.merge_cooldown_seconds * MILLISECONDS

    def _largest_dominated(self, topic: SimulatedTopic) -> float:
        """Return the largest load share among the segments that contain a dominant key."""
        layout, largest = self.largest_dominated
        if layout is not topic.layout:
            heats = self._heats(topic)
            shares = zip(topic.layout.active, topic.shares.tolist(), strict=True)
            largest = max(
                (
                    share
                    for item, share in shares
                    if item.hash_range.size > 1 and self._is_dominated(item, heats[item.segment_id])
                ),
                default=0.0,
            )
            self.largest_dominated = topic.layout, largest
        return largest

    def _is_dominated(self, segment: Segment, heat: tuple[float, ...]) -> bool:
        if segment.segment_id not in self.dominated:
            hottest, total = hottest_part(segment.hash_range, heat)[1], sum(heat)
            self.dominated[segment.segment_id] = hottest >= self.policy.dominant_key_share * total > 0
        return self.dominated[segment.segment_id]

    def _snapshot(self, topic: SimulatedTopic, step: int, now_ms: int) -> Snapshot:
        shares = dict(
            zip((item.segment_id for item in topic.layout.active), topic.shares.tolist(), strict=True)
        )
        return Snapshot(
            layout=topic.layout,
            policy=self.policy,
            loads=self._clamp_record_ages(topic, self._loads(shares, step, now_ms)),
            trends=self._trends(shares, step) if self.policy.look_ahead_seconds else {},
            peaks=self._peaks(shares, step, now_ms),
            merged_for_ms=topic.merged_for_ms,
            heat=self._heats(topic) if self._needs_heat else {},
            last_split_at_ms=self.last_ms.get("SPLIT"),
            last_merge_at_ms=self.last_ms.get("MERGE"),
            last_rebucket_at_ms=self.last_ms.get("REBUCKET"),
        )

    def _loads(self, shares: Mapping[int, float], step: int, now_ms: int) -> dict[int, LoadRecord]:
        """Build the load records for a step.

        A merge requires records that have not changed for the whole merge window. If `material_change` is
        0, they change on every step, so their timestamp is set to when the segment became cold instead.
        """
        change = self.history.config.material_change
        records: dict[int, LoadRecord] = {}
        for segment_id, rates in _rates(shares, float(self.rate[step])).items():
            before = self.records.get(segment_id)
            if not change:
                records[segment_id] = LoadRecord(rates, self._cold_since(shares[segment_id], step, now_ms))
            elif before is None or is_material(before.rates, rates, change):
                records[segment_id] = LoadRecord(rates, now_ms)
            else:
                records[segment_id] = before
        self.records = records
        return records

    def _clamp_record_ages(
        self, topic: SimulatedTopic, loads: dict[int, LoadRecord]
    ) -> dict[int, LoadRecord]:
        """Ensure that no record predates the first evaluation of its segment."""
        interval_ms = round(self.interval_seconds * MILLISECONDS)
        for item in topic.layout.active:
            first_ms = item.created_at_ms + (interval_ms if item.created_at_ms else 0)
            record = loads[item.segment_id]
            if record.modified_at_ms < first_ms:
                loads[item.segment_id] = replace(record, modified_at_ms=first_ms)
        return loads

    def _cold_since(self, share: float, step: int, now_ms: int) -> int:
        """Return the time since which a segment has been cold at every evaluation."""
        if not self.policy.merge_window_seconds:
            return now_ms
        limit, window = self.policy.merge_msg_rate_in_threshold, self.policy.merge_window_seconds
        steps_per_tick = max(1, round(self.interval_seconds / self.history.config.step_seconds))
        ticks = int(window // self.interval_seconds) + 1
        was_cold = self.rate[step::-steps_per_tick][: ticks + 1] * share < limit
        cold_ticks = len(was_cold) if was_cold.all() else int(was_cold.argmin())
        return now_ms - round(max(0, cold_ticks - 1) * self.interval_seconds * MILLISECONDS)

    def _trends(self, shares: Mapping[int, float], step: int) -> dict[int, Trend]:
        now, slope = float(self.seen[step]), float(self.slope[step])
        return {
            segment_id: Trend(SegmentRates(now * share), (slope * share, 0.0, 0.0, 0.0))
            for segment_id, share in shares.items()
        }

    def _peaks(self, shares: Mapping[int, float], step: int, now_ms: int) -> dict[int, tuple[Peak]]:
        if self.peak is None:
            return {}
        until_ms = now_ms + round(self.policy.merge_peak_seconds * MILLISECONDS)
        rates = _rates(shares, float(self.peak[step]))
        return {segment_id: (Peak(item, until_ms),) for segment_id, item in rates.items()}

    @property
    def _needs_heat(self) -> bool:
        return self.policy.load_balanced_split or self.policy.isolate_dominant_key

    def _heats(self, topic: SimulatedTopic) -> dict[int, tuple[float, ...]]:
        parts = self.history.config.heat_parts
        self.heat = {
            item.segment_id: self.heat.get(item.segment_id)
            or tuple(topic.keys.heat(item.hash_range, parts).tolist())
            for item in topic.layout.active
        }
        return self.heat


def _rates(shares: Mapping[int, float], rate: float) -> dict[int, SegmentRates]:
    return {segment_id: SegmentRates(share * rate) for segment_id, share in shares.items()}


def resolve_policy(profile: str, override: Mapping[str, Any], max_segments: int) -> AutoScalePolicy:
    """Resolve a profile with an override. `max_segments` applies unless the override sets its own."""
    return resolve({"maxSegments": max_segments, **override, "profile": profile}).policy
