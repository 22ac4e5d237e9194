"""Rolling up one-minute load into ten-minute and hourly tiers."""

from typing import Any

import numpy as np
import pytest

from scalable.domain.load import HOURS, MINUTES, TEN_MINUTES, TIERS, active_duration_ms, layers
from scalable.domain.operations import OperationKind
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.models import LoadRollup, Segment
from scalable.services import load, retention
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.services.aged_topics import set_retention
from tests.support.topology import drive, make_topic, request

MINUTE_MS, HOUR_MS = 60_000, 3_600_000


def reported(topic: TopicRecord, minute_ms: int, rate: float, observed_ms: int = 60_000) -> dict[str, Any]:
    """Build a rollup with a different rate in each hash bin."""
    mean = [rate * (part + 1) for part in range(32)]
    return {
        "topic": str(topic.name),
        "incarnation": topic.incarnation,
        "segmentId": 0,
        "minuteMs": minute_ms,
        "mean": mean,
        "max": [2 * value for value in mean],
        "observedMs": observed_ms,
    }


def store(entries: list[dict[str, Any]]) -> None:
    load.report_load_history(entries=entries)
    load.roll_up_history(seconds=60)


def row(topic: TopicRecord, minutes: int, start_ms: int) -> LoadRollup:
    return LoadRollup.objects.get(
        topic_id=topic.incarnation, span_minutes=minutes, minute=to_datetime(start_ms)
    )


@pytest.mark.parametrize("offset_ms", [0, 1, 59 * MINUTE_MS, HOUR_MS - 1, 17 * HOUR_MS + 12_345])
def test_tiers_cover_the_past_without_overlap(offset_ms: int) -> None:
    now_ms = 1_795_737_600_000 + offset_ms
    hours, tens, minutes = layers(now_ms)
    assert (hours.tier, tens.tier, minutes.tier) == (HOURS, TEN_MINUTES, MINUTES)
    assert (hours.to_ms, tens.to_ms, minutes.to_ms) == (tens.from_ms, minutes.from_ms, None)
    for layer in (hours, tens, minutes):
        assert layer.from_ms % HOUR_MS == 0
        assert layer.tier.retention_ms <= now_ms - layer.from_ms < layer.tier.retention_ms + HOUR_MS


def test_rollup_count_is_bounded() -> None:
    assert sum((ring.retention_ms + HOUR_MS) // ring.width_ms for ring in TIERS) == 180 + 294 + 721


@pytest.mark.parametrize(
    ("observed", "start", "width", "created", "sealed", "duration_ms"),
    [
        pytest.param(60_000, 0, 1, -9_000, 10_000, 10_000, id="the minute of the seal"),
        pytest.param(30_000, 0, 1, -9_000, 10_000, 10_000, id="incomplete minute"),
        pytest.param(8_000, 0, 1, -9_000, 10_000, 8_000, id="observed until before the seal"),
        pytest.param(58_000, 0, 1, 2_000, 10_000, 8_000, id="created in it as well"),
        pytest.param(60_000, 0, 1, -9_000, 60_000, 60_000, id="sealed after it"),
        pytest.param(60_000, 0, 1, -9_000, -1, 60_000, id="sealed before it"),
        pytest.param(180_000, 0, 10, -9_000, 130_000, 130_000, id="coarser tier"),
        pytest.param(1_000, 0, 10, -9_000, 130_000, 0, id="coarser tier, briefly observed"),
        pytest.param(600_000, 0, 10, -9_000, 130_000, 130_000, id="read later"),
        pytest.param(420_000, 0, 10, 100_000, 130_000, 30_000, id="created in it and read later"),
    ],
)
def test_active_time_ends_at_the_seal(
    observed: int, start: int, width: int, created: int, sealed: int, duration_ms: int
) -> None:
    day = 24 * HOUR_MS
    found = active_duration_ms(
        observed,
        start_ms=day + start,
        width_ms=width * MINUTE_MS,
        created_ms=day + created,
        sealed_ms=day + sealed,
    )
    assert found == duration_ms


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("burst", "over_ms"),
    [(1_000_000, None), (2, 30_000), (1e-310, 60_000)],
    ids=["steady", "burst", "peak below mean"],
)
@pytest.mark.parametrize("is_pruned", [False, True], ids=["kept", "pruned"])
def test_mean_excludes_time_after_the_seal(burst: float, over_ms: int | None, is_pruned: bool) -> None:
    """Rescaling preserves the message count and never raises the mean above the peak."""
    topic = make_topic("hot-until-sealed", segments=1)
    drive(request(OperationKind.SPLIT, topic))
    sealed = Segment.objects.get(topic_id=topic.incarnation, segment_id=0)
    assert sealed.sealed_at is not None
    minute_ms = milliseconds(sealed.sealed_at) // MINUTE_MS * MINUTE_MS
    sealed.created_at = to_datetime(minute_ms - HOUR_MS)
    sealed.save(update_fields=["created_at"])
    body = reported(topic, minute_ms, 1.0) | {"max": [burst * (part + 1) for part in range(32)]}
    store([body])
    if is_pruned:
        set_retention(topic, 0)
        assert retention.prune_topic(incarnation=topic.incarnation) == (0,)
    (rollup,) = load.get_load_history(name=topic.name, from_ms=minute_ms, to_ms=minute_ms)
    duration_ms = milliseconds(sealed.sealed_at) - minute_ms
    assert rollup.observed_ms == (max(duration_ms, over_ms) if over_ms else max(duration_ms, 1))
    np.testing.assert_allclose(np.array(rollup.mean) * rollup.observed_ms, 60_000 * np.arange(1, 33))
    assert row(topic, 1, minute_ms).observed_ms == 60_000, "the autoscaler reads what was reported"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("observations", "expected_ms"),
    [
        ([60_000, 12_000], 60_000),
        ([12_000, 60_000], 60_000),
        ([12_000, 12_000], 12_000),
        ([5_000, 30_000, 60_000, 60_000, 1, 59_999], 60_000),
    ],
)
def test_longest_observation_wins_then_newest(observations: list[int], expected_ms: int) -> None:
    topic = make_topic("replaced", segments=1)
    minute_ms = (milliseconds(database_now()) // HOUR_MS - 1) * HOUR_MS
    for rate, observed_ms in enumerate(observations, start=1):
        store([reported(topic, minute_ms, rate, observed_ms)])
    newest = max(rate for rate, observed_ms in enumerate(observations, start=1) if observed_ms == expected_ms)
    for span in (1, 10, 60):
        found = row(topic, span, minute_ms)
        assert (found.observed_ms, found.mean[0]) == (expected_ms, newest)


@pytest.mark.django_db(transaction=True)
class TestRollUp:
    def test_rollups_are_exact_in_any_report_order(self) -> None:
        topic = make_topic("rolled", segments=1)
        hour_ms = (milliseconds(database_now()) // HOUR_MS - 1) * HOUR_MS
        rates = [1.0 + number * number % 7 for number in range(60)]
        observed = [60_000 if number else 15_000 for number in range(60)]
        bodies = [
            reported(topic, hour_ms + number * MINUTE_MS, rates[number], observed[number])
            for number in range(60)
            if number not in (25, 26)  # Minutes without samples have no rollup.
        ]
        wrong = reported(topic, hour_ms, 99.0, observed[0])
        for part in (bodies[40:], bodies[:10], bodies[5:45], [wrong], bodies[:1]):
            store(part)
        known = [number for number in range(60) if number not in (25, 26)]
        for minutes in (10, 60):
            for start in range(0, 60, minutes):
                inside = [number for number in known if start <= number < start + minutes]
                found = row(topic, minutes, hour_ms + start * MINUTE_MS)
                weights = np.array([observed[number] for number in inside])
                mean = (np.array([rates[number] for number in inside]) * weights).sum() / weights.sum()
                assert found.observed_ms == weights.sum()
                np.testing.assert_allclose(found.mean, mean * np.arange(1, 33))
                np.testing.assert_allclose(found.peak, 2 * max(rates[n] for n in inside) * np.arange(1, 33))

    def test_large_block_is_rolled_up_in_rounds_after_it_ends(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(load, "SMALL_BLOCK_ENTRIES", 2)
        monkeypatch.setattr(load, "TOPICS_PER_ROUND", 2)
        running_ms = MINUTES.block_ms(milliseconds(database_now())) + HOUR_MS
        ended_ms = running_ms - 2 * HOUR_MS
        topics = [make_topic(name, segments=1) for name in "abc"]
        store([reported(topic, at_ms, 5e-324) for topic in topics for at_ms in (ended_ms, running_ms)])
        rolled = LoadRollup.objects.filter(span_minutes=10).values_list("minute", flat=True)
        assert list(rolled) == [to_datetime(TEN_MINUTES.block_ms(ended_ms))] * 3

    @pytest.mark.parametrize("ahead_minutes", [1, 2, 10])
    def test_fast_pipeline_clock_loses_no_minutes(self, ahead_minutes: int) -> None:
        topic = make_topic("ahead", segments=1)
        start_ms = (milliseconds(database_now()) // MINUTE_MS + ahead_minutes) * MINUTE_MS
        minutes = range(start_ms, start_ms + 3 * MINUTE_MS, MINUTE_MS)
        for minute_ms in minutes:
            store([reported(topic, minute_ms, 1.0)])
        for span in (10, 60):
            found = LoadRollup.objects.filter(topic_id=topic.incarnation, span_minutes=span)
            assert sum(rollup.observed_ms for rollup in found) == 3 * MINUTE_MS

    def test_oldest_minute_does_not_overwrite_earlier_rollups(self) -> None:
        topic = make_topic("oldest", segments=1)
        first_ms = MINUTES.start_ms(milliseconds(database_now()))
        fields = {"topic_id": topic.incarnation, "segment_id": 0, "mean": [1.0] * 32, "peak": [1.0] * 32}
        for span, start_ms in ((1, first_ms - MINUTE_MS), (10, first_ms - 10 * MINUTE_MS)):
            LoadRollup.objects.create(
                **fields, span_minutes=span, minute=to_datetime(start_ms), observed_ms=60_000
            )
        LoadRollup.objects.filter(span_minutes=10).update(observed_ms=600_000)
        store([reported(topic, first_ms, 1.0)])
        assert row(topic, 10, first_ms - 10 * MINUTE_MS).observed_ms == 600_000

    def test_query_uses_finest_available_tier(self) -> None:
        topic = make_topic("layered", segments=1)
        now_ms = milliseconds(database_now())
        day_ms = now_ms // HOUR_MS * HOUR_MS - 24 * HOUR_MS
        week_ms = day_ms - 6 * 24 * HOUR_MS
        fields = {"topic_id": topic.incarnation, "segment_id": 0, "mean": [1.0] * 32, "peak": [1.0] * 32}
        for start_ms in (week_ms, day_ms):
            for span in (1, 10, 60):
                LoadRollup.objects.create(**fields, span_minutes=span, minute=to_datetime(start_ms))
        hour_ms = (now_ms // HOUR_MS - 1) * HOUR_MS
        store([reported(topic, hour_ms, 1.0)])
        found = load.get_load_history(name=topic.name, from_ms=0, to_ms=now_ms)
        assert [(rollup.minute_ms, rollup.span_minutes) for rollup in found] == [
            *((week_ms, 60), (day_ms, 10), (hour_ms, 1)),
        ]
