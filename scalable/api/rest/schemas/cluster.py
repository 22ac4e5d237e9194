"""Response types for cluster health and periodic tasks."""

from dataclasses import asdict
from typing import Any, Literal

import msgspec

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Page
from scalable.domain.quotas import DiskSpace
from scalable.metadata.cluster import ScheduleRecord
from scalable.services import cluster as cluster_service
from scalable.services.cluster import ComponentKind, Health, Status
from scalable.wire.load import Name


class ComponentBody(Body):
    """A component's state. If it is unhealthy, `detail` gives the effect and the remedy."""

    kind: ComponentKind
    name: str
    status: Status
    last_seen_at_ms: int | None
    detail: str


class DiskBody(Body):
    """The database's volume. `availableBytes` is the space left for messages."""

    available_bytes: int
    free_bytes: int
    reusable_bytes: int
    wal_bytes: int


class PipelineQueryBody(Body):
    """A query of the load pipeline. `lagMs` is the age of its watermark.

    The counts are totals of the samples that it could not use, and of `missing` sample messages.
    """

    query: str
    reported_at_ms: int
    lag_ms: int | None
    batch_duration_ms: int
    malformed: int
    late: int
    future: int
    missing: int


class RestartsBody(Body):
    """How often a process was restarted after a failure, and what is known about the last one."""

    kind: cluster_service.ProcessKind
    name: str
    count: int
    last_restart_at_ms: int
    last_error: str


class RestartReport(Body):
    """A restart of a process that has no access to the database. `error` is the cause, if it is known."""

    kind: cluster_service.ProcessKind
    name: Name
    error: str = ""


class HealthBody(Body):
    """The cluster's health. Only superusers and the system role receive the details."""

    status: Literal["healthy", "degraded"]
    autoscaler_last_run_ms: int | None
    components: list[ComponentBody]
    disk: DiskBody | None
    pipeline: list[PipelineQueryBody]
    restarts: list[RestartsBody]


class ScheduleBody(Body):
    """A periodic task. It has no next run while it is paused or Celery beat is down."""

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


class SchedulePage(Page):
    """A page of periodic tasks, ordered by name."""

    schedules: list[ScheduleBody]


def serialize_health(health: Health, *, detailed: bool) -> Any:
    body = HealthBody(
        status="healthy" if health.is_healthy else "degraded",
        autoscaler_last_run_ms=health.autoscaler_last_run_ms,
        components=[ComponentBody(**asdict(component)) for component in health.components if detailed],
        disk=_disk_body(health.disk) if detailed and health.disk else None,
        pipeline=[PipelineQueryBody(**asdict(query)) for query in health.pipeline if detailed],
        restarts=[RestartsBody(**asdict(process)) for process in health.restarts if detailed],
    )
    return msgspec.to_builtins(body)


def _disk_body(space: DiskSpace) -> DiskBody:
    return DiskBody(
        available_bytes=space.available_bytes(),
        free_bytes=space.free_bytes,
        reusable_bytes=space.reusable_heap_bytes + space.reusable_toast_bytes,
        wal_bytes=space.wal_bytes,
    )


def serialize_schedule(task: ScheduleRecord) -> Any:
    return msgspec.to_builtins(ScheduleBody(**asdict(task)))
