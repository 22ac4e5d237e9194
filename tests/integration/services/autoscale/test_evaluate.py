"""The autoscaler requests operations and records its decisions."""

import logging
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

import pytest
from django.utils import timezone

from scalable.domain.names import TopicName
from scalable.domain.operations import Outcome
from scalable.metadata import autoscale
from scalable.metadata.clock import milliseconds
from scalable.metadata.operations import unfinished
from scalable.models import Evaluation, Subscription, SubscriptionStats, Topic
from scalable.services import policies
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.autoscale.evaluate import evaluate_due_topics
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import lifecycle as topics
from tests.support.scaling import evaluate_topic
from tests.support.services.autoscale import (
    COLD,
    EAGER,
    HOT,
    due_in_seconds,
    mark_due,
    operations,
    report,
    subscribe,
    topic_with_policy,
)
from tests.support.topology import ACTOR, drive, make_topic, read_layout

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def test_hot_segment_is_split() -> None:
    topic = topic_with_policy(segments=2)
    report(topic, {0: COLD, 1: HOT})
    decision = evaluate_topic(incarnation=topic.incarnation)
    assert decision is not None
    assert operations(topic) == [("autoscaler", "msgRateIn", (1,))]
    decisions = autoscaler.list_decisions(name=topic.name, limit=9)
    (operation,) = operation_requests.list_operations(name=topic.name, limit=9)
    assert [(row.action, row.rule, row.segment_ids, row.operation_id) for row in decisions] == [
        ("SPLIT", "msgRateIn", (1,), operation.operation_id)
    ]
    assert drive(operation).outcome is Outcome.SUCCEEDED


def test_cold_segments_merge_down_to_the_minimum() -> None:
    topic = topic_with_policy(segments=4, minSegments=2)
    report(topic, dict.fromkeys(range(4), COLD))
    for _ in range(4):
        evaluate_topic(incarnation=topic.incarnation)
        for operation in operation_requests.list_operations(name=topic.name, limit=1, unfinished_only=True):
            drive(operation)
        report(topic, {segment.segment_id: COLD for segment in read_layout(topic).active})
    assert len(read_layout(topic).active) == 2
    assert {(actor, reason) for actor, reason, _ in operations(topic)} == {("autoscaler", "cold")}
    assert autoscaler.list_decisions(name=topic.name, limit=1)[0].rule == "MIN_SEGMENTS"


def test_surplus_consumers_cause_a_split_without_load_data() -> None:
    topic = topic_with_policy(segments=2)
    subscribe(topic, "stream", consumers=3)
    subscribe(topic, "queue", kind="QUEUE", consumers=9)
    evaluate_topic(incarnation=topic.incarnation)
    assert operations(topic) == [("autoscaler", "consumer-count", (0,))]


def test_queue_consumers_do_not_count() -> None:
    topic = topic_with_policy()
    subscribe(topic, "queue", kind="QUEUE", consumers=9)
    evaluate_topic(incarnation=topic.incarnation)
    assert operations(topic) == []


def test_running_operation_blocks_scaling() -> None:
    topic = topic_with_policy(segments=2)
    report(topic, {0: HOT, 1: HOT})
    manual = operation_requests.request_split(name=topic.name, segment_id=1, actor=ACTOR)
    evaluate_topic(incarnation=topic.incarnation)
    assert operations(topic) == [(ACTOR, "manual", (1,))]
    assert autoscaler.list_decisions(name=topic.name, limit=1)[0].rule == "OPERATION_IN_FLIGHT"
    drive(manual)
    evaluate_topic(incarnation=topic.incarnation)
    assert operations(topic)[0] == ("autoscaler", "msgRateIn", (0,))


@pytest.mark.parametrize("merge", [False, True])
def test_manual_operation_starts_the_cooldown(merge: bool) -> None:
    topic = topic_with_policy(segments=4, splitCooldownSeconds=60, mergeCooldownSeconds=60, minSegments=1)
    name = topic.name
    if merge:
        drive(operation_requests.request_merge(name=name, segment_ids=[0, 1], actor=ACTOR))
    else:
        drive(operation_requests.request_split(name=name, segment_id=0, actor=ACTOR))
    rates = COLD if merge else HOT
    report(topic, {segment.segment_id: rates for segment in read_layout(topic).active})
    evaluate_topic(incarnation=topic.incarnation)
    expected = "MERGE_COOLDOWN" if merge else "SPLIT_COOLDOWN"
    assert autoscaler.list_decisions(name=name, limit=1)[0].rule == expected
    assert len(operations(topic)) == 1


def test_aborted_operation_starts_no_cooldown() -> None:
    topic = topic_with_policy(splitCooldownSeconds=60)
    operation = operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR)
    operation_requests.abort_operation(name=topic.name, operation_id=operation.operation_id, actor=ACTOR)
    report(topic, {0: HOT})
    evaluate_topic(incarnation=topic.incarnation)
    assert operations(topic)[0][0] == "autoscaler"


def test_unchanged_decision_is_not_recorded() -> None:
    topic = topic_with_policy(enabled=False)
    revision = topics.get_topic(name=topic.name).revision
    for _ in range(3):
        evaluate_topic(incarnation=topic.incarnation)
    assert [row.rule for row in autoscaler.list_decisions(name=topic.name, limit=9)] == ["DISABLED"]
    assert topics.get_topic(name=topic.name).revision == revision + 1
    policies.set_auto_scale_policy(scope=topic.name, override=EAGER)
    evaluate_topic(incarnation=topic.incarnation)
    assert [row.rule for row in autoscaler.list_decisions(name=topic.name, limit=9)] == [
        "LOAD_UNKNOWN",
        "DISABLED",
    ]


def test_decision_history_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.metadata.autoscale.MAX_DECISIONS_PER_TOPIC", 5)
    topic = make_topic("flapping")
    for number in range(12):
        override = {"enabled": bool(number % 2)}
        policies.set_auto_scale_policy(scope=topic.name, override=override)
        evaluate_topic(incarnation=topic.incarnation)
    assert len(autoscaler.list_decisions(name=topic.name, limit=99)) == 5


def test_system_topics_are_not_scaled() -> None:
    samples = topics.get_topic(name=TopicName("system", "load", "samples"))
    subscribe(samples, "many", consumers=5)
    assert not Evaluation.objects.filter(pk=samples.incarnation).exists()
    assert evaluate_due_topics() == []
    assert evaluate_topic(incarnation=samples.incarnation) is None
    assert operations(samples) == []


@pytest.mark.parametrize(
    "broken", [{"maxSegments": "many"}, {"autoScaleIntervalSeconds": "often"}, "gibberish"]
)
def test_failing_topic_does_not_block_others(broken: object) -> None:
    first, failing, last = (topic_with_policy(name) for name in ("first", "ill", "last"))
    for topic in (first, last):
        report(topic, {0: HOT})
    Topic.objects.filter(pk=failing.incarnation).update(auto_scale_policy=broken)
    for _ in range(2):
        mark_due(first, failing, last)
        assert set(evaluate_due_topics()) == {first.incarnation, last.incarnation}
    assert Evaluation.objects.get(pk=failing.incarnation).failures == 2
    assert due_in_seconds(failing) > 0
    assert [operations(topic)[0][1] for topic in (first, last)] == ["msgRateIn", "msgRateIn"]
    policies.set_auto_scale_policy(scope=failing.name, override=EAGER)
    report(failing, {0: HOT})
    evaluate_due_topics()
    assert operations(failing)[0][1] == "msgRateIn", "the next tick evaluates it again"


def test_evaluating_a_deleted_topic_is_not_an_error(caplog: pytest.LogCaptureFixture) -> None:
    """An evaluation task can still be queued when its topic is deleted."""
    topic = make_topic("gone")
    autoscale.schedule(topic.incarnation)
    assert autoscale.is_due(topic.incarnation)
    topics.delete_topic(name=topic.name, actor=ACTOR, force=True)
    assert not autoscaler.evaluate_if_due(incarnation=topic.incarnation)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_invalid_policy_blocks_scaling_and_is_reported() -> None:
    topic = topic_with_policy()
    Topic.objects.filter(pk=topic.incarnation).update(auto_scale_policy={"minSegments": 99})
    report(topic, {0: HOT})
    evaluate_topic(incarnation=topic.incarnation)
    assert operations(topic) == []
    assert autoscaler.list_decisions(name=topic.name, limit=1)[0].rule == "POLICY_INVALID"


@pytest.mark.django_db(transaction=True)
def test_locked_topic_is_skipped_until_the_next_tick(second_connection: Callable[[str], None]) -> None:
    busy, free = topic_with_policy("busy"), topic_with_policy("free")
    evaluate_due_topics()
    mark_due(busy, free)
    second_connection(f"SELECT FROM scalable_topic WHERE id = {busy.incarnation} FOR UPDATE")
    assert evaluate_due_topics() == [free.incarnation]
    second_connection("ROLLBACK")
    assert evaluate_due_topics() == [busy.incarnation]


@pytest.mark.parametrize("field", ["schedules", "oneTimeSchedules"])
def test_idle_topic_follows_its_schedule(monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    opens_at = timezone.now().replace(second=0, microsecond=0) + timedelta(minutes=30)
    closes_at = opens_at + timedelta(minutes=10)
    openings = {
        "schedules": {"cron": f"{opens_at:%M %H} * * *"},
        "oneTimeSchedules": {"startsAt": f"{opens_at:%Y-%m-%dT%H:%M}"},
    }
    schedule = {**openings[field], "durationSeconds": 600, "minSegments": 2}
    policy: dict[str, Any] = {field: [schedule], "rateWindowSeconds": 3_600}
    topic = topic_with_policy(**policy)

    def evaluate_at(now: datetime) -> tuple[str, datetime]:
        monkeypatch.setattr(autoscaler, "database_now", lambda: now)
        decision = evaluate_topic(incarnation=topic.incarnation)
        assert decision is not None
        return decision.rule, Evaluation.objects.get(topic_id=topic.incarnation).due_at

    assert evaluate_at(timezone.now()) == ("LOAD_UNKNOWN", opens_at)
    assert evaluate_at(opens_at)[0] == "schedule"
    drive(unfinished([topic.incarnation])[0])
    report(topic, {1: COLD, 2: COLD})
    assert evaluate_at(opens_at) == ("SCHEDULED_MINIMUM", closes_at)
    assert evaluate_at(closes_at)[0] == "cold"


@pytest.mark.parametrize(
    ("profile", "consumers", "lag_ms", "rule"),
    [
        ("recommended", 1, 30_000, "SUBSCRIPTION_LAGGING"),
        ("recommended", 1, 29_999, "cold"),
        ("recommended", 0, 30_000, "cold"),
        ("pip-483", 1, 30_000, "cold"),
    ],
)
def test_merge_waits_for_lagging_consumers(profile: str, consumers: int, lag_ms: int, rule: str) -> None:
    topic = topic_with_policy(segments=2, profile=profile, mergeMinAgeSeconds=0)
    subscribe(topic, "billing", consumers=consumers)
    SubscriptionStats.objects.create(subscription=Subscription.objects.get(), lag_ms=lag_ms)
    report(topic, {0: COLD, 1: COLD})
    decision = evaluate_topic(incarnation=topic.incarnation)
    assert decision is not None
    assert decision.rule == rule
    if not decision.actions:
        due_at = Evaluation.objects.get(topic_id=topic.incarnation).due_at
        assert milliseconds(due_at) == decision.at_ms + autoscaler.LAG_POLL_MS
