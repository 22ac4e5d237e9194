"""Lock-free reads of segment assignments, for consumer notifications and statistics."""

import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from django.db import connection

from scalable.domain.errors import SubscriptionNotFound
from scalable.domain.keyspace import HashRange
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.domain.topics.segment import SegmentState
from scalable.metadata.clock import milliseconds
from scalable.models import ConsumerRegistration
from scalable.utils import prepared

# One statement gives a consistent snapshot. It returns one row even if nothing is assigned. Only a segment's
# first row carries the bucket splits, or the result would be quadratic in the bucket count.
_ASSIGNED = """
SELECT coalesce(lease.term, 0), lease.node_id, topic.id, topic.epoch,
       subscription.name, subscription.type, subscription.key_shared, subscription.assignment_generation,
       subscription.restored_generation, owned.*
  FROM scalable_subscription AS subscription
  JOIN scalable_topic AS topic ON topic.id = subscription.topic_id
  LEFT JOIN scalable_controllerlease AS lease ON lease.topic_id = topic.id
  LEFT JOIN LATERAL (
       SELECT unit.segment_id, unit.bucket, unit.owner, unit.next_owner, unit.generation,
              segment.hash_start, segment.hash_end, segment.state,
              CASE WHEN subscription.key_shared
                    AND lag(unit.segment_id) OVER (ORDER BY unit.segment_id, unit.bucket)
                        IS DISTINCT FROM unit.segment_id
                   THEN segment.entry_bucket_splits END
         FROM scalable_assignment AS unit
         JOIN scalable_segment AS segment
           ON segment.topic_id = subscription.topic_id AND segment.segment_id = unit.segment_id
        WHERE unit.subscription_id = subscription.id AND unit.owner IS NOT NULL
  ) AS owned (segment_id, bucket) ON true
 WHERE subscription.id = %s
 ORDER BY owned.segment_id, owned.bucket
"""

_IN_TOPIC = "subscription_id = ANY(ARRAY(SELECT id FROM scalable_subscription WHERE topic_id = %s))"
_REGISTRATIONS = f"""
SELECT subscription_id, name, created_at FROM scalable_consumerregistration WHERE {_IN_TOPIC} ORDER BY name
"""
_OWNERS = f"""
SELECT subscription_id, segment_id, bucket, owner, next_owner FROM scalable_assignment
 WHERE {_IN_TOPIC} AND (owner IS NOT NULL OR next_owner IS NOT NULL)
"""


@dataclass(frozen=True, slots=True)
class AssignedUnit:
    """An assigned segment or entry bucket. `next_owner` is set during a handover."""

    key: BucketKey
    owner: str
    next_owner: str | None
    generation: int
    hash_range: HashRange
    state: SegmentState


@dataclass(frozen=True, slots=True)
class AssignmentSnapshot:
    """A subscription's assignments, sorted by segment and bucket, and its topic's leader.

    For a key-shared subscription, `splits` maps segment ids to their entry bucket boundaries.
    """

    term: int
    node_id: uuid.UUID | None
    incarnation: int
    epoch: int
    name: str
    type: SubscriptionType
    key_shared: bool
    generation: int
    restored_generation: int
    units: tuple[AssignedUnit, ...]
    splits: Mapping[int, tuple[int, ...]]


def read(subscription_id: int) -> AssignmentSnapshot:
    """Return a consistent snapshot of the assignments, or raise SubscriptionNotFound."""
    with connection.cursor() as cursor:
        cursor.execute(_ASSIGNED, [subscription_id])
        rows: list[tuple[Any, ...]] = cursor.fetchall()
    if not rows:
        raise SubscriptionNotFound(subscription=f"#{subscription_id}")
    term, node_id, incarnation, epoch, name, kind, key_shared, generation, restored = rows[0][:9]
    return AssignmentSnapshot(
        term=term,
        node_id=node_id,
        incarnation=incarnation,
        epoch=epoch,
        name=name,
        type=SubscriptionType(kind),
        key_shared=key_shared,
        generation=generation,
        restored_generation=restored,
        units=tuple(_unit(row[9:-1]) for row in rows if row[9] is not None),
        splits={row[9]: tuple(row[-1]) for row in rows if row[-1] is not None},
    )


def registered(subscription_id: int) -> frozenset[str]:
    """Return the names of registered consumers, including those in their grace period."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id)
    return frozenset(rows.values_list("name", flat=True))


def _unit(row: tuple[Any, ...]) -> AssignedUnit:
    segment_id, bucket, owner, next_owner, generation, start, end, state = row
    return AssignedUnit(
        key=BucketKey(segment_id, bucket),
        owner=owner,
        next_owner=next_owner,
        generation=generation,
        hash_range=HashRange(start, end),
        state=SegmentState(state),
    )


class AssignedConsumer(NamedTuple):
    """A consumer and its segments or entry buckets. A standby consumer owns none and awaits none."""

    name: str
    registered_at_ms: int
    units: tuple[BucketKey, ...]
    standby: bool

    @property
    def segment_ids(self) -> tuple[int, ...]:
        return tuple(sorted({unit.segment_id for unit in self.units}))


def list_consumers(incarnation: int) -> Mapping[int, tuple[AssignedConsumer, ...]]:
    """Return a topic's consumers in name order, grouped by subscription id."""
    owned: dict[tuple[int, str | None], set[BucketKey]] = {}
    next_owners: set[tuple[int, str | None]] = set()
    for key, segment_id, bucket, owner, next_owner in prepared.execute(_OWNERS, [incarnation]):
        owned.setdefault((key, owner), set()).add(BucketKey(segment_id, bucket))
        next_owners.add((key, next_owner))
    by_subscription: dict[int, list[AssignedConsumer]] = {}
    for key, name, created_at in prepared.execute(_REGISTRATIONS, [incarnation]):
        consumer_key = (key, name)
        consumer = AssignedConsumer(
            name,
            milliseconds(created_at),
            tuple(sorted(owned.get(consumer_key, ()))),
            standby=consumer_key not in owned and consumer_key not in next_owners,
        )
        by_subscription.setdefault(key, []).append(consumer)
    return {key: tuple(consumers) for key, consumers in by_subscription.items()}
