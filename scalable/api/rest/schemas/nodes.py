"""Response types for nodes."""

from typing import Any

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Page, PageQuery
from scalable.metadata.controller import LedTopic, NodeRecord
from scalable.services.controller.sessions import NodePage


class NodeBody(Body):
    """A web node. It is `alive` if its last heartbeat is less than `timeoutMs` old."""

    node_id: str
    url: str
    started_at_ms: int
    heartbeat_age_ms: int
    alive: bool
    topics_led: int


class NodeListPage(Page):
    """A page of nodes, oldest first."""

    nodes: list[NodeBody]
    total: int
    timeout_ms: int


class LedTopicBody(Body):
    """A topic that the node leads, with the leadership term and its start time."""

    topic: str
    term: int
    since_ms: int | None


class LedTopicPage(Page):
    """A page of the topics that a node leads, oldest leadership first."""

    topics: list[LedTopicBody]


def serialize_nodes(page: NodePage, query: PageQuery) -> dict[str, Any]:
    return {
        **query.paginate("nodes", [_serialize_node(node, alive=page.is_alive(node)) for node in page.nodes]),
        "total": page.total,
        "timeoutMs": round(page.timeout_seconds * 1000),
    }


def _serialize_node(node: NodeRecord, *, alive: bool) -> dict[str, Any]:
    return {
        "nodeId": str(node.node_id),
        "url": node.url,
        "startedAtMs": node.started_at_ms,
        "heartbeatAgeMs": max(0, round(node.heartbeat_age_seconds * 1000)),
        "alive": alive,
        "topicsLed": node.topics_led,
    }


def serialize_led_topic(led: LedTopic) -> dict[str, Any]:
    return {"topic": str(led.name), "term": led.term, "sinceMs": led.since_ms}
