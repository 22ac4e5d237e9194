"""Topic and segment lookups for the load sampler."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from scalable.domain.attached.names import TENANT_PREFIX
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.topics.segment import SegmentState
from scalable.metadata.clock import milliseconds
from scalable.models import Segment, Topic

UNSAMPLED_TENANT = "system"


@dataclass(frozen=True, slots=True)
class SampledTopic:
    """A topic with its policy overrides and the ranges of its segments."""

    name: TopicName
    incarnation: int
    topic_policy: dict[str, Any] | None
    namespace_policy: dict[str, Any] | None
    ranges: dict[int, HashRange]
    created_at_ms: dict[int, int]
    active_segments: int


@dataclass(frozen=True, slots=True)
class SampledSegment:
    """An active segment. Newer segments have a higher `row_id`, but may commit out of that order."""

    row_id: int
    segment_id: int
    topic: SampledTopic


def read_topic(incarnation: int) -> SampledTopic | None:
    topic = Topic.objects.select_related("namespace").filter(pk=incarnation).first()
    if topic is None:
        return None
    rows = Segment.objects.filter(topic_id=incarnation)
    return _topic(topic, list(rows.only("segment_id", "hash_start", "hash_end", "created_at")))


def active_segments(*, above: int, limit: int) -> Iterator[SampledSegment]:
    """Yield active segments whose row id is greater than `above`, in order, excluding system topics."""
    rows = Segment.objects.filter(pk__gt=above, state=SegmentState.ACTIVE)
    rows = rows.exclude(topic__namespace__tenant=UNSAMPLED_TENANT).select_related("topic__namespace")
    rows = rows.exclude(topic__namespace__tenant__startswith=TENANT_PREFIX)  # The poller samples these.
    for row in rows.order_by("pk")[:limit]:
        yield SampledSegment(row.pk, row.segment_id, _topic(row.topic, [row]))


def _topic(topic: Topic, segments: list[Segment]) -> SampledTopic:
    namespace = topic.namespace
    return SampledTopic(
        name=TopicName(namespace.tenant, namespace.name, topic.name),
        incarnation=topic.pk,
        topic_policy=topic.auto_scale_policy,
        namespace_policy=namespace.auto_scale_policy,
        ranges={row.segment_id: HashRange(row.hash_start, row.hash_end) for row in segments},
        created_at_ms={row.segment_id: milliseconds(row.created_at) for row in segments},
        active_segments=topic.active_segments,
    )
