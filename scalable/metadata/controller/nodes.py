"""Queries for web nodes and their heartbeats."""

import uuid
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.db.models import (
    Count,
    DateTimeField,
    DurationField,
    ExpressionWrapper,
    F,
    OuterRef,
    Subquery,
    Value,
)
from django.db.models.functions import Coalesce

from scalable.metadata.clock import ClockTimestamp, milliseconds
from scalable.models import ControllerLease, Node
from scalable.utils import prepared

_LIVE_URLS = (
    "SELECT url FROM scalable_node WHERE heartbeat_at >= clock_timestamp() - make_interval(secs => %s)"
)


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A web node. The heartbeat age is measured on the database clock."""

    node_id: uuid.UUID
    url: str
    started_at_ms: int
    heartbeat_age_seconds: float
    topics_led: int


def heartbeat_cutoff(timeout_seconds: float) -> "ExpressionWrapper[Any]":
    """Return an expression for the oldest heartbeat time at which a node still counts as alive."""
    oldest = ClockTimestamp() - Value(timedelta(seconds=timeout_seconds))
    return ExpressionWrapper(oldest, output_field=DateTimeField())


def write_heartbeat(node_id: uuid.UUID, url: str) -> None:
    """Record a heartbeat, registering the node if it is new."""
    row = Node(id=node_id, url=url, started_at=ClockTimestamp(), heartbeat_at=ClockTimestamp())
    Node.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["id"], update_fields=["url", "heartbeat_at"]
    )


def delete(node_id: uuid.UUID) -> None:
    """Delete a node and release its controller leases."""
    Node.objects.filter(pk=node_id).delete()


def exists(node_id: uuid.UUID) -> bool:
    return Node.objects.filter(pk=node_id).exists()


def is_alive(node_id: uuid.UUID, *, timeout_seconds: float) -> bool:
    return Node.objects.filter(pk=node_id, heartbeat_at__gte=heartbeat_cutoff(timeout_seconds)).exists()


def live_urls(*, timeout_seconds: float) -> frozenset[str]:
    return frozenset(url for (url,) in prepared.execute(_LIVE_URLS, [timeout_seconds]))


def page(*, limit: int, offset: int) -> tuple[list[NodeRecord], int]:
    """Return a page of nodes, oldest first, and the total count."""
    age = ExpressionWrapper(ClockTimestamp() - F("heartbeat_at"), output_field=DurationField())
    # Count in a subquery. A join would also group by the volatile age and return one row per lease.
    leases = ControllerLease.objects.filter(node_id=OuterRef("pk")).order_by().values("node_id")
    led = Coalesce(Subquery(leases.values(number=Count("*"))), 0)
    rows = Node.objects.annotate(age=age, led=led).order_by("started_at", "pk")
    records = [
        NodeRecord(row.pk, row.url, milliseconds(row.started_at), row.age.total_seconds(), row.led)
        for row in rows[offset : offset + limit]
    ]
    return records, Node.objects.count()


def delete_by_url(url: str) -> None:
    """Delete the nodes registered with this URL and release their controller leases."""
    Node.objects.filter(url=url).delete()


def delete_dead(*, timeout_seconds: float, limit: int) -> int:
    """Delete up to `limit` nodes whose heartbeat is older than the timeout. Return the count."""
    dead = Node.objects.filter(heartbeat_at__lt=heartbeat_cutoff(timeout_seconds))
    _, by_model = Node.objects.filter(pk__in=list(dead.values_list("pk", flat=True)[:limit])).delete()
    return by_model.get("scalable.Node", 0)
