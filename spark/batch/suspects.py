"""Choose the *suspects*: the topics that look overloaded or oversized, and so are replayed for advice.

The input is one summary per topic. This module does not use Spark.
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.attached.topics import restrict_policy
from scalable.domain.autoscale.policy import AutoScalePolicy, resolve, violations
from scalable.domain.reports.advice import (
    MIN_RECORDED_OVERLOAD_MINUTES,
    ExportedTopic,
    PolicyExport,
    identify_policy,
)

TOPICS_PER_TASK = 25
ROWS_PER_TASK = 500_000
"""No further topic is read once the more urgent ones have this many rows in the history for each task."""


class Week(NamedTuple):
    """The replayed period, and what the replays need to know besides a topic's history."""

    from_ms: int
    to_ms: int
    is_complete: bool
    nodes: int
    change_threshold: float


class Summary(NamedTuple):
    """A topic's history. `overload` counts the overloaded minutes of each segment."""

    first_ms: int
    rows: int
    overload: int
    demand_at_most: float


class Suspect(NamedTuple):
    """A topic to replay. Its load is known since `from_ms`."""

    topic: ExportedTopic
    policy: AutoScalePolicy
    policy_id: str
    from_ms: int
    summary: Summary

    @property
    def reserved_demand(self) -> float:
        """Below this demand, the topic needs fewer segments than its policy keeps."""
        kept_segments = self.policy.min_segments if self.policy.enabled else self.topic.segments
        return (kept_segments - 1) * self.policy.split_target_share

    @property
    def allowed_policy(self) -> AutoScalePolicy:
        return restrict_policy(self.policy, _tenant(self.topic))


def rank_suspects(
    export: PolicyExport, summaries: Mapping[int, Summary], week: Week, *, recorded_from_ms: int
) -> list[Suspect]:
    """Return the suspects, most urgent first. `summaries` are by incarnation."""
    suspects = []
    for group in export.groups:
        policy = resolve(group.policy).policy
        if violations(policy):
            continue
        policy_id = identify_policy(policy)

        for topic in group.topics:
            # The history has no rows for idle time. A topic that existed before its first row was idle.
            observed_ms = max(topic.created_at_ms, recorded_from_ms)
            summary = summaries.get(topic.incarnation) or Summary(observed_ms, 0, 0, 0.0)
            from_ms = max(min(summary.first_ms, observed_ms), week.from_ms)

            candidate = Suspect(topic, policy, policy_id, from_ms, summary)
            if _tenant(topic) != SYSTEM_TENANT and _needs_attention(candidate, week):
                suspects.append(candidate)

    return _take_turns(suspects)


def count_readable(suspects: list[Suspect], *, tasks: int) -> int:
    """Return how many of the ranked suspects these tasks can read."""
    count = rows = 0
    for suspect in suspects[: tasks * TOPICS_PER_TASK]:
        if rows >= tasks * ROWS_PER_TASK:
            break
        count += 1
        rows += suspect.summary.rows
    return count


def _needs_attention(candidate: Suspect, week: Week) -> bool:
    is_overloaded = candidate.summary.overload >= MIN_RECORDED_OVERLOAD_MINUTES
    is_whole_week = week.is_complete and candidate.from_ms == week.from_ms
    return is_overloaded or (is_whole_week and candidate.summary.demand_at_most < candidate.reserved_demand)


def _take_turns(suspects: list[Suspect]) -> list[Suspect]:
    """Sort by urgency. Tenants take turns, so that one cannot use up the time of all."""
    by_urgency = sorted(
        suspects,
        key=lambda suspect: (-suspect.summary.overload, -suspect.reserved_demand, suspect.topic.incarnation),
    )

    counts = Counter[str]()
    turns = {}
    for suspect in by_urgency:
        tenant = _tenant(suspect.topic)
        turns[suspect.topic.incarnation] = counts[tenant]
        counts[tenant] += 1
    return sorted(by_urgency, key=lambda suspect: turns[suspect.topic.incarnation])


def _tenant(topic: ExportedTopic) -> str:
    return topic.topic.removeprefix("topic://").partition("/")[0]
