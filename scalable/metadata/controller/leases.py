"""Queries for controller leases, which make one live node the leader of a topic."""

import uuid
from collections.abc import Collection
from dataclasses import dataclass

from django.db.models import BooleanField, Case, Value, When

from scalable.domain.errors import TermSuperseded
from scalable.domain.names import TopicName
from scalable.metadata.clock import ClockTimestamp, optional_milliseconds
from scalable.metadata.controller.nodes import heartbeat_cutoff
from scalable.models import ControllerLease
from scalable.utils import prepared

_READ = """
SELECT lease.term, lease.node_id, node.url,
       coalesce(node.heartbeat_at >= clock_timestamp() - make_interval(secs => %s), false)
  FROM scalable_controllerlease AS lease LEFT JOIN scalable_node AS node ON node.id = lease.node_id
 WHERE lease.topic_id = %s
"""


@dataclass(frozen=True, slots=True)
class ControllerLeaseRecord:
    """A topic's controller lease. If its holder is not `alive`, another node may take over."""

    term: int
    node_id: uuid.UUID | None
    url: str | None
    alive: bool


@dataclass(frozen=True, slots=True)
class LedTopic:
    """A topic that a node leads, with the term and start time of the lease."""

    name: TopicName
    term: int
    since_ms: int | None


NO_LEASE = ControllerLeaseRecord(term=0, node_id=None, url=None, alive=False)


def read(incarnation: int, *, timeout_seconds: float) -> ControllerLeaseRecord:
    """Return a topic's lease, or `NO_LEASE` if it has never had a leader."""
    rows = prepared.execute(_READ, [timeout_seconds, incarnation])
    return ControllerLeaseRecord(*rows[0]) if rows else NO_LEASE


def lock(incarnation: int, *, timeout_seconds: float) -> ControllerLeaseRecord:
    """Lock and return a topic's lease, creating it if needed. The caller must hold the topic lock."""
    ControllerLease.objects.bulk_create([ControllerLease(topic_id=incarnation)], ignore_conflicts=True)
    ControllerLease.objects.select_for_update(no_key=True).get(topic_id=incarnation)
    return read(incarnation, timeout_seconds=timeout_seconds)


def take(incarnation: int, *, node_id: uuid.UUID, term: int) -> None:
    """Make a node the leader for a new term. The caller must hold the lock on the lease."""
    ControllerLease.objects.filter(topic_id=incarnation).update(
        node_id=node_id, term=term, acquired_at=ClockTimestamp()
    )


def require(incarnation: int, *, node_id: uuid.UUID, term: int, topic: str) -> None:
    """Lock the lease if the node still holds it in this term, or raise TermSuperseded."""
    rows = ControllerLease.objects.select_for_update(no_key=True)
    if not rows.filter(topic_id=incarnation, node_id=node_id, term=term).exists():
        current = ControllerLease.objects.filter(topic_id=incarnation).values_list("term", flat=True).first()
        raise TermSuperseded(topic=topic, term=term, current_term=current or 0)


def orphaned(*, timeout_seconds: float, limit: int) -> list[int]:
    """Return topics that have registered consumers but no live leader to expire their sessions."""
    rows = ControllerLease.objects.filter(topic__subscriptions__consumers__isnull=False)
    rows = rows.annotate(alive=_alive(timeout_seconds)).filter(alive=False)
    return list(rows.order_by("topic_id").values_list("topic_id", flat=True).distinct()[:limit])


def led_by(node_id: uuid.UUID, *, limit: int, offset: int) -> list[LedTopic]:
    """Return a page of the topics that a node leads, oldest lease first."""
    rows = ControllerLease.objects.filter(node_id=node_id).select_related("topic__namespace")
    return [
        LedTopic(
            TopicName(row.topic.namespace.tenant, row.topic.namespace.name, row.topic.name),
            row.term,
            optional_milliseconds(row.acquired_at),
        )
        for row in rows.order_by("acquired_at", "topic_id")[offset : offset + limit]
    ]


def holders(incarnations: Collection[int]) -> dict[int, tuple[uuid.UUID | None, int]]:
    """Return (node id, term) for each topic that has a lease, whether or not the node is alive."""
    rows = ControllerLease.objects.filter(topic_id__in=incarnations)
    return {key: (node_id, term) for key, node_id, term in rows.values_list("topic_id", "node_id", "term")}


def _alive(timeout_seconds: float) -> Case:
    recent = When(node__heartbeat_at__gte=heartbeat_cutoff(timeout_seconds), then=Value(True))
    return Case(recent, default=Value(False), output_field=BooleanField())
