"""Limits and cost of segments with many entry buckets."""

from collections.abc import Sequence
from typing import Any

import pytest

from scalable.api.rest.subscriptions import serialize_assignments, serialize_subscription_stats
from scalable.domain import keyspace, segments
from scalable.domain.errors import TooManyBuckets
from scalable.domain.keyspace import HashRange
from scalable.metadata import subscriptions
from scalable.node.leader import SessionState
from scalable.services.operations import requests as operation_requests
from scalable.services.stats.subscriptions import assignments, subscription_stats
from scalable.services.subscriptions import reconcile
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.services.consumer_group import Group
from tests.support.topology import ACTOR, append, drive, make_topic, read_layout

pytestmark = pytest.mark.django_db

MAX_BUCKETS = segments.MAX_BUCKETS_PER_SEGMENT
FULL = segments.MAX_BUCKETS_PER_TOPIC // MAX_BUCKETS


class Parts:
    """Counts the ranges that `HashRange.split_at` creates."""

    def __init__(self) -> None:
        self.count = 0


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> Parts:
    counted, split_at = Parts(), HashRange.split_at

    def counting(self: HashRange, boundaries: Sequence[int]) -> tuple[HashRange, ...]:
        counted.count += len(boundaries) + 1
        return split_at(self, boundaries)

    monkeypatch.setattr(keyspace.HashRange, "split_at", counting)
    return counted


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


def exercise(topic: TopicRecord) -> list[Any]:
    """Exercise joining, leaving, reading an assignment and serializing stats."""
    group = Group(topic, key_shared=True)
    group.join("a")
    group.join("b")
    group.view("a")
    group.leave("b")
    shown = assignments(name=topic.name, subscription="s")
    stats = subscription_stats(name=topic.name, subscription="s")
    return [
        serialize_assignments(shown, lambda _: SessionState.UNKNOWN),
        serialize_subscription_stats(stats, lambda _: SessionState.UNKNOWN),
    ]


def test_cost_is_linear_in_bucket_count(parts: Parts) -> None:
    few, many = with_buckets(16, segments=2, name="few"), with_buckets(128, segments=2)
    parts.count = 0
    exercise(few)
    for_few, parts.count = parts.count, 0
    exercise(many)
    assert parts.count <= 8 * for_few


def test_bucket_splits_are_read_once_per_segment() -> None:
    topic = with_buckets(16, segments=2)
    group = Group(topic, key_shared=True)
    group.join("a", "b")
    found = subscriptions.read_assignment(group.subscription_id)
    active = [segment.segment_id for segment in read_layout(topic).active]
    assert found.splits == {key: segments.equal_splits(16) for key in active}
    assert len(found.units) == 32


@pytest.mark.slow
def test_maximum_bucket_count_is_assigned_and_handed_over() -> None:
    topic = with_buckets(MAX_BUCKETS, segments=FULL)
    group = Group(topic, key_shared=True)
    group.join("a")
    assert len(group.units("a")) == segments.MAX_BUCKETS_PER_TOPIC
    group.join("b")
    assert len(group.view("a").releasing) == segments.MAX_BUCKETS_PER_TOPIC // 2
    group.leave("a")
    assert len(group.units("b")) == segments.MAX_BUCKETS_PER_TOPIC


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


@pytest.mark.sweep
@pytest.mark.parametrize("order", [1, -1, 37], ids=["first to last", "last to first", "mixed"])
def test_only_last_drained_bucket_reconciles(monkeypatch: pytest.MonkeyPatch, order: int) -> None:
    """Reconciliation visits every bucket, so running it per bucket would be quadratic."""
    count = 64
    group = Group(with_buckets(count, segments=1), key_shared=True)
    group.join("a")
    (parent,) = read_layout(group.topic).active
    append(group.topic, parent.segment_id, "one")
    drive(rebucket(group.topic, parent.segment_id, 1))
    reconciled: list[int] = []
    original = reconcile.reconcile_subscription

    def counting(*, subscription_id: int) -> bool:
        reconciled.append(bucket)
        return original(subscription_id=subscription_id)

    monkeypatch.setattr(reconcile, "reconcile_subscription", counting)
    for number in range(count):
        bucket = (number * order) % count
        group.drain(parent.segment_id, bucket=bucket)
    assert reconciled == [bucket]
    (child,) = read_layout(group.topic).active
    assert set(group.owners()) == {child.segment_id}
