"""Concurrent layout changes, subscription changes, appends and deletions on one topic."""

from threading import Event

import pytest
from django.db import transaction

from scalable.domain.errors import ScalableError, SubscriptionNotFound, TopicNotFound
from scalable.domain.operations import Outcome
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions import increment_generations, list_assignable_ids
from scalable.services import load
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.executor import drive_operation
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.locks import wait_for_lock_waiters
from tests.support.services.consumer_group import Group
from tests.support.topology import ACTOR, append, make_topic, read_all, read_layout, store_ids
from tests.system.faults.races import ROUNDS, concurrently, publish, split_and_merge

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]


def recreate_subscription(topic: TopicRecord, name: str) -> None:
    for _ in range(ROUNDS):
        subscriptions.create_subscription(name=topic.name, subscription=name, kind=SubscriptionType.STREAM)
        try:
            subscriptions.delete_subscription(name=topic.name, subscription=name, force=True)
        except SubscriptionNotFound:
            pytest.fail("No other thread deletes this subscription.")
    subscriptions.create_subscription(name=topic.name, subscription=name, kind=SubscriptionType.STREAM)


def run_operation(operation_id: str) -> None:
    """Run an operation without reading it back, because it may be deleted concurrently."""
    drive_operation(operation_id=operation_id, runner="racing")


def test_concurrent_changes_lose_no_messages_or_cursors() -> None:
    executor.sweep_stores()
    topic = make_topic("raced", segments=2)
    with concurrently() as run:
        changes = [run(split_and_merge, topic, 0, 32767), run(split_and_merge, topic, 32768, 65535)]
        for number in range(3):
            run(recreate_subscription, topic, f"subscription {number}")
        published = [run(publish, topic, hash16) for hash16 in (0, 20_000, 65_535)]
    assert [future.result() for future in changes] == [[Outcome.SUCCEEDED] * ROUNDS] * 2
    layout = read_layout(topic)
    assert (layout.epoch, len(layout.active)) == (2 * ROUNDS, 2)
    assert store_ids(topic) == set(layout.segments)
    for segment_id in layout.segments:
        cursors = get_storage().cursors(SegmentKey(topic.incarnation, segment_id))
        assert {cursor.subscription for cursor in cursors} == {f"subscription {n}" for n in range(3)}
    accepted = [value for future in published for value in future.result()]  # type: ignore[attr-defined]
    assert len(accepted) == 3 * 4 * ROUNDS
    assert sorted(read_all(topic)) == sorted(accepted)
    assert executor.sweep_stores() == []


def test_deletion_during_split_leaves_no_stores() -> None:
    executor.sweep_stores()
    for _ in range(ROUNDS):
        topic = make_topic("deleted")
        operation = operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR)
        with concurrently() as run:
            run(run_operation, operation.operation_id)
            run(lambda doomed: topics.delete_topic(name=doomed.name, force=True, actor=ACTOR), topic)
        executor.sweep_stores()
        assert store_ids(topic) == set()


@pytest.mark.slow
def test_children_unblock_when_final_ack_races_with_seal() -> None:
    """Neither transaction sees the other before it commits, and no sweep runs."""
    topic = make_topic("settled", segments=1)
    group = Group(topic)
    group.join("a")
    for _ in range(2 * ROUNDS):
        (active, *others) = read_layout(topic).active
        append(topic, active.segment_id, "last")
        for other in others:
            group.drain(other.segment_id)
        operation = operation_requests.request_split(
            name=topic.name, segment_id=active.segment_id, actor=ACTOR
        )
        with concurrently() as run:
            run(run_operation, operation.operation_id)
            run(group.drain, active.segment_id)
        assert set(group.owners()) == {segment.segment_id for segment in read_layout(topic).active}


# Deletions that race with inserts. A deadlock or foreign key violation is not a ScalableError, so it fails
# the test.


def join_and_leave(group: Group, consumer: str) -> None:
    """Join and leave repeatedly while the subscription is deleted and recreated."""
    for _ in range(ROUNDS):
        try:
            group.join(consumer)
            group.leave(consumer)
        except ScalableError:
            continue


def reconcile_repeatedly(topic: TopicRecord) -> None:
    for _ in range(2 * ROUNDS):
        reconcile_subscriptions(topic_id=topic.incarnation)


def report_load_history(topic: TopicRecord) -> None:
    newest = topic.created_at_ms // 60_000
    for minute in range(newest - 4 * ROUNDS, newest):
        rollup = {"topic": str(topic.name), "incarnation": topic.incarnation, "segmentId": 0}
        rates = {"minuteMs": minute * 60_000, "mean": [1.0] * 32, "max": [1.0] * 32}
        load.report_load_history(entries=[{**rollup, **rates}])


def delete_subscription(topic: TopicRecord) -> None:
    for _ in range(ROUNDS):
        try:
            subscriptions.delete_subscription(name=topic.name, subscription="s", force=True)
        except SubscriptionNotFound:
            continue


def test_subscription_deletion_races_with_consumers() -> None:
    topic = make_topic("left", segments=4)
    group = Group(topic)
    with concurrently() as run:
        for number in range(3):
            run(join_and_leave, group, f"consumer {number}")
        run(reconcile_repeatedly, topic)
        run(delete_subscription, topic)


def test_topic_deletion_waits_for_the_commit_of_a_subscription_change() -> None:
    """PostgreSQL checks the foreign keys of a row again if one transaction updates it twice."""
    topic = make_topic("doomed")
    Group(topic).join("a")
    changed = Event()

    @transaction.atomic
    def change() -> None:
        for _ in range(2):
            increment_generations(list_assignable_ids(topic.incarnation))
        changed.set()
        wait_for_lock_waiters()

    def delete() -> None:
        assert changed.wait(60)
        topics.delete_topic(name=topic.name, force=True, actor=ACTOR)

    with concurrently() as run:
        run(change)
        run(delete)
    assert store_ids(topic) == set()


@pytest.mark.slow
def test_topic_deletion_races_with_consumers_and_load_reports() -> None:
    for _ in range(ROUNDS):
        topic = make_topic("doomed", segments=4)
        group = Group(topic)
        group.join("first")
        with concurrently() as run:
            for number in range(2):
                run(join_and_leave, group, f"consumer {number}")
            run(reconcile_repeatedly, topic)
            run(report_load_history, topic)
            run(lambda doomed: topics.delete_topic(name=doomed.name, force=True, actor=ACTOR), topic)
        with pytest.raises(TopicNotFound):
            topics.get_topic(name=topic.name)
    executor.sweep_stores()
