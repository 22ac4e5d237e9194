"""The driver in trouble: errors are kept, attempts bounded before the point of no return, leases renewed."""

from typing import Any
from unittest.mock import patch

import pytest
from pytest_django import Settings

from scalable.domain.topics.operations import OperationKind, Outcome, Phase
from scalable.metadata.topics.operations import read
from scalable.models import Operation, Segment
from scalable.services.operations import executor, recovery
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.executor import Moment
from scalable.services.operations.requests import OperationRecord
from scalable.services.topics import lifecycle as topics
from scalable.storage.base import SegmentKey, SegmentStorage
from scalable.storage.postgres.backend import PostgresStorage
from scalable.storage.registry import override_storage
from tests.support.services.interruptions import Crash, assert_sound, crash, expire_lease, interrupted
from tests.support.topology import (
    ACTOR,
    append_everywhere,
    drive,
    make_topic,
    request,
    store_ids,
)

pytestmark = pytest.mark.django_db


class Unreachable(Exception):
    """What a data plane outside the metadata database answers at times."""


class FailingStorage(PostgresStorage):
    broken = False

    def create(self, **arguments: Any) -> None:
        if self.broken:
            raise Unreachable("create")
        super().create(**arguments)


def _exhaust(operation: OperationRecord) -> OperationRecord:
    for _ in range(executor.MAX_ATTEMPTS):
        expire_lease(operation)
        drive(operation)
    return read(operation.operation_id)


def test_an_error_is_kept_and_the_operation_tried_again_when_it_is_due(settings: Settings) -> None:
    storage = FailingStorage()
    with override_storage(storage):
        topic = make_topic()
        operation = request(OperationKind.SPLIT, topic)
        storage.broken = True
        failed = drive(operation)
        assert (failed.outcome, failed.phase, failed.attempts) == (None, Phase.PLANNED, 1)
        assert failed.error is not None
        assert "Unreachable" in failed.error["reason"]
        assert drive(operation).attempts == 1, "it is not due yet"
        assert recovery.sweep_operations() == []
        expire_lease(operation)
        assert recovery.sweep_operations() == [operation.operation_id]
        storage.broken = False
        done = drive(operation)
        assert (done.outcome, done.error, done.attempts) == (Outcome.SUCCEEDED, None, 2)


def test_before_the_point_of_no_return_attempts_are_bounded_and_leave_nothing() -> None:
    storage = FailingStorage()
    with override_storage(storage):
        topic = make_topic()
        messages = append_everywhere(topic, "before")
        operation = request(OperationKind.SPLIT, topic)
        storage.broken = True
        failed = _exhaust(operation)
        assert (failed.outcome, failed.attempts) == (Outcome.FAILED, executor.MAX_ATTEMPTS)
        assert failed.error is not None
        storage.broken = False
        assert drive(request(OperationKind.SPLIT, topic)).outcome is Outcome.SUCCEEDED
        assert_sound(topic, messages)


class UnsealableSegments(PostgresStorage):
    """The data plane in the metadata database, which seals nothing as long as it is `broken`."""

    broken = True

    def terminate(self, key: SegmentKey) -> int:
        if self.broken:
            raise Unreachable("terminate")
        return super().terminate(key)


def test_what_fails_behind_the_record_takes_the_record_with_it() -> None:
    storage = UnsealableSegments()
    with override_storage(storage):
        topic = make_topic()
        messages = append_everywhere(topic, "before")
        operation = request(OperationKind.SPLIT, topic)
        failed = drive(operation)
        assert (failed.outcome, failed.phase, failed.attempts) == (None, Phase.PLANNED, 1)
        failed = _exhaust(operation)
        assert (failed.outcome, failed.phase) == (Outcome.FAILED, Phase.PLANNED)
        assert topics.get_topic(name=topic.name).epoch == topic.epoch
        storage.broken = False
        assert drive(request(OperationKind.SPLIT, topic)).outcome is Outcome.SUCCEEDED
        assert_sound(topic, messages)


def test_committed_operation_is_retried_indefinitely() -> None:
    topic = make_topic()
    messages = append_everywhere(topic, "before")
    operation = request(OperationKind.MERGE, topic)
    with patch.object(executor, "reconcile_subscriptions", side_effect=Unreachable):
        stuck = _exhaust(_exhaust(operation))
    assert (stuck.outcome, stuck.phase) == (None, Phase.COMMITTED)
    expire_lease(operation)
    assert drive(operation).outcome is Outcome.SUCCEEDED
    assert_sound(topic, messages)


def test_runners_that_die_without_a_word_are_counted_too() -> None:
    topic = make_topic()
    operation = request(OperationKind.SPLIT, topic)
    for _ in range(executor.MAX_ATTEMPTS):
        expire_lease(operation)
        with pytest.raises(Crash):
            interrupted(operation, Phase.COMMITTED, Moment.AFTER_EFFECT, crash)
    expire_lease(operation)
    assert drive(operation).outcome is Outcome.FAILED
    assert_sound(topic, set())


def test_a_plan_that_no_longer_fits_fails_and_frees_its_segments() -> None:
    topic = make_topic(segments=3)
    operation = request(OperationKind.SPLIT, topic)
    # Whatever made this: the plan's child has an id that is in use.
    Segment.objects.filter(topic_id=topic.incarnation, segment_id=2).update(
        segment_id=operation.plan.child_ids[0]
    )
    failed = drive(operation)
    assert failed.outcome is Outcome.FAILED
    assert failed.error is not None
    assert failed.error["code"] == "layout_corrupt"
    assert operation_requests.list_operations(name=topic.name, limit=9, unfinished_only=True) == []


@pytest.mark.parametrize("moment", [Moment.BEFORE_EFFECT, Moment.AFTER_RECORDING])
def test_a_topic_deleted_by_force_ends_its_operation_quietly(moment: Moment) -> None:
    topic = make_topic()
    operation = request(OperationKind.SPLIT, topic)
    interrupted(
        operation,
        Phase.COMMITTED,
        moment,
        lambda: topics.delete_topic(name=topic.name, force=True, actor=ACTOR),
    )
    assert store_ids(topic) == set()


def test_the_sweep_finds_what_waits_and_nothing_else(settings: Settings) -> None:
    settings.SCALABLE_OPERATION_SWEEP_SECONDS = 60
    finished = drive(request(OperationKind.SPLIT, make_topic("finished")))
    fresh = request(OperationKind.SPLIT, make_topic("fresh"))
    running, forgotten, expired = (
        request(OperationKind.SPLIT, make_topic(name)) for name in ("running", "forgotten", "expired")
    )
    for operation in (running, expired):
        with pytest.raises(Crash):
            interrupted(operation, Phase.COMMITTED, Moment.BEFORE_EFFECT, crash)
    expire_lease(expired)
    Operation.objects.filter(pk=forgotten.operation_id).update(created_at="2000-01-01T00:00:00Z")
    assert recovery.sweep_operations() == [forgotten.operation_id, expired.operation_id]
    assert finished.outcome is Outcome.SUCCEEDED
    assert read(fresh.operation_id).attempts == 0


def test_a_long_effect_renews_its_lease(storage: SegmentStorage, settings: Settings) -> None:
    settings.SCALABLE_OPERATION_LEASE_SECONDS = 0
    topic = make_topic(segments=1)
    operation = operation_requests.request_split(
        name=topic.name, segment_id=0, boundaries=range(1, 20), actor=ACTOR
    )
    expiries: list[Any] = []
    original = storage.inherit_producer_sequences

    def inherit(*arguments: Any) -> None:
        expiries.append(Operation.objects.values_list("lease_expires_at", flat=True).get())
        original(*arguments)

    with patch.object(storage, "inherit_producer_sequences", inherit):
        assert drive(operation).outcome is Outcome.SUCCEEDED
    assert len(expiries) == 20
    assert expiries == sorted(set(expiries)), "each one later than the one before"
