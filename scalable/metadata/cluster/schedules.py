"""Queries for periodic tasks."""

from collections.abc import Sequence
from dataclasses import dataclass

from django.db.models import F

from scalable.domain.errors import ScheduleNotFound
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, seconds_from_now
from scalable.models import Schedule


@dataclass(frozen=True, slots=True)
class ScheduleEntry:
    """An entry of beat's schedule."""

    name: str
    description: str
    interval_seconds: float
    due_in_seconds: float


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A periodic task. `last_run_at_ms` is the end of its last run."""

    name: str
    description: str
    interval_seconds: float
    next_run_at_ms: int | None
    paused: bool
    run_requested: bool
    last_run_at_ms: int | None
    last_duration_ms: int | None
    runs: int
    failures: int
    consecutive_failures: int
    last_failure_at_ms: int | None
    last_error: str


def replace_entries(entries: Sequence[ScheduleEntry]) -> None:
    """Replace the schedule. The tasks that remain keep their state."""
    rows = [
        Schedule(
            name=entry.name,
            description=entry.description,
            interval_seconds=entry.interval_seconds,
            next_run_at=seconds_from_now(entry.due_in_seconds),
        )
        for entry in sorted(entries, key=lambda entry: entry.name)
    ]
    fields = ["description", "interval_seconds", "next_run_at"]
    Schedule.objects.bulk_create(rows, update_conflicts=True, unique_fields=["name"], update_fields=fields)
    Schedule.objects.exclude(name__in=[entry.name for entry in entries]).delete()


def read_all() -> list[ScheduleRecord]:
    return [_to_record(row) for row in Schedule.objects.order_by("name")]


def lock(name: str) -> ScheduleRecord:
    """Lock and return a task. Raises ScheduleNotFound."""
    row = Schedule.objects.select_for_update().filter(name=name).first()
    if row is None:
        raise ScheduleNotFound(schedule=name)
    return _to_record(row)


def is_paused(name: str) -> bool:
    return Schedule.objects.filter(name=name, paused=True).exists()


def set_paused(name: str, *, paused: bool) -> None:
    Schedule.objects.filter(name=name).update(paused=paused)


def set_run_requested(name: str, *, requested: bool) -> bool:
    """Return whether the flag changed."""
    return Schedule.objects.filter(name=name, run_requested=not requested).update(run_requested=requested) > 0


def record_run(name: str, *, duration_ms: int, error: str) -> None:
    failure = {"failures": F("failures") + 1, "last_failure_at": ClockTimestamp(), "last_error": error}
    Schedule.objects.filter(name=name).update(
        runs=F("runs") + 1,
        last_run_at=ClockTimestamp(),
        last_duration_ms=duration_ms,
        consecutive_failures=F("consecutive_failures") + 1 if error else 0,
        **(failure if error else {}),
    )


def _to_record(row: Schedule) -> ScheduleRecord:
    return ScheduleRecord(
        name=row.name,
        description=row.description,
        interval_seconds=row.interval_seconds,
        next_run_at_ms=milliseconds(row.next_run_at),
        paused=row.paused,
        run_requested=row.run_requested,
        last_run_at_ms=optional_milliseconds(row.last_run_at),
        last_duration_ms=row.last_duration_ms,
        runs=row.runs,
        failures=row.failures,
        consecutive_failures=row.consecutive_failures,
        last_failure_at_ms=optional_milliseconds(row.last_failure_at),
        last_error=row.last_error,
    )
