"""Run the service's `decide` function on simulated load records and rollups."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np

from scalable.domain.autoscale.decision import Action
from scalable.domain.autoscale.evaluate import Snapshot, decide
from scalable.domain.autoscale.merge import CAPACITY_MERGE_SHARE, small_topic_limit
from scalable.domain.autoscale.policy import AutoScalePolicy, resolve
from scalable.domain.autoscale.schedules import next_change_ms, open_window
from scalable.domain.autoscale.snapshot import milliseconds
from scalable.domain.autoscale.split import ISOLATION_FLOOR
from scalable.domain.load import IDLE_PEAK_SECONDS, RecentLoad, history_start_ms, summarize_recent_load
from scalable.replay.reports import Reports, Rollups
from scalable.replay.topic import History, SimulatedTopic
from scalable.replay.traces import Series

# Find the steps on which no rule can fire, so that the replay can skip the costly snapshot and decision.
#
# The checks are necessary conditions only. They never choose an action.

ROUNDING = 1 + 1e-9
SAMPLING_MARGIN = 0.8
"""A key with this fraction of the dominant share can look dominant in a sampled histogram."""


class Screen:
    """The checks for one layout. Arrays have one entry per active segment, and unknown load is NaN.

    Each check first tries cheap bounds for the whole topic, and only then looks at the segments. A condition
    such as `not demand > limit` is negated on purpose, so that it also holds for NaN.
    """

    def __init__(
        self, topic: SimulatedTopic, policy: AutoScalePolicy, reports: Reports, rollups: Rollups
    ) -> None:
        self._topic = topic
        self._policy = policy
        self._rollups = rollups
        self._splittable = np.array([segment.hash_range.size > 1 for segment in topic.layout.active])

        births_ms, self._cohort_index = np.unique(topic.created_ms, return_inverse=True)
        self._cohorts = [reports.cohorts[born_ms] for born_ms in births_ms.tolist()]

        # A convolution with this kernel adds up each run of segments that is just long enough to merge.
        longest_run = min(policy.max_merge_segments, len(topic.shares) - policy.min_segments + 1)
        self._run_kernel = np.ones(max(2, min(policy.min_merge_segments, longest_run)))

        # `_bound_peak_shares` sets these. An expiry of None means that they hold as long as this layout.
        self._least_shares = topic.shares
        self._least_run_share = 0.0
        self._peak_excess = 1.0
        self._peak_shares_until_ms: int | None = 0

        self.refresh()

    def refresh(self) -> None:
        """Take changed load records into account."""
        known_cohorts = [cohort for cohort in self._cohorts if cohort.rate >= 0]
        self._all_known = len(known_cohorts) == len(self._cohorts)
        self._lowest_demand = min((cohort.demand for cohort in known_cohorts), default=math.nan)
        self._highest_demand = max((cohort.demand for cohort in known_cohorts), default=math.nan)
        self._lowest_rate = min((cohort.rate for cohort in known_cohorts), default=math.nan)

    def may_split(self, *, even_if_blocked: bool) -> bool:
        """Return whether the load can cause a split, or a merge that frees capacity for one."""
        topic = self._topic
        limit = self._policy.split_msg_rate_in_threshold / ROUNDING
        if self._may_isolate(limit):
            return True

        if not self._highest_demand * topic.largest_share > limit:
            return False
        demand = self._by_segment([cohort.demand for cohort in self._cohorts])
        if not (demand > limit).any():
            return False
        if even_if_blocked:
            return True

        later_demand = self._by_segment([cohort.later_demand for cohort in self._cohorts])
        hot_demand = demand[self._splittable & (later_demand > limit)]
        if len(hot_demand) == 0 or len(demand) < self._policy.max_segments:
            return len(hot_demand) > 0

        # The topic is at `maxSegments`, so a segment can split only if a pair merges first.
        frees_capacity = demand[:-1] + demand[1:] <= CAPACITY_MERGE_SHARE * ROUNDING * hot_demand.max()
        return self._policy.merge_at_max_segments and bool(frees_capacity.any())

    def _may_isolate(self, limit: float) -> bool:
        if not self._policy.isolate_dominant_key:
            return False

        dominant_share = SAMPLING_MARGIN * self._policy.dominant_key_share
        if self._all_known and self._hottest_bin < dominant_share:
            return False

        demand = self._by_segment([cohort.demand for cohort in self._cohorts])
        known_share = self._topic.shares[demand >= 0].sum()
        is_dominated = self._hottest_bins >= dominant_share * known_share
        return bool((is_dominated & (demand > ISOLATION_FLOOR * limit)).any())

    @cached_property
    def _hottest_bins(self) -> Series:
        bins = [self._topic.heat(segment.hash_range).max() for segment in self._topic.layout.active]
        return np.where(self._splittable, bins, 0.0)

    @cached_property
    def _hottest_bin(self) -> float:
        return float(self._hottest_bins.max())

    def may_merge(self, now_ms: int) -> bool:
        """Return whether any run of the minimum length can be cold enough and old enough to merge."""
        topic = self._topic
        policy = self._policy
        if len(topic.shares) <= max(1, policy.min_segments):
            return False

        cold_limit = policy.merge_msg_rate_in_threshold * ROUNDING
        target_limit = policy.merge_target_share * policy.split_msg_rate_in_threshold * ROUNDING
        run_limit = target_limit or cold_limit * len(self._run_kernel)

        if self._peak_shares_until_ms is not None and now_ms >= self._peak_shares_until_ms:
            self._bound_peak_shares(now_ms)
        if not self._least_run_share * self._lowest_demand <= run_limit:
            return False
        peak = self._least_peak(now_ms)
        if self._least_run_share * peak > run_limit:
            return False

        demand = self._by_segment([cohort.demand for cohort in self._cohorts])
        load = np.maximum(demand, self._least_shares * peak)
        if policy.merge_peak_seconds:
            load = np.maximum(load, self._by_segment([cohort.rate for cohort in self._cohorts]))

        is_ready = now_ms >= topic.created_ms + round(policy.merge_min_age_seconds * 1000)
        is_idle = (demand < cold_limit) & (policy.merge_idle_share > 0)
        is_ready &= (now_ms >= self._repeat_ms) | is_idle
        is_ready &= load <= (target_limit or cold_limit)

        run_loads = np.convolve(np.where(is_ready, load, np.nan), self._run_kernel, "valid")
        return bool((run_loads <= run_limit).any())

    def _least_peak(self, now_ms: int) -> float:
        """Return the topic's peak rate over the shortest peak window that any segment can have."""
        seconds = self._policy.merge_peak_seconds
        if not seconds:
            return 0.0

        peak = self._rollups.peak(now_ms, seconds)
        if self._lowest_rate < self._policy.merge_idle_share * peak * self._peak_excess:
            return self._rollups.peak(now_ms, min(seconds, IDLE_PEAK_SECONDS))
        return peak

    def _bound_peak_shares(self, now_ms: int) -> None:
        """Bound each segment's share of a past peak, which the service estimates from older histograms."""
        topic = self._topic
        seconds = self._policy.merge_peak_seconds
        since_ms = history_start_ms(now_ms, seconds)
        sealed = topic.sealed_since(since_ms) if seconds else []
        by_layout = np.array([topic.shares, *topic.inherited_shares(sealed)])

        self._least_shares = by_layout.min(axis=0)
        self._least_run_share = float(np.convolve(self._least_shares, self._run_kernel, "valid").min())
        self._peak_excess = ROUNDING * float((by_layout / np.maximum(topic.shares, 1e-12)).max())

        # The bounds change when the oldest sealed segment leaves the peak window.
        self._peak_shares_until_ms = now_ms + sealed[0].sealed_at_ms - since_ms if sealed else None

    @cached_property
    def _repeat_ms(self) -> Series:
        """The time until which a reverted merge can block each segment."""
        topic = self._topic
        span_ms = round(self._policy.merge_repeat_seconds * 1000)
        is_small = len(topic.shares) <= small_topic_limit(self._policy.max_segments)

        reverted_ids = {
            segment_id for segment_id, lifetime_ms in topic.merged_for_ms.items() if lifetime_ms < span_ms
        }
        was_reverted = np.array([segment.segment_id in reverted_ids for segment in topic.layout.active])
        return np.where(is_small & was_reverted, topic.created_ms + span_ms, 0.0)

    def _by_segment(self, by_cohort: list[float]) -> Series:
        rates: Series = np.array(by_cohort)[self._cohort_index] * self._topic.shares
        return rates


# Profile


class ProfileRules:
    """Evaluate a policy when the service would: after an operation, a guard's expiry or a load change.

    With `screened=False`, every evaluation calls `decide`, which is slower.
    """

    def __init__(self, history: History, policy: AutoScalePolicy, *, screened: bool = True) -> None:
        self.policy = policy
        self._reports = Reports(history, policy)
        self._rollups = Rollups(history, policy, self._reports.interval_ms)

        self._screened = screened
        self._screen: Screen | None = None
        self._has_merge_delays = any(
            (policy.merge_min_age_seconds, policy.merge_peak_seconds, policy.merge_repeat_seconds)
        )

        self._interval_ms = milliseconds(policy.auto_scale_interval_seconds)
        self._is_throttled = self._interval_ms > history.step_ms
        self._not_before_ms = history.start_ms + self._interval_ms
        self._due_ms: int | None = None
        """The time of the next evaluation, or None if only a change of the load or schedule causes one."""
        self._last_action_ms: dict[str, int] = {}

        self._minimum = policy.min_segments if policy.split_to_min_segments else 1
        self._scheduled_minimum = 0
        has_minimum = policy.all_schedules or self._minimum > 1
        self._schedule_change_ms: int | None = 0 if has_minimum else None
        """When the minimum must be checked next, or None if never. The first step checks any minimum."""

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> Iterator[Action]:
        """Yield the actions for a step. The caller must execute each one before it takes the next."""
        if self._schedule_change_ms is not None and now_ms >= self._schedule_change_ms:
            self._update_schedule(now_ms)
        screen = self._screen or self._track(topic)
        self._receive_load(screen, now_ms)

        while self.policy.enabled and self._due_ms is not None and now_ms >= self._due_ms:
            self._not_before_ms = now_ms + self._interval_ms
            can_skip = self._screened and len(topic.shares) >= max(self._minimum, self._scheduled_minimum)
            if can_skip and not self._needs_decision(screen, now_ms):
                # Without a decision, the expiry of age and peak guards is unknown, so check again.
                waits_for_load = self._is_throttled and not self._has_merge_delays
                self._due_ms = None if waits_for_load else self._not_before_ms
                return

            decision = decide(self.snapshot(topic, now_ms), now_ms)
            if not decision.kind:
                self._due_ms = decision.next_expiry_ms
                return

            self._last_action_ms[decision.kind] = now_ms
            yield from decision.actions
            screen = self._track(topic)

    def _receive_load(self, screen: Screen, now_ms: int) -> None:
        """Store the reports and rollups that have arrived. Any of them makes an evaluation due."""
        has_new_reports = self._reports.advance(now_ms)
        if has_new_reports:
            screen.refresh()
        has_new_rollups = self.policy.uses_history and self._rollups.advance(now_ms)
        if not (has_new_reports or has_new_rollups):
            return

        if self._due_ms is None or self._due_ms > self._not_before_ms:
            self._due_ms = self._not_before_ms

    def snapshot(self, topic: SimulatedTopic, now_ms: int) -> Snapshot:
        """Return what the service would know about the topic."""
        policy = self.policy
        loads = self._reports.records(topic)

        recent = RecentLoad()
        if policy.uses_history:
            sealed = topic.sealed_since(history_start_ms(now_ms, policy.merge_peak_seconds))
            recent = summarize_recent_load(
                topic.layout,
                self._rollups.read(topic, now_ms),
                loads,
                past={segment.segment_id: segment.hash_range for segment in sealed},
                now_ms=now_ms,
                peak_seconds=policy.merge_peak_seconds,
                idle_share=policy.merge_idle_share,
            )

        return Snapshot(
            layout=topic.layout,
            policy=policy,
            loads=loads,
            trends=recent.trends,
            peaks=recent.peaks,
            heat=recent.heat,
            merged_for_ms=topic.merged_for_ms,
            last_split_at_ms=self._last_action_ms.get("SPLIT"),
            last_merge_at_ms=self._last_action_ms.get("MERGE"),
            last_rebucket_at_ms=self._last_action_ms.get("REBUCKET"),
        )

    def _update_schedule(self, now_ms: int) -> None:
        window = open_window(self.policy.all_schedules, now_ms)
        self._scheduled_minimum = window.schedule.min_segments if window else 0
        self._schedule_change_ms = next_change_ms(self.policy.all_schedules, now_ms)

        self._due_ms = now_ms
        self._screen = None  # It depends on the minimum.

    def _track(self, topic: SimulatedTopic) -> Screen:
        self._reports.track(topic)
        policy = replace(self.policy, min_segments=max(self.policy.min_segments, self._scheduled_minimum))
        self._screen = Screen(topic, policy, self._reports, self._rollups)
        return self._screen

    def _needs_decision(self, screen: Screen, now_ms: int) -> bool:
        if self._is_throttled:
            # A blocked rule matters too, because the expiry of its cooldown sets the next evaluation.
            return screen.may_split(even_if_blocked=True) or screen.may_merge(now_ms)

        can_split = self._has_cooled("SPLIT", self.policy.split_cooldown_seconds, now_ms)
        if can_split and screen.may_split(even_if_blocked=False):
            return True

        can_merge = self._has_cooled("MERGE", self.policy.merge_cooldown_seconds, now_ms)
        return can_merge and screen.may_merge(now_ms)

    def _has_cooled(self, kind: str, seconds: float, now_ms: int) -> bool:
        last_ms = self._last_action_ms.get(kind)
        return last_ms is None or now_ms >= last_ms + milliseconds(seconds)


def resolve_policy(profile: str, override: Mapping[str, Any], max_segments: int) -> AutoScalePolicy:
    """Resolve a profile with an override. `max_segments` applies unless the override sets its own."""
    return resolve({"maxSegments": max_segments, **override, "profile": profile}).policy
