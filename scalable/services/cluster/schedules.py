"""Track, pause and trigger periodic tasks."""

from collections.abc import Sequence
from dataclasses import replace

from django.db import transaction

from scalable import events
from scalable.domain.names import validate_part
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.cluster import schedules as metadata
from scalable.metadata.cluster.schedules import ScheduleEntry, ScheduleRecord
from scalable.services.audit import log as audit_log
from scalable.services.cluster import heartbeats

MAX_ERROR_CHARACTERS = 1_000


def publish_schedule(entries: Sequence[ScheduleEntry]) -> None:
    """Store beat's schedule and its heartbeat."""
    metadata.replace_entries(entries)
    heartbeats.record("beat", "beat")


def enqueue_requested_runs() -> None:
    """Enqueue the requested runs again, in case the broker lost them."""
    if not heartbeats.is_alive("worker", now_ms=milliseconds(database_now())):
        return  # Without a worker, the tasks would pile up in the broker.
    for task in metadata.read_all():
        if task.run_requested:
            events.publish(events.ScheduleRunRequested(task.name))


def list_schedules() -> list[ScheduleRecord]:
    """Return all periodic tasks by name. A task has no next run while it is paused or beat is down."""
    now_ms = milliseconds(database_now())
    has_beat = heartbeats.is_alive("beat", now_ms=now_ms)
    return [
        replace(task, next_run_at_ms=_next_run_ms(task, now_ms) if has_beat else None)
        for task in metadata.read_all()
    ]


def _next_run_ms(task: ScheduleRecord, now_ms: int) -> int | None:
    if task.paused or task.next_run_at_ms is None:
        return None
    # Beat stores its schedule only periodically, so the stored time may be several runs out of date.
    return now_ms + round((task.next_run_at_ms - now_ms) % (task.interval_seconds * 1000))


@transaction.atomic
def pause(*, name: str, actor: str) -> None:
    """Pause a task. A run in progress continues. Raises ScheduleNotFound."""
    metadata.lock(validate_part(name, "schedule"))
    metadata.set_paused(name, paused=True)
    audit_log.record("schedule.pause", f"schedule://{name}", actor=actor)


@transaction.atomic
def resume(*, name: str, actor: str) -> None:
    """Resume a task. Raises ScheduleNotFound."""
    metadata.lock(validate_part(name, "schedule"))
    metadata.set_paused(name, paused=False)
    audit_log.record("schedule.resume", f"schedule://{name}", actor=actor)


@transaction.atomic
def request_run(*, name: str, actor: str) -> None:
    """Run a task once, even if it is paused. Pending requests share one run. Raises ScheduleNotFound."""
    metadata.lock(validate_part(name, "schedule"))
    metadata.set_run_requested(name, requested=True)
    audit_log.record("schedule.run", f"schedule://{name}", actor=actor)
    events.publish(events.ScheduleRunRequested(name))


def claim_requested_run(*, name: str) -> bool:
    """Return True to exactly one caller after a run was requested."""
    return metadata.set_run_requested(name, requested=False)


def is_paused(*, name: str) -> bool:
    return metadata.is_paused(name)


def record_run(*, name: str, duration_ms: int, error: str = "") -> None:
    """Record a finished run. An empty `error` means success."""
    metadata.record_run(name, duration_ms=duration_ms, error=error[:MAX_ERROR_CHARACTERS].replace("\0", ""))
