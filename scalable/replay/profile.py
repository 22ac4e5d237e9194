"""Run the service's `decide` function on simulated load records and rollups."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from scalable.domain.autoscale.decision import Action
from scalable.domain.autoscale.evaluate import Snapshot, decide
from scalable.domain.autoscale.policy import AutoScalePolicy, resolve
from scalable.domain.autoscale.schedules import next_change_ms, open_window
from scalable.domain.autoscale.snapshot import milliseconds
from scalable.domain.load.history import RecentLoad, history_start_ms, summarize_recent_load
from scalable.replay.history import History
from scalable.replay.reports import Reports
from scalable.replay.rollups import Rollups
from scalable.replay.screening import Screen
from scalable.replay.topic import SimulatedTopic


class ProfileRules:
    """Evaluate a policy when the service would: after an operation, a guard's expiry or a load change.

    With `screened=False`, every evaluation calls `decide`, which is slower.
    """

    def __init__(self, history: History, policy: AutoScalePolicy, *, screened: bool = True) -> None:
        self.policy = policy
        self._screened = screened
        self._reports = Reports(history, policy)
        self._rollups = Rollups(history, policy, self._reports.interval_ms)
        self._interval_ms = milliseconds(policy.auto_scale_interval_seconds)
        self._is_throttled = self._interval_ms > history.step_ms
        self._has_merge_delays = any(
            (policy.merge_min_age_seconds, policy.merge_peak_seconds, policy.merge_repeat_seconds)
        )
        self._due_ms: float = math.inf
        self._not_before_ms = history.start_ms + self._interval_ms
        self._last_ms: dict[str, int] = {}
        self._scheduled_minimum = 0
        self._schedule_change_ms = 0 if policy.schedules else math.inf
        self._screen: Screen | None = None

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> Iterator[Action]:
        """Yield the actions for a step. The caller must execute each one before it takes the next."""
        if now_ms >= self._schedule_change_ms:
            self._update_schedule(now_ms)
        screen = self._screen or self._track(topic)
        if changed := self._reports.advance(now_ms):
            screen.refresh()
        if (self.policy.uses_history and self._rollups.advance(now_ms)) or changed:
            self._due_ms = min(self._due_ms, self._not_before_ms)
        while self.policy.enabled and now_ms >= self._due_ms:
            self._not_before_ms = now_ms + self._interval_ms
            can_skip = self._screened and len(topic.shares) >= self._scheduled_minimum
            if can_skip and not self._needs_decision(screen, now_ms):
                # Without a decision, the expiry of age and peak guards is unknown, so check again.
                waits_for_load = self._is_throttled and not self._has_merge_delays
                self._due_ms = math.inf if waits_for_load else self._not_before_ms
                return
            decision = decide(self.snapshot(topic, now_ms), now_ms)
            if not decision.kind:
                self._due_ms = decision.next_expiry_ms or math.inf
                return
            self._last_ms[decision.kind] = now_ms
            yield from decision.actions
            screen = self._track(topic)

    def snapshot(self, topic: SimulatedTopic, now_ms: int) -> Snapshot:
        """Return what the service would know about the topic."""
        policy, loads, recent = self.policy, self._reports.records(topic), RecentLoad()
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
            last_split_at_ms=self._last_ms.get("SPLIT"),
            last_merge_at_ms=self._last_ms.get("MERGE"),
            last_rebucket_at_ms=self._last_ms.get("REBUCKET"),
        )

    def _update_schedule(self, now_ms: int) -> None:
        window = open_window(self.policy.schedules, now_ms)
        self._scheduled_minimum = window.schedule.min_segments if window else 0
        self._schedule_change_ms = next_change_ms(self.policy.schedules, now_ms) or math.inf
        self._due_ms, self._screen = now_ms, None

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
        return now_ms >= self._last_ms.get(kind, -math.inf) + milliseconds(seconds)


def resolve_policy(profile: str, override: Mapping[str, Any], max_segments: int) -> AutoScalePolicy:
    """Resolve a profile with an override. `max_segments` applies unless the override sets its own."""
    return resolve({"maxSegments": max_segments, **override, "profile": profile}).policy
