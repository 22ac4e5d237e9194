"""Check the health of every component. Ages are measured on the database clock."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import redis
from django.conf import settings
from redis.backoff import NoBackoff
from redis.retry import Retry

from scalable.domain.disk import DiskSpace
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.cluster import heartbeats, schedules
from scalable.metadata.cluster.processes import Restarts
from scalable.metadata.cluster.schedules import ScheduleRecord
from scalable.metadata.load.progress import QueryProgress, read_queries
from scalable.services import pulsar_storage
from scalable.services.cluster import processes
from scalable.services.cluster.heartbeats import TIMEOUT_MS
from scalable.services.controller import nodes
from scalable.storage.postgres import disk

Kind = Literal[
    "node", "worker", "beat", "autoscaler", "task", "spark", "postgres", "valkey", "pulsar", "disk"
]
Status = Literal["healthy", "stalled", "down", "paused", "failing", "full"]

AUTOSCALE_TASK = "autoscale-tick"
FAILING_AFTER_RUNS = 3
MAX_NODES = 1_000
REDIS_TIMEOUT_SECONDS = 1.0
SPARK_TIMEOUT_MS = 24_000
"""Allows one missed report. An idle cluster reports every ten seconds."""
MAX_LOAD_LAG_MS = 60_000
OUTAGES: dict[Kind, str] = {
    "node": "Other nodes take over its topics. Check the node's log and restart it.",
    "worker": "Splits, merges and periodic tasks need a worker. Check the worker's log and restart it.",
    "beat": "Autoscaling and retention are not being scheduled. Check Celery beat's log and restart it.",
    "autoscaler": "Topics are not being evaluated. Check that beat is running and that a worker is free.",
    "spark": "Topics do not scale by load. Check the load reporter, which takes about a minute to start.",
    "valkey": "Tasks cannot be queued, and notifications are delayed. Check the server at REDIS_URL.",
    "pulsar": "Topics that store messages in Pulsar may fail. Check the cluster and the PULSAR_* settings.",
    "disk": "Producers are rejected. Consume backlogs, delete unused topics or enlarge the disk.",
}


@dataclass(frozen=True, slots=True)
class Component:
    """A component's state. If it is unhealthy, `detail` gives the effect and the remedy."""

    kind: Kind
    name: str
    status: Status
    last_seen_at_ms: int | None
    detail: str


@dataclass(frozen=True, slots=True)
class Health:
    """`disk` is None unless the database's volume is monitored."""

    components: list[Component]
    autoscaler_last_run_ms: int | None
    disk: DiskSpace | None
    pipeline: list[QueryProgress]
    restarts: list[Restarts]

    @property
    def is_healthy(self) -> bool:
        return all(component.status == "healthy" for component in self.components)


def check_health() -> Health:
    """Check the components that the settings enable. Raises a database error if PostgreSQL is down."""
    tasks = {task.name: task for task in schedules.read_all()}
    autoscale = tasks.pop(AUTOSCALE_TASK, None)
    started_at = time.perf_counter()
    now_ms = milliseconds(database_now())
    components = [
        Component("postgres", "PostgreSQL", "healthy", now_ms, _response_time(started_at)),
        _check_valkey(now_ms),
        *_check_nodes(now_ms),
        *_check_processes("worker", now_ms, "Runs splits, merges and periodic tasks."),
        *_check_processes("beat", now_ms, "Schedules the periodic tasks."),
    ]
    if settings.SCALABLE_TOPICS_ENABLED:
        components.append(_check_spark(now_ms))
        if not settings.SCALABLE_READ_ONLY:
            components.append(_check_autoscaler(autoscale, now_ms))
    components += [
        Component("task", task.name, "failing", task.last_run_at_ms, task.last_error)
        for task in tasks.values()
        if task.consecutive_failures >= FAILING_AFTER_RUNS
    ]
    if pulsar_storage.is_used():
        components.append(_check_pulsar(now_ms))
    space = disk.measure() if disk.is_monitored() else None
    if space is not None and not space.available_bytes():
        components.append(Component("disk", "Disk", "full", now_ms, OUTAGES["disk"]))
    return Health(
        components,
        autoscale.last_run_at_ms if autoscale else None,
        space,
        read_queries(now_ms=now_ms),
        processes.list_restarts(),
    )


def _check_age(kind: Kind, name: str, seen_ms: int | None, *, cutoff_ms: float, detail: str) -> Component:
    if seen_ms is not None and seen_ms >= cutoff_ms:
        return Component(kind, name, "healthy", seen_ms, detail)
    return Component(kind, name, "down" if seen_ms is None else "stalled", seen_ms, OUTAGES[kind])


def _check_nodes(now_ms: int) -> Iterator[Component]:
    page = nodes.list_nodes(limit=MAX_NODES, offset=0)
    cutoff_ms = now_ms - page.timeout_seconds * 1000
    for node in page.nodes:
        seen_ms = now_ms - round(node.heartbeat_age_seconds * 1000)
        yield _check_age(
            "node", node.url, seen_ms, cutoff_ms=cutoff_ms, detail="Serves clients and the console."
        )


def _check_processes(kind: heartbeats.ProcessKind, now_ms: int, detail: str) -> Iterator[Component]:
    seen = heartbeats.read(kind)
    for name in list(seen) or [kind]:
        yield _check_age(kind, name, seen.get(name), cutoff_ms=now_ms - TIMEOUT_MS, detail=detail)


def _check_autoscaler(task: ScheduleRecord | None, now_ms: int) -> Component:
    """Check the runs themselves, because a worker whose threads are all blocked still sends heartbeats."""
    if task is None:
        return Component("autoscaler", "Autoscaler", "down", None, OUTAGES["autoscaler"])
    seen_ms = task.last_run_at_ms
    if task.paused:
        detail = f"Topics do not scale with their load. Resume the periodic task {task.name}."
        return Component("autoscaler", "Autoscaler", "paused", seen_ms, detail)
    if task.consecutive_failures >= FAILING_AFTER_RUNS:
        return Component("autoscaler", "Autoscaler", "failing", seen_ms, task.last_error)
    cutoff_ms = now_ms - task.interval_seconds * 1000 - TIMEOUT_MS
    detail = f"Checks for due topics every {task.interval_seconds:g} s."
    return _check_age("autoscaler", "Autoscaler", seen_ms, cutoff_ms=cutoff_ms, detail=detail)


def _check_spark(now_ms: int) -> Component:
    report = heartbeats.read_last_load_report()
    if report is None:
        return Component("spark", "Spark", "down", None, OUTAGES["spark"])
    seen_ms, watermark_ms = report
    detail = f"Load data is {max(0, now_ms - watermark_ms) // 1000:,} s old."
    if seen_ms - watermark_ms > MAX_LOAD_LAG_MS:
        return Component("spark", "Spark", "stalled", seen_ms, f"{detail} Check the load reporter's log.")
    return _check_age("spark", "Spark", seen_ms, cutoff_ms=now_ms - SPARK_TIMEOUT_MS, detail=detail)


def _check_valkey(now_ms: int) -> Component:
    started_at = time.perf_counter()
    try:
        with redis.Redis.from_url(
            settings.SCALABLE_REDIS_URL,
            socket_timeout=REDIS_TIMEOUT_SECONDS,
            socket_connect_timeout=REDIS_TIMEOUT_SECONDS,
            retry=Retry(NoBackoff(), 0),
        ) as client:
            client.ping()
    except (redis.RedisError, OSError):
        return Component("valkey", "Valkey", "down", None, OUTAGES["valkey"])
    return Component("valkey", "Valkey", "healthy", now_ms, _response_time(started_at))


def _check_pulsar(now_ms: int) -> Component:
    started_at = time.perf_counter()
    if problem := pulsar_storage.find_problem():
        return Component("pulsar", "Pulsar", "down", None, f"{problem} {OUTAGES['pulsar']}")
    return Component("pulsar", "Pulsar", "healthy", now_ms, _response_time(started_at))


def _response_time(started_at: float) -> str:
    return f"Responded in {(time.perf_counter() - started_at) * 1000:.1f} ms."
