"""The recent load history that the autoscaler reads."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Literal

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from scalable.domain.autoscale.evaluate import Snapshot
from scalable.domain.autoscale.policy import MAX_PEAK_SECONDS
from scalable.metadata.clock import milliseconds, to_datetime
from scalable.models import LoadRollup, SegmentLoad
from scalable.services import load, retention
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.load import ReportedStatus
from tests.support.scaling import evaluate_topic
from tests.support.services.aged_topics import split
from tests.support.services.autoscale import COLD, due_in_seconds, report, topic_with_policy
from tests.support.services.load_history import preview, read, read_many, read_snapshots
from tests.support.topology import read_layout

pytestmark = [pytest.mark.core, pytest.mark.django_db]

MINUTE_MS = 60_000
PARTS = 32
PEAKS: dict[str, Any] = {"mergePeakSeconds": 1_200, "mergeTargetShare": 0.9}
MERGES: dict[str, Any] = {**PEAKS, "mergeMinAgeSeconds": 0}

_INSERT_ROLLUPS = """
INSERT INTO scalable_loadrollup (topic_id, segment_id, minute, mean, peak, span_minutes, observed_ms)
SELECT %(topic)s, segment_id, %(newest)s - make_interval(mins => back), %(mean)s, %(mean)s, 1, 60000
FROM generate_series(%(first)s, %(last)s) AS segment_id,
     generate_series(0, %(minutes)s - 1) AS back
"""


@pytest.fixture
def newest_ms() -> int:
    """Return the start of the current minute."""
    return milliseconds(timezone.now()) // MINUTE_MS * MINUTE_MS


def report_minute(
    topic: TopicRecord, rates: Mapping[int, float], minute_ms: int, *, observed_ms: int = MINUTE_MS
) -> int:
    """Report one minute of load and return the number of rollups written."""
    entries = [
        {
            "topic": str(topic.name),
            "incarnation": topic.incarnation,
            "segmentId": segment_id,
            "minuteMs": minute_ms,
            "mean": [rate / PARTS] * PARTS,
            "max": [rate / PARTS] * PARTS,
            "observedMs": observed_ms,
        }
        for segment_id, rate in rates.items()
    ]
    return load.report_load_history(entries=entries).written


def report_rates(topic: TopicRecord, rates: Mapping[int, float]) -> None:
    """Report the inbound message rate of each segment."""
    report(topic, {key: {**COLD, "msgRateIn": rate} for key, rate in rates.items()})


def highest(snapshot: Snapshot) -> dict[int, float]:
    """Return each segment's highest inbound message rate."""
    return {
        key: max((peak.rates.msg_rate_in for peak in peaks), default=0.0)
        for key, peaks in snapshot.peaks.items()
    }


@pytest.mark.django_db(transaction=True)
def test_history_includes_pruned_ancestors(newest_ms: int) -> None:
    topic = topic_with_policy(segments=1, **MERGES, lookAheadSeconds=20)
    for back, rate in ((9, 20_000.0), (3, 800.0), (2, 800.0), (1, 800.0)):
        report_minute(topic, {0: rate}, newest_ms - back * MINUTE_MS)
    split(topic, 0)
    split(topic, 1)
    assert sorted(retention.prune_topic(incarnation=topic.incarnation)) == [0, 1]
    assert set(read_layout(topic).segments) == {2, 3, 4}
    report_rates(topic, {2: 400, 3: 200, 4: 200})
    snapshot = read(topic)
    assert highest(snapshot) == {2: 10_000, 3: 5_000, 4: 5_000}
    decision, guards = preview(topic)
    assert decision.action is None
    assert guards["RECENT_PEAK"].next_eligible_at_ms == newest_ms - 8 * MINUTE_MS + 1_200_000


@pytest.mark.django_db(transaction=True)
def test_last_minute_is_accepted_after_pruning(newest_ms: int) -> None:
    topic = topic_with_policy(segments=1, **MERGES)
    split(topic, 0)
    assert retention.prune_topic(incarnation=topic.incarnation) == (0,)
    assert report_minute(topic, {0: 600.0}, newest_ms - MINUTE_MS) == 1
    assert report_minute(topic, {999: 600.0}, newest_ms - MINUTE_MS) == 0
    assert highest(read(topic)) == {1: 300, 2: 300}


@pytest.mark.django_db(transaction=True)
def test_split_does_not_create_a_false_peak(newest_ms: int) -> None:
    topic = topic_with_policy(segments=1, **MERGES)
    split(topic, 0)
    report_minute(topic, {0: 1_200.0 * 5 / 6}, newest_ms - MINUTE_MS)
    report_minute(topic, {1: 600.0, 2: 600.0}, newest_ms - MINUTE_MS, observed_ms=10_000)
    report_minute(topic, {1: 600.0, 2: 600.0}, newest_ms, observed_ms=5_000)
    report_rates(topic, {1: 600, 2: 600})
    snapshot = read(topic)
    assert highest(snapshot) == {1: 0, 2: 0}
    assert snapshot.peaks.keys() == {1, 2}
    assert preview(topic)[0].kind == "MERGE"


def test_trend_needs_no_rollups() -> None:
    topic = topic_with_policy(lookAheadSeconds=20)
    report_rates(topic, {0: 5_000})
    assert preview(topic)[1].keys() == {"TREND_UNKNOWN"}
    trend: dict[str, Any] = {"trendRates": [9_000, 0, 0, 0], "trendSlopes": [100, 0, 0, 0]}
    report(topic, {0: {**COLD, "msgRateIn": 7_000, **trend}})
    assert preview(topic)[0].kind == "SPLIT"


def test_missing_history_blocks_merges_and_is_reported(newest_ms: int) -> None:
    topic = topic_with_policy(segments=2, **MERGES)
    report_rates(topic, {0: 100, 1: 5_000})
    decision, guards = preview(topic)
    assert (decision.action, "PEAK_UNKNOWN" in guards) == (None, True)
    for back in range(3):
        report_minute(topic, {0: 100.0, 1: 5_000.0}, newest_ms - back * MINUTE_MS)
    assert "PEAK_UNKNOWN" not in preview(topic)[1]


def report_progress(query: Literal["rates", "minutes"], *, seconds_ago: int) -> None:
    watermark_ms = milliseconds(timezone.now()) - seconds_ago * 1000
    status = ReportedStatus(reporter="spark", query=query, batch_id=watermark_ms, watermark_ms=watermark_ms)
    load.report_pipeline_status(batch=status)


def test_idle_topic_waits_for_the_peaks_of_an_outage(newest_ms: int) -> None:
    quiet, busy = (topic_with_policy(name, segments=2, **MERGES) for name in ("quiet", "busy"))
    for topic in (quiet, busy):
        report(topic, {0: COLD, 1: COLD})
    report_progress("rates", seconds_ago=3 * 3600)
    report_progress("rates", seconds_ago=0)

    report_progress("minutes", seconds_ago=240)
    evaluate_topic(incarnation=quiet.incarnation)
    assert preview(quiet)[1].keys() == preview(busy)[1].keys() == {"PEAK_UNKNOWN"}
    assert due_in_seconds(quiet) <= 30

    report_minute(busy, {0: 9_000.0, 1: 9_000.0}, newest_ms - 3 * MINUTE_MS)
    report_progress("minutes", seconds_ago=0)
    assert preview(quiet)[0].kind == "MERGE"
    assert preview(busy)[1].keys() == {"RECENT_PEAK"}


@pytest.mark.parametrize(("pause_seconds", "guards"), [(30, set()), (3 * 3600, {"MERGE_WINDOW"})])
def test_outage_restarts_the_merge_window(pause_seconds: int, guards: set[str]) -> None:
    topic = topic_with_policy(segments=2, mergeWindowSeconds=300)
    report(topic, {0: COLD, 1: COLD})
    SegmentLoad.objects.update(modified_at=timezone.now() - timedelta(hours=4))

    report_progress("rates", seconds_ago=pause_seconds)
    report_progress("rates", seconds_ago=0)
    assert preview(topic)[1].keys() == guards


def test_idle_topic_needs_no_history() -> None:
    topic = topic_with_policy(segments=2, **MERGES, lookAheadSeconds=20)
    report(topic, {0: COLD, 1: COLD})
    decision, guards = preview(topic)
    assert (decision.kind, guards) == ("MERGE", {})


@pytest.mark.nightly
def test_batch_read_matches_individual_reads(newest_ms: int) -> None:
    """The history length and row count of other topics in the batch must not matter."""
    records = [
        topic_with_policy("short", segments=2, **PEAKS),
        topic_with_policy("none", segments=2),
        topic_with_policy("trend", segments=2, lookAheadSeconds=60),
        topic_with_policy("long", segments=2, **{**PEAKS, "mergePeakSeconds": MAX_PEAK_SECONDS}),
        topic_with_policy("balanced", segments=2, loadBalancedSplit=True),
    ]
    for record in records:
        report_rates(record, {0: 50, 1: 60})
        fill(record, newest_ms, segments=(0, 1), minutes=60, rate=100.0)
        fill(record, newest_ms, segments=(10, 1_009), minutes=11, rate=1.0)
        report_minute(record, {0: 5_000.0}, newest_ms - 15 * MINUTE_MS)
        report_minute(record, {1: 9_000.0}, newest_ms - 40 * MINUTE_MS)
    now_ms = milliseconds(timezone.now())
    alone = [read_many([record], now_ms=now_ms)[0] for record in records]
    together = read_many(records, now_ms=now_ms)
    for snapshot, other in zip(alone, together, strict=True):
        assert (snapshot.heat, snapshot.trends, snapshot.peaks) == (other.heat, other.trends, other.peaks)
    assert highest(together[0]) == pytest.approx({0: 5_000, 1: 100})
    assert highest(together[3]) == pytest.approx({0: 5_000, 1: 9_000})


def fill(topic: TopicRecord, newest_ms: int, *, segments: tuple[int, int], minutes: int, rate: float) -> None:
    """Insert rollups for a range of segment ids, whether or not the segments exist."""
    with connection.cursor() as cursor:
        cursor.execute(
            _INSERT_ROLLUPS,
            {
                "topic": topic.incarnation,
                "newest": to_datetime(newest_ms),
                "mean": [rate],
                "first": segments[0],
                "last": segments[1],
                "minutes": minutes,
            },
        )


def test_peak_window_is_capped_at_one_hour(newest_ms: int) -> None:
    topic = topic_with_policy(segments=2, **{**MERGES, "mergePeakSeconds": MAX_PEAK_SECONDS})
    report_rates(topic, {0: 100, 1: 100})
    report_minute(topic, {0: 100.0, 1: 100.0}, newest_ms)
    report_minute(topic, {0: 90_000.0}, newest_ms - 100 * MINUTE_MS)
    report_minute(topic, {0: 50_000.0}, newest_ms - 30 * MINUTE_MS)
    assert LoadRollup.objects.filter(topic_id=topic.incarnation, span_minutes=1).count() == 4
    assert highest(read(topic)) == {0: 50_000, 1: 0}
    guard = preview(topic)[1]["RECENT_PEAK"]
    assert guard.next_eligible_at_ms == newest_ms - 29 * MINUTE_MS + MAX_PEAK_SECONDS * 1_000


def test_query_count_is_constant(newest_ms: int) -> None:
    records = [topic_with_policy(f"topic {number}", segments=2, profile="recommended") for number in range(6)]
    for record in records:
        report_rates(record, {0: 50, 1: 60})
        fill(record, newest_ms, segments=(0, 3), minutes=4, rate=10.0)
    records = [topics.get_topic(name=record.name) for record in records]
    with CaptureQueriesContext(connection) as single_queries:
        read_snapshots(records[:1])
    with CaptureQueriesContext(connection) as batch_queries:
        read_snapshots(records)
    assert len(batch_queries) == len(single_queries)
