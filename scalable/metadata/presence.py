"""Queries for the producers, queue consumers and Pulsar consumers that are connected to any node.

Connections with the same name and client id count as one client, because a client can have several sockets.
Only a queue's consumers have a client id. The lists keep consumers with different roles apart, so that none
can hide behind the name of another.
"""

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass, fields
from typing import NamedTuple

import msgspec
from django.conf import settings
from django.db.models import Count, Func, Q, QuerySet, TextField
from psycopg.types.json import Json

from scalable.db import prepared
from scalable.metadata import controller, subscriptions
from scalable.models import ClientConnection

MAX_LISTED = 1_000
NO_SUBSCRIPTION = 0
"""The subscription id of Pulsar's readers, which keep their own positions."""

CLIENT = Func("name", "client_id", function="ROW", output_field=TextField())
"""What the connections of one client share. Count its distinct values."""

_CLIENTS = """
SELECT client.subscription_id, client.name, min(client.connected_at_ms),
       max(client.client_version), max(client.address), client.reader_group,
       array_remove(array_agg(DISTINCT segment.id), NULL),
       CASE WHEN client.subscription_id IS NULL THEN '' ELSE client.role END, client.client_id
  FROM scalable_clientconnection AS client JOIN scalable_node AS node ON node.id = client.node_id
  LEFT JOIN LATERAL unnest(client.segment_ids) AS segment (id) ON true
 WHERE node.heartbeat_at >= clock_timestamp() - make_interval(secs => %(node_timeout_seconds)s)
   AND client.incarnation = %(incarnation)s AND NOT client.is_evicted AND {condition}
 GROUP BY 1, 2, client.reader_group, 8, 9 ORDER BY 2, 8, 3, 9 LIMIT {limit}
"""


@dataclass(frozen=True, slots=True)
class ConnectionRecord:
    """An open connection. `subscription_id` is None for a producer. Pulsar clients have a version."""

    id: uuid.UUID
    incarnation: int
    subscription_id: int | None
    name: str
    connected_at_ms: int
    client_version: str = ""
    address: str = ""
    reader_group: str = ""
    segment_ids: Sequence[int] = ()
    is_key_shared: bool = False
    role: str = ""
    client_id: str = ""


_COLUMNS = ", ".join(field.name for field in fields(ConnectionRecord))
_INSERT = f"""
INSERT INTO scalable_clientconnection (node_id, {_COLUMNS})
SELECT %(node_id)s, {_COLUMNS} FROM json_populate_recordset(NULL::scalable_clientconnection, %(rows)s)
 WHERE EXISTS (SELECT FROM scalable_node WHERE id = %(node_id)s)
    ON CONFLICT DO NOTHING
"""


class ConnectedClient(NamedTuple):
    name: str
    connected_at_ms: int
    client_version: str = ""
    address: str = ""
    reader_group: str = ""
    segment_ids: Sequence[int] = ()
    role: str = ""
    """Empty for a producer."""
    client_id: str = ""


class ClientCounts(NamedTuple):
    producers: int
    queue_consumers: int


def insert(node_id: uuid.UUID, connections: Collection[ConnectionRecord]) -> None:
    """Record connections, unless they are recorded already or the node is not registered."""
    prepared.execute(_INSERT, {"node_id": node_id, "rows": Json(msgspec.to_builtins(list(connections)))})

    subscription_ids = {record.subscription_id for record in connections if record.subscription_id}
    for subscription_id in subscription_ids:
        subscriptions.mark_active(subscription_id)


def delete(connection_ids: Collection[uuid.UUID]) -> None:
    ClientConnection.objects.filter(pk__in=connection_ids).delete()


def read_evictions(node_id: uuid.UUID) -> dict[uuid.UUID, bool]:
    """Return whether the node must close a connection, for the id of each of its connections."""
    return dict(ClientConnection.objects.filter(node_id=node_id).values_list("pk", "is_evicted"))


def find_client_ids(incarnation: int, *, subscription_id: int, name: str, connected_at_ms: int) -> set[str]:
    """Return the client ids of the consumers with this name that have opened a connection at this time."""
    rows = _select(incarnation, subscription_id).filter(name=name, is_evicted=False)
    return set(rows.filter(connected_at_ms=connected_at_ms).values_list("client_id", flat=True))


def evict(incarnation: int, *, subscription_id: int, name: str, client_id: str) -> None:
    """Tell the nodes to close a consumer's present connections."""
    rows = ClientConnection.objects.filter(incarnation=incarnation, subscription_id=subscription_id)
    rows.filter(name=name, client_id=client_id).update(is_evicted=True)


def write_at_entry_limit(node_id: uuid.UUID, connection_ids: Collection[uuid.UUID]) -> None:
    """Record that exactly these of a node's consumers are at their limit of unacknowledged entries."""
    rows = ClientConnection.objects.filter(node_id=node_id)
    rows.filter(is_at_entry_limit=True).exclude(pk__in=connection_ids).update(is_at_entry_limit=False)
    rows.filter(is_at_entry_limit=False, pk__in=connection_ids).update(is_at_entry_limit=True)


def find_at_entry_limit(incarnation: int, subscription_id: int) -> str | None:
    """Return the name of a consumer that is at its limit of unacknowledged entries, if there is one."""
    rows = _select(incarnation, subscription_id).filter(is_at_entry_limit=True)
    return rows.values_list("name", flat=True).first()


def live_connections() -> QuerySet[ClientConnection]:
    """Return the connections to nodes whose heartbeat has not timed out."""
    cutoff = controller.heartbeat_cutoff(settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    return ClientConnection.objects.filter(node__heartbeat_at__gte=cutoff)


def count_clients(incarnation: int, *, subscription_id: int | None = None) -> ClientCounts:
    """Count the clients that are connected to a topic, or only to one of its subscriptions."""
    counts = _select(incarnation, subscription_id).aggregate(
        producers=Count("name", distinct=True, filter=Q(subscription_id=None)),
        queue_consumers=Count(CLIENT, distinct=True, filter=~Q(subscription_id=None)),
    )
    return ClientCounts(**counts)


def _to_consumers(rows: list[prepared.Row]) -> dict[int, list[ConnectedClient]]:
    consumers: dict[int, list[ConnectedClient]] = {}
    for subscription_id, *client in rows:
        consumers.setdefault(subscription_id, []).append(ConnectedClient(*client))
    return consumers


PRODUCERS = prepared.Query(
    _CLIENTS.format(condition="subscription_id IS NULL", limit=MAX_LISTED),
    lambda rows: [ConnectedClient(*client) for _, *client in rows],
)
CONSUMERS = prepared.Query(
    _CLIENTS.format(
        condition="subscription_id = coalesce(%(subscription_id)s, subscription_id)", limit=MAX_LISTED
    ),
    _to_consumers,
)


def list_producers(incarnation: int) -> list[ConnectedClient]:
    """Return a topic's first `MAX_LISTED` connected producers by name."""
    return PRODUCERS(incarnation=incarnation, node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def has_producer(incarnation: int, *, name: str, role: str | None = None) -> bool:
    """Return whether a producer with this name is connected. Without `role`, that of any role counts."""
    rows = _select(incarnation).filter(subscription_id=None, name=name)
    return (rows if role is None else rows.filter(role=role)).exists()


def list_consumers(
    incarnation: int, *, subscription_id: int | None = None
) -> dict[int, list[ConnectedClient]]:
    """Return the first `MAX_LISTED` connected consumers by name, grouped by subscription id."""
    return CONSUMERS(
        incarnation=incarnation,
        subscription_id=subscription_id,
        node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS,
    )


def has_consumer(incarnation: int, subscription_id: int, *, name: str, client_id: str) -> bool:
    return _select(incarnation, subscription_id).filter(name=name, client_id=client_id).exists()


def list_open_segments(incarnation: int, *, subscription_id: int, name: str) -> dict[int, bool]:
    """Return the segments that a V5 consumer has open on any node, and whether each is Key_Shared."""
    rows = _select(incarnation, subscription_id).filter(name=name).values_list("segment_ids", "is_key_shared")

    open_segments: dict[int, bool] = {}
    for segment_ids, is_key_shared in rows:
        open_segments |= dict.fromkeys(segment_ids, is_key_shared)
    return open_segments


def _select(incarnation: int, subscription_id: int | None = None) -> QuerySet[ClientConnection]:
    rows = live_connections().filter(incarnation=incarnation)
    return rows if subscription_id is None else rows.filter(subscription_id=subscription_id)
