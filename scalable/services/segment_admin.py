"""Per-segment administration for the system role (PIP-468, Segments API).

These calls inspect and repair existing segments and cursors. They cannot add a segment or subscription to
a topic. Every write takes the topic lock first.
"""

from collections.abc import Collection

from django.db import transaction

from scalable.domain.errors import (
    CursorInUse,
    SegmentClaimed,
    SegmentNotFound,
    SegmentNotLoaded,
    SegmentsProtected,
    SegmentStoreMissing,
    SubscriptionNotFound,
    TopicNotFound,
)
from scalable.domain.names import SAMPLES_TOPIC, SegmentName
from scalable.domain.topics.layout import Segment
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import operations, topics
from scalable.metadata.topics.topics import TopicRecord
from scalable.services import retention
from scalable.services.audit import log as audit_log
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import read_backlog
from scalable.services.subscriptions.cursors import cursors_in
from scalable.services.subscriptions.positions import AtTime, Start
from scalable.services.topics.provisioning import create_stores
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage


def ensure_segment(*, name: SegmentName, subscribed: Collection[str] = ()) -> None:
    """Create an active segment's store and cursors if they are missing.

    A sealed segment's store is never recreated, because its messages cannot be recovered.

    Raises TopicNotFound, SegmentNotFound, SubscriptionNotFound or SegmentStoreMissing.
    """
    with transaction.atomic():
        topic, segment = _lock(name)
        for subscription in subscribed:
            _subscription(topic, subscription)
        if not segment.is_active:
            get_storage().stats(_key(topic, segment))
        create_stores(topic, [segment])
        audit_log.record("segment.create", _target(name))


def terminate_segment(*, name: SegmentName) -> None:
    """Stop a segment from accepting messages. Idempotent.

    If the segment is active, its producers wait until a split or merge replaces it.

    Raises TopicNotFound, SegmentsProtected, SegmentNotFound or SegmentNotLoaded.
    """
    with transaction.atomic():
        topic, segment = _lock(name)
        if name.topic == SAMPLES_TOPIC:  # The load pipeline needs these segments.
            raise SegmentsProtected(topic=str(name.topic))
        try:
            get_storage().terminate(_key(topic, segment))
        except SegmentStoreMissing as error:
            raise SegmentNotLoaded(segment_id=segment.segment_id) from error
        audit_log.record("segment.terminate", _target(name))


def delete_segment(*, name: SegmentName, force: bool = False) -> None:
    """Prune a sealed segment. `force` ignores subscriptions and the retention period.

    If the segment is no longer in the layout, any leftover store is deleted.

    Raises SegmentNotPrunable or SegmentClaimed.
    """
    try:
        topic = topics.read(name.topic)
    except TopicNotFound:
        return
    if name.segment_id in topic.layout.segments:
        _check_range(topic.layout.segments[name.segment_id], name)
        retention.prune_segment(incarnation=topic.incarnation, segment_id=name.segment_id, force=force)
    else:
        _delete_leftover(topic.incarnation, name)


def _delete_leftover(incarnation: int, name: SegmentName) -> None:
    segment_id = name.segment_id
    with transaction.atomic():
        topic = topics.lock_incarnation(incarnation)
        for operation in operations.unfinished([incarnation]):
            if segment_id in operation.plan.child_ids:
                raise SegmentClaimed(segment_id=segment_id, operation_id=operation.operation_id)
        if segment_id not in topic.layout.segments:
            get_storage().delete(incarnation=incarnation, segment_ids=[segment_id])
            audit_log.record("segment.delete", _target(name))


def ensure_cursor(*, name: SegmentName, subscription: str) -> None:
    """Create a subscription's missing cursors at the start of a segment.

    Raises TopicNotFound, SegmentNotFound, SubscriptionNotFound or SegmentNotLoaded.
    """
    with transaction.atomic():
        topic, segment = _lock(name)
        for cursor in cursors_in(_subscription(topic, subscription), segment):
            try:
                get_storage().create_cursor(cursor.key, subscription=cursor.name, position=None)
            except SegmentStoreMissing as error:
                raise SegmentNotLoaded(segment_id=segment.segment_id) from error
        audit_log.record("segment.cursor.create", _target(name, subscription))


def delete_cursor(*, name: SegmentName, subscription: str) -> None:
    """Delete any cursors that a deleted subscription left in a segment.

    Raises CursorInUse if the subscription still exists.
    """
    with transaction.atomic():
        try:
            topic, segment = _lock(name)
        except (TopicNotFound, SegmentNotFound):
            return
        if subscriptions.find(topic.incarnation, subscription) is not None:
            raise CursorInUse(subscription=subscription, segment_id=segment.segment_id)
        key, storage = _key(topic, segment), get_storage()
        for cursor in storage.cursors(key):
            if cursor.subscription.partition("/")[0] == subscription:
                storage.delete_cursor(key, subscription=cursor.subscription)
        audit_log.record("segment.cursor.delete", _target(name, subscription))


def segment_backlog(*, name: SegmentName, subscription: str) -> int:
    """Return the number of unacknowledged messages in a segment.

    Raises TopicNotFound, SegmentNotFound, SubscriptionNotFound or SegmentStoreMissing.
    """
    topic = topics.read(name.topic)
    segment = _find(topic, name)
    found = read_backlog(_subscription(topic, subscription), topic.layout).segments.get(segment.segment_id)
    if found is None:
        raise SegmentStoreMissing(segment_id=segment.segment_id)
    return found.messages


def seek_segment(*, name: SegmentName, subscription: str, time_ms: int) -> None:
    """Seek to a timestamp in one segment. Raises the same errors as `skip_segment`."""
    _move(name, subscription, AtTime(time_ms))


def skip_segment(*, name: SegmentName, subscription: str) -> None:
    """Skip the backlog of one segment.

    Raises TopicNotFound, SegmentNotFound, SubscriptionNotFound, SubscriptionTypeMismatch or
    SegmentNotLoaded.
    """
    _move(name, subscription, "latest")


def _move(name: SegmentName, subscription: str, start: Start) -> None:
    _find(topics.read(name.topic), name)
    try:
        seek.move_segment(name=name.topic, subscription=subscription, segment_id=name.segment_id, start=start)
    except SegmentStoreMissing as error:
        raise SegmentNotLoaded(segment_id=name.segment_id) from error


def _target(name: SegmentName, subscription: str = "") -> str:
    """Return the audit target. The topic prefix lets searches by topic find it."""
    segment = f"{name.topic}/segments/{name.descriptor}"
    return f"{segment}/subscriptions/{subscription}" if subscription else segment


def _lock(name: SegmentName) -> tuple[TopicRecord, Segment]:
    topic = topics.lock(name.topic)
    return topic, _find(topic, name)


def _find(topic: TopicRecord, name: SegmentName) -> Segment:
    segment = topic.layout.get(name.segment_id)
    _check_range(segment, name)
    return segment


def _check_range(segment: Segment, name: SegmentName) -> None:
    if segment.hash_range != name.hash_range:
        raise SegmentNotFound(segment_id=name.segment_id)


def _subscription(topic: TopicRecord, name: str) -> SubscriptionRecord:
    found = subscriptions.find(topic.incarnation, name)
    if found is None:
        raise SubscriptionNotFound(subscription=name)
    return found


def _key(topic: TopicRecord, segment: Segment) -> SegmentKey:
    return SegmentKey(topic.incarnation, segment.segment_id)
