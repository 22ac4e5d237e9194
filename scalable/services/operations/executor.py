"""Execute a split, merge or rebucket (PIP-468, Split Protocol and Merge Protocol).

A worker takes the operation's lease and completes two phases:

1. COMMITTED: one transaction creates the children and their cursors, writes the new layout and seals the
   parents. Every hash therefore has a writable segment at all times.
2. NOTIFIED: the worker reconciles the subscriptions with the new layout. This is safe to repeat.

After a crash, another worker resumes from the last recorded phase. Every write to the operation checks the
lease token, so the transaction of a superseded worker rolls back.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from enum import StrEnum
from itertools import groupby
from operator import attrgetter
from time import monotonic, perf_counter
from typing import Any

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.attached import is_attached
from scalable.domain.errors import (
    LayoutCorrupt,
    LeaseLost,
    OperationNotFound,
    PulsarChangeUnsafe,
    ScalableError,
    SegmentNotActive,
    SegmentNotFound,
    TopicDeleted,
    TopicNotFound,
    TopicNotManaged,
    UpgradeIncomplete,
)
from scalable.domain.operations import WRITE_PAUSE, Phase, may_abort
from scalable.metadata import migration, operations, topics
from scalable.metadata.clock import NOW, milliseconds
from scalable.metadata.operations import OperationLease, OperationRecord
from scalable.services.attached.operations import apply_in_pulsar
from scalable.services.operations.requests import publish_operation
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.services.topics.lifecycle import delete_stores
from scalable.storage.registry import get_storage
from scalable.storage.types import NewStore, SegmentKey

logger = logging.getLogger(__name__)


# Execution

RENEWALS_PER_LEASE = 3
MAX_ATTEMPTS = 10
MAX_RETRY_SECONDS = 60
MAX_REASON_CHARACTERS = 500
PERMANENT_ERRORS = (
    SegmentNotFound,
    SegmentNotActive,
    LayoutCorrupt,
    TopicDeleted,
    TopicNotManaged,
    PulsarChangeUnsafe,
    UpgradeIncomplete,
)
"""Errors that a retry of the same plan cannot fix."""
SUPERSEDED_ERRORS = (LeaseLost, OperationNotFound, TopicNotFound)
"""Errors raised after the operation was taken over, aborted or deleted with its topic."""


class ProbePoint(StrEnum):
    """A point within a phase at which tests and benchmarks can observe or interrupt the worker."""

    BEFORE_EFFECT = "before-effect"
    AFTER_EFFECT = "after-effect"
    AFTER_RECORDING = "after-recording"


class AttemptsExhausted(Exception):
    """Workers crashed repeatedly before they could commit the operation."""


Probe = Callable[[Phase, ProbePoint], None]


def _no_probe(phase: Phase, point: ProbePoint) -> None:
    pass


def drive_operation(*, operation_id: str, runner: str, probe: Probe = _no_probe) -> None:
    """Run an operation to completion. Do nothing if it is finished, leased or waiting for a retry.

    `runner` identifies the lease holder. Errors are stored on the operation instead of raised, and the
    recovery sweep schedules the retry.
    """
    leased = operations.take_lease(
        operation_id, runner=runner, seconds=settings.SCALABLE_OPERATION_LEASE_SECONDS
    )
    if leased is None:
        return

    try:
        _Attempt(leased.operation, leased.lease, probe).run()
    except SUPERSEDED_ERRORS as error:
        logger.info("Worker %s no longer holds operation %s: %s", runner, operation_id, error)


class _Attempt:
    """One worker's attempt to finish an operation. `operation` is always the last committed state."""

    def __init__(self, operation: OperationRecord, lease: OperationLease, probe: Probe) -> None:
        self.operation = operation
        self.lease = lease
        self.probe = probe
        self.is_attached = is_attached(operation.topic.tenant)
        self.renewed_at = monotonic()

    def run(self) -> None:
        try:
            if self.operation.phase is Phase.PLANNED:
                # A worker that crashes cannot record a failure, so its successor enforces the limit.
                if self.operation.attempts > MAX_ATTEMPTS:
                    raise AttemptsExhausted(f"The operation did not commit in {MAX_ATTEMPTS} attempts.")
                if self.is_attached:
                    self._commit_in_pulsar()
                else:
                    self._commit()
            self._notify()
        except SUPERSEDED_ERRORS:
            raise
        except Exception as error:
            logger.exception(
                "Operation %s failed after phase %s", self.operation.operation_id, self.operation.phase
            )
            self._fail_or_postpone(error)
        else:
            operation = self.operation
            logger.info(
                "Completed %s of segments %s of %s at epoch %s",
                operation.kind.lower(),
                list(operation.plan.parent_ids),
                operation.topic,
                operation.epoch,
            )

    def _commit(self) -> None:
        operation = self.operation
        started_at = perf_counter()
        self.probe(Phase.COMMITTED, ProbePoint.BEFORE_EFFECT)

        with transaction.atomic():
            # The lock also prevents new subscriptions, which would have no cursors in the children.
            topic = topics.lock_incarnation(operation.incarnation)
            fetch_now = NOW.defer()
            self._create_children()
            layout = topic.layout.apply(operation.plan, milliseconds(fetch_now()))
            revision = topics.write_layout_change(
                topic, layout, kind=operation.kind, started_at_ms=operation.created_at_ms
            )
            self.probe(Phase.COMMITTED, ProbePoint.AFTER_EFFECT)

            operation = _with_phase(replace(operation, epoch=layout.epoch), Phase.COMMITTED, started_at)
            operations.advance(self.lease, operation, seconds=settings.SCALABLE_OPERATION_LEASE_SECONDS)
            _publish_layout(operation, revision)

            # Seal last, because the parents' producers block from here until the commit.
            paused_at = perf_counter()
            self._seal_parents()

        # These durations are known only after the commit, so the next phase saves them.
        timings = {Phase.COMMITTED.value: _elapsed_ms(started_at), WRITE_PAUSE: _elapsed_ms(paused_at)}
        self.operation = replace(operation, timings={**operation.timings, **timings})
        self.probe(Phase.COMMITTED, ProbePoint.AFTER_RECORDING)

    def _commit_in_pulsar(self) -> None:
        started_at = perf_counter()
        operation = _with_phase(apply_in_pulsar(self.operation, self.lease), Phase.COMMITTED, started_at)
        with transaction.atomic():
            revision = topics.increment_revision(operation.incarnation)
            operations.write_plan(self.lease, operation.plan)
            operations.advance(self.lease, operation, seconds=settings.SCALABLE_OPERATION_LEASE_SECONDS)
            _publish_layout(operation, revision)
        self.operation = operation

    def _notify(self) -> None:
        started_at = perf_counter()
        self.probe(Phase.NOTIFIED, ProbePoint.BEFORE_EFFECT)
        if not self.is_attached:
            reconcile_subscriptions(topic_id=self.operation.incarnation)

        with transaction.atomic():
            self.probe(Phase.NOTIFIED, ProbePoint.AFTER_EFFECT)
            topics.touch(self.operation.incarnation)
            operation = _with_phase(self.operation, Phase.NOTIFIED, started_at)
            operations.succeed(self.lease, operation)
            publish_operation(operation, has_ended=True)

        self.operation = operation
        self.probe(Phase.NOTIFIED, ProbePoint.AFTER_RECORDING)

    def _create_children(self) -> None:
        subscriptions = topics.list_subscription_names(self.operation.incarnation)
        stores = [
            NewStore(child.segment_id, child.hash_range, subscriptions)
            for child in self.operation.plan.children
        ]
        get_storage().create(incarnation=self.operation.incarnation, stores=stores)
        self._renew_lease()

    def _seal_parents(self) -> None:
        """Seal the parents in lock order."""
        storage = get_storage()
        plan = self.operation.plan
        parents = [self._key(parent_id) for parent_id in sorted(plan.parent_ids)]
        for key in parents:
            storage.terminate(key)
            events.publish(events.SegmentTerminated(key.incarnation, key.segment_id))
            self._renew_lease()

    def _key(self, segment_id: int) -> SegmentKey:
        return SegmentKey(self.operation.incarnation, segment_id)

    def _renew_lease(self) -> None:
        """Renew the lease if due. The write locks the operation, which prevents a takeover until commit."""
        seconds = settings.SCALABLE_OPERATION_LEASE_SECONDS
        if monotonic() - self.renewed_at > seconds / RENEWALS_PER_LEASE:
            operations.renew(self.lease, seconds=seconds)
            self.renewed_at = monotonic()

    def _fail_or_postpone(self, error: Exception) -> None:
        """Record the error. An operation that has committed its layout is retried indefinitely."""
        attempts = self.operation.attempts
        is_permanent = isinstance(error, PERMANENT_ERRORS) or attempts >= MAX_ATTEMPTS

        if is_permanent and may_abort(self.operation.phase):
            with transaction.atomic():
                topics.touch(self.operation.incarnation)
                operations.fail(self.lease, _serialize_error(error))
                publish_operation(self.operation, has_ended=True)
        else:
            operations.postpone(
                self.lease, error=_serialize_error(error), seconds=min(2**attempts, MAX_RETRY_SECONDS)
            )


def _publish_layout(operation: OperationRecord, revision: int) -> None:
    publish_operation(operation, has_ended=False)
    events.publish(events.TopicChanged(operation.incarnation, str(operation.topic), revision))


def _elapsed_ms(started_at: float) -> float:
    return round((perf_counter() - started_at) * 1000, 3)


def _with_phase(operation: OperationRecord, phase: Phase, started_at: float) -> OperationRecord:
    return replace(
        operation, phase=phase, timings={**operation.timings, phase.value: _elapsed_ms(started_at)}
    )


def _serialize_error(error: Exception) -> dict[str, Any]:
    if isinstance(error, ScalableError):
        return error.to_json()
    reason = f"{type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS]
    return {"code": "internal", "reason": reason, "fields": {}, "hint": "See the worker log for details."}


# Sweeps

MAX_REQUEUED = 500
TOPICS_PER_PAGE = 500


def sweep_operations() -> list[str]:
    """Requeue operations whose lease expired or was never taken, and return their ids.

    This recovers from a lost event, a lost Celery task and a crashed worker.
    """
    operation_ids = operations.list_stalled(
        idle_seconds=settings.SCALABLE_OPERATION_SWEEP_SECONDS, limit=MAX_REQUEUED
    )
    for operation_id in operation_ids:
        events.publish(events.OperationRequested(operation_id))
    return operation_ids


def sweep_stores() -> list[SegmentKey]:
    """Delete the stores of segments that no longer exist, and return their keys.

    Topic deletion and pruning delete stores after their commit, so a crash can leave some behind. A store is
    created in the same transaction as its segment. Listing the stores first therefore never mistakes a new
    store for an orphan.
    """
    keys = set(get_storage().keys(incarnation=None))
    # A migration's stores have no segments yet. Read migrations first, in case one completes meanwhile.
    migrating_incarnations = {running.incarnation for running in migration.unfinished()}
    keys = {key for key in keys if key.incarnation not in migrating_incarnations}

    incarnations = sorted({key.incarnation for key in keys})
    for start in range(0, len(incarnations), TOPICS_PER_PAGE):
        page = incarnations[start : start + TOPICS_PER_PAGE]
        keys -= {SegmentKey(*pair) for pair in topics.segment_ids(page)}

    orphans = sorted(keys)
    for incarnation, group in groupby(orphans, key=attrgetter("incarnation")):
        segment_ids = [key.segment_id for key in group]
        delete_stores(incarnation, segment_ids)
        # Not a warning, because the sweep can overlap with a deletion that is still running.
        logger.info("Deleted %d orphaned stores of topic %s", len(segment_ids), incarnation)
    return orphans
