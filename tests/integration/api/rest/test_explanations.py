"""Why a segment was sealed, and what prevents its split."""

from typing import Any

import pytest
from django.utils import timezone

from scalable.models import Decision, Operation, Schedule
from scalable.services import limits, retention
from scalable.services.cluster import AUTOSCALE_TASK
from scalable.services.operations.requests import abort_operation, request_split
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.scaling import evaluate_topic
from tests.support.services.aged_topics import retained_ids, set_retention
from tests.support.services.autoscale import COLD, HOT, finish, report, topic_with_policy

pytestmark = pytest.mark.core
PATH = f"{NAMESPACE}/scaled"


def explain(rest: Rest, segment_id: int) -> Any:
    return rest.json(f"{PATH}/segments/{segment_id}/explanation")


def list_obstacles(rest: Rest, segment_id: int) -> list[str]:
    return [obstacle["text"] for obstacle in explain(rest, segment_id)["obstacles"]]


@pytest.mark.django_db(transaction=True)
def test_reason_outlives_the_decision_and_the_segment(rest: Rest) -> None:
    topic = topic_with_policy(segments=2, maxActionsPerTick=2)
    report(topic, {0: HOT, 1: {**HOT, "msgRateIn": 15_000}})
    evaluate_topic(incarnation=topic.incarnation)
    running = explain(rest, 0)
    assert (running["operation"]["outcome"], running["obstacles"]) == (None, None)

    finish(topic)
    Decision.objects.all().delete()
    set_retention(topic, 0)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert not {0, 1} & set(retained_ids(topic))

    rest.call("POST", "/admin/v2/namespaces/public/default/permissions/viewer", ["lookup"])
    found = [explain(Rest("viewer"), segment_id) for segment_id in (0, 1)]
    assert [(one["operation"]["actor"], one["reason"]) for one in found] == [
        ("autoscaler", "Segment 0 receives 12,000 msg/s (split threshold: 10,000 msg/s)."),
        ("autoscaler", "Segment 1 receives 15,000 msg/s (split threshold: 10,000 msg/s)."),
    ]

    Operation.objects.all().delete()
    assert explain(rest, 0) == {"segmentId": 0, "operation": None, "reason": None, "obstacles": None}
    assert rest.error("GET", f"{PATH}/segments/99/explanation") == (404, "segment_not_found")


@pytest.mark.django_db(transaction=True)
def test_aborted_attempt_is_not_the_reason(rest: Rest) -> None:
    topic = topic_with_policy(segments=2)
    attempt = request_split(name=topic.name, segment_id=0, actor="someone else")
    abort_operation(name=topic.name, operation_id=attempt.operation_id, actor="someone else")
    assert explain(rest, 0)["operation"] is None

    rest.call("POST", f"{PATH}/merge/0/1", Prefer="respond-async")
    finish(topic)
    for segment_id in (0, 1):
        found = explain(rest, segment_id)
        assert (found["operation"]["kind"], found["operation"]["actor"]) == ("MERGE", "admin")
        assert found["reason"] is None


def test_obstacles_outside_the_policy_are_named(rest: Rest) -> None:
    topic = topic_with_policy(segments=2)
    report(topic, {0: HOT, 1: COLD})
    assert list_obstacles(rest, 0) == []
    assert list_obstacles(rest, 1) == ["Its load is below the split thresholds."]

    limits.set_limits(tenant="public", namespace="default", changes={"segments": 2})
    evaluate_topic(incarnation=topic.incarnation)
    (rejection,) = list_obstacles(rest, 0)
    assert rejection.startswith("The request was rejected:")

    Schedule.objects.create(name=AUTOSCALE_TASK, interval_seconds=1, next_run_at=timezone.now(), paused=True)
    assert list_obstacles(rest, 0) == ["An operator has paused the autoscaler for all topics.", rejection]
