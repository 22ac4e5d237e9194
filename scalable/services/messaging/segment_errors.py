"""Explain a storage error with the topic's layout, which storage does not know."""

from django.conf import settings
from msgspec import to_builtins

from scalable.domain.errors import (
    ScalableError,
    SegmentNotFound,
    SegmentStoreMissing,
    SegmentTerminated,
    TopicDeleted,
)
from scalable.domain.names import TopicName
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.topics import topics, watch
from scalable.services.topics.watch import segment_frame

MAX_SUCCESSORS = 64
"""The maximum number of descendants in a SegmentTerminated error. Beyond it, producers use the watch."""


def terminated_error(incarnation: int, segment_id: int) -> SegmentTerminated:
    """Build an error that lists the descendants, so that the producer can reroute immediately."""
    epoch, lineage = watch.read_descendants(incarnation, segment_id, limit=MAX_SUCCESSORS + 2)
    if lineage and lineage[0].is_active:
        # The Segments API terminated this segment. It has no children until the next layout change.
        return SegmentTerminated(segment_id=segment_id, epoch=epoch + 1)
    url = settings.SCALABLE_NODE_URL
    successors = [to_builtins(segment_frame(segment, node_url=url)) for segment in lineage[1:]]
    if len(successors) > MAX_SUCCESSORS:
        successors = []
    return SegmentTerminated(segment_id=segment_id, epoch=epoch, successors=successors)


def not_found_error(name: TopicName, incarnation: int, segment_id: int) -> ScalableError:
    if topics.find_name(incarnation) is None:
        return TopicDeleted(topic=str(name))
    if metadata.find_segment(incarnation, segment_id) is None:
        return SegmentNotFound(segment_id=segment_id)
    return SegmentStoreMissing(segment_id=segment_id)
