"""Advice on a topic's autoscaling policy, and the rules for when a replay confirms it.

`scalable.replay.advice` proposes and replays the changes. See docs/design/autoscaling.md#replays-and-advice.
"""

import hashlib
from collections.abc import Mapping
from datetime import date
from math import ceil
from typing import Any, Literal

import msgspec

from scalable.domain.autoscale.policy import AutoScalePolicy, resolve
from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD, ThresholdPeriod

ADVICE_FILE = "advice.json"
"""The job's output: one `Verdict` per line."""
REPLAYED_DAYS = 7
MIN_RECORDED_OVERLOAD_MINUTES = 2
MIN_REPLAYED_OVERLOAD_MINUTES = 1
"""Lower than the recorded minimum, because the history counts a minute in full if its mean is too high."""
SERIOUS_OVERLOAD_SHARE = 0.01
"""Most splits follow a short overload. Below this share of the time, only cheap relief is worth advising."""
CHEAP_RELIEF_COST = 1.5
"""The segment-hours of cheap relief, relative to those of the present policy."""
MIN_SAVING_SHARE = 0.2

Cause = Literal["hot_key", "disabled", "max_segments", "recurring_peak", "late_splits", "min_segments"]
Reason = Literal["no_improvement", "not_reproduced", "time_limit"]
Changes = dict[str, Any]
"""Policy fields by JSON name."""


# The job's input. Spark has no access to the database.


class ExportedTopic(msgspec.Struct, frozen=True, kw_only=True):
    topic: str
    incarnation: int
    segments: int
    created_at_ms: int


class PolicyGroup(msgspec.Struct, frozen=True):
    """A resolved policy by JSON name, and the topics that have it."""

    policy: dict[str, Any]
    topics: list[ExportedTopic]


class PolicyExport(msgspec.Struct, frozen=True, kw_only=True):
    """The topics' present policies. `gap_days` are the days of which the load history lacks samples.

    `past_thresholds` has the split thresholds of the reported day by incarnation, as far as they are known.
    If it is None, the present policies count for the whole day.
    """

    groups: tuple[PolicyGroup, ...] = ()
    gap_days: tuple[date, ...] = ()
    nodes: int = 1
    change_threshold: float = DEFAULT_CHANGE_THRESHOLD
    past_thresholds: dict[int, list[ThresholdPeriod]] | None = None


# The job's output


class Replayed(msgspec.Struct, frozen=True):
    """The result of replaying one policy. The overload is given for each 24 hours."""

    overloaded_minutes_by_day: tuple[float, ...]
    segment_hours: float

    @property
    def overloaded_minutes(self) -> float:
        return sum(self.overloaded_minutes_by_day)


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """`rest.Recommendation` describes the fields."""

    cause: Cause
    advice: str
    finding: str
    changes: Changes = msgspec.field(default_factory=dict)
    key: str | None = None
    before: Replayed | None = None
    after: Replayed | None = None
    replayed_minutes: int = 0


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The advice for an overloaded or oversized topic, or the reason why it gets none.

    A verdict holds only for the policy with `policy_id`. The lowest `rank` is the most urgent.
    """

    topic: str
    incarnation: int
    policy_id: str
    rank: int
    advice: Advice | None = None
    reason: Reason | None = None


# Rules


def identify_policy(policy: AutoScalePolicy) -> str:
    """Return a text that changes with any field of the policy."""
    return hashlib.sha256(msgspec.json.encode(policy.to_json())).hexdigest()[:16]


def change_policy(policy: AutoScalePolicy, changes: Mapping[str, Any]) -> AutoScalePolicy:
    return resolve({**policy.to_json(), **changes}).policy


def size_for(demand: float, policy: AutoScalePolicy, *, limit: int) -> int:
    """Return the segments that carry a demand with the headroom that the policy's splits leave."""
    return max(1, ceil(min(demand / policy.split_target_share, limit)))


def is_serious(overloaded_minutes: float, *, minutes: int) -> bool:
    return overloaded_minutes >= minutes * SERIOUS_OVERLOAD_SHARE


def is_affordable(segment_hours: float, before: Replayed, *, minutes: int) -> bool:
    """Return whether relief from an overload is worth these segment-hours."""
    is_cheap = segment_hours <= before.segment_hours * CHEAP_RELIEF_COST
    return is_cheap or is_serious(before.overloaded_minutes, minutes=minutes)


def relieves(before: Replayed, after: Replayed, *, minutes: int) -> bool:
    """Return whether a change halves the overload, at a fair price and without making any day worse."""
    is_halved = after.overloaded_minutes * 2 <= before.overloaded_minutes
    is_fair = is_affordable(after.segment_hours, before, minutes=minutes)
    return is_halved and is_fair and _worsens_no_day(before, after)


def saves(before: Replayed, after: Replayed) -> bool:
    """Return whether a change saves enough segment-hours, without adding overload on any day."""
    is_cheaper = after.segment_hours <= before.segment_hours * (1 - MIN_SAVING_SHARE)
    return is_cheaper and _worsens_no_day(before, after)


def _worsens_no_day(before: Replayed, after: Replayed) -> bool:
    days = zip(before.overloaded_minutes_by_day, after.overloaded_minutes_by_day, strict=True)
    return all(minutes_after <= minutes_before for minutes_before, minutes_after in days)
