"""Queries for layout operations, their segment claims and their leases.

Every write by a worker compares the lease token in its WHERE clause and raises LeaseLost on a mismatch. An
expired lease stays valid until another worker takes it over.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any
from uuid import UUID, uuid4

from django.db import connection
from django.db.models import Q, QuerySet
from django.db.models.functions import Greatest

from scalable.domain.autoscale.backoff import FAILURE_WINDOW_SECONDS, FailureBackoff
from scalable.domain.errors import LeaseLost, OperationNotFound
from scalable.domain.names import TopicName
from scalable.domain.topics.layout import LayoutChange
from scalable.domain.topics.operations import WRITE_PAUSE, OperationKind, OperationStatus, Outcome, Phase
from scalable.metadata.autoscale import evaluations
from scalable.metadata.clock import (
    ClockTimestamp,
    database_now,
    milliseconds,
    optional_milliseconds,
    seconds_from_now,
)
from scalable.models import Operation as OperationRow
from scalable.models import OperationClaim, Topic


@dataclass(frozen=True, slots=True)
class OperationRecord:
    """A split, merge or rebucket with its plan and progress.

    `timings` maps each phase to its duration in milliseconds. PLANNED is the time spent waiting for a
    worker.
    """

    operation_id: str
    kind: OperationKind
    topic: TopicName
    incarnation: int
    plan: LayoutChange
    phase: Phase
    outcome: Outcome | None
    error: Mapping[str, Any] | None
    actor: str
    reason: str
    epoch: int | None
    attempts: int
    timings: Mapping[str, float]
    created_at_ms: int
    finished_at_ms: int | None

    def to_json(self) -> dict[str, Any]:
        """Serialize the operation for REST responses and WebSocket frames."""
        return {
            "operationId": self.operation_id,
            "kind": self.kind.value,
            "topic": str(self.topic),
            "plan": self.plan.to_json(),
            "phase": self.phase.value,
            "outcome": None if self.outcome is None else self.outcome.value,
            "error": None if self.error is None else dict(self.error),
            "actor": self.actor,
            "reason": self.reason,
            "epoch": self.epoch,
            "attempts": self.attempts,
            "timings": {key: self.timings[key] for key in (*Phase, WRITE_PAUSE) if key in self.timings},
            "createdAtMs": self.created_at_ms,
            "finishedAtMs": self.finished_at_ms,
        }


@dataclass(frozen=True, slots=True)
class OperationLease:
    """A worker's exclusive lease on an operation. It is valid until a higher token is issued."""

    operation_id: str
    token: int

    @property
    def lost(self) -> LeaseLost:
        """The error to raise when this lease has been superseded."""
        return LeaseLost(resource=f"operation {self.operation_id}", token=self.token)


# This adds to the latency of every operation, so it is a single statement. A locked row is skipped because
# its current worker is still writing to it.
_TAKE_LEASE = """
UPDATE scalable_operation SET
    lease_holder = %(runner)s,
    lease_token = lease_token + 1,
    lease_expires_at = clock_timestamp() + make_interval(secs => %(seconds)s),
    attempts = attempts + 1,
    timings = CASE WHEN attempts > 0 THEN timings ELSE jsonb_build_object(
        'PLANNED', round(extract(epoch FROM clock_timestamp() - created_at) * 1000, 3)) END
WHERE id = (
    SELECT id FROM scalable_operation
    WHERE id = %(key)s AND outcome IS NULL
      AND (lease_expires_at IS NULL OR lease_expires_at <= clock_timestamp())
    FOR NO KEY UPDATE SKIP LOCKED
)
RETURNING lease_token
"""

_RECENT_FAILURES = """
SELECT operation.topic_id, operation.kind, parent.id::bigint,
       (array_agg(operation.outcome ORDER BY operation.finished_at DESC))[1],
       count(*), max(operation.finished_at)
  FROM scalable_operation AS operation
 CROSS JOIN LATERAL jsonb_array_elements_text(operation.plan -> 'parentIds') AS parent(id)
 WHERE operation.topic_id = ANY(%s) AND operation.actor = %s AND operation.outcome IN ('FAILED', 'ABORTED')
   AND operation.finished_at > clock_timestamp() - make_interval(secs => %s)
 GROUP BY operation.topic_id, operation.kind, parent.id
"""


def read(operation_id: str) -> OperationRecord:
    """Return an operation or raise OperationNotFound."""
    return _get(_rows().filter(pk=_parse_id(operation_id)), operation_id)


def lock(operation_id: str, *, incarnation: int) -> OperationRecord:
    """Lock and return an operation, or raise OperationNotFound. The caller must hold the topic lock."""
    rows = _rows().filter(pk=_parse_id(operation_id), topic_id=incarnation)
    return _get(rows.select_for_update(no_key=True, of=("self",)), operation_id)


def read_for_topic(name: TopicName, operation_id: str) -> OperationRecord:
    """Return an operation if it belongs to this topic, or raise OperationNotFound."""
    return _get(_filter_topic(name).filter(pk=_parse_id(operation_id)), operation_id)


def newest(name: TopicName, *, limit: int, offset: int = 0, unfinished_only: bool) -> list[OperationRecord]:
    """List a topic's operations, newest first."""
    rows = _filter_topic(name)
    if unfinished_only:
        rows = rows.filter(outcome=None)
    return [_to_record(row) for row in rows.order_by("-created_at", "-pk")[offset : offset + limit]]


def search(
    topics: QuerySet[Topic], *, status: OperationStatus | None, limit: int, offset: int
) -> list[OperationRecord]:
    """List the operations of these topics, newest first."""
    rows = _rows().filter(topic__in=topics)
    if status:
        rows = rows.filter(outcome=None if status == "UNFINISHED" else status)
    return [_to_record(row) for row in rows.order_by("-created_at", "-pk")[offset : offset + limit]]


def unfinished(incarnations: Collection[int]) -> list[OperationRecord]:
    """List the unfinished operations of these topics."""
    return [
        _to_record(row)
        for row in _rows().filter(topic_id__in=incarnations, outcome=None).order_by("created_at")
    ]


def find_claims(incarnation: int, segment_ids: Collection[int]) -> dict[int, OperationRecord]:
    """Map each of these segments that is claimed to the operation that claims it."""
    claims = OperationClaim.objects.filter(topic_id=incarnation, segment_id__in=segment_ids)
    keys = dict(claims.values_list("segment_id", "operation_id"))
    operations = {row.pk: _to_record(row) for row in _rows().filter(pk__in=set(keys.values()))}
    return {segment_id: operations[key] for segment_id, key in sorted(keys.items())}


def backoffs(
    incarnations: Collection[int], *, actor: str
) -> dict[int, dict[tuple[str, int], FailureBackoff]]:
    """Summarize an actor's recently failed or aborted operations, by topic and then (kind, segment id)."""
    by_topic: dict[int, dict[tuple[str, int], FailureBackoff]] = {}
    with connection.cursor() as cursor:
        cursor.execute(_RECENT_FAILURES, [list(incarnations), actor, FAILURE_WINDOW_SECONDS])
        for topic_id, kind, segment_id, outcome, count, at in cursor.fetchall():
            backoff = FailureBackoff(Outcome(outcome), count, milliseconds(at))
            by_topic.setdefault(topic_id, {})[kind, segment_id] = backoff
    return by_topic


def list_stalled(*, idle_seconds: float, limit: int) -> list[str]:
    """Return unfinished operations that need a worker, oldest first.

    An operation qualifies if its lease has expired, or if it has no lease and is older than
    `idle_seconds`.
    """
    leasable = Q(lease_expires_at__lte=ClockTimestamp()) | Q(
        lease_expires_at=None, created_at__lte=seconds_from_now(-idle_seconds)
    )
    rows = OperationRow.objects.filter(leasable, outcome=None).order_by("created_at")
    return [str(key) for key in rows.values_list("pk", flat=True)[:limit]]


def insert(
    *, incarnation: int, topic: TopicName, plan: LayoutChange, actor: str, reason: str
) -> OperationRecord:
    """Create an operation and claim its parent segments. The caller must hold the topic lock."""
    row = OperationRow.objects.create(
        id=uuid4(),
        topic_id=incarnation,
        kind=plan.kind.value,
        plan=plan.to_json(),
        phase=Phase.PLANNED.value,
        actor=actor,
        reason=reason,
        created_at=database_now(),
    )
    OperationClaim.objects.bulk_create(
        OperationClaim(operation=row, topic_id=incarnation, segment_id=segment_id)
        for segment_id in plan.parent_ids
    )
    return _to_record(row, topic)


def take_lease(operation_id: str, *, runner: str, seconds: float) -> OperationLease | None:
    """Acquire the lease. Return None if the operation is finished, already leased or backing off."""
    with connection.cursor() as cursor:
        cursor.execute(_TAKE_LEASE, {"key": _parse_id(operation_id), "runner": runner, "seconds": seconds})
        row: tuple[int] | None = cursor.fetchone()
    return None if row is None else OperationLease(operation_id, row[0])


def renew(lease: OperationLease, *, seconds: float) -> None:
    """Extend a lease to `seconds` from now, or raise LeaseLost."""
    _fenced_update(lease, lease_expires_at=seconds_from_now(seconds))


def advance(lease: OperationLease, operation: OperationRecord, *, seconds: float) -> None:
    """Save an operation's progress and renew its lease, or raise LeaseLost."""
    _fenced_update(
        lease,
        phase=operation.phase.value,
        timings=dict(operation.timings),
        epoch=operation.epoch,
        error=None,
        lease_expires_at=seconds_from_now(seconds),
    )


def succeed(lease: OperationLease, operation: OperationRecord) -> None:
    """Record success and release the segment claims, or raise LeaseLost."""
    _fenced_update(
        lease,
        phase=operation.phase.value,
        timings=dict(operation.timings),
        **_final_columns(Outcome.SUCCEEDED, None),
    )
    _release_claims(lease.operation_id, succeeded=True)


def fail(lease: OperationLease, error: Mapping[str, Any]) -> None:
    """Record failure and release the segment claims, or raise LeaseLost."""
    _fenced_update(lease, **_final_columns(Outcome.FAILED, error))
    _release_claims(lease.operation_id, succeeded=False)


def abort(operation_id: str) -> None:
    """Abort an operation, release its claims and fence off its worker. The caller must hold its lock."""
    row = OperationRow.objects.filter(pk=operation_id)
    token = row.values_list("lease_token", flat=True).get()
    row.update(lease_token=token + 1, **_final_columns(Outcome.ABORTED, None))
    _release_claims(operation_id, succeeded=False)


def _release_claims(operation_id: str, *, succeeded: bool) -> None:
    """Release the claimed segments and let the autoscaler reconsider the topic."""
    OperationClaim.objects.filter(operation_id=operation_id).delete()
    evaluations.schedule_after_operation(operation_id, succeeded=succeeded)


def postpone(lease: OperationLease, *, error: Mapping[str, Any], seconds: float) -> None:
    """Record an error and release the lease for a retry after `seconds`, or raise LeaseLost."""
    _fenced_update(lease, error=dict(error), lease_holder=None, lease_expires_at=seconds_from_now(seconds))


def make_due(operation_id: str) -> None:
    """Cancel the retry delay of an unfinished operation that no worker holds."""
    rows = OperationRow.objects.filter(pk=_parse_id(operation_id), outcome=None, lease_holder=None)
    rows.update(lease_expires_at=None)


def _final_columns(outcome: Outcome, error: Mapping[str, Any] | None) -> dict[str, Any]:
    return {
        "outcome": outcome.value,
        "error": None if error is None else dict(error),
        "finished_at": Greatest(ClockTimestamp(), "created_at"),
        "lease_holder": None,
        "lease_expires_at": None,
    }


def _fenced_update(lease: OperationLease, **columns: Any) -> None:
    held = OperationRow.objects.filter(pk=lease.operation_id, lease_token=lease.token, outcome=None)
    if not held.update(**columns):
        raise lease.lost


def _parse_id(operation_id: str) -> UUID:
    try:
        return UUID(operation_id)
    except ValueError as error:
        raise OperationNotFound(operation_id=operation_id) from error


def _rows() -> QuerySet[OperationRow]:
    return OperationRow.objects.select_related("topic__namespace")


def _filter_topic(name: TopicName) -> QuerySet[OperationRow]:
    return _rows().filter(
        topic__namespace__tenant=name.tenant, topic__namespace__name=name.namespace, topic__name=name.name
    )


def _get(rows: QuerySet[OperationRow], operation_id: str) -> OperationRecord:
    row = rows.first()
    if row is None:
        raise OperationNotFound(operation_id=operation_id)
    return _to_record(row)


def _to_record(row: OperationRow, topic: TopicName | None = None) -> OperationRecord:
    if topic is None:
        topic = TopicName(row.topic.namespace.tenant, row.topic.namespace.name, row.topic.name)
    return OperationRecord(
        operation_id=str(row.pk),
        kind=OperationKind(row.kind),
        topic=topic,
        incarnation=row.topic_id,
        plan=LayoutChange.from_json(row.plan),
        phase=Phase(row.phase),
        outcome=None if row.outcome is None else Outcome(row.outcome),
        error=row.error,
        actor=row.actor,
        reason=row.reason,
        epoch=row.epoch,
        attempts=row.attempts,
        timings=row.timings,
        created_at_ms=milliseconds(row.created_at),
        finished_at_ms=optional_milliseconds(row.finished_at),
    )
