"""Provide sampling settings to the nodes and store the load samples that they publish."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.keyspace import HashRange, key_hash, segment_hash
from scalable.domain.load import HOUR_MS
from scalable.domain.names import SAMPLES_TOPIC, TopicName
from scalable.metadata import load, topics
from scalable.metadata.load import SampledTopic
from scalable.services.messages import streams
from scalable.services.policies import MALFORMED_POLICY_ERRORS, resolve_auto_scale_policy

__all__ = [
    "SAMPLES_TOPIC",
    "NewSegment",
    "TopicSampling",
    "new_segments",
    "publish_samples",
    "topic_sampling",
]

logger = logging.getLogger(__name__)

NEW_SEGMENTS_LIMIT = 1_000
SHORTEST_INTERVAL_MS = 100


@dataclass(frozen=True, slots=True)
class TopicSampling:
    """A topic's sampling settings and the hash ranges and creation times of its segments."""

    name: TopicName
    incarnation: int
    interval_ms: int
    window_ms: int
    ranges: Mapping[int, HashRange]
    created_at_ms: Mapping[int, int] = field(default_factory=dict)
    active_segments: int | None = None


@dataclass(frozen=True, slots=True)
class NewSegment:
    """An active segment. Pass its `row_id` to `new_segments` to read the next page."""

    row_id: int
    segment_id: int
    topic: TopicSampling


def topic_sampling(*, incarnations: Sequence[int]) -> dict[int, TopicSampling]:
    """Return the sampling settings of the topics that exist."""
    return {topic.incarnation: _sampling(topic) for topic in load.read_sampled_topics(incarnations)}


def new_segments(*, above: int) -> Sequence[NewSegment]:
    """Return the next page of active segments in creation order, excluding system topics."""
    segments = load.active_segments(above=above, limit=NEW_SEGMENTS_LIMIT)
    return [NewSegment(segment.row_id, segment.segment_id, _sampling(segment.topic)) for segment in segments]


def publish_samples(*, node_id: str, batch: bytes) -> None:
    """Append a batch to the samples topic. Retries are deduplicated by sequence id.

    The records' key must be `node_id`, which keeps a node's messages in order.

    Raises TopicNotFound.
    """
    topic = topics.read(SAMPLES_TOPIC)
    streams.append(
        name=SAMPLES_TOPIC,
        incarnation=topic.incarnation,
        segment_id=topic.layout.find_active(segment_hash(key_hash(node_id))).segment_id,
        batches=[batch],
        producer=f"node-{node_id}",
        admitted=True,  # The quota sweep bounds this topic, and monitoring must continue on a full disk.
        expiry="close",
    )


def _sampling(topic: SampledTopic) -> TopicSampling:
    policy = _policy(topic)
    return TopicSampling(
        name=topic.name,
        incarnation=topic.incarnation,
        interval_ms=_milliseconds(policy.load_report_interval_seconds, SHORTEST_INTERVAL_MS, HOUR_MS),
        window_ms=_milliseconds(policy.rate_window_seconds, SHORTEST_INTERVAL_MS, 24 * HOUR_MS),
        ranges=topic.ranges,
        created_at_ms=topic.created_at_ms,
        active_segments=topic.active_segments,
    )


def _policy(topic: SampledTopic) -> AutoScalePolicy:
    """Resolve the policy. A malformed one uses the defaults, so that it cannot block other topics."""
    try:
        return resolve_auto_scale_policy(topic=topic.topic_policy, namespace=topic.namespace_policy).policy
    except MALFORMED_POLICY_ERRORS as error:
        logger.error(
            "Sampling topic %s with default settings because its policy is malformed: %s", topic.name, error
        )
        return resolve_auto_scale_policy().policy


def _milliseconds(seconds: float, min_ms: int, max_ms: int) -> int:
    """Convert to milliseconds, clamped to the range that the load pipeline accepts."""
    return round(min(max_ms / 1000, max(min_ms / 1000, seconds)) * 1000)
