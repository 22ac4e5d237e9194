"""Queries for the heartbeats of workers, beat and the load reporter."""

from typing import Literal

from scalable.metadata.clock import ClockTimestamp, milliseconds, seconds_from_now
from scalable.models import Heartbeat, LoadWatermark

ProcessKind = Literal["worker", "beat"]


def write(kind: ProcessKind, name: str) -> None:
    row = Heartbeat(kind=kind, name=name, seen_at=ClockTimestamp())
    Heartbeat.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["kind", "name"], update_fields=["seen_at"]
    )


def delete(kind: ProcessKind, name: str) -> None:
    Heartbeat.objects.filter(kind=kind, name=name).delete()


def delete_older(kind: ProcessKind, *, age_seconds: float) -> None:
    Heartbeat.objects.filter(kind=kind, seen_at__lt=seconds_from_now(-age_seconds)).delete()


def read(kind: ProcessKind) -> dict[str, int]:
    """Return the time of each process's last heartbeat in Unix milliseconds, ordered by name."""
    rows = Heartbeat.objects.filter(kind=kind).order_by("name")
    return {row.name: milliseconds(row.seen_at) for row in rows}


def read_last_load_report() -> tuple[int, int] | None:
    """Return the time and the watermark of the latest load report in Unix milliseconds."""
    row = LoadWatermark.objects.order_by("-updated_at").first()
    return None if row is None else (milliseconds(row.updated_at), milliseconds(row.watermark))
