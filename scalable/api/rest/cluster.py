"""The cluster's health, periodic tasks, nodes and metrics."""

from collections.abc import Mapping
from typing import Any, Literal

from prometheus_client.exposition import CONTENT_TYPE_LATEST

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import TOPIC, PageQuery
from scalable.api.rest.namespaces import CLUSTER_NAME
from scalable.api.rest.openapi import openapi_schema
from scalable.api.rest.router import Router, TextResponse
from scalable.domain.access import Permission, Subject
from scalable.domain.errors import (
    MoveRefused,
    NodeNotFound,
    ScheduleNotFound,
    TopicNotFound,
)
from scalable.domain.moves import Move
from scalable.domain.names import TopicName
from scalable.domain.quotas import DiskSpace
from scalable.domain.usage import DatabaseRates, NodeUsage
from scalable.domain.versions import VERSION
from scalable.metadata.clock import database_now
from scalable.metadata.cluster import ScheduleRecord
from scalable.metadata.controller import LedTopic, NodeRecord
from scalable.node import metrics
from scalable.services import cluster as cluster_service
from scalable.services.access import authorization
from scalable.services.cluster import Health
from scalable.services.controller import moves, sessions
from scalable.wire import rest
from scalable.wire.load import Name

api = Router("Nodes", needs_topics=False)

CLUSTER = "admin/v2/scalable-cluster"
SCHEDULE = "admin/v2/schedules/<str:schedule>"


@api.get(f"{CLUSTER}/health", Permission.AUTHENTICATED)
def get_health(subject: Subject) -> rest.Health:
    """Get the health of the cluster's components."""
    detailed = authorization.has_permission(subject=subject, permission=Permission.METRICS)
    return serialize_health(cluster_service.check_health(), detailed=detailed)


def serialize_health(health: Health, *, detailed: bool) -> rest.Health:
    return {
        "status": health.status,
        "autoscalerLastRunMs": health.autoscaler_last_run_ms,
        "components": [
            {
                "kind": component.kind,
                "name": component.name,
                "status": component.status,
                "lastSeenAtMs": component.last_seen_at_ms,
                "detail": component.detail,
            }
            for component in health.components
            if detailed
        ],
        "disk": _serialize_disk(health.disk) if detailed and health.disk else None,
        "database": _serialize_database(health.database) if detailed and health.database else None,
        "pipeline": [
            {
                "query": query.query,
                "reportedAtMs": query.reported_at_ms,
                "lagMs": query.lag_ms,
                "batchDurationMs": query.batch_duration_ms,
                "malformed": query.malformed,
                "late": query.late,
                "future": query.future,
                "missing": query.missing,
            }
            for query in health.pipeline
            if detailed
        ],
        "restarts": [
            {
                "kind": process.kind,
                "name": process.name,
                "count": process.count,
                "lastRestartAtMs": process.last_restart_at_ms,
                "lastError": process.last_error,
            }
            for process in health.restarts
            if detailed
        ],
    }


def _serialize_disk(space: DiskSpace) -> rest.Disk:
    return {
        "availableBytes": space.available_bytes(),
        "freeBytes": space.free_bytes,
        "reusableBytes": space.reusable_heap_bytes + space.reusable_toast_bytes,
        "walBytes": space.wal_bytes,
    }


def _serialize_database(rates: DatabaseRates) -> rest.DatabaseRates:
    return {"commitRate": rates.commit_rate, "walByteRate": rates.wal_byte_rate}


class RestartReport(Body):
    """A restart of a process that has no access to the database. `error` is the cause, if it is known."""

    kind: rest.ProcessKind
    name: Name
    error: str = ""


@api.post(f"{CLUSTER}/restarts", Permission.SYSTEM, from_pipeline=True)
def report_restart(body: RestartReport) -> None:
    """Report that a process was restarted after a failure."""
    cluster_service.record_restart(body.kind, body.name, error=body.error)


# Periodic tasks


@api.get("admin/v2/schedules", Permission.SUPERUSER, tag="Jobs")
def list_schedules(query: PageQuery) -> rest.SchedulePage:
    """List periodic tasks with their last run, next run and failures."""
    schedules = cluster_service.list_schedules()[query.offset : query.offset + query.fetch_limit]
    return {
        "schedules": query.page(schedules, serialize_schedule),
        "nextOffset": query.next_offset(schedules),
    }


def serialize_schedule(task: ScheduleRecord) -> rest.ScheduledTask:
    return {
        "name": task.name,
        "description": task.description,
        "intervalSeconds": task.interval_seconds,
        "nextRunAtMs": task.next_run_at_ms,
        "paused": task.paused,
        "runRequested": task.run_requested,
        "lastRunAtMs": task.last_run_at_ms,
        "lastIdleAtMs": task.last_idle_at_ms,
        "lastDurationMs": task.last_duration_ms,
        "runs": task.runs,
        "failures": task.failures,
        "consecutiveFailures": task.consecutive_failures,
        "lastFailureAtMs": task.last_failure_at_ms,
        "lastError": task.last_error,
    }


@api.post(
    f"{SCHEDULE}/pause", Permission.SUPERUSER, errors=[ScheduleNotFound], audit="schedule.pause", tag="Jobs"
)
def pause_schedule(schedule: str) -> None:
    """Pause a periodic task."""
    cluster_service.pause_schedule(name=schedule)


@api.post(
    f"{SCHEDULE}/resume", Permission.SUPERUSER, errors=[ScheduleNotFound], audit="schedule.resume", tag="Jobs"
)
def resume_schedule(schedule: str) -> None:
    """Resume a periodic task."""
    cluster_service.resume_schedule(name=schedule)


@api.post(
    f"{SCHEDULE}/run", Permission.SUPERUSER, errors=[ScheduleNotFound], audit="schedule.run", tag="Jobs"
)
def run_schedule(schedule: str) -> None:
    """Queue one run of a periodic task, even if it is paused."""
    cluster_service.request_run(name=schedule)


# Nodes


@api.get("admin/v2/nodes", Permission.SUPERUSER)
def list_nodes(query: PageQuery) -> rest.NodePage:
    """List web nodes."""
    listing = sessions.list_nodes(limit=query.fetch_limit, offset=query.offset)
    names = cluster_service.name_busiest_topics(node.usage for node in listing.nodes)
    return {
        "nodes": query.page(
            listing.nodes, lambda node: _serialize_node(node, names, alive=listing.is_alive(node))
        ),
        "nextOffset": query.next_offset(listing.nodes),
        "total": listing.total,
        "timeoutMs": round(listing.timeout_seconds * 1000),
    }


def _serialize_node(node: NodeRecord, names: Mapping[int, TopicName], *, alive: bool) -> rest.Node:
    return {
        "nodeId": str(node.node_id),
        "url": node.url,
        "version": node.version,
        "binaryUrls": list(filter(None, node.binary_urls)),
        "startedAtMs": node.started_at_ms,
        "heartbeatAgeMs": max(0, round(node.heartbeat_age_seconds * 1000)),
        "alive": alive,
        "topicsLed": node.topics_led,
        "usage": _serialize_usage(node.usage, names) if alive and node.usage else None,
    }


def _serialize_usage(usage: NodeUsage, names: Mapping[int, TopicName]) -> rest.NodeUsage:
    return {
        "cpuRatio": usage.cpu_ratio,
        "cpuLimitCores": usage.cpu_limit_cores,
        "loopDelayMs": usage.loop_delay_ms,
        "connections": usage.connections,
        "msgRateIn": usage.rates.msg_rate_in,
        "byteRateIn": usage.rates.byte_rate_in,
        "msgRateOut": usage.rates.msg_rate_out,
        "byteRateOut": usage.rates.byte_rate_out,
        "saturated": usage.is_saturated,
        "busiestTopics": [
            {"topic": str(names[incarnation]), "nodeShare": ratio}
            for incarnation, ratio in usage.topics
            if incarnation in names
        ],
    }


@api.get("admin/v2/nodes/<str:node_id>/topics", Permission.SUPERUSER, errors=[NodeNotFound])
def list_led_topics(node_id: str, query: PageQuery) -> rest.LedTopicPage:
    """List the topics that a node leads."""
    topics = sessions.list_led_topics(node_id=node_id, limit=query.fetch_limit, offset=query.offset)
    return {"topics": query.page(topics, serialize_led_topic), "nextOffset": query.next_offset(topics)}


def serialize_led_topic(led: LedTopic) -> rest.LedTopic:
    return {"topic": str(led.name), "term": led.term, "sinceMs": led.since_ms}


class MoveBody(Body):
    """`node` is the id or the advertised URL of a node. Without it, the topic goes to any other node."""

    node: str | None = None


@api.post(
    f"{TOPIC}/move",
    Permission.SUPERUSER,
    errors=[TopicNotFound, NodeNotFound, MoveRefused],
    audit="topic.move",
    needs_topics=True,
)
def move_topic(topic: TopicName, body: MoveBody | None) -> rest.TopicLeader:
    """Move a topic to another node."""
    leader = moves.move_by_hand(name=topic, node=body.node if body else None)
    return {"nodeId": str(leader.node_id), "url": leader.url}


@api.get(f"{CLUSTER}/moves", Permission.SUPERUSER)
def list_moves(query: PageQuery) -> rest.TopicMovePage:
    """List the moves of topics between nodes, with their reasons."""
    rows = moves.list_moves(limit=query.fetch_limit, offset=query.offset)
    return {
        "moves": query.page(rows, lambda row: _serialize_move(*row)),
        "nextOffset": query.next_offset(rows),
    }


def _serialize_move(topic: TopicName, move: Move) -> rest.TopicMove:
    return {
        "topic": str(topic),
        "atMs": move.at_ms,
        "sourceUrl": move.source_url,
        "targetUrl": move.target_url,
        "reason": move.reason.value,
        "text": f"Moved {move.explain()}",
    }


@api.get("metrics", Permission.METRICS)
def get_metrics() -> TextResponse:
    """Get this node's metrics in the Prometheus text format."""
    return TextResponse(metrics.exposition(), content_type=CONTENT_TYPE_LATEST)


# Endpoints that only Apache Pulsar's admin client and CLI need


@api.get("admin/v2/clusters", Permission.AUTHENTICATED, tag="Pulsar tools")
def list_cluster_names() -> list[str]:
    """List the cluster names that a tenant may use."""
    return [CLUSTER_NAME]


@api.get("admin/v2/brokers/configuration/runtime", Permission.AUTHENTICATED, tag="Pulsar tools")
def get_broker_configuration() -> dict[str, str]:
    """Get the local cluster's name, which `pulsar-admin clusters list` needs."""
    return {"clusterName": CLUSTER_NAME}


class BrokerHealthQuery(Query):
    """Both parameters are ignored."""

    topic_version: Literal["V1", "V2"] = "V2"
    broker_id: str = ""


@api.get("admin/v2/brokers/health", Permission.AUTHENTICATED, tag="Pulsar tools")
def check_broker_health(query: BrokerHealthQuery) -> TextResponse:
    """Check that this node can reach the database."""
    database_now()  # An outage becomes a 503 response.
    return TextResponse("ok", content_type="text/plain")


@api.get("admin/v2/brokers/version", Permission.AUTHENTICATED, tag="Pulsar tools")
def get_broker_version() -> TextResponse:
    """Get this node's version of Scalable Topics."""
    return TextResponse(VERSION, content_type="text/plain")


# API documentation


@api.get("openapi.json", Permission.AUTHENTICATED, url_name="openapi", tag=None)
def get_schema() -> dict[str, Any]:
    """Get the OpenAPI schema."""
    return openapi_schema()
