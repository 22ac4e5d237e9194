"""The autoscaler backs off after its operations fail or are aborted."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F

from scalable.domain.autoscale.decision import FailureBackoff
from scalable.domain.operations import Outcome
from scalable.metadata import operations as rows
from scalable.models import Evaluation, Operation
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.autoscale.evaluate import evaluate_due_topics
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.requests import OperationRecord
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.services.autoscale import (
    COLD,
    HOT,
    due_in_seconds,
    mark_due,
    operations,
    report,
    rules,
    subscribe,
    topic_with_policy,
)
from tests.support.topology import ACTOR, drive

pytestmark = pytest.mark.django_db

CONTINUOUS: dict[str, Any] = {"autoScaleIntervalSeconds": 0.001}
FIRST_WAITS = {Outcome.FAILED: 60, Outcome.ABORTED: 600}


def abort(operation: OperationRecord) -> None:
    operation_requests.abort_operation(name=operation.topic, operation_id=operation.operation_id, actor=ACTOR)


def fail(operation: OperationRecord) -> None:
    leased = rows.take_lease(operation.operation_id, runner="test", seconds=60)
    assert leased is not None
    rows.fail(leased.lease, {"code": "internal"})


ENDS = {Outcome.FAILED: fail, Outcome.ABORTED: abort}


def hot(name: str = "hot", *, segments: int = 1) -> TopicRecord:
    """Create a topic whose first segment needs a split."""
    topic = topic_with_policy(name, segments=segments, minSegments=segments, **CONTINUOUS)
    report(topic, {key: HOT if key == 0 else COLD for key in range(segments)})
    return topic


def short_of_segments() -> TopicRecord:
    """Create a topic with more consumers than segments."""
    topic = topic_with_policy("crowded", **CONTINUOUS)
    subscribe(topic, "group", consumers=2)
    return topic


def cold() -> TopicRecord:
    """Create a topic that needs a merge."""
    topic = topic_with_policy("cold", segments=2, **CONTINUOUS)
    report(topic, {0: COLD, 1: COLD})
    return topic


def short_of_buckets() -> TopicRecord:
    """Create a topic that needs more entry buckets."""
    topic = topic_with_policy("short", maxSegments=1, profile="pulsar-5.0", **CONTINUOUS)
    subscribe(topic, "group", consumers=9)
    return topic


def unfinished(topic: TopicRecord) -> OperationRecord:
    """Evaluate the topic and return the resulting operation."""
    mark_due(topic)
    evaluate_due_topics()
    (operation,) = operation_requests.list_operations(name=topic.name, limit=9, unfinished_only=True)
    return operation


def tick(topic: TopicRecord, times: int = 5) -> None:
    for _ in range(times):
        mark_due(topic)
        evaluate_due_topics()


def backdate(topic: TopicRecord, seconds: float) -> None:
    """Backdate the topic's finished operations."""
    ended = Operation.objects.filter(topic_id=topic.incarnation).exclude(outcome=None)
    ended.update(finished_at=F("finished_at") - timedelta(seconds=seconds))


@pytest.mark.nightly
@pytest.mark.sweep
@pytest.mark.parametrize("outcome", ENDS, ids=str)
@pytest.mark.parametrize("make", [hot, short_of_segments, cold, short_of_buckets])
def test_unsuccessful_operation_is_retried_with_backoff(
    make: Callable[[], TopicRecord], outcome: Outcome
) -> None:
    topic, wait = make(), FIRST_WAITS[outcome]
    for tries in (1, 2, 3):
        ENDS[outcome](unfinished(topic))
        tick(topic)
        assert len(operations(topic)) == tries
        assert rules(topic)[0] == f"OPERATION_{outcome}"
        assert wait - 30 < due_in_seconds(topic) <= wait, "the topic must be due when the backoff ends"
        backdate(topic, wait - 30)
        tick(topic)
        assert len(operations(topic)) == tries
        backdate(topic, 31)
        wait *= 2


@pytest.mark.parametrize("outcome", ENDS, ids=str)
def test_guard_reports_outcome_and_retry_time(outcome: Outcome) -> None:
    topic = hot()
    ENDS[outcome](unfinished(topic))
    tick(topic, 1)
    decision = autoscaler.list_decisions(name=topic.name, limit=1)[0]
    (guard,) = decision.explanation["heldBy"]
    assert (guard["guard"], guard["segmentIds"]) == (f"OPERATION_{outcome}", [0])
    assert guard["threshold"] == FIRST_WAITS[outcome]
    assert guard["nextEligibleAtMs"] > decision.at_ms
    assert decision.explanation["nextEligibleAtMs"] == guard["nextEligibleAtMs"]


@pytest.mark.parametrize("outcome", ENDS, ids=str)
def test_unsuccessful_operation_does_not_bypass_the_interval(outcome: Outcome) -> None:
    topic = topic_with_policy(autoScaleIntervalSeconds=3_600)
    report(topic, {0: HOT})
    ENDS[outcome](unfinished(topic))
    assert evaluate_due_topics() == []
    Evaluation.objects.update(not_before="2000-01-01T00:00:00Z")
    manual = operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR)
    abort(manual)
    assert evaluate_due_topics() == [topic.incarnation]


def test_backoff_does_not_block_splitting_another_segment() -> None:
    topic = topic_with_policy(segments=3, minSegments=3, **CONTINUOUS)
    report(topic, {0: {**HOT, "msgRateIn": 50_000.0}, 1: COLD, 2: HOT})
    first = unfinished(topic)
    assert first.plan.parent_ids == (0,)
    fail(first)
    second = unfinished(topic)
    assert second.plan.parent_ids == (2,)
    assert drive(second).outcome is Outcome.SUCCEEDED


def test_backoff_does_not_block_merging_other_segments() -> None:
    topic = topic_with_policy(segments=4, **CONTINUOUS)
    report(topic, dict.fromkeys(range(4), COLD))
    first = unfinished(topic)
    fail(first)
    assert set(unfinished(topic).plan.parent_ids).isdisjoint(first.plan.parent_ids)


def test_consumer_rule_picks_another_segment() -> None:
    topic = topic_with_policy(segments=2, **CONTINUOUS)
    subscribe(topic, "group", consumers=3)
    first = unfinished(topic)
    fail(first)
    assert unfinished(topic).plan.parent_ids != first.plan.parent_ids


def test_manual_operation_causes_no_backoff() -> None:
    topic = hot()
    abort(operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR))
    assert unfinished(topic).actor == "autoscaler"


def test_backoff_is_capped_at_one_hour() -> None:
    waits = [FailureBackoff(Outcome.FAILED, count, 0).wait_seconds for count in range(1, 2_000)]
    assert waits[:7] == [60, 120, 240, 480, 960, 1_920, 3_600]
    assert set(waits[6:]) == {3_600}
