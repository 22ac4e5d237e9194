"""Spread the stream reads of a topic over the live nodes. Every node computes the same placement."""

from collections.abc import Mapping

from django.conf import settings

from scalable.domain.topics.placement import place_segments
from scalable.metadata.controller import nodes
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.topics.topics import TopicRecord


def live_node_urls() -> frozenset[str]:
    return nodes.live_urls(timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def current_placement(topic: TopicRecord) -> Mapping[int, str]:
    """Return the URL of each segment's node. The result is empty if no node is alive."""
    return place_segments(topic.layout.segments.values(), live_node_urls(), seed=topic.incarnation)


def read_placement(*, incarnation: int, node_urls: frozenset[str]) -> Mapping[int, str]:
    """Read a topic's layout and place its segments on these nodes."""
    layout = subscriptions.read_layout(incarnation)
    return place_segments(layout.segments.values(), node_urls, seed=incarnation)
