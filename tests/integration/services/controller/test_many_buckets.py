"""The limits on entry buckets."""

import pytest

from scalable.domain import segments
from scalable.domain.errors import TooManyBuckets
from scalable.services.operations import requests as operation_requests
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.topology import ACTOR, drive, make_topic, read_layout

pytestmark = pytest.mark.django_db

MAX_BUCKETS = segments.MAX_BUCKETS_PER_SEGMENT
FULL = segments.MAX_BUCKETS_PER_TOPIC // MAX_BUCKETS


def with_buckets(count: int, *, segments: int, name: str = "many") -> TopicRecord:
    """Create a topic with `count` entry buckets in each active segment."""
    topic = make_topic(name, segments=segments)
    for segment_id in range(segments):
        drive(rebucket(topic, segment_id, count))
    return topic


def rebucket(topic: TopicRecord, segment_id: int, count: int) -> operation_requests.OperationRecord:
    return operation_requests.request_rebucket(
        name=topic.name, segment_id=segment_id, bucket_count=count, actor=ACTOR, reason="manual"
    )


def test_topic_bucket_limit_is_enforced() -> None:
    topic = with_buckets(MAX_BUCKETS, segments=FULL)
    extra = operation_requests.request_split(
        name=topic.name, segment_id=read_layout(topic).active[0].segment_id, actor=ACTOR
    )
    drive(extra)
    with pytest.raises(TooManyBuckets, match=f"{segments.MAX_BUCKETS_PER_TOPIC + MAX_BUCKETS // 2}"):
        rebucket(topic, read_layout(topic).active[0].segment_id, MAX_BUCKETS)
    drive(rebucket(topic, read_layout(topic).active[0].segment_id, 1))


def test_pending_rebuckets_count_toward_the_limit() -> None:
    topic = make_topic(segments=FULL + 1)
    for segment_id in range(FULL - 1):
        rebucket(topic, segment_id, MAX_BUCKETS)
    running = rebucket(topic, FULL - 1, MAX_BUCKETS - 1)
    assert rebucket(topic, FULL - 1, MAX_BUCKETS - 1) == running
    with pytest.raises(TooManyBuckets):
        rebucket(topic, FULL, MAX_BUCKETS)
