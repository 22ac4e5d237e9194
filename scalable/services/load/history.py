"""Read recent load history for the policy options that use it (an extension to PIP-483)."""

from collections.abc import Mapping, Sequence
from datetime import datetime

from scalable.domain.autoscale.policy import AutoScalePolicy, bounded_seconds
from scalable.domain.keyspace import HashRange
from scalable.domain.load.history import (
    HEAT_MINUTES,
    MINUTE_MS,
    MinuteLoad,
    RecentLoad,
    history_start_ms,
    summarize_recent_load,
)
from scalable.domain.load.rates import LoadRecord
from scalable.metadata.clock import to_datetime
from scalable.metadata.load import reports as metadata
from scalable.metadata.topics import pruned_segments
from scalable.metadata.topics.topics import TopicRecord


def recent_loads(
    topics: Sequence[TopicRecord],
    policies: Mapping[int, AutoScalePolicy],
    loads: Mapping[int, Mapping[int, LoadRecord]],
    *,
    now_ms: int,
) -> dict[int, RecentLoad]:
    """Read as much history for each topic as its policy needs, including that of pruned segments."""
    selected = {topic.incarnation: topic for topic in topics if policies[topic.incarnation].uses_history}
    if not selected:
        return {}
    peak_seconds = {key: bounded_seconds(policies[key].merge_peak_seconds) for key in selected}
    minutes = _read_minutes(selected, peak_seconds, now_ms)
    past = _read_past_ranges(selected, minutes)
    return {
        key: summarize_recent_load(
            topic.layout,
            minutes[key],
            loads[key],
            past=past[key],
            now_ms=now_ms,
            peak_seconds=peak_seconds[key],
            idle_share=policies[key].merge_idle_share,
        )
        for key, topic in selected.items()
    }


def _read_minutes(
    topics: Mapping[int, TopicRecord], peak_seconds: Mapping[int, float], now_ms: int
) -> dict[int, list[MinuteLoad]]:
    rollups = metadata.recent_rollups(
        {key: _clamped_datetime(history_start_ms(now_ms, peak_seconds[key])) for key in topics},
        active=[
            (key, segment.segment_id) for key, topic in topics.items() for segment in topic.layout.active
        ],
        parts_since=_clamped_datetime(now_ms - HEAT_MINUTES * MINUTE_MS),
    )
    minutes: dict[int, list[MinuteLoad]] = {key: [] for key in topics}
    for key, rollup in rollups:
        minutes[key].append(MinuteLoad(rollup.segment_id, rollup.minute_ms, rollup.mean, rollup.observed_ms))
    return minutes


def _clamped_datetime(at_ms: int) -> datetime:
    return to_datetime(max(0, at_ms))


def _read_past_ranges(
    topics: Mapping[int, TopicRecord], minutes: Mapping[int, list[MinuteLoad]]
) -> dict[int, dict[int, HashRange]]:
    """Return the hash ranges of the pruned segments that appear in the history."""
    missing = {
        (key, minute.segment_id)
        for key, topic in topics.items()
        for minute in minutes[key]
        if minute.segment_id not in topic.layout.segments
    }
    past: dict[int, dict[int, HashRange]] = {key: {} for key in topics}
    for (key, segment_id), hash_range in pruned_segments.ranges(missing).items():
        past[key][segment_id] = hash_range
    return past
