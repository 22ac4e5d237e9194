"""Queue and track Spark batch jobs. Only one job runs at a time.

The database holds the queue, and Celery tasks only wake a worker. If a worker does not report for a
minute, its job restarts from the beginning. Every job must therefore be safe to repeat.
"""

import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum
from math import isfinite
from typing import Any

from django.conf import settings
from django.db import transaction

from scalable import events, locations
from scalable.domain.access import Subject
from scalable.domain.errors import (
    JobBusy,
    JobEnded,
    JobFileNotFound,
    JobNotFound,
    LeaseLost,
    NoLoadHistory,
    SparkStorageUnavailable,
    Unauthenticated,
)
from scalable.domain.jobs import Counts, JobKind, JobState, check_options
from scalable.events import JobRequested
from scalable.metadata import jobs as job_metadata
from scalable.metadata import namespaces
from scalable.metadata.jobs import JobRecord
from scalable.services import audit
from scalable.services.access import authorization
from scalable.services.reports import capacity, daily, usage_history

logger = logging.getLogger(__name__)

LEASE_SECONDS = 60.0
MAX_ATTEMPTS = 3
KEPT_JOBS = 100
"""The number of finished jobs to retain, including their output."""
MAX_ERROR_CHARACTERS = 2_000
_JOB_ID = re.compile(r"[0-9a-f-]{36}")


class JobAction(StrEnum):
    """What a worker does next with its job."""

    CONTINUE = "continue"
    CANCEL = "cancel"
    ABANDON = "abandon"
    """Stop without an outcome, because the worker is shutting down or has lost its lease."""


def request_job(*, kind: JobKind, options: Mapping[str, Any], subject: Subject) -> JobRecord:
    """Start a user's job, unless it has nothing to read.

    Raises NamespaceNotFound, NoLoadHistory and the errors of `start_job`.
    """
    checked_options = check_options(kind, options, today=daily.today())
    if namespace := checked_options.get("namespace"):
        namespaces.read_settings(*namespace.split("/"))
    if kind is not JobKind.COMPACT and lacks_history():
        raise NoLoadHistory

    return start_job(kind=kind, options=options, actor=subject.role, subject=subject)


def lacks_history() -> bool:
    """Return False if the storage cannot be read. A job then fails with that error, where it is seen."""
    try:
        return not locations.list_names(history_location())
    except OSError:
        return False


@transaction.atomic
def start_job(
    *, kind: JobKind, options: Mapping[str, Any], actor: str, subject: Subject | None = None
) -> JobRecord:
    """Validate the options and queue a job. It is cancelled if `subject` loses its access.

    Raises JobBusy if a job of this kind is unfinished, and the errors of `check_options`.
    """
    checked_options = check_options(kind, options, today=daily.today())
    job = job_metadata.insert(kind, checked_options, actor=actor, subject=subject)
    if job is None:
        unfinished_job = job_metadata.unfinished(kind)
        raise JobBusy(kind=kind.value, job_id=unfinished_job.job_id if unfinished_job else "")

    audit.record("job.start", f"job://{kind}/{job.job_id}", actor=actor, after={"options": checked_options})
    events.publish(JobRequested(job.job_id))
    return job


def list_jobs(*, kind: JobKind | None, state: JobState | None, limit: int, offset: int) -> list[JobRecord]:
    """Return a page of jobs, newest first."""
    return job_metadata.page(kind=kind, state=state, limit=limit, offset=offset)


def get_job(*, job_id: str) -> JobRecord:
    """Return a job. Raises JobNotFound."""
    return job_metadata.read(job_id)


@transaction.atomic
def cancel_job(*, job_id: str, actor: str = "") -> JobRecord:
    """Cancel a queued job, or ask the worker to cancel a running job. Raises JobNotFound or JobEnded."""
    job = job_metadata.read(job_id, lock=True)
    if job.state.is_finished:
        raise JobEnded(job_id=job.job_id, state=job.state.value)

    if job.state is JobState.QUEUED:
        job_metadata.force_finish(job_id, JobState.CANCELLED)
    job_metadata.request_cancel(job_id)
    audit.record("job.cancel", f"job://{job.kind}/{job.job_id}", actor=actor)
    return job_metadata.read(job_id)


@transaction.atomic
def claim_job(*, job_id: str, runner: str) -> JobRecord | None:
    """Assign a job to a worker. Return None if it is not next in the queue or a job is running.

    Raises JobNotFound.
    """
    if _cancel_if_revoked(job_metadata.read(job_id, lock=True)):
        _enqueue_next()
        return None

    return job_metadata.read(job_id) if job_metadata.claim(job_id, runner=runner) else None


@transaction.atomic
def report_job(*, job_id: str, runner: str, counts: Counts) -> JobAction:
    """Record a job's counts, renew its lease and return the next action. Raises JobNotFound or LeaseLost."""
    job_metadata.heartbeat(job_id, runner=runner, counts=counts)
    job = job_metadata.read(job_id)
    return JobAction.CANCEL if job.cancel_requested or _cancel_if_revoked(job) else JobAction.CONTINUE


def _cancel_if_revoked(job: JobRecord) -> bool:
    """Cancel a job whose subject has lost its access, and return whether this call did."""
    if job.subject is None or job.state.is_finished or job.cancel_requested:
        return False

    try:
        authorization.check_current(subject=job.subject, known=authorization.rules.refresh())
    except Unauthenticated:
        cancel_job(job_id=job.job_id, actor=job.actor)
        return True
    return False


def import_report(*, job_id: str, runner: str, result: Mapping[str, Any]) -> None:
    """Store a daily report if the worker still owns its job. Raises OSError or msgspec.DecodeError."""
    topics = locations.read_bytes(result["report"])
    verdicts = locations.read_bytes(result["advice"]) if "advice" in result else b""

    with suppress(JobNotFound, LeaseLost), transaction.atomic():
        # This locks the job, so its lease cannot expire during a long import.
        job_metadata.heartbeat(job_id, runner=runner, counts=job_metadata.read(job_id).counts)
        daily.store_report(result=result, topics=topics, verdicts=verdicts)


def import_capacity_report(*, job_id: str, runner: str, location: str) -> None:
    """Like `import_report`, for the capacity report in the folder at `location`."""
    report = usage_history.read_capacity_report(location)
    with suppress(JobNotFound, LeaseLost), transaction.atomic():
        job_metadata.heartbeat(job_id, runner=runner, counts=job_metadata.read(job_id).counts)
        capacity.store_report(report=report)


@transaction.atomic
def end_job(
    *, job_id: str, runner: str, state: JobState, result: Mapping[str, Any] | None = None, error: str = ""
) -> None:
    """Finish a job if the worker still owns it, and enqueue the next. Safe to repeat."""
    message = error[:MAX_ERROR_CHARACTERS].replace("\0", "")
    with suppress(LeaseLost):
        job_metadata.finish(job_id, state, runner=runner, result=_sanitize_json(result), error=message)

    job_metadata.delete_finished(keep=KEPT_JOBS)
    _enqueue_next()


@transaction.atomic
def release_job(*, job_id: str, runner: str) -> None:
    """Return a job to the queue without counting the attempt, if the worker still owns it."""
    with suppress(LeaseLost):
        job_metadata.release(job_id, runner=runner)
    _enqueue_next()


@transaction.atomic
def sweep_jobs() -> None:
    """Requeue or end jobs with expired leases, then enqueue the next job."""
    for job in job_metadata.lock_expired(lease_seconds=LEASE_SECONDS):
        if job.cancel_requested:
            job_metadata.force_finish(job.job_id, JobState.CANCELLED)
        elif job.attempts >= MAX_ATTEMPTS:
            error = f"The worker stopped responding in all {job.attempts} attempts. Check the worker logs."
            job_metadata.force_finish(job.job_id, JobState.FAILED, error=error)
        else:
            job_metadata.requeue(job.job_id)

    _enqueue_next()


def history_location() -> str:
    return f"{settings.SCALABLE_SPARK_STORAGE}/{locations.HISTORY}"


def usage_location() -> str:
    return f"{settings.SCALABLE_SPARK_STORAGE}/{locations.USAGE}"


def result_location(job_id: str) -> str:
    return f"{settings.SCALABLE_SPARK_STORAGE}/{locations.RESULTS}/{job_id}"


def delete_orphaned_results() -> None:
    """Delete the output of the jobs that are no longer retained. Raises OSError."""
    folder_names = locations.list_names(result_location(""))
    for job_id in set(folder_names) - job_metadata.ids():  # Query last, to include new jobs.
        if _JOB_ID.fullmatch(job_id):  # The operator may have chosen a folder that holds other files.
            locations.delete_tree(result_location(job_id))


def read_file(*, job_id: str, file: str) -> bytes:
    """Read a result file. Raises JobNotFound, JobFileNotFound or SparkStorageUnavailable."""
    job = job_metadata.read(job_id)
    if file not in (job.result or {}).get("files", ()):
        raise JobFileNotFound(job_id=job.job_id, file=file[:100])

    try:
        return locations.read_bytes(f"{result_location(job.job_id)}/{file}")
    except FileNotFoundError:
        raise JobFileNotFound(job_id=job.job_id, file=file) from None
    except OSError as error:
        logger.warning("Could not read %s of job %s: %s", file, job.job_id, error)
        raise SparkStorageUnavailable from None


def _sanitize_json(value: Any) -> Any:
    """Replace non-finite numbers with None and strip NUL characters. PostgreSQL rejects both in JSON."""
    match value:
        case float():
            return value if isfinite(value) else None
        case str():
            return value.replace("\0", "")
        case Mapping():
            return {_sanitize_json(name): _sanitize_json(item) for name, item in value.items()}
        case list() | tuple():
            return [_sanitize_json(item) for item in value]
        case _:
            return value


def _enqueue_next() -> None:
    job_id = job_metadata.next_queued()
    if job_id is not None:
        events.publish(JobRequested(job_id))
