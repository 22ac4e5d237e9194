"""Queries for subscriptions, consumer registrations and segment ownership.

Code that changes ownership must hold the subscription lock for both its reads and its writes.
"""

import uuid
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from django.db.models import Exists, OuterRef

from scalable.domain.errors import SubscriptionNotFound, SubscriptionTypeMismatch, TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.peers import is_reserved
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.domain.subscriptions.ownership import Ownership
from scalable.domain.topics.layout import Layout
from scalable.domain.topics.segment import Segment as SegmentValue
from scalable.domain.topics.segment import SegmentState
from scalable.metadata.autoscale import evaluations
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, to_datetime
from scalable.metadata.stats_schedule import mark_active_on_commit
from scalable.metadata.subscriptions import activity
from scalable.metadata.topics.segments import LAYOUT_SEGMENTS, parse_segments, read_segments
from scalable.models import Assignment, ConsumerRegistration, Segment, Subscription, Topic
from scalable.utils import prepared

# A wide split changes hundreds of rows. Passing arrays avoids the cost of building model instances.
_WRITE_OWNERSHIPS = """
INSERT INTO scalable_assignment (
    subscription_id, segment_id, bucket, owner, next_owner, generation, release_deadline, drained
)
SELECT * FROM unnest(
    %s::bigint[], %s::bigint[], %s::integer[], %s::text[], %s::text[], %s::bigint[], %s::timestamptz[],
    %s::boolean[]
)
ON CONFLICT (subscription_id, segment_id, bucket) DO UPDATE SET
    owner = excluded.owner, next_owner = excluded.next_owner, generation = excluded.generation,
    release_deadline = excluded.release_deadline, drained = excluded.drained
"""
_KEY_COLUMNS = ("subscription_id", "segment_id", "bucket", "drained")
_OWNER_COLUMNS = ("owner", "next_owner", "generation", "release_deadline")

_SUBSCRIPTIONS = """
SELECT id, topic_id, name, type, assignment_generation, created_at, key_shared, holds_pruning,
       restored_generation, multi_topic, replicated, missed_messages, skipped_messages
  FROM scalable_subscription
"""
_OWNERSHIPS = f"""
SELECT {", ".join(_KEY_COLUMNS + _OWNER_COLUMNS)} FROM scalable_assignment
 WHERE subscription_id = ANY(%s::bigint[])
"""
_CONSUMERS = """
SELECT subscription_id, name FROM scalable_consumerregistration WHERE subscription_id = ANY(%s::bigint[])
"""
_INCREMENT_GENERATIONS = """
UPDATE scalable_subscription SET assignment_generation = assignment_generation + 1
 WHERE id = ANY(%s::bigint[])
"""
_INCARNATION = """
SELECT id FROM scalable_topic
 WHERE namespace_id = (SELECT id FROM scalable_namespace WHERE tenant = %s AND name = %s) AND name = %s
"""
_LAYOUT = f"SELECT epoch, next_segment_id, {LAYOUT_SEGMENTS} FROM scalable_topic AS topic WHERE id = %s"


@dataclass(frozen=True, slots=True)
class SubscriptionRecord:
    """A subscription. `generation` increases whenever its assignments change."""

    subscription_id: int
    incarnation: int
    name: str
    type: SubscriptionType
    generation: int
    created_at_ms: int
    key_shared: bool = False
    holds_pruning: bool = True
    restored_generation: int = 0
    multi_topic: bool = False
    replicated: bool = False
    missed_messages: int = 0
    skipped_messages: int = 0


@dataclass(frozen=True, slots=True)
class Ownerships:
    """The owners of a subscription's segments or entry buckets, and which segments it has drained."""

    owned: Mapping[BucketKey, Ownership]
    drained: frozenset[int]


class ConsumerRecord(NamedTuple):
    """A registered consumer, either connected or in its grace period."""

    name: str
    registered_at_ms: int


class AssignmentVersion(NamedTuple):
    """The version of a subscription's assignments, and the node that leads its topic."""

    term: int
    node_id: uuid.UUID | None
    generation: int
    epoch: int


class SegmentInTopic(NamedTuple):
    """A segment and the current epoch of its topic."""

    segment: SegmentValue
    topic_epoch: int


# Topics


def get_incarnation(name: TopicName) -> int:
    """Return a topic's incarnation or raise TopicNotFound."""
    for (incarnation,) in prepared.execute(_INCARNATION, [name.tenant, name.namespace, name.name]):
        return int(incarnation)
    raise TopicNotFound(topic=str(name))


def session_graces(incarnations: Collection[int]) -> list[tuple[int, float | None, float | None]]:
    """Return (incarnation, topic setting, namespace setting) for the session grace period in seconds."""
    rows = Topic.objects.filter(pk__in=incarnations)
    return list(rows.values_list("pk", "session_grace_seconds", "namespace__session_grace_seconds"))


def read_layout(incarnation: int) -> Layout:
    """Return a topic's layout without locking, or raise TopicNotFound."""
    for epoch, next_segment_id, segments in prepared.execute(_LAYOUT, [incarnation]):
        return Layout(epoch, next_segment_id, parse_segments(segments))
    raise TopicNotFound(topic=f"#{incarnation}")


def find_segment(incarnation: int, segment_id: int) -> SegmentInTopic | None:
    rows = Segment.objects.filter(topic_id=incarnation, segment_id=segment_id)
    for segment, (topic_epoch,) in read_segments(rows, "topic__epoch"):
        return SegmentInTopic(segment, topic_epoch)
    return None


# Subscriptions


def find(incarnation: int, name: str) -> SubscriptionRecord | None:
    return next(iter(_select("topic_id = %s AND name = %s", incarnation, name)), None)


def check_type(subscription: SubscriptionRecord, expected: SubscriptionType) -> None:
    """Raise SubscriptionTypeMismatch unless the subscription has the expected type."""
    if subscription.type is not expected:
        raise SubscriptionTypeMismatch(
            subscription=subscription.name,
            current_type=subscription.type.value,
            requested_type=expected.value,
        )


def lock(subscription_id: int) -> SubscriptionRecord:
    """Lock and return a subscription, or raise SubscriptionNotFound."""
    for subscription in lock_many([subscription_id]):
        return subscription
    raise SubscriptionNotFound(subscription=f"#{subscription_id}")


def lock_many(subscription_ids: Collection[int]) -> list[SubscriptionRecord]:
    """Lock and return subscriptions in id order, skipping deleted ones."""
    return _select("id = ANY(%s::bigint[]) ORDER BY id FOR NO KEY UPDATE", list(subscription_ids))


def list_assignable_ids(incarnation: int) -> list[int]:
    """Return the sorted ids of a topic's subscriptions that assign segments (all types except QUEUE)."""
    statement = "SELECT id FROM scalable_subscription WHERE topic_id = %s AND type <> 'QUEUE' ORDER BY id"
    return [key for (key,) in prepared.execute(statement, [incarnation])]


def list_for_topic(incarnation: int) -> list[SubscriptionRecord]:
    """Return a topic's subscriptions in name order."""
    return _select("topic_id = %s ORDER BY name", incarnation)


def list_for_topics(incarnations: Collection[int]) -> list[SubscriptionRecord]:
    return _select("topic_id = ANY(%s::bigint[])", list(incarnations))


def insert(
    incarnation: int,
    name: str,
    kind: SubscriptionType,
    *,
    key_shared: bool = False,
    holds_pruning: bool = True,
) -> SubscriptionRecord:
    """Create a subscription. The caller must hold the topic lock and have checked that the name is free."""
    row = Subscription.objects.create(
        topic_id=incarnation,
        name=name,
        type=kind.value,
        key_shared=key_shared,
        holds_pruning=holds_pruning,
        created_at=ClockTimestamp(),
    )
    mark_active_on_commit(incarnation)
    return _select("id = %s", row.pk)[0]


def delete(subscription_id: int) -> None:
    """Delete a subscription with its consumers and assignments. The caller must hold the topic lock.

    The subscription is locked first, so that the cascade sees rows added by a concurrent transaction.
    """
    rows = Subscription.objects.filter(pk=subscription_id)
    row = rows.select_for_update().first()
    rows.delete()
    if row is not None:
        if row.holds_pruning and not is_reserved(row.name):
            Topic.objects.filter(pk=row.topic_id).update(unsubscribed_at=ClockTimestamp())
        mark_active_on_commit(row.topic_id)
        evaluations.schedule(row.topic_id)  # The topic's consumer count changed.


def increment_generations(subscription_ids: Collection[int]) -> None:
    """Record that assignments changed. The caller must hold the subscription locks."""
    prepared.execute(_INCREMENT_GENERATIONS, [list(subscription_ids)])


def mark_multi_topic(subscription_id: int) -> None:
    Subscription.objects.filter(pk=subscription_id).update(multi_topic=True)


# Consumers


def consumers(subscription_id: int) -> list[str]:
    """Return the sorted names of registered consumers, including those in their grace period."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id).order_by("name")
    return list(rows.values_list("name", flat=True))


def consumers_by_subscription(subscription_ids: Collection[int]) -> dict[int, list[str]]:
    """Return consumer names by subscription id, omitting subscriptions without consumers."""
    found: dict[int, list[str]] = {}
    for subscription_id, name in prepared.execute(_CONSUMERS, [list(subscription_ids)]):
        found.setdefault(subscription_id, []).append(name)
    return found


def consumer_records(subscription_id: int) -> list[ConsumerRecord]:
    """Return the registered consumers in name order."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id).order_by("name")
    found = rows.values_list("name", "created_at")
    return [ConsumerRecord(name, milliseconds(created_at)) for name, created_at in found]


def registrations(incarnation: int) -> list[tuple[int, str]]:
    """Return (subscription id, consumer name) for every consumer of a topic."""
    rows = ConsumerRegistration.objects.filter(subscription__topic_id=incarnation)
    return list(rows.order_by("subscription_id", "name").values_list("subscription_id", "name"))


def session_ids(subscription_id: int, names: Collection[str]) -> dict[str, str]:
    """Return the session id of each of these consumers that is registered."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, name__in=names)
    return dict(rows.values_list("name", "session_id"))


def write_consumers(subscription_id: int, sessions: Mapping[str, str]) -> None:
    """Register consumers, given their session ids by name. The caller must hold the subscription lock."""
    activity.mark_active(subscription_id)
    ConsumerRegistration.objects.bulk_create(
        (
            ConsumerRegistration(
                subscription_id=subscription_id, name=name, session_id=session_id, created_at=ClockTimestamp()
            )
            for name, session_id in sorted(sessions.items())
        ),
        update_conflicts=True,
        unique_fields=["subscription", "name"],
        update_fields=["session_id"],
    )


def remove_consumers(subscription_id: int, names: Collection[str]) -> bool:
    """Unregister consumers and return whether any existed. The caller must hold the subscription lock."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, name__in=names)
    deleted, _ = rows.delete()
    return bool(deleted)


# Ownership


def ownerships(subscription_id: int) -> Ownerships:
    return ownerships_by_subscription([subscription_id])[subscription_id]


def ownerships_by_subscription(subscription_ids: Collection[int]) -> dict[int, Ownerships]:
    owned: dict[int, dict[BucketKey, Ownership]] = {key: {} for key in subscription_ids}
    drained: dict[int, set[int]] = {key: set() for key in subscription_ids}
    rows = prepared.execute(_OWNERSHIPS, [list(subscription_ids)])
    for key, segment_id, bucket, is_drained, *columns in rows:
        owned[key][BucketKey(segment_id, bucket)] = _ownership(*columns)
        if is_drained:
            drained[key].add(segment_id)
    return {key: Ownerships(owned[key], frozenset(drained[key])) for key in owned}


def ownership(subscription_id: int, key: BucketKey) -> Ownership | None:
    """Return the ownership of a segment or entry bucket, or None if it was never assigned."""
    rows = Assignment.objects.filter(
        subscription_id=subscription_id, segment_id=key.segment_id, bucket=key.bucket
    )
    row = rows.values_list(*_OWNER_COLUMNS).first()
    return None if row is None else _ownership(*row)


def write_ownerships(
    changes: Mapping[int, tuple[Mapping[BucketKey, Ownership], Collection[int]]],
) -> None:
    """Insert or update assignments. The caller must hold the subscription locks.

    `changes` maps each subscription id to its changed ownerships and its drained segment ids.
    """
    rows = [
        _row(subscription_id, key, owned[key], key.segment_id in drained)
        for subscription_id, (owned, drained) in sorted(changes.items())
        for key in sorted(owned)
    ]
    prepared.execute(_WRITE_OWNERSHIPS, [list(column) for column in zip(*rows, strict=True)])


def with_overdue_release(*, limit: int) -> list[int]:
    """Return the ids of subscriptions in which a consumer missed its deadline to release a segment."""
    rows = Assignment.objects.filter(release_deadline__lte=ClockTimestamp())
    return list(rows.order_by("subscription_id").values_list("subscription_id", flat=True).distinct()[:limit])


def with_undrained_segments(*, above: int, limit: int) -> list[int]:
    """Return the sorted ids of STREAM subscriptions that have consumers and an undrained sealed segment."""
    drained = Assignment.objects.filter(
        subscription_id=OuterRef(OuterRef("pk")), segment_id=OuterRef("segment_id"), drained=True
    )
    sealed = Segment.objects.filter(topic_id=OuterRef("topic_id"), state=SegmentState.SEALED)
    rows = Subscription.objects.filter(
        Exists(sealed.exclude(Exists(drained))),
        Exists(ConsumerRegistration.objects.filter(subscription_id=OuterRef("pk"))),
        type=SubscriptionType.STREAM,
        pk__gt=above,
    )
    return list(rows.order_by("pk").values_list("pk", flat=True)[:limit])


def assignment_version(subscription_id: int) -> AssignmentVersion:
    """Return the current version of a subscription's assignments, or raise SubscriptionNotFound."""
    rows = Subscription.objects.filter(pk=subscription_id).values_list(
        "topic__lease__term", "topic__lease__node_id", "assignment_generation", "topic__epoch"
    )
    row = rows.first()
    if row is None:
        raise SubscriptionNotFound(subscription=f"#{subscription_id}")
    term, node_id, generation, epoch = row
    return AssignmentVersion(term or 0, node_id, generation, epoch)


def _select(condition: str, *values: object) -> list[SubscriptionRecord]:
    rows = prepared.execute(f"{_SUBSCRIPTIONS} WHERE {condition}", values)
    return [
        SubscriptionRecord(
            key, incarnation, name, SubscriptionType(kind), generation, milliseconds(at), *rest
        )
        for key, incarnation, name, kind, generation, at, *rest in rows
    ]


def _ownership(
    owner: str | None, next_owner: str | None, generation: int, deadline: datetime | None
) -> Ownership:
    return Ownership(owner, next_owner, generation, optional_milliseconds(deadline))


def _row(subscription_id: int, key: BucketKey, owned: Ownership, drained: bool) -> tuple[object, ...]:
    deadline = None if owned.release_deadline_ms is None else to_datetime(owned.release_deadline_ms)
    owners = owned.owner, owned.next_owner, owned.generation, deadline
    return (subscription_id, key.segment_id, key.bucket, *owners, drained)
