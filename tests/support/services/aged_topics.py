"""Helpers for retention tests."""

from datetime import timedelta

from django.db.models import F

from scalable.domain.configuration.settings import RETENTION
from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.models import PrunedSegment, Segment
from scalable.services import policies
from scalable.services.operations import requests as operation_requests
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.services.subscriptions import divide
from tests.support.topology import ACTOR, append, drive, make_topic, read_layout, request

FOREVER = -1


def split_topic(name: str = "aged", *, messages: int = 3) -> TopicRecord:
    """Create a topic, append messages to segment 0 and split it into 1 and 2."""
    topic = make_topic(name, segments=1)
    for number in range(messages):
        append(topic, 0, f"message {number}")
    drive(request(OperationKind.SPLIT, topic))
    return topic


def split(topic: TopicRecord, segment_id: int) -> None:
    drive(operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR))


def set_retention(topic: TopicRecord, seconds: int | None) -> None:
    policies.set_setting(scope=topic.name, setting=RETENTION, value=seconds)


def age(topic: TopicRecord, *, seconds: float, segment_id: int = 0) -> None:
    """Backdate a segment's seal time."""
    rows = Segment.objects.filter(topic_id=topic.incarnation, segment_id=segment_id)
    rows.update(sealed_at=F("sealed_at") - timedelta(seconds=seconds))


def subscribe(
    topic: TopicRecord,
    name: str = "s",
    *,
    kind: SubscriptionType = SubscriptionType.STREAM,
    divided: bool = False,
    holds_pruning: bool = True,
) -> None:
    subscriptions.create_subscription(
        name=topic.name, subscription=name, kind=kind, holds_pruning=holds_pruning
    )
    if divided:
        divide(topic, name)


def acknowledge(
    topic: TopicRecord, position: int, *, cursor: str = "s", segment_id: int = 0, hashes: Hashes = ALL_HASHES
) -> None:
    """Acknowledge everything below a position in the key ranges within `hashes`, with their generations."""
    key = SegmentKey(topic.incarnation, segment_id)
    states = get_storage().cursors(key, subscription=cursor, within=hashes)
    assert states
    for each in states:
        get_storage().acknowledge(
            key, subscription=cursor, hashes=each.hashes, generation=each.generation, position=position
        )


def retained_ids(topic: TopicRecord) -> set[int]:
    return set(read_layout(topic).segments)


def pruned_history(topic: TopicRecord) -> list[tuple[int, list[int], list[int]]]:
    """Return (id, parent ids, child ids) for each pruned segment, in pruning order."""
    rows = PrunedSegment.objects.filter(topic_id=topic.incarnation).order_by("pk")
    return [(row.segment_id, row.parent_ids, row.child_ids) for row in rows]
