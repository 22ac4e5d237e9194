"""Topics whose segments are old, with subscriptions that are done with them or not."""

from datetime import timedelta

from django.db.models import F

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics.operations import OperationKind
from scalable.models import PrunedSegment, Segment
from scalable.services.operations import requests as operation_requests
from scalable.services.policies import retention as retention_policies
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from tests.support.topology import ACTOR, append, drive, layout_of, make_topic, request

FOR_EVER = -1


def split_topic(name: str = "aged", *, messages: int = 3) -> TopicRecord:
    """A topic whose first segment, with messages, was split: 0 is sealed, 1 and 2 are its children."""
    topic = make_topic(name, segments=1)
    for number in range(messages):
        append(topic, 0, f"message {number}")
    drive(request(OperationKind.SPLIT, topic))
    return topic


def split(topic: TopicRecord, segment_id: int) -> None:
    """Split one more segment."""
    drive(operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR))


def keep(topic: TopicRecord, seconds: int | None) -> None:
    """Set the topic's own retention."""
    retention_policies.set_retention(name=topic.name, seconds=seconds, actor=ACTOR)


def age(topic: TopicRecord, *, seconds: float, segment_id: int = 0) -> None:
    """Let a segment have been sealed longer ago."""
    rows = Segment.objects.filter(topic_id=topic.incarnation, segment_id=segment_id)
    rows.update(sealed_at=F("sealed_at") - timedelta(seconds=seconds))


def subscribe(
    topic: TopicRecord,
    name: str = "s",
    *,
    kind: SubscriptionType = SubscriptionType.STREAM,
    key_shared: bool = False,
    holds_pruning: bool = True,
) -> None:
    """Make a subscription at earliest."""
    subscriptions.create_subscription(
        name=topic.name, subscription=name, kind=kind, key_shared=key_shared, holds_pruning=holds_pruning
    )


def acknowledge(topic: TopicRecord, position: int, *, cursor: str = "s", segment_id: int = 0) -> None:
    """Acknowledge everything below a position, as the owner does."""
    key = SegmentKey(topic.incarnation, segment_id)
    state = get_storage().cursor(key, subscription=cursor)
    assert state is not None
    get_storage().acknowledge(key, subscription=cursor, generation=state.generation, position=position)


def kept(topic: TopicRecord) -> set[int]:
    """Name the segments of the layout, which must be sound."""
    return set(layout_of(topic).segments)


def remembered(topic: TopicRecord) -> list[tuple[int, list[int], list[int]]]:
    """Give the pruned segments with their parents and children, in the order in which they went."""
    rows = PrunedSegment.objects.filter(topic_id=topic.incarnation).order_by("pk")
    return [(row.segment_id, row.parent_ids, row.child_ids) for row in rows]
