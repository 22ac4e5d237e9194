"""List the server nodes and the topics that they lead."""

import uuid
from collections.abc import Mapping
from dataclasses import dataclass

from django.conf import settings

from scalable.domain.errors import NodeNotFound
from scalable.metadata.controller import leases, nodes
from scalable.metadata.controller.leases import LedTopic
from scalable.metadata.controller.nodes import NodeRecord


@dataclass(frozen=True, slots=True)
class NodePage:
    """A page of nodes, oldest first. A node is alive if its last heartbeat is within the timeout."""

    nodes: tuple[NodeRecord, ...]
    total: int
    timeout_seconds: float

    def is_alive(self, node: NodeRecord) -> bool:
        return node.heartbeat_age_seconds <= self.timeout_seconds


def list_nodes(*, limit: int, offset: int) -> NodePage:
    """Return a page of nodes. A dead node stays listed for ten timeout periods."""
    found, total = nodes.page(limit=limit, offset=offset)
    return NodePage(tuple(found), total, settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def list_led_topics(*, node_id: str, limit: int, offset: int) -> list[LedTopic]:
    """Return a page of the topics that a node leads, oldest lease first. Raises NodeNotFound."""
    try:
        key = uuid.UUID(node_id)
    except ValueError:
        raise NodeNotFound(node_id=node_id[:100]) from None
    if not nodes.exists(key):
        raise NodeNotFound(node_id=node_id)
    return leases.led_by(key, limit=limit, offset=offset)


def lost_leaderships(*, node_id: uuid.UUID, terms: Mapping[int, int]) -> dict[int, int]:
    """Return the current term of each topic in `terms` that the node no longer leads at that term.

    Deleted topics are omitted.
    """
    holders = leases.holders(terms.keys())
    return {
        incarnation: term
        for incarnation, (holder, term) in holders.items()
        if (holder, term) != (node_id, terms[incarnation])
    }
