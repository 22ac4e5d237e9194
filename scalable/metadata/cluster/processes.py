"""Queries for the starts, stops and restarts of processes."""

from dataclasses import dataclass

from django.db.models import F

from scalable.metadata.clock import ClockTimestamp, milliseconds, seconds_from_now
from scalable.models import Process


@dataclass(frozen=True, slots=True)
class Restarts:
    """How often a process was restarted after a failure, and what is known about the last one."""

    kind: str
    name: str
    count: int
    last_restart_at_ms: int
    last_error: str


def lock(kind: str, name: str) -> bool:
    """Lock a process's row, creating it if necessary. Return whether it is marked as running."""
    row = Process(kind=kind, name=name, started_at=ClockTimestamp())
    Process.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["kind", "name"], update_fields=["started_at"]
    )
    return Process.objects.filter(kind=kind, name=name, is_running=True).exists()


def set_running(kind: str, name: str, *, is_running: bool) -> None:
    Process.objects.filter(kind=kind, name=name).update(is_running=is_running)


def add_restart(kind: str, name: str, *, error: str) -> None:
    Process.objects.filter(kind=kind, name=name).update(
        restarts=F("restarts") + 1, last_restart_at=ClockTimestamp(), last_error=error
    )


def trim(*, keep: int) -> None:
    """Delete all but the `keep` processes that started last."""
    for row in Process.objects.order_by("-started_at")[keep:]:
        row.delete()


def read_restarts(*, within_seconds: float, limit: int) -> list[Restarts]:
    """Return the processes that were restarted recently, latest first."""
    rows = Process.objects.filter(last_restart_at__gte=seconds_from_now(-within_seconds))
    return [
        Restarts(row.kind, row.name, row.restarts, milliseconds(row.last_restart_at), row.last_error)
        for row in rows.order_by("-last_restart_at")[:limit]
        if row.last_restart_at is not None
    ]
