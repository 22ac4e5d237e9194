"""Overloaded topics are evaluated first, and topics with a trickle rarely."""

from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from scalable.domain.stats import Traffic
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import ConsumerRegistration, Evaluation, LoadWatermark, Topic, TopicStats
from scalable.services import policies
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.autoscale.evaluate import evaluate_due_topics
from scalable.services.stats import collector
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.cron import OPEN_CRON
from tests.support.services.autoscale import (
    COLD,
    HOT,
    WARM,
    mark_due,
    operations,
    report,
    report_minutes,
    rules,
    subscribe,
    topic_with_policy,
)
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db

TRICKLE = {"msgRateIn": 0.03, "bytesRateIn": 3.0, "msgRateOut": 0.03, "bytesRateOut": 3.0}
WINDOW = {"schedules": [{"name": "sale", "cron": OPEN_CRON, "durationSeconds": 600, "minSegments": 4}]}


def make_planned(count: int) -> list[TopicRecord]:
    """Create topics that an open window is about to split."""
    planned = [make_topic(f"planned {number}", segments=1) for number in range(count)]
    for topic in planned:
        policies.set_auto_scale_policy(scope=topic.name, override=WINDOW)
    return planned


def list_incarnations(*topics: TopicRecord) -> list[int]:
    return [topic.incarnation for topic in topics]


def evaluate_and_end_intervals() -> list[int]:
    """Run a tick, after which no topic has to wait for its evaluation interval."""
    evaluated = evaluate_due_topics(seconds=60)
    Evaluation.objects.update(not_before="2000-01-01T00:00:00Z")
    return evaluated


def stop_reporter() -> None:
    LoadWatermark.objects.update(watermark=timezone.now() - timedelta(hours=1))


@pytest.mark.nightly
@pytest.mark.parametrize(
    "overload",
    [
        {"msgRateIn": 12_000},
        {"bytesRateIn": 60e6},
        {"msgRateOut": 60_000},
        {"bytesRateOut": 300e6},
        {"trendRates": [1, 0, 0, 0], "trendSlopes": [2_000, 0, 0, 0]},
        {"nodeShare": 0.5},
    ],
    ids=lambda overload: next(iter(overload)),
)
def test_overload_goes_before_busy_topics_and_planned_work(overload: dict[str, Any]) -> None:
    (planned,) = make_planned(1)
    busy, overloaded = make_topic("busy", segments=1), make_topic("overloaded", segments=1)
    report(busy, {0: {**COLD, "msgRateIn": 11_000}})
    report(overloaded, {0: {**TRICKLE, **overload}})

    assert evaluate_due_topics(seconds=0) == list_incarnations(overloaded, busy, planned)


def test_consumers_that_wait_for_a_split_go_before_planned_work() -> None:
    crowded = make_topic("crowded", segments=1)
    subscribe(crowded, "readers", kind="CHECKPOINT", consumers=3)
    mark_due(crowded)
    evaluate_due_topics()
    assert rules(crowded) == ["CONSUMERS_SETTLING"]

    (planned,) = make_planned(1)
    ConsumerRegistration.objects.update(created_at=timezone.now() - timedelta(minutes=1))
    Evaluation.objects.filter(pk=crowded.incarnation).update(due_at=database_now())
    assert evaluate_due_topics(seconds=0) == list_incarnations(crowded, planned)
    assert operations(crowded) == [("autoscaler", "consumer-count", (0,))]


def test_short_ticks_share_their_actions_between_overload_and_planned_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(autoscaler, "URGENT_ACTIONS_PER_BATCH", 2)
    monkeypatch.setattr(autoscaler, "OVERDUE_ACTIONS_PER_SECOND", 1)
    planned = make_planned(3)
    hot = [make_topic(f"hot {number}", segments=1) for number in range(3)]
    for factor, topic in enumerate(hot, start=2):  # A later, higher overload does not overtake.
        report(topic, {0: {**COLD, "msgRateIn": factor * 10_000}})

    assert evaluate_due_topics(seconds=0) == list_incarnations(hot[0], hot[1], planned[0])
    assert evaluate_due_topics(seconds=0) == list_incarnations(hot[2], planned[1])
    assert evaluate_due_topics(seconds=0) == list_incarnations(planned[2])
    assert all(len(operations(topic)) == 1 for topic in (*hot, *planned))


@pytest.mark.nightly
@pytest.mark.parametrize(("tick_seconds", "planned_count"), [(0.1, 1), (1, 2), (2, 4)])
def test_only_planned_actions_are_paced(
    settings: Any, monkeypatch: pytest.MonkeyPatch, tick_seconds: float, planned_count: int
) -> None:
    settings.SCALABLE_AUTOSCALE_TICK_SECONDS = tick_seconds
    monkeypatch.setattr(autoscaler, "OVERDUE_ACTIONS_PER_SECOND", 2)
    monkeypatch.setattr(autoscaler, "URGENT_ACTIONS_PER_BATCH", 1)
    idle = [make_topic(f"idle {number}", segments=1) for number in range(5)]
    mark_due(*idle)
    planned = make_planned(5)
    hot = [make_topic(f"hot {number}", segments=1) for number in range(5)]
    for topic in hot:
        report(topic, {0: HOT})

    evaluated = evaluate_due_topics(seconds=60)
    assert sorted(evaluated) == list_incarnations(*idle, *planned[:planned_count], *hot)


def test_corrupt_policy_does_not_fail_a_report() -> None:
    topic = make_topic(segments=1)
    Topic.objects.filter(pk=topic.incarnation).update(auto_scale_policy={"splitMsgRateInThreshold": "many"})
    report(topic, {0: HOT})
    assert Topic.objects.get(pk=topic.incarnation).msg_rate_in == HOT["msgRateIn"]


def test_trickle_is_stored_but_causes_no_evaluation() -> None:
    topic = make_topic(segments=1)
    report(topic, {0: TRICKLE})
    assert evaluate_and_end_intervals() == [topic.incarnation]

    report(topic, {0: {**TRICKLE, "msgRateIn": 2, "trendRates": [3, 0, 0, 0], "trendSlopes": [0.1, 0, 0, 0]}})
    report_minutes(topic, {0: [0.01] * 32})
    assert evaluate_and_end_intervals() == []
    assert Topic.objects.get(pk=topic.incarnation).msg_rate_in == 2

    for rates in (WARM, TRICKLE):
        report(topic, {0: rates})
        assert evaluate_and_end_intervals() == [topic.incarnation]


def test_first_load_of_a_segment_lets_it_merge() -> None:
    topic = topic_with_policy(segments=2)
    report(topic, {0: TRICKLE})
    evaluate_and_end_intervals()
    report(topic, {1: COLD})
    evaluate_due_topics()
    assert operations(topic) == [("autoscaler", "cold", (0, 1))]


@pytest.mark.parametrize(
    ("policy", "before", "after", "reason"),
    [
        ({"splitMsgRateInThreshold": 0.5, "mergeMsgRateInThreshold": 0}, 0.001, 1, "msgRateIn"),
        ({"mergeMsgRateInThreshold": 0.5}, 1, 0.1, "cold"),
    ],
)
def test_tiny_thresholds_still_apply(
    policy: dict[str, Any], before: float, after: float, reason: str
) -> None:
    topic = topic_with_policy(segments=2, **policy)
    report(topic, {0: {**COLD, "msgRateIn": before}, 1: COLD})
    evaluate_and_end_intervals()
    assert operations(topic) == []

    report(topic, {0: {**COLD, "msgRateIn": after}})
    evaluate_due_topics()
    assert [operation[1] for operation in operations(topic)] == [reason]


def test_outage_is_logged_only_for_the_topics_that_it_affects() -> None:
    busy, trickling, idle = (
        make_topic("busy", segments=1),
        make_topic("trickling", segments=1),
        make_topic("idle", segments=1),
    )
    merging = topic_with_policy("merging", segments=2, mergeCooldownSeconds=600)
    Topic.objects.filter(pk=merging.incarnation).update(last_merge_at=timezone.now())
    for topic, rates in ((busy, WARM), (trickling, TRICKLE), (idle, COLD), (merging, COLD)):
        report(topic, {segment.segment_id: rates for segment in topic.layout.active})
    evaluate_and_end_intervals()

    stop_reporter()
    assert evaluate_and_end_intervals() == [busy.incarnation]

    # The outage outlasts the cooldown and the hourly evaluation.
    Topic.objects.update(last_merge_at=None)
    mark_due(trickling, idle, merging)
    assert len(evaluate_and_end_intervals()) == 3
    assert (rules(merging), operations(merging)) == (["LOAD_UNKNOWN", "MERGE_COOLDOWN"], [])

    report(busy, {})
    assert set(evaluate_and_end_intervals()) == {busy.incarnation, merging.incarnation}
    assert [len(rules(topic)) for topic in (busy, trickling, idle)] == [3, 1, 1]
    assert operations(merging) == [("autoscaler", "cold", (0, 1))]


def test_window_opens_during_an_outage() -> None:
    topic = make_topic(segments=1)
    report(topic, {0: COLD})
    evaluate_due_topics()
    stop_reporter()
    policies.set_auto_scale_policy(scope=topic.name, override=WINDOW)
    evaluate_due_topics()
    assert operations(topic) == [("autoscaler", "schedule", (0,))]


def test_stats_of_topics_with_traffic_go_first_without_starving_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(collector, "TOPICS_PER_BATCH", 5)
    empty = list_incarnations(*(make_topic(f"empty {number}", segments=1) for number in range(5)))
    collector.record_traffic(traffic=dict.fromkeys(empty, Traffic()), at_ms=milliseconds(database_now()))
    active = list_incarnations(*(make_topic(f"active {number}", segments=1) for number in range(5)))
    traffic = dict.fromkeys(active, Traffic(messages_in=1))
    collector.record_traffic(traffic=traffic, at_ms=milliseconds(database_now()))

    collector.collect_stats(seconds=0)
    measured = set(TopicStats.objects.exclude(measured_at_ms=None).values_list("pk", flat=True))
    assert (len(measured.intersection(active)), len(measured.intersection(empty))) == (4, 1)
