"""What each node reports about its TLS files."""

import uuid
from collections.abc import Sequence

import msgspec

from scalable.domain.certificates import TlsStatus
from scalable.metadata.controller import heartbeat_cutoff
from scalable.models import Node


def write_statuses(node_id: uuid.UUID, statuses: Sequence[TlsStatus]) -> None:
    stored = msgspec.to_builtins(statuses)
    Node.objects.filter(pk=node_id).exclude(tls_statuses=stored).update(tls_statuses=stored)


def read_statuses(*, timeout_seconds: float) -> dict[str, list[TlsStatus]]:
    """Return the reports of the live nodes by URL."""
    nodes = Node.objects.filter(heartbeat_at__gte=heartbeat_cutoff(timeout_seconds)).order_by("started_at")
    rows = nodes.values_list("url", "tls_statuses")
    return {url: msgspec.convert(stored, list[TlsStatus]) for url, stored in rows if stored}
