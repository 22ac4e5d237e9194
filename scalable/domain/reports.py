"""A topic's part of a daily report, and the advice that follows from it.

A segment's *load* is the highest ratio of one of its rates to that rate's split threshold. Above 1, the
segment is overloaded.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil
from typing import Literal

import msgspec

from scalable.domain.autoscale.policy import AutoScalePolicy, violations
from scalable.domain.keyspace import KEYSPACE_SIZE

TOPICS_FILE = "topics.json"
"""The job's output: one `TopicDay` per line."""
DECIMALS = 3
MAX_PAGE_SIZE = 100
"""Lower than in other lists, because each topic comes with its points."""
MIN_OVERLOAD_MINUTES = 2
MIN_OVERLOAD_SHARE = 0.01
"""Most splits follow a short overload, so a smaller share of the day needs no advice."""
MIN_EXCESS_HOURS = 1

Cause = Literal["hot_key", "disabled", "max_segments", "late_splits", "min_segments"]
Order = Literal["messages", "peakLoad", "overloadedMinutes", "segmentHours", "savedHours"]


class Point(msgspec.Struct, array_like=True, frozen=True):
    """One step of a topic's day. `rest.ReportPoint` describes the fields."""

    at_ms: float
    mean_rate: float
    peak_rate: float
    capacity: float
    segments: float
    peak_load: float


class KeyShare(msgspec.Struct, frozen=True):
    """The bounds of a key's share of the topic's messages."""

    key: str
    share_at_least: float
    share_at_most: float


class TopicDay(msgspec.Struct, frozen=True, kw_only=True):
    """What Spark found for one topic. `rest.TopicReport` describes the fields that users see."""

    topic: str
    incarnation: int
    thresholds: tuple[float, ...]
    """The split thresholds that the loads refer to."""
    minutes: int
    messages: float
    peak_rate: float
    peak_load: float
    peak_demand: float
    """The number of fully loaded segments that the busiest minute amounts to."""
    skew: float | None = None
    fewest_segments: int
    most_segments: int
    segment_hours: float
    needed_hours: float
    saved_hours: float
    overloaded_minutes: float
    late_minutes: float
    """The overloaded time in which the topic was smaller than `most_segments`, or was changing its layout."""
    hot_key_minutes: int = 0
    """The minutes in which one key overloaded a segment by itself."""
    hot_key: str | None = None
    keys: tuple[KeyShare, ...] = ()
    points: tuple[Point, ...] = ()


@dataclass(frozen=True, slots=True)
class Recommendation:
    """`changes` has policy fields by JSON name. It is empty if no policy can help."""

    cause: Cause
    advice: str
    finding: str
    changes: Mapping[str, int | bool] = field(default_factory=dict)


def recommend(day: TopicDay, policy: AutoScalePolicy) -> Recommendation | None:
    """Advise on the topic's present policy, which may have changed since the report was created."""
    if violations(policy) or tuple(policy.split_thresholds.values()) != day.thresholds:
        return None
    if _is_long(day.overloaded_minutes, day):
        return _relieve(day, policy)
    is_oversized = day.segment_hours - day.needed_hours >= max(day.needed_hours, MIN_EXCESS_HOURS)
    return _shrink(day, policy) if is_oversized else None


def _relieve(day: TopicDay, policy: AutoScalePolicy) -> Recommendation | None:
    if day.hot_key_minutes * 2 >= day.overloaded_minutes:
        minutes = min(day.hot_key_minutes, day.overloaded_minutes)  # The first counts partial minutes fully.
        return Recommendation(
            "hot_key",
            "Spread the busiest key over several keys",
            f"One key overloaded its segment for {_count(minutes, 'minute')}. A split cannot divide a key.",
        )
    full_minutes = day.overloaded_minutes - day.late_minutes
    if day.most_segments >= policy.max_segments and _is_long(full_minutes, day):
        return _raise_maximum(day, policy, full_minutes)
    if not policy.enabled:
        return _enable(f"A segment was overloaded for {_count(day.overloaded_minutes, 'minute')}.")
    minimum = min(ceil(day.peak_demand), day.most_segments, policy.max_segments)
    if _is_long(day.late_minutes, day) and minimum > max(policy.min_segments, day.fewest_segments):
        return Recommendation(
            "late_splits",
            f"Keep at least {_count(minimum, 'segment')}",
            f"The load rose faster than the topic split, which overloaded a segment for "
            f"{_count(day.late_minutes, 'minute')}. For peaks at known times, a scaling window costs less.",
            {"minSegments": minimum},
        )
    return None


def _raise_maximum(day: TopicDay, policy: AutoScalePolicy, minutes: float) -> Recommendation | None:
    finding = (
        f"A segment was overloaded for {_count(minutes, 'minute')} while the topic was at its limit of "
        f"{_count(policy.max_segments, 'segment')}."
    )
    if policy.max_segments == 1:
        # This limit protects the order of messages, so no button should lift it.
        advice = "Allow splits, unless the topic needs total order or has encrypted batches"
        return Recommendation("max_segments", advice, finding)
    maximum = min(max(_size_for_peak(day, policy), day.most_segments + 1), KEYSPACE_SIZE)
    if maximum == policy.max_segments:
        return None
    advice = f"Allow up to {_count(maximum, 'segment')}"
    return Recommendation("max_segments", advice, finding, {"maxSegments": maximum})


def _shrink(day: TopicDay, policy: AutoScalePolicy) -> Recommendation | None:
    size = _size_for_peak(day, policy)
    if size >= day.fewest_segments:
        return None
    finding = f"The topic kept {_count(day.fewest_segments, 'segment')}, but its peak fits into {size:,}."
    if policy.min_segments == day.fewest_segments:
        advice = f"Lower the minimum to {_count(size, 'segment')}"
        return Recommendation("min_segments", advice, finding, {"minSegments": size})
    return None if policy.enabled else _enable(finding)


def _enable(finding: str) -> Recommendation:
    return Recommendation("disabled", "Turn autoscaling on", finding, {"enabled": True})


def _size_for_peak(day: TopicDay, policy: AutoScalePolicy) -> int:
    """Return the segments that carry the peak with the headroom that the policy's splits leave."""
    return max(1, ceil(min(day.peak_demand / policy.split_target_share, KEYSPACE_SIZE)))


def _is_long(minutes: float, day: TopicDay) -> bool:
    return minutes >= max(MIN_OVERLOAD_MINUTES, day.minutes * MIN_OVERLOAD_SHARE)


def _count(number: float, noun: str) -> str:
    return f"{number:,.0f} {noun}{'' if round(number) == 1 else 's'}"
