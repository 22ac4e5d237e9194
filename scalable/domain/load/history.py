"""Derive the autoscaler's view of recent load from load records and per-minute summaries (rollups).

A segment's trend comes from its load record. Rollups give it its recent peaks and its *heat*: a histogram
of the message rate over its hash range. A new segment inherits the peaks that its ancestors had in its
range. In the minute of a split or merge, both parents and children have a rollup, and their messages are
added up.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from scalable.domain.keyspace import HashRange
from scalable.domain.load.projection import estimate_share
from scalable.domain.load.rates import LoadRecord, Peak, SegmentRates, Trend
from scalable.domain.topics.layout import Layout
from scalable.domain.topics.segment import Segment

MINUTE_MS = 60_000
HEAT_MINUTES = 3
MISSING_AFTER_MINUTES = 6
"""The peaks of a segment with traffic are unknown if it has had no rollup for this long."""
IDLE_PEAK_SECONDS = 60
"""The peak window of a range that has become idle."""
MAX_OUTBOUND_FACTOR = 4.0
"""Caps the scaling of outbound rates, which do not follow inbound rates while consumers catch up."""

ByMinute = Mapping[int, float]


class MinuteLoad(NamedTuple):
    """A segment's message rate in equal parts of its range, averaged over the observed part of a minute."""

    segment_id: int
    minute_ms: int
    parts: Sequence[float]
    observed_ms: int = MINUTE_MS


@dataclass(frozen=True, slots=True)
class RecentLoad:
    """Heat, trends and peaks by active segment ID. A missing entry means that the value is unknown."""

    heat: Mapping[int, Sequence[float]] = field(default_factory=dict)
    trends: Mapping[int, Trend] = field(default_factory=dict)
    peaks: Mapping[int, Sequence[Peak]] = field(default_factory=dict)


def history_start_ms(now_ms: int, peak_seconds: float) -> int:
    """Return the earliest start of a rollup that `summarize_recent_load` needs."""
    return now_ms - max(round(peak_seconds * 1000), MISSING_AFTER_MINUTES * MINUTE_MS) - MINUTE_MS


def summarize_recent_load(
    layout: Layout,
    minutes: Iterable[MinuteLoad],
    loads: Mapping[int, LoadRecord],
    *,
    past: Mapping[int, HashRange],
    now_ms: int,
    peak_seconds: float,
    idle_share: float = 0.0,
) -> RecentLoad:
    """Summarize the recent load of the active segments.

    `past` contains the ranges of pruned segments. Rollups count only inbound messages, so the other rates
    are assumed to be proportional to them. A segment whose rate is below `idle_share` of its highest peak
    keeps only the peaks of the last IDLE_PEAK_SECONDS.
    """
    known = [item for item in minutes if item.segment_id in layout.segments or item.segment_id in past]
    by_segment = _by_active_segment(layout, past, known)
    since_ms = now_ms - MISSING_AFTER_MINUTES * MINUTE_MS
    peaks = {}
    for key, by_minute in by_segment.items():
        rates = loads[key].rates if key in loads else SegmentRates()
        if (by_minute or key in loads) and not _is_history_missing(rates, by_minute, since_ms):
            found = peaks[key] = _peaks(rates, by_minute, now_ms, peak_seconds)
            if found and rates.msg_rate_in < idle_share * found[-1].rates.msg_rate_in:
                peaks[key] = _peaks(rates, by_minute, now_ms, min(peak_seconds, IDLE_PEAK_SECONDS))
    return RecentLoad(
        heat=_heat(layout, known, now_ms - HEAT_MINUTES * MINUTE_MS),
        trends={key: record.trend for key, record in loads.items() if record.trend and key in by_segment},
        peaks=peaks,
    )


def _by_active_segment(
    layout: Layout, past: Mapping[int, HashRange], minutes: Iterable[MinuteLoad]
) -> dict[int, ByMinute]:
    """Return the inbound message rate in each active segment's range, by minute.

    The messages of all segments that overlapped the range in a minute are added up and divided by the
    longest observed time among them. A sealed segment is observed until the end of its last minute.
    """
    messages: dict[int, dict[int, float]] = {item.segment_id: defaultdict(float) for item in layout.active}
    observed_ms: dict[int, dict[int, int]] = {item.segment_id: defaultdict(int) for item in layout.active}
    ends = [item.hash_range.end for item in layout.active]
    for source_id, at_ms, parts, duration_ms in minutes:
        if source_id in messages:
            shares = [(source_id, 1.0)]
        else:
            source = past.get(source_id) or layout.segments[source_id].hash_range
            heirs = _overlapping_segments(layout, ends, source)
            shares = [(item.segment_id, estimate_share(item.hash_range, source, parts)) for item in heirs]
        total = sum(parts) * duration_ms
        for key, share in shares:
            messages[key][at_ms] += total * share
            observed_ms[key][at_ms] = max(observed_ms[key][at_ms], duration_ms)
    return {
        key: {at_ms: sent / observed_ms[key][at_ms] for at_ms, sent in result.items()}
        for key, result in messages.items()
    }


def _overlapping_segments(layout: Layout, ends: Sequence[int], hash_range: HashRange) -> Iterable[Segment]:
    """Yield the active segments that overlap a range. `ends` lists their end hashes in order."""
    for index in range(bisect_left(ends, hash_range.start), len(ends)):
        if layout.active[index].hash_range.start > hash_range.end:
            return
        yield layout.active[index]


def _heat(layout: Layout, minutes: Iterable[MinuteLoad], since_ms: int) -> dict[int, Sequence[float]]:
    newest = sorted(minutes, key=lambda minute: minute.minute_ms)
    return {
        minute.segment_id: minute.parts
        for minute in newest
        if minute.minute_ms >= since_ms
        and minute.segment_id in layout.segments
        and layout.segments[minute.segment_id].is_active
        and sum(minute.parts) > 0
    }


def _is_history_missing(rates: SegmentRates, by_minute: ByMinute, since_ms: int) -> bool:
    """Return whether a segment has traffic but no recent rollups. Idle segments normally have none."""
    return rates.msg_rate_in > 0 and not any(at_ms >= since_ms for at_ms in by_minute)


def _peaks(rates: SegmentRates, by_minute: ByMinute, now_ms: int, peak_seconds: float) -> tuple[Peak, ...]:
    """Return the minutes that were busier than both the current rate and every later minute.

    A peak expires `peak_seconds` after the end of its minute.
    """
    result: list[Peak] = []
    highest = rates.msg_rate_in
    for at_ms, rate in sorted(by_minute.items(), reverse=True):
        until_ms = at_ms + MINUTE_MS + round(peak_seconds * 1000)
        if until_ms > now_ms and rate > highest:
            highest = rate
            result.append(Peak(_scale_to_rate(rates, rate), until_ms))
    return tuple(result)


def _scale_to_rate(rates: SegmentRates, msg_rate_in: float) -> SegmentRates:
    """Scale all rates to a higher inbound message rate, with a capped factor for outbound rates."""
    if rates.msg_rate_in <= 0:
        return SegmentRates(msg_rate_in, rates.bytes_rate_in, rates.msg_rate_out, rates.bytes_rate_out)
    factor = msg_rate_in / rates.msg_rate_in
    outbound_factor = min(factor, MAX_OUTBOUND_FACTOR)
    return SegmentRates(
        msg_rate_in,
        rates.bytes_rate_in * factor,
        rates.msg_rate_out * outbound_factor,
        rates.bytes_rate_out * outbound_factor,
    )
