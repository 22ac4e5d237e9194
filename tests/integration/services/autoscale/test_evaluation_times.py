"""The changes and timers that make a topic due for evaluation."""

from datetime import timedelta

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from scalable.domain.autoscale.evaluate import Decision, Snapshot, decide
from scalable.domain.names import NamespaceName
from scalable.metadata import autoscale
from scalable.metadata import operations as operation_rows
from scalable.metadata.operations import OperationRecord
from scalable.metadata.topics import TopicRecord
from scalable.models import Evaluation, LoadWatermark, SegmentLoad, Topic
from scalable.services import policies
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.autoscale.evaluate import evaluate_due_topics, evaluate_if_due
from scalable.services.controller import sessions as controller
from scalable.services.operations import requests as operation_requests
from tests.support.services.autoscale import (
    COLD,
    HOT,
    WARM,
    due_in_seconds,
    mark_due,
    new_group,
    operations,
    report,
    rules,
    subscribe,
    topic_with_policy,
)
from tests.support.topology import ACTOR, drive, make_topic

pytestmark = pytest.mark.django_db


def test_first_evaluation_is_one_interval_after_creation() -> None:
    topic = make_topic("fresh")
    assert evaluate_due_topics() == []
    assert 25 < due_in_seconds(topic) <= 60
    mark_due(topic)
    assert evaluate_due_topics() == [topic.incarnation]
    assert evaluate_due_topics() == []


def test_policy_change_is_evaluated_immediately() -> None:
    topic = topic_with_policy(autoScaleIntervalSeconds=3600)
    assert evaluate_due_topics() == [topic.incarnation]
    policies.set_auto_scale_policy(scope=topic.name, override={"enabled": False})
    assert evaluate_due_topics() == [topic.incarnation]
    assert rules(topic)[0] == "DISABLED"
    policies.remove_auto_scale_policy(scope=topic.name)
    assert evaluate_due_topics() == [topic.incarnation]


def test_namespace_policy_change_evaluates_all_topics() -> None:
    both = [make_topic(name) for name in ("one", "other")]
    policies.set_auto_scale_policy(scope=NamespaceName("public", "default"), override={"enabled": False})
    assert set(evaluate_due_topics()) == {topic.incarnation for topic in both}
    assert [rules(topic) for topic in both] == [["DISABLED"], ["DISABLED"]]
    policies.remove_auto_scale_policy(scope=NamespaceName("public", "default"))
    assert set(evaluate_due_topics()) == {topic.incarnation for topic in both}


def test_load_change_waits_for_the_interval() -> None:
    topic = topic_with_policy(segments=2, autoScaleIntervalSeconds=3600)
    report(topic, {0: COLD, 1: COLD})
    assert evaluate_due_topics() == [topic.incarnation]
    report(topic, {0: HOT})
    assert evaluate_due_topics() == []
    Evaluation.objects.update(not_before="2000-01-01T00:00:00Z")
    report(topic, {1: HOT})
    assert evaluate_due_topics() == [topic.incarnation]


def test_unchanged_topic_is_not_evaluated() -> None:
    topic = topic_with_policy(segments=2, minSegments=2)
    report(topic, {0: COLD, 1: COLD})
    evaluate_due_topics()
    report(topic, {0: COLD, 1: COLD})
    assert evaluate_due_topics() == []
    assert due_in_seconds(topic) > 1_000


def test_topic_is_due_when_cooldown_ends() -> None:
    topic = topic_with_policy(splitCooldownSeconds=600)
    drive(operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR))
    subscribe(topic, "stream", consumers=5)
    assert evaluate_due_topics() == [topic.incarnation]
    assert rules(topic)[0] == "SPLIT_COOLDOWN"
    assert 500 < due_in_seconds(topic) <= 600
    Topic.objects.filter(pk=topic.incarnation).update(last_split_at="2000-01-01T00:00:00Z")
    mark_due(topic)
    evaluate_due_topics()
    assert operations(topic)[0][:2] == ("autoscaler", "consumer-count")


def block_hot_topic() -> tuple[TopicRecord, OperationRecord]:
    """Return a hot topic whose split waits for a manual operation, and that operation."""
    topic = topic_with_policy(segments=2)
    report(topic, {0: HOT})
    manual = operation_requests.request_split(name=topic.name, segment_id=1, actor=ACTOR)
    evaluate_due_topics()
    assert rules(topic)[0] == "OPERATION_IN_FLIGHT"
    assert evaluate_due_topics() == []
    return topic, manual


def assert_is_split_when_evaluated(topic: TopicRecord) -> None:
    assert evaluate_due_topics() == [topic.incarnation]
    assert operations(topic)[0] == ("autoscaler", "msgRateIn", (0,))


def assert_is_split_after_its_interval(topic: TopicRecord) -> None:
    assert evaluate_due_topics() == []
    assert due_in_seconds(topic) <= 60
    mark_due(topic)
    assert_is_split_when_evaluated(topic)


def test_successful_operation_triggers_an_evaluation() -> None:
    topic, manual = block_hot_topic()
    drive(manual)
    assert_is_split_when_evaluated(topic)


def test_topic_is_evaluated_one_interval_after_an_aborted_operation() -> None:
    topic, manual = block_hot_topic()
    operation_requests.abort_operation(name=topic.name, operation_id=manual.operation_id, actor=ACTOR)
    assert_is_split_after_its_interval(topic)


def test_topic_is_evaluated_one_interval_after_a_failed_operation() -> None:
    topic, manual = block_hot_topic()
    leased = operation_rows.take_lease(manual.operation_id, runner="test", seconds=60)
    assert leased is not None
    operation_rows.fail(leased.lease, {"code": "internal"})
    assert_is_split_after_its_interval(topic)


def test_registrations_are_coalesced_into_one_evaluation() -> None:
    topic = topic_with_policy()
    evaluate_due_topics()
    leader, subscription = new_group(topic)
    for number in range(5):
        controller.register_consumer(
            leader=leader, subscription_id=subscription, consumer=f"consumer {number}"
        )
    evaluated = [evaluate_if_due(incarnation=topic.incarnation) for _ in range(5)]
    assert evaluated == [True, False, False, False, False]
    assert operations(topic) == [("autoscaler", "consumer-count", (0,))]


def test_leaving_consumer_triggers_evaluation() -> None:
    topic = topic_with_policy(maxSegments=1)
    leader, subscription = new_group(topic)
    for name in ("one", "two"):
        controller.register_consumer(leader=leader, subscription_id=subscription, consumer=name)
    assert evaluate_if_due(incarnation=topic.incarnation)
    assert rules(topic)[0] == "MAX_SEGMENTS"
    controller.remove_consumers(leader=leader, subscription_id=subscription, consumers=["two"])
    assert evaluate_if_due(incarnation=topic.incarnation)
    assert "MAX_SEGMENTS" not in rules(topic)[0]
    controller.remove_consumers(leader=leader, subscription_id=subscription, consumers=["two"])
    assert not evaluate_if_due(incarnation=topic.incarnation), "the consumer had already left"


def test_changes_during_evaluation_trigger_exactly_one_more(monkeypatch: pytest.MonkeyPatch) -> None:
    topic = topic_with_policy()

    def decide_while_others_join(snapshot: Snapshot, now_ms: int) -> Decision:
        for _ in range(3):
            autoscale.schedule(topic.incarnation)
        monkeypatch.undo()
        return decide(snapshot, now_ms)

    monkeypatch.setattr(autoscaler, "decide", decide_while_others_join)
    evaluated = [evaluate_if_due(incarnation=topic.incarnation) for _ in range(3)]
    assert evaluated == [True, True, False]


def test_stale_watermark_triggers_evaluation() -> None:
    topic = topic_with_policy(segments=2, minSegments=2)
    report(topic, {0: WARM, 1: COLD})
    evaluate_due_topics()
    assert "LOAD_UNKNOWN" not in rules(topic)
    LoadWatermark.objects.update(watermark=timezone.now() - timedelta(seconds=181))
    assert evaluate_due_topics() == [topic.incarnation]
    (held,) = [
        guard
        for guard in autoscaler.list_decisions(name=topic.name, limit=1)[0].explanation["heldBy"]
        if guard["guard"] == "LOAD_UNKNOWN"
    ]
    assert "since" in held["detail"]
    assert evaluate_due_topics() == []
    report(topic, {})
    assert evaluate_due_topics() == [topic.incarnation]
    assert rules(topic)[0] != "LOAD_UNKNOWN"


def test_unchanged_load_stays_fresh() -> None:
    topic = topic_with_policy(segments=1, splitCooldownSeconds=0)
    report(topic, {0: HOT})
    SegmentLoad.objects.update(modified_at="2000-01-01T00:00:00Z")
    evaluate_due_topics()
    assert operations(topic) == [("autoscaler", "msgRateIn", (0,))]


def test_topics_with_different_rate_windows_share_a_batch(caplog: pytest.LogCaptureFixture) -> None:
    for seconds in (5, 60):
        topic_with_policy(f"window {seconds}", rateWindowSeconds=seconds, loadReportIntervalSeconds=1)
    assert len(evaluate_due_topics()) == 2
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_batch_query_count_is_constant() -> None:
    few = [topic_with_policy(f"few {number}", segments=2) for number in range(2)]
    evaluate_due_topics()
    mark_due(*few)
    with CaptureQueriesContext(connection) as small:
        assert len(evaluate_due_topics()) == len(few)
    many = [topic_with_policy(f"many {number}", segments=2) for number in range(12)]
    evaluate_due_topics()
    mark_due(*many)
    with CaptureQueriesContext(connection) as large:
        assert len(evaluate_due_topics()) == len(many)
    assert len(large) == len(small)
