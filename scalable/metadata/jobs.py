"""Queries for Spark batch jobs."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from uuid import UUID, uuid4

import msgspec
from django.db import DataError, IntegrityError, transaction
from django.db.models import F, Q, Value
from django.db.models.functions import Greatest

from scalable.domain.access import Subject
from scalable.domain.errors import JobNotFound, LeaseLost
from scalable.domain.jobs import UNFINISHED, Counts, JobKind, JobState
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, seconds_from_now
from scalable.models.jobs import SparkJob


@dataclass(frozen=True, slots=True)
class JobRecord:
    """A batch job with its options, counts and result."""

    job_id: str
    kind: JobKind
    state: JobState
    options: Mapping[str, Any]
    actor: str
    created_at_ms: int
    started_at_ms: int | None
    ended_at_ms: int | None
    attempts: int
    cancel_requested: bool
    counts: Counts
    result: Mapping[str, Any] | None
    error: str
    subject: Subject | None


def insert(
    kind: JobKind, options: Mapping[str, Any], *, actor: str, subject: Subject | None
) -> JobRecord | None:
    """Queue a job. Return None if a job of this kind is already queued or running."""
    row = SparkJob(
        id=uuid4(),
        kind=kind,
        state=JobState.QUEUED,
        options=dict(options),
        actor=actor[:300],
        subject=msgspec.to_builtins(subject),
        created_at=ClockTimestamp(),
    )

    try:
        with transaction.atomic():
            row.save(force_insert=True)
    except IntegrityError:
        return None

    row.refresh_from_db()
    return _to_record(row)


def unfinished(kind: JobKind) -> JobRecord | None:
    """Return the queued or running job of this kind, if any."""
    row = SparkJob.objects.filter(kind=kind, state__in=UNFINISHED).first()
    return None if row is None else _to_record(row)


def read(job_id: str, *, lock: bool = False) -> JobRecord:
    """Return a job, optionally locking it, or raise JobNotFound."""
    rows = SparkJob.objects.filter(pk=_parse_id(job_id))
    row = (rows.select_for_update(no_key=True) if lock else rows).first()
    if row is None:
        raise JobNotFound(job_id=job_id[:100])
    return _to_record(row)


def page(*, kind: JobKind | None, state: JobState | None, limit: int, offset: int) -> list[JobRecord]:
    """Return a page of jobs, newest first."""
    rows = SparkJob.objects.order_by("-created_at", "id")
    if kind is not None:
        rows = rows.filter(kind=kind)
    if state is not None:
        rows = rows.filter(state=state)
    return [_to_record(row) for row in rows[offset : offset + limit]]


def claim(job_id: str, *, runner: str) -> bool:
    """Assign a job to a runner. Return False unless it is first in the queue and no job is running."""
    if next_queued() != str(_parse_id(job_id)):
        return False

    queued = SparkJob.objects.filter(pk=_parse_id(job_id), state=JobState.QUEUED)
    attempts = queued.values_list("attempts", flat=True).first()
    if attempts is None:
        return False

    try:
        with transaction.atomic():
            claimed_count = queued.filter(attempts=attempts).update(
                state=JobState.RUNNING,
                runner=runner[:300],
                attempts=attempts + 1,
                started_at=ClockTimestamp(),
                seen_at=ClockTimestamp(),
                **_count_columns(Counts()),
            )
    except IntegrityError:
        return False
    return bool(claimed_count)


def heartbeat(job_id: str, *, runner: str, counts: Counts) -> None:
    """Renew a runner's lease and record its counts, or raise LeaseLost.

    Invalid counts are ignored, so that they cannot make a healthy runner appear dead.
    """
    try:
        with transaction.atomic():
            _fenced_update(job_id, runner, seen_at=ClockTimestamp(), **_count_columns(counts))
    except IntegrityError, DataError:
        _fenced_update(job_id, runner, seen_at=ClockTimestamp())


def release(job_id: str, *, runner: str) -> None:
    """Requeue a job that its runner gives up, without counting the attempt. Raises LeaseLost."""
    attempts = Greatest(F("attempts") - 1, Value(0))
    _fenced_update(job_id, runner, state=JobState.QUEUED, runner="", seen_at=None, attempts=attempts)


def finish(
    job_id: str, state: JobState, *, runner: str, result: Mapping[str, Any] | None, error: str
) -> None:
    """Record the outcome of a runner's job, or raise LeaseLost."""
    _fenced_update(job_id, runner, state=state, ended_at=ClockTimestamp(), result=result, error=error)


def force_finish(job_id: str, state: JobState, *, error: str = "") -> None:
    """End a job that has no live runner. The caller must hold the job's lock."""
    rows = SparkJob.objects.filter(pk=_parse_id(job_id), state__in=UNFINISHED)
    rows.update(state=state, ended_at=ClockTimestamp(), result=None, error=error)


def request_cancel(job_id: str) -> None:
    """Set the flag that makes the runner cancel the job."""
    SparkJob.objects.filter(pk=_parse_id(job_id)).update(cancel_requested=True)


def lock_expired(*, lease_seconds: float) -> list[JobRecord]:
    """Lock and return running jobs with no heartbeat in the last `lease_seconds`."""
    expired = SparkJob.objects.filter(state=JobState.RUNNING, seen_at__lt=seconds_from_now(-lease_seconds))
    return [_to_record(row) for row in expired.select_for_update(no_key=True, skip_locked=True)]


def requeue(job_id: str) -> None:
    """Requeue a job whose runner died. The caller must hold the job's lock."""
    SparkJob.objects.filter(pk=_parse_id(job_id)).update(state=JobState.QUEUED, runner="", seen_at=None)


def next_queued() -> str | None:
    """Return the id of the oldest queued job, or None if there is none or a job is running."""
    if SparkJob.objects.filter(state=JobState.RUNNING).exists():
        return None

    queued = SparkJob.objects.filter(state=JobState.QUEUED).order_by("created_at")
    key = queued.values_list("pk", flat=True).first()
    return None if key is None else str(key)


def delete_finished(*, keep: int) -> int:
    """Delete up to 1,000 finished jobs, sparing the newest `keep`. Return the count."""
    finished = SparkJob.objects.exclude(state__in=UNFINISHED).order_by("-created_at", "id")
    old_ids = list(finished.values_list("pk", flat=True)[keep : keep + 1_000])
    return SparkJob.objects.filter(Q(pk__in=old_ids)).delete()[0]


def ids() -> set[str]:
    return {str(key) for key in SparkJob.objects.values_list("pk", flat=True)}


def _fenced_update(job_id: str, runner: str, /, **columns: Any) -> None:
    rows = SparkJob.objects.filter(pk=_parse_id(job_id), state=JobState.RUNNING, runner=runner[:300])
    if not rows.update(**columns):
        raise LeaseLost(resource=f"job {job_id}", token=runner)


def _count_columns(counts: Counts) -> dict[str, int]:
    return {
        "stages_done": counts.stages_done,
        "stages_total": counts.stages_total,
        "tasks_done": counts.tasks_done,
        "tasks_total": counts.tasks_total,
    }


def _parse_id(job_id: str) -> UUID:
    try:
        return UUID(job_id)
    except ValueError:
        raise JobNotFound(job_id=job_id[:100]) from None


def _to_record(row: SparkJob) -> JobRecord:
    return JobRecord(
        job_id=str(row.pk),
        kind=JobKind(row.kind),
        state=JobState(row.state),
        options=row.options,
        actor=row.actor,
        created_at_ms=milliseconds(row.created_at),
        started_at_ms=optional_milliseconds(row.started_at),
        ended_at_ms=optional_milliseconds(row.ended_at),
        attempts=row.attempts,
        cancel_requested=row.cancel_requested,
        counts=Counts(row.stages_done, row.stages_total, row.tasks_done, row.tasks_total),
        result=row.result,
        error=row.error,
        subject=msgspec.convert(row.subject, Subject | None),
    )
