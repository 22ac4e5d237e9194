"""Explain why a segment was sealed, or why it does not split."""

from dataclasses import dataclass

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.autoscale.obstacles import Obstacle, find_split_obstacles
from scalable.domain.autoscale.sentences import describe_rejections
from scalable.domain.errors import SegmentNotFound
from scalable.domain.names import TopicName
from scalable.domain.segments import Segment
from scalable.metadata import autoscale, cluster, operations, segments, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.operations import OperationRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.autoscale.snapshot import read_inputs_with_policy
from scalable.services.cluster import AUTOSCALE_TASK
from scalable.services.policies import resolve_auto_scale_policy

PROTECTED = Obstacle("The segments of a system topic never change.")
PAUSED = Obstacle("An operator has paused the autoscaler for all topics.")
ADVISORY = Obstacle("This server only advises on the topic, and changes nothing.")


@dataclass(frozen=True, slots=True)
class SegmentExplanation:
    """Why a segment was sealed, or what prevents its split.

    Attributes:
        operation: The operation that sealed the segment or is about to, if it is still recorded.
        reason: The autoscaler's reason for that operation.
        obstacles: None unless the segment is active and has no such operation.
    """

    operation: OperationRecord | None = None
    reason: str | None = None
    obstacles: list[Obstacle] | None = None


def explain_segment(*, name: TopicName, segment_id: int) -> SegmentExplanation:
    """Explain an active, sealed or pruned segment. Raises TopicNotFound or SegmentNotFound."""
    topic = topics.read(name)
    segment = topic.layout.segments.get(segment_id)
    is_active = segment is not None and segment.is_active

    sealing = operations.find_sealing(topic.incarnation, segment_id, unfinished_only=is_active)
    if sealing:
        return SegmentExplanation(sealing.operation, sealing.explanation)
    if segment is not None and is_active:
        return SegmentExplanation(obstacles=_find_obstacles(topic, segment))

    if segment is None and not segments.is_pruned(topic.incarnation, segment_id):
        raise SegmentNotFound(segment_id=segment_id)
    return SegmentExplanation()


def _find_obstacles(topic: TopicRecord, segment: Segment) -> list[Obstacle]:
    if topic.name.tenant == SYSTEM_TENANT:
        return [PROTECTED]

    now_ms = milliseconds(database_now())
    effective = resolve_auto_scale_policy(topic=topic.auto_scale_policy, namespace=topic.namespace_policy)
    inputs = read_inputs_with_policy(topic, effective.policy, now_ms=now_ms)
    obstacles = find_split_obstacles(inputs.snapshot, segment, now_ms) or _find_rejection(topic, segment)

    if inputs.advisory and not inputs.snapshot.suspended_by:
        obstacles.insert(0, ADVISORY)
    if cluster.is_schedule_paused(AUTOSCALE_TASK):
        obstacles.insert(0, PAUSED)
    return obstacles


def _find_rejection(topic: TopicRecord, segment: Segment) -> list[Obstacle]:
    """Return why the last request failed. The rules do not know limits such as those of the tenant."""
    for decision in autoscale.newest_decisions(topic.name, limit=1):
        if segment.segment_id in decision.segment_ids:
            return [Obstacle(text) for text in describe_rejections(decision.explanation)]
    return []
