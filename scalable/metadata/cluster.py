"""Queries for the state of processes and periodic tasks."""

import logging
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, cast

from django.db import InternalError, NotSupportedError, ProgrammingError
from django.db.models import BigIntegerField, Case, F, Q, When

from scalable.db import prepared
from scalable.domain.errors import ScheduleNotFound
from scalable.domain.usage import DatabaseCounters
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, seconds_from_now
from scalable.metadata.versions import BUILD
from scalable.models import Heartbeat, LoadWatermark, Process, Schedule
from scalable.wire.rest import ProcessKind

logger = logging.getLogger(__name__)

HEARTBEAT_TIMEOUT_MS = 20_000
"""A worker or beat counts as running for this long after its last heartbeat."""

# PostgreSQL's commits

_COMMIT_STATE = """
SELECT current_setting('transaction_read_only')::boolean,
       (SELECT reset_val <> 'off' FROM pg_settings WHERE name = 'synchronous_commit'),
       coalesce(extract(epoch FROM clock_timestamp() - min(query_start)), 0)::float
FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'SyncRep'
"""


class CommitState(NamedTuple):
    is_read_only: bool
    is_durable: bool
    """Whether this session's commits wait for the disk, unless a transaction chooses otherwise."""
    standby_wait_seconds: float
    """The age of the oldest statement whose commit is waiting for a synchronous standby."""


def read_commit_state() -> CommitState:
    (row,) = prepared.execute(_COMMIT_STATE)
    return CommitState(*row)


# Heartbeats

CLUSTER = "cluster"
"""The kind of the `Process` row that stands for the whole cluster."""
HeartbeatKind = Literal["worker", "beat"]


class LastHeartbeat(NamedTuple):
    seen_at_ms: int
    fault: str


def write_heartbeat(kind: HeartbeatKind, name: str, *, fault: str) -> None:
    row = Heartbeat(kind=kind, name=name, seen_at=ClockTimestamp(), version=BUILD, fault=fault)
    Heartbeat.objects.bulk_create(
        [row],
        update_conflicts=True,
        unique_fields=["kind", "name"],
        update_fields=["seen_at", "version", "fault"],
    )


def delete_heartbeat(kind: HeartbeatKind, name: str) -> None:
    Heartbeat.objects.filter(kind=kind, name=name).delete()


def delete_old_heartbeats(kind: HeartbeatKind, *, age_seconds: float) -> None:
    Heartbeat.objects.filter(kind=kind, seen_at__lt=seconds_from_now(-age_seconds)).delete()


def read_heartbeats(kind: HeartbeatKind) -> dict[str, LastHeartbeat]:
    """Return each process's last heartbeat, ordered by name."""
    rows = Heartbeat.objects.filter(kind=kind).order_by("name")
    return {row.name: LastHeartbeat(milliseconds(row.seen_at), row.fault) for row in rows}


def read_last_load_report() -> tuple[int, int] | None:
    """Return the time and the watermark of the latest load report in Unix milliseconds."""
    row = LoadWatermark.objects.order_by("-updated_at").first()
    return None if row is None else (milliseconds(row.updated_at), milliseconds(row.watermark))


# The database's activity

_COMMITS = "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()"
_WAL_BYTES = "SELECT wal_bytes::bigint FROM pg_stat_wal"


class DatabaseStatistics:
    """Reads the counters that the database provides. A managed service may refuse either of them."""

    def __init__(self) -> None:
        self._refused: set[str] = set()

    def read_counters(self) -> DatabaseCounters:
        """Return this database's commits and the whole server's WAL. Call this outside a transaction."""
        commits = self._read(_COMMITS)
        wal_bytes = self._read(_WAL_BYTES)
        return DatabaseCounters(time.monotonic(), commits, wal_bytes)

    def _read(self, query: str) -> int | None:
        # Do not ask again, because PostgreSQL logs every refusal.
        if query in self._refused:
            return None

        try:
            ((count,),) = prepared.execute(query)
        except (ProgrammingError, NotSupportedError, InternalError) as error:
            self._refused.add(query)
            reason = str(error).partition("\n")[0]
            logger.info("A statistic of the database is unknown until this node restarts: %s", reason)
            return None
        return int(count)


# Restarts


@dataclass(frozen=True, slots=True)
class Restarts:
    """How often a process was restarted after a failure, and what is known about the last one."""

    kind: ProcessKind
    name: str
    count: int
    last_restart_at_ms: int
    last_error: str


def lock_process(kind: str, name: str) -> bool:
    """Lock a process's row, creating it if necessary. Return whether it is marked as running."""
    row = Process(kind=kind, name=name, started_at=ClockTimestamp())
    Process.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["kind", "name"], update_fields=["started_at"]
    )
    return Process.objects.filter(kind=kind, name=name, is_running=True).exists()


def set_running(kind: str, name: str, *, is_running: bool) -> None:
    Process.objects.filter(kind=kind, name=name).update(is_running=is_running)


def add_restart(kind: str, name: str, *, error: str, forget_after_seconds: float) -> None:
    """Count a restart. The count starts again if the last one is older than `forget_after_seconds`."""
    is_recent = Q(last_restart_at__gte=seconds_from_now(-forget_after_seconds))
    restarts = Case(When(is_recent, then=F("restarts") + 1), default=1, output_field=BigIntegerField())

    Process.objects.filter(kind=kind, name=name).update(
        restarts=restarts, last_restart_at=ClockTimestamp(), last_error=error
    )


def list_running(kind: str) -> list[str]:
    return list(Process.objects.filter(kind=kind, is_running=True).values_list("name", flat=True))


def write_cluster_start() -> None:
    lock_process(CLUSTER, CLUSTER)


def read_cluster_start_ms() -> int | None:
    started_at = Process.objects.filter(kind=CLUSTER).values_list("started_at", flat=True).first()
    return optional_milliseconds(started_at)


def trim_processes(*, keep: int) -> None:
    """Delete all but the `keep` processes that started last."""
    for row in Process.objects.exclude(kind=CLUSTER).order_by("-started_at")[keep:]:
        row.delete()


def read_restarts(*, within_seconds: float, limit: int) -> list[Restarts]:
    """Return the processes that were restarted recently, latest first."""
    rows = Process.objects.filter(last_restart_at__gte=seconds_from_now(-within_seconds))
    return [
        Restarts(
            cast("ProcessKind", row.kind),
            row.name,
            row.restarts,
            milliseconds(row.last_restart_at),
            row.last_error,
        )
        for row in rows.order_by("-last_restart_at")[:limit]
        if row.last_restart_at is not None
    ]


# Periodic tasks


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
    last_idle_at_ms: int | None
    last_duration_ms: int | None
    runs: int
    failures: int
    consecutive_failures: int
    last_failure_at_ms: int | None
    last_error: str


def replace_schedules(entries: Sequence[ScheduleEntry]) -> None:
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


def mark_idle(names: Collection[str]) -> None:
    """Record that these tasks have no work. Reset their failure streaks, which no run would end."""
    Schedule.objects.filter(name__in=names).update(last_idle_at=ClockTimestamp(), consecutive_failures=0)


def read_schedules() -> list[ScheduleRecord]:
    return [_schedule_record(row) for row in Schedule.objects.order_by("name")]


def find_schedule(name: str) -> tuple[ScheduleRecord, int] | None:
    """Return a task and the database's time in Unix milliseconds."""
    row = Schedule.objects.annotate(now=ClockTimestamp()).filter(name=name).first()
    return None if row is None else (_schedule_record(row), milliseconds(row.now))


def lock_schedule(name: str) -> ScheduleRecord:
    """Lock and return a task. Raises ScheduleNotFound."""
    row = Schedule.objects.select_for_update().filter(name=name).first()
    if row is None:
        raise ScheduleNotFound(schedule=name)
    return _schedule_record(row)


def is_schedule_paused(name: str) -> bool:
    return Schedule.objects.filter(name=name, paused=True).exists()


def set_schedule_paused(name: str, *, paused: bool) -> None:
    Schedule.objects.filter(name=name).update(paused=paused)


def set_run_requested(name: str, *, requested: bool) -> bool:
    """Return whether the flag changed."""
    return Schedule.objects.filter(name=name, run_requested=not requested).update(run_requested=requested) > 0


def record_run(name: str, *, duration_ms: int, error: str) -> None:
    columns: dict[str, Any] = {
        "runs": F("runs") + 1,
        "last_run_at": ClockTimestamp(),
        "last_duration_ms": duration_ms,
        "consecutive_failures": F("consecutive_failures") + 1 if error else 0,
    }
    if error:
        columns |= {"failures": F("failures") + 1, "last_failure_at": ClockTimestamp(), "last_error": error}

    Schedule.objects.filter(name=name).update(**columns)


def _schedule_record(row: Schedule) -> ScheduleRecord:
    return ScheduleRecord(
        name=row.name,
        description=row.description,
        interval_seconds=row.interval_seconds,
        next_run_at_ms=milliseconds(row.next_run_at),
        paused=row.paused,
        run_requested=row.run_requested,
        last_run_at_ms=optional_milliseconds(row.last_run_at),
        last_idle_at_ms=optional_milliseconds(row.last_idle_at),
        last_duration_ms=row.last_duration_ms,
        runs=row.runs,
        failures=row.failures,
        consecutive_failures=row.consecutive_failures,
        last_failure_at_ms=optional_milliseconds(row.last_failure_at),
        last_error=row.last_error,
    )
