"""Peaks are preserved across splits, merges and pruning."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.autoscale.snapshot import EvaluationContext
from scalable.domain.keyspace import KEYSPACE_SIZE, HashRange
from scalable.domain.load import (
    MAX_OUTBOUND_FACTOR,
    MINUTE_MS,
    LoadRecord,
    MinuteLoad,
    RecentLoad,
    SegmentRates,
    summarize_recent_load,
)
from scalable.domain.segments import Segment
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.cases import NOW_MS, load, snapshot

START_MS = NOW_MS // MINUTE_MS * MINUTE_MS
RATE = 6_400.0
PARTS = 32
PEAK_SECONDS = 600


@dataclass
class TopicHistory:
    """A topic's current layout, and the same layout without pruning."""

    layout: Layout
    unpruned: Layout
    now_ms: int

    @property
    def pruned(self) -> dict[int, HashRange]:
        pruned_ids = self.unpruned.segments.keys() - self.layout.segments.keys()
        return {key: self.unpruned.segments[key].hash_range for key in pruned_ids}

    def recent(self, minutes: Sequence[MinuteLoad], records: dict[int, LoadRecord]) -> RecentLoad:
        return summarize_recent_load(
            self.layout,
            minutes,
            records,
            past=self.pruned,
            now_ms=self.now_ms,
            peak_seconds=PEAK_SECONDS,
        )


@st.composite
def histories(draw: st.DrawFn) -> TopicHistory:
    """Generate a few minutes of splits and merges, possibly several in one minute."""
    now_ms = START_MS + draw(st.integers(4 * MINUTE_MS, 9 * MINUTE_MS))
    layout = Layout.initial(draw(st.integers(1, 3)), START_MS)
    for at_ms in sorted(draw(st.lists(st.integers(START_MS + 1, now_ms - 1), max_size=6))):
        index = draw(st.integers(0, len(layout.active) - 1))
        run = [each.segment_id for each in layout.active[index : index + 2]]
        merges = len(run) > 1 and draw(st.booleans())
        plan = layout.plan_merge(run) if merges else layout.plan_split(run[0])
        layout = layout.apply(plan, at_ms)
    left = layout
    for segment_id in sorted(layout.segments):
        segment = left.segments[segment_id]
        if not segment.is_active and not segment.parent_ids and draw(st.booleans()):
            left = left.prune(segment_id)
    return TopicHistory(left, layout, now_ms)


def steady_rate(segment: Segment) -> float:
    """Return a segment's share of a constant, uniform load."""
    return RATE * segment.hash_range.size / KEYSPACE_SIZE


def rollups(past: TopicHistory) -> Iterator[MinuteLoad]:
    """Yield the rollups that the pipeline would report for a constant load.

    A segment is observed from its creation until the end of the minute, even if it is sealed earlier.
    """
    for segment in past.unpruned.segments.values():
        sealed_ms = past.now_ms if segment.is_active else segment.sealed_at_ms
        for minute_ms in range(START_MS, past.now_ms, MINUTE_MS):
            seen_ms = max(minute_ms, segment.created_at_ms)
            until_ms = min(minute_ms + MINUTE_MS, past.now_ms)
            sending_ms = min(until_ms, sealed_ms) - seen_ms
            if sending_ms > 0:
                mean = steady_rate(segment) * sending_ms / (until_ms - seen_ms) / PARTS
                yield MinuteLoad(segment.segment_id, minute_ms, [mean] * PARTS, until_ms - seen_ms)


@given(histories())
def test_layout_changes_create_no_false_peaks(past: TopicHistory) -> None:
    records = {
        each.segment_id: LoadRecord(SegmentRates(steady_rate(each)), past.now_ms)
        for each in past.layout.active
    }
    summary = past.recent(list(rollups(past)), records)
    assert summary.peaks.keys() == records.keys()
    for key, record in records.items():
        steady = record.rates.msg_rate_in
        assert all(peak.rates.msg_rate_in == pytest.approx(steady) for peak in summary.peaks[key])


@given(histories(), st.integers(1, 3))
def test_peak_is_inherited_by_current_segments(past: TopicHistory, busy: int) -> None:
    busy_ms = START_MS + busy * MINUTE_MS
    minutes = [
        MinuteLoad(each.segment_id, each.minute_ms, [3 * rate for rate in each.parts], each.observed_ms)
        if each.minute_ms == busy_ms
        else each
        for each in rollups(past)
    ]
    records = {
        each.segment_id: LoadRecord(SegmentRates(steady_rate(each)), past.now_ms)
        for each in past.layout.active
    }
    summary = past.recent(minutes, records)
    for each in past.layout.active:
        highest = max(summary.peaks[each.segment_id], key=lambda peak: peak.rates.msg_rate_in)
        assert highest.rates.msg_rate_in == pytest.approx(3 * steady_rate(each))
        assert highest.until_ms == busy_ms + MINUTE_MS + PEAK_SECONDS * 1_000


BY_MINUTE = st.dictionaries(st.integers(0, 30), st.integers(0, 50).map(float), max_size=20)


def one_segment(by_minute: dict[int, float], record: LoadRecord | None, now_ms: int) -> RecentLoad:
    """Summarize the load of a single-segment topic."""
    minutes = [MinuteLoad(0, START_MS + at * MINUTE_MS, (rate,)) for at, rate in by_minute.items()]
    loads = {} if record is None else {0: record}
    layout = Layout.initial(1, START_MS)
    return summarize_recent_load(layout, minutes, loads, past={}, now_ms=now_ms, peak_seconds=PEAK_SECONDS)


@given(BY_MINUTE, st.integers(0, 50), st.integers(31 * 60, 60 * 60))
def test_peaks_match_a_sliding_window_maximum(
    by_minute: dict[int, float], rate: int, later_seconds: int
) -> None:
    now_ms, later_ms = START_MS + 31 * MINUTE_MS, START_MS + later_seconds * 1_000
    record = load(float(rate))
    by_minute = {30: 1.0, **by_minute}
    peaks = one_segment(by_minute, record, now_ms).peaks
    case = snapshot(1, {0: record}, {"mergePeakSeconds": PEAK_SECONDS}, peaks=peaks)
    in_window = (
        minute
        for at, minute in by_minute.items()
        if START_MS + (at + 1) * MINUTE_MS > later_ms - PEAK_SECONDS * 1_000
    )
    expected = max((float(rate), *in_window))
    assert EvaluationContext(case, now_ms).with_peak_at(0, later_ms)[0] == pytest.approx(expected)


POSITIVE = st.floats(0.01, 1e6)


@given(
    st.builds(SegmentRates, POSITIVE, POSITIVE, POSITIVE, POSITIVE),
    st.lists(st.floats(0, 1e6), min_size=3, max_size=6),
)
def test_inbound_bytes_scale_and_outbound_rates_are_capped(rates: SegmentRates, series: list[float]) -> None:
    """Consumers that are catching up must not inflate the estimated peaks."""
    count = len(series)
    summary = one_segment(dict(enumerate(series)), LoadRecord(rates, NOW_MS), START_MS + count * MINUTE_MS)
    size = rates.bytes_rate_in / rates.msg_rate_in
    for peak in summary.peaks[0]:
        assert peak.rates.bytes_rate_in == pytest.approx(peak.rates.msg_rate_in * size)
        assert peak.rates.msg_rate_out <= MAX_OUTBOUND_FACTOR * rates.msg_rate_out * (1 + 1e-9)
        assert peak.rates.bytes_rate_out <= MAX_OUTBOUND_FACTOR * rates.bytes_rate_out * (1 + 1e-9)


@pytest.mark.parametrize(
    ("rate", "minutes", "is_known"),
    [
        (10, [], False),
        (10, [1], False),
        (10, [29], True),
        (0, [], True),
        (0, [1], True),
        (None, [], False),
        (None, [30], True),
    ],
)
def test_missing_history_is_unknown_unless_segment_is_idle(
    rate: float | None, minutes: list[int], is_known: bool
) -> None:
    record = None if rate is None else load(rate)
    summary = one_segment(dict.fromkeys(minutes, 10.0), record, START_MS + 31 * MINUTE_MS)
    assert (0 in summary.peaks) == is_known


@pytest.mark.parametrize(("rate", "kept_seconds"), [(19, 60), (20, PEAK_SECONDS)])
def test_peak_expires_early_once_the_range_is_idle(rate: float, kept_seconds: int) -> None:
    end_ms = START_MS + MINUTE_MS
    summary = summarize_recent_load(
        Layout.initial(1, START_MS),
        [MinuteLoad(0, START_MS, (1_000,))],
        {0: load(rate)},
        past={},
        now_ms=end_ms,
        peak_seconds=PEAK_SECONDS,
        idle_share=0.02,
    )
    assert [peak.until_ms for peak in summary.peaks[0]] == [end_ms + kept_seconds * 1_000]
