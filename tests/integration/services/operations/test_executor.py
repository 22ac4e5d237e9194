"""Operations that crash, lose their lease or are aborted at every point of every phase."""

from itertools import product

import pytest

from scalable.domain.errors import OperationNotAbortable
from scalable.domain.operations import OperationKind, Outcome, Phase
from scalable.metadata.operations import read, take_lease
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.executor import drive_operation
from scalable.services.operations.phases import ProbePoint
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import SegmentKey
from tests.support.services.aged_topics import subscribe
from tests.support.services.interruptions import Crash, assert_consistent, crash, expire_lease, interrupted
from tests.support.topology import (
    ACTOR,
    append_everywhere,
    drive,
    make_topic,
    read_layout,
    request,
)

pytestmark = [pytest.mark.core, pytest.mark.django_db]

PHASES = [Phase.COMMITTED, Phase.NOTIFIED]
POINTS = list(product(OperationKind, PHASES, ProbePoint))
POINTS_OUTSIDE_TRANSACTIONS = [location for location in POINTS if location[2] is not ProbePoint.AFTER_EFFECT]
"""The points at which the worker holds no locks. `tests/system/faults` covers the others."""


@pytest.mark.parametrize("kind", OperationKind)
def test_operation_passes_through_every_phase(kind: OperationKind) -> None:
    topic = make_topic()
    messages = append_everywhere(topic, "before")
    visited: list[tuple[Phase, ProbePoint]] = []
    operation = request(kind, topic)
    drive_operation(
        operation_id=operation.operation_id,
        runner="runner",
        probe=lambda phase, point: visited.append((phase, point)),
    )
    assert visited == list(product(PHASES, ProbePoint))
    done = read(operation.operation_id)
    assert (done.phase, done.outcome, done.epoch, done.error) == (Phase.NOTIFIED, Outcome.SUCCEEDED, 1, None)
    assert list(done.to_json()["timings"]) == [Phase.PLANNED, *PHASES, "WRITE_PAUSE"]
    assert 0 < done.timings["WRITE_PAUSE"] < done.timings["COMMITTED"]
    assert all(elapsed_ms >= 0 for elapsed_ms in done.timings.values())
    assert {segment.segment_id for segment in read_layout(topic).active} >= set(operation.plan.child_ids)
    assert_consistent(topic, messages)


@pytest.mark.parametrize(("kind", "phase", "point"), POINTS)
def test_operation_resumes_after_crash_at_any_point(
    kind: OperationKind, phase: Phase, point: ProbePoint
) -> None:
    topic = make_topic()
    messages = append_everywhere(topic, "before")
    operation = request(kind, topic)
    with pytest.raises(Crash):
        interrupted(operation, phase, point, crash)
    assert drive(operation, runner="too early").outcome is None or phase is Phase.NOTIFIED
    expire_lease(operation)
    done = drive(operation, runner="second")
    assert (done.outcome, read_layout(topic).epoch) == (Outcome.SUCCEEDED, 1)
    assert_consistent(topic, messages)


@pytest.mark.parametrize(("kind", "phase", "point"), POINTS_OUTSIDE_TRANSACTIONS)
def test_superseded_worker_changes_nothing(kind: OperationKind, phase: Phase, point: ProbePoint) -> None:
    topic = make_topic()
    messages = append_everywhere(topic, "before")
    operation = request(kind, topic)
    seen: list[TopicRecord] = []

    def overtake() -> None:
        expire_lease(operation)
        drive(operation, runner="second")
        messages.update(append_everywhere(topic, "after takeover"))
        seen.append(topics.get_topic(name=topic.name))

    interrupted(operation, phase, point, overtake)
    assert topics.get_topic(name=topic.name) == seen[0]
    assert read(operation.operation_id).outcome is Outcome.SUCCEEDED
    assert_consistent(topic, messages)


def test_worker_is_fenced_before_its_successor_has_done_anything() -> None:
    topic = make_topic()
    operation = request(OperationKind.SPLIT, topic)

    def take_over() -> None:
        expire_lease(operation)
        assert take_lease(operation.operation_id, runner="second", seconds=600)

    interrupted(operation, Phase.COMMITTED, ProbePoint.BEFORE_EFFECT, take_over)

    assert read(operation.operation_id).phase is Phase.PLANNED
    assert topics.get_topic(name=topic.name).epoch == topic.epoch


@pytest.mark.parametrize(("kind", "phase", "point"), POINTS_OUTSIDE_TRANSACTIONS)
def test_abort_succeeds_only_before_the_commit(kind: OperationKind, phase: Phase, point: ProbePoint) -> None:
    topic = make_topic()
    messages = append_everywhere(topic, "before")
    operation = request(kind, topic)
    errors: list[OperationNotAbortable] = []

    def abort() -> None:
        try:
            operation_requests.abort_operation(
                name=topic.name, operation_id=operation.operation_id, actor=ACTOR
            )
        except OperationNotAbortable as error:
            errors.append(error)

    interrupted(operation, phase, point, abort)
    committed = (Phase.COMMITTED, ProbePoint.AFTER_RECORDING)
    walk = list(product(PHASES, ProbePoint))
    is_committed = walk.index((phase, point)) >= walk.index(committed)
    done = read(operation.operation_id)
    assert (done.outcome, bool(errors)) == (
        (Outcome.SUCCEEDED, True) if is_committed else (Outcome.ABORTED, False)
    )
    assert read_layout(topic).epoch == int(is_committed)
    assert_consistent(topic, messages)


@pytest.mark.parametrize("phase", PHASES)
def test_subscription_created_during_split_has_child_cursors(storage: SegmentStorage, phase: Phase) -> None:
    topic = make_topic()
    subscribe(topic, "old")
    operation = request(OperationKind.SPLIT, topic)

    def change() -> None:
        subscriptions.delete_subscription(name=topic.name, subscription="old")
        subscribe(topic, "new")

    interrupted(operation, phase, ProbePoint.BEFORE_EFFECT, change)
    for segment_id in read_layout(topic).segments:
        cursors = storage.cursors(SegmentKey(topic.incarnation, segment_id))
        assert [(cursor.subscription, cursor.position) for cursor in cursors] == [("new", 0)]


@pytest.mark.parametrize("kind", OperationKind)
def test_children_of_divided_segments_start_whole(storage: SegmentStorage, kind: OperationKind) -> None:
    topic = make_topic()
    subscribe(topic, "plain")
    subscribe(topic, "shared", divided=True)
    for segment_id in drive(request(kind, topic)).plan.child_ids:
        cursors = storage.cursors(SegmentKey(topic.incarnation, segment_id))
        assert [cursor.subscription for cursor in cursors] == ["plain", "shared"]


def test_subscription_deleted_during_rebucket_leaves_no_cursors(storage: SegmentStorage) -> None:
    topic = make_topic()
    subscribe(topic, "shared", divided=True)
    operation = request(OperationKind.REBUCKET, topic)
    interrupted(
        operation,
        Phase.COMMITTED,
        ProbePoint.BEFORE_EFFECT,
        lambda: subscriptions.delete_subscription(name=topic.name, subscription="shared"),
    )
    for segment_id in read_layout(topic).segments:
        assert storage.cursors(SegmentKey(topic.incarnation, segment_id)) == []


@pytest.mark.parametrize("kind", OperationKind)
def test_cooldown_starts_at_request_time(kind: OperationKind) -> None:
    topic = make_topic()
    operation = drive(request(kind, topic))
    after = topics.get_topic(name=topic.name)
    times = {
        OperationKind.SPLIT: (operation.created_at_ms, None, None),
        OperationKind.MERGE: (None, operation.created_at_ms, None),
        OperationKind.REBUCKET: (None, None, operation.created_at_ms),
    }
    assert (after.last_split_at_ms, after.last_merge_at_ms, after.last_rebucket_at_ms) == times[kind]
