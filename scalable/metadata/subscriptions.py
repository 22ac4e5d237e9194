"""Queries for subscriptions, their consumers and their assignments."""

import json
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db import connection
from django.db.models import F
from django.db.models.functions import Greatest, Now

from scalable.db import lookups, prepared
from scalable.domain.errors import SubscriptionNotFound, SubscriptionTypeMismatch, TopicNotFound
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges
from scalable.domain.replication import is_reserved
from scalable.domain.segments import Segment as SegmentValue
from scalable.domain.segments import SegmentState
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.jobs import Engine
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pauses import Pause
from scalable.domain.subscriptions.resumption import PrunedExtent
from scalable.domain.topics import Layout
from scalable.metadata import autoscale
from scalable.metadata.clock import ClockTimestamp, Milliseconds, milliseconds, optional_milliseconds
from scalable.metadata.nodes import PLACEMENT_URLS
from scalable.metadata.segments import LAYOUT_SEGMENTS, SEGMENTS_AS_JSON, parse_segments, read_segments
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.models import Assignment, ConsumerRegistration, PrunedSegment, Segment, Subscription, Topic

_MARK_ACTIVE = "UPDATE scalable_subscription SET idle_since = NULL WHERE id = %s AND idle_since IS NOT NULL"
_INCREMENT_GENERATIONS = """
UPDATE scalable_subscription SET assignment_generation = assignment_generation + 1
 WHERE id = ANY(%s::bigint[])
"""
# A wide split changes hundreds of rows. Passing arrays avoids the cost of building model instances.
_WRITE_OWNERSHIPS = f"""
WITH versions AS ({_INCREMENT_GENERATIONS})
INSERT INTO scalable_assignment (
    subscription_id, segment_id, hash_start, hash_end, owner, next_owner, generation, drained, skipped
)
SELECT id, segment, low, high, owner, next_owner, generation, drained, skipped::bigint[]
FROM unnest(
    %s::bigint[], %s::bigint[], %s::integer[], %s::integer[], %s::text[], %s::text[], %s::bigint[],
    %s::boolean[], %s::text[]
) AS changed (id, segment, low, high, owner, next_owner, generation, drained, skipped)
ON CONFLICT (subscription_id, segment_id, hash_start) DO UPDATE SET
    owner = excluded.owner, next_owner = excluded.next_owner, generation = excluded.generation,
    hash_end = excluded.hash_end, drained = excluded.drained, skipped = excluded.skipped
"""

_COLUMNS = """
id, topic_id, name, type, assignment_generation, created_at, exclusive, holds_pruning, restored_generation,
multi_topic, replicated, missed_messages, skipped_messages, has_deferred, roles,
paused_at, paused_until, paused_by, rate_limit, lost_segment_ids, start_offsets IS NOT NULL
"""
_SUBSCRIPTIONS = f"SELECT {_COLUMNS} FROM scalable_subscription"
_INSERT = f"""
INSERT INTO scalable_subscription (
    topic_id, name, type, exclusive, holds_pruning, roles, created_at, assignment_generation,
    restored_generation
)
VALUES (%s, %s, %s, %s, %s, %s::text[], clock_timestamp(), 0, 0)
RETURNING {_COLUMNS}
"""
_RANGE_COLUMNS = (
    "subscription_id, segment_id, hash_start, hash_end, drained, owner, next_owner, generation, skipped"
)
_OWNERSHIPS = f"SELECT {_RANGE_COLUMNS} FROM scalable_assignment WHERE subscription_id = ANY(%s::bigint[])"
_RANGES = f"SELECT {_RANGE_COLUMNS} FROM scalable_find_assignments"
_SEGMENT_OWNERSHIPS = f"{_RANGES}(%s, %s::bigint[])"
# The ids are text, because grouped lookups cannot tell the type of an empty list.
_CURRENT_OWNERSHIPS = f"{_RANGES}(%(id)s, scalable_owned_segments(%(id)s) || %(ids)s::text::bigint[])"
_TO_BALANCE = f"""
SELECT id, ids, {prepared.as_columns(f"{_RANGES}(id, ids)")} FROM scalable_subscription,
       scalable_add_descendants(topic_id, scalable_owned_segments(id), %s) AS near,
       array_cat(near.segment_ids, scalable_divisions(id)) AS ids
 WHERE id = ANY(%s::bigint[])
"""
_NEEDS_BALANCING = """
id = ANY(%s::bigint[]) AND type = 'STREAM'
AND (id = ANY(%s::bigint[]) AND NOT exclusive OR scalable_divisions(id) <> '{}')
"""
_SESSION_IDS = """
SELECT name, session_id FROM scalable_consumerregistration
 WHERE subscription_id = %s AND name = ANY(%s::text[])
"""
_TRY_LOCK = "SELECT id FROM scalable_subscription WHERE id = ANY(%s::bigint[]) FOR NO KEY UPDATE SKIP LOCKED"
_SESSIONS_OF_MANY = """
SELECT subscription_id, name, session_id FROM scalable_consumerregistration
 WHERE subscription_id = ANY(%s::bigint[])
"""
_ANY_SESSION = (
    "SELECT session_id, is_sole FROM scalable_consumerregistration WHERE subscription_id = %s LIMIT 1"
)
_SOLE_CONSUMER = "SELECT name FROM scalable_consumerregistration WHERE subscription_id = %s AND is_sole"
_WRITE_DISCONNECTED = """
UPDATE scalable_consumerregistration SET is_disconnected = NOT is_disconnected
 WHERE subscription_id = %s AND is_disconnected <> (name = ANY(%s::text[]))
"""
NEW_EPOCH = "(random() * 2 ^ 52)::bigint"
"""A member epoch is random, because it must also differ from those of deleted registrations."""
_WRITE_CONSUMERS = f"""
WITH active AS ({_MARK_ACTIVE})
INSERT INTO scalable_consumerregistration (subscription_id, is_sole, name, session_id, created_at, epoch)
SELECT %s, %s, *, clock_timestamp(), {NEW_EPOCH} FROM unnest(%s::text[], %s::text[])
ON CONFLICT (subscription_id, name) DO UPDATE
SET session_id = excluded.session_id, created_at = excluded.created_at, epoch = excluded.epoch,
    request_id = 0, is_disconnected = false
"""
_NODE_URLS = f"ARRAY({PLACEMENT_URLS})"
_ASSIGNMENT_VERSION = f"""
SELECT coalesce(lease.term, 0), lease.node_id, subscription.assignment_generation, topic.epoch, {_NODE_URLS}
  FROM scalable_subscription AS subscription
  JOIN scalable_topic AS topic ON topic.id = subscription.topic_id
  LEFT JOIN scalable_controllerlease AS lease ON lease.topic_id = topic.id
 WHERE subscription.id = %(id)s
"""
INCARNATION = """
SELECT id FROM scalable_topic
 WHERE namespace_id = (SELECT id FROM scalable_namespace WHERE tenant = %s AND name = %s) AND name = %s
"""
_BY_NAME = f"{_SUBSCRIPTIONS} WHERE topic_id = ({INCARNATION}) AND name = %s"
_SESSION_BY_NAME = f"""
SELECT session_id FROM scalable_consumerregistration
 WHERE subscription_id = (SELECT id FROM ({_BY_NAME}) AS named) AND name = %s
"""
_AT_PATHS = """
  FROM unnest(%s::text[], %s::text[], %s::text[], %s::text[]) AS wanted (tenant, namespace, topic, name)
  JOIN scalable_namespace n ON n.tenant = wanted.tenant AND n.name = wanted.namespace
  JOIN scalable_topic t ON t.namespace_id = n.id AND t.name = wanted.topic
  JOIN scalable_subscription s ON s.topic_id = t.id AND s.name = wanted.name
"""
_ROLES = f"SELECT wanted.*, s.roles {_AT_PATHS}"
_TRAITS = f"""
SELECT wanted.*, s.type, s.roles,
       CASE WHEN NOT EXISTS (SELECT FROM scalable_consumerregistration WHERE subscription_id = s.id)
            THEN s.job_engine END
{_AT_PATHS}
"""
_LAYOUT = f"SELECT epoch, next_segment_id, {LAYOUT_SEGMENTS} FROM scalable_topic AS topic WHERE id = %s"
_PARTIAL_LAYOUT = f"""
SELECT epoch, next_segment_id, ({SEGMENTS_AS_JSON} FROM scalable_find_segments(topic.id, %s::bigint[], %s))
  FROM scalable_topic AS topic WHERE id = %s
"""


@dataclass(frozen=True, slots=True)
class SubscriptionRecord:
    """A subscription. `generation` increases whenever its assignments change."""

    subscription_id: int
    incarnation: int
    name: str
    type: SubscriptionType
    generation: int
    created_at_ms: int
    exclusive: bool = False
    holds_pruning: bool = True
    restored_generation: int = 0
    multi_topic: bool = False
    replicated: bool = False
    missed_messages: int = 0
    skipped_messages: int = 0
    has_deferred: bool = False
    roles: tuple[str, ...] = ()
    pause: Pause | None = None
    rate_limit: int | None = None
    lost_segment_ids: tuple[int, ...] = ()
    started_late: bool = False

    @property
    def shares_segments(self) -> bool:
        """Whether its segments can be divided into key ranges."""
        return self.type is SubscriptionType.STREAM and not self.exclusive


@dataclass(frozen=True, slots=True)
class Ownerships:
    """The owners of a subscription's key ranges, and which of them it has drained."""

    owned: Mapping[KeyRange, Ownership]
    drained_ranges: frozenset[KeyRange]

    @property
    def drained(self) -> frozenset[int]:
        """The segments whose ranges are all drained."""
        undrained_ranges = self.owned.keys() - self.drained_ranges
        undrained_segment_ids = {key.segment_id for key in undrained_ranges}
        return frozenset(key.segment_id for key in self.drained_ranges) - undrained_segment_ids


class ConsumerRecord(NamedTuple):
    """A registered consumer, either connected or in its grace period."""

    name: str
    registered_at_ms: int


class AssignmentVersion(NamedTuple):
    """The version of a subscription's assignments, its topic's leader, and the nodes that get segments."""

    term: int
    node_id: uuid.UUID | None
    generation: int
    epoch: int
    node_urls: frozenset[str]


class Registration(NamedTuple):
    """A registered consumer, and whether a leader has reported it as disconnected."""

    subscription_id: int
    name: str
    is_disconnected: bool


class SegmentInTopic(NamedTuple):
    """A segment and the current epoch of its topic."""

    segment: SegmentValue
    topic_epoch: int


# Topics


def get_incarnation(name: TopicName) -> int:
    """Return a topic's incarnation or raise TopicNotFound."""
    for (incarnation,) in lookups.look_up(INCARNATION, [name.tenant, name.namespace, name.name]):
        return int(incarnation)
    raise TopicNotFound(topic=str(name))


def session_graces(incarnations: Collection[int]) -> list[tuple[int, float | None, float | None]]:
    """Return (incarnation, topic setting, namespace setting) for the session grace period in seconds."""
    rows = Topic.objects.filter(pk__in=incarnations)
    return list(rows.values_list("pk", "session_grace_seconds", "namespace__session_grace_seconds"))


def read_layout(
    incarnation: int, segment_ids: Collection[int] | None = None, *, with_active: bool = False
) -> Layout:
    """Return a topic's layout without locking, or raise TopicNotFound.

    With `segment_ids`, the layout is partial: it has only these segments, and also all active segments if
    `with_active` is set. Its edges can lead to absent segments, so never check or store a partial layout.
    """
    if segment_ids is None:
        return _to_layout(incarnation, prepared.execute(_LAYOUT, [incarnation]))
    rows = prepared.execute(_PARTIAL_LAYOUT, [list(segment_ids), with_active, incarnation])
    return _to_layout(incarnation, rows)


def _to_layout(incarnation: int, rows: list[prepared.Row]) -> Layout:
    for epoch, next_segment_id, segments in rows:
        return Layout(epoch, next_segment_id, parse_segments(segments))
    raise TopicNotFound(topic=f"#{incarnation}")


def find_segment(incarnation: int, segment_id: int) -> SegmentInTopic | None:
    rows = Segment.objects.filter(topic_id=incarnation, segment_id=segment_id)
    for segment, (topic_epoch,) in read_segments(rows, "topic__epoch"):
        return SegmentInTopic(segment, topic_epoch)
    return None


# Subscriptions


def find(incarnation: int, name: str) -> SubscriptionRecord | None:
    return NAMED(incarnation=incarnation, subscription=name)


def find_by_name(topic: TopicName, name: str) -> SubscriptionRecord | None:
    rows = lookups.look_up(_BY_NAME, [topic.tenant, topic.namespace, topic.name, name])
    return _to_first_record(rows)


def find_with_session(
    topic: TopicName, name: str, consumer: str
) -> tuple[SubscriptionRecord | None, str | None]:
    """Like `find_by_name`, but also return the session id of a consumer, if it is registered."""
    path = [topic.tenant, topic.namespace, topic.name, name]
    rows, sessions = lookups.look_up_together((_BY_NAME, path), (_SESSION_BY_NAME, [*path, consumer]))

    session_id = next((session_id for (session_id,) in sessions), None)
    return _to_first_record(rows), session_id


def get(subscription_id: int) -> SubscriptionRecord:
    """Return a subscription, or raise SubscriptionNotFound."""
    for subscription in _select("id = %s", subscription_id):
        return subscription
    raise SubscriptionNotFound(subscription=f"#{subscription_id}")


def check_type(subscription: SubscriptionRecord, expected: SubscriptionType) -> None:
    """Raise SubscriptionTypeMismatch unless the subscription has the expected type."""
    if subscription.type is not expected:
        raise SubscriptionTypeMismatch(
            subscription=subscription.name,
            current_type=subscription.type.value,
            requested_type=expected.value,
        )


def confirm_type(subscription: SubscriptionRecord) -> None:
    """Wait until a concurrent change of the type has ended. Raise SubscriptionTypeMismatch if it changed."""
    for current in _select("id = %s FOR SHARE", subscription.subscription_id):
        check_type(current, subscription.type)


def lock(subscription_id: int) -> SubscriptionRecord:
    """Lock and return a subscription, or raise SubscriptionNotFound."""
    fetch_locked = defer_lock(subscription_id)
    return fetch_locked()


def defer_lock(subscription_id: int) -> Callable[[], SubscriptionRecord]:
    """Like `lock`, but in the round trip of the next statement. Return a function that gives the result."""
    fetch_rows = prepared.defer(f"{_SUBSCRIPTIONS} WHERE id = %s FOR NO KEY UPDATE", [subscription_id])

    def fetch_locked() -> SubscriptionRecord:
        for subscription in _to_records(fetch_rows()):
            return subscription
        raise SubscriptionNotFound(subscription=f"#{subscription_id}")

    return fetch_locked


def lock_many(subscription_ids: Collection[int]) -> list[SubscriptionRecord]:
    """Lock and return subscriptions in id order, skipping deleted ones."""
    return _select("id = ANY(%s::bigint[]) ORDER BY id FOR NO KEY UPDATE", list(subscription_ids))


def try_lock_sessions(subscription_ids: Collection[int]) -> set[tuple[int, str, str]]:
    """Lock the subscriptions that are free. Return (subscription id, name, session id) of their consumers."""
    locked_ids = [key for (key,) in prepared.execute(_TRY_LOCK, [list(subscription_ids)])]
    # A second statement, because the sessions must be read from a snapshot taken after the locks.
    return set(prepared.execute(_SESSIONS_OF_MANY, [locked_ids]))


def list_assignable_ids(incarnation: int) -> list[int]:
    """Return the sorted ids of a topic's subscriptions that assign segments (all types except QUEUE)."""
    statement = "SELECT id FROM scalable_subscription WHERE topic_id = %s AND type <> 'QUEUE' ORDER BY id"
    return [key for (key,) in prepared.execute(statement, [incarnation])]


def list_for_topic(incarnation: int) -> list[SubscriptionRecord]:
    """Return a topic's subscriptions in name order."""
    return OF_TOPIC(incarnation=incarnation)


def list_for_topics(incarnations: Collection[int]) -> list[SubscriptionRecord]:
    return _select("topic_id = ANY(%s::bigint[])", list(incarnations))


def list_to_balance(consumer_counts: Mapping[int, int]) -> list[SubscriptionRecord]:
    """Return the subscriptions that have divided segments, or could share segments among several consumers.

    `consumer_counts` has the subscriptions to consider, by id.
    """
    ids_with_several_consumers = [key for key, count in consumer_counts.items() if count > 1]
    return _select(_NEEDS_BALANCING, list(consumer_counts), ids_with_several_consumers)


def insert(
    incarnation: int,
    name: str,
    kind: SubscriptionType,
    *,
    exclusive: bool = False,
    holds_pruning: bool = True,
    roles: Collection[str] = (),
) -> SubscriptionRecord:
    """Create a subscription. The caller must hold the topic lock and have checked that the name is free."""
    rows = prepared.execute(_INSERT, [incarnation, name, kind.value, exclusive, holds_pruning, list(roles)])
    schedule_measurement_on_commit(incarnation)
    return _to_record(rows[0])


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
        schedule_measurement_on_commit(row.topic_id)
        autoscale.schedule(row.topic_id)  # The topic's consumer count changed.


def increment_generations(subscription_ids: Collection[int]) -> None:
    """Record that assignments changed. The caller must hold the subscription locks."""
    prepared.execute(_INCREMENT_GENERATIONS, [list(subscription_ids)])


def record_seek(locked: SubscriptionRecord) -> None:
    """Tell the subscription's readers that a cursor was reset."""
    prepared.execute("SELECT segment_record_seek(%s::bigint, %s::text)", [locked.incarnation, locked.name])


def read_seek_id(subscription_id: int) -> int:
    """Return a number that changes whenever a cursor of the subscription is reset."""
    return Subscription.objects.filter(pk=subscription_id).values_list("seek_id", flat=True).first() or 0


def write_type(subscription_id: int, kind: SubscriptionType) -> SubscriptionRecord:
    """Change the type of a locked subscription, in a new generation."""
    Subscription.objects.filter(pk=subscription_id).update(type=kind.value, exclusive=False, was_shared=True)
    increment_generations([subscription_id])
    changed = get(subscription_id)
    schedule_measurement_on_commit(changed.incarnation)
    return changed


def write_exclusive(subscription_id: int, exclusive: bool) -> None:
    Subscription.objects.filter(pk=subscription_id).update(exclusive=exclusive)


def mark_shared(subscription_id: int) -> None:
    Subscription.objects.filter(pk=subscription_id, was_shared=False).update(was_shared=True)


def was_shared(subscription_id: int) -> bool:
    return Subscription.objects.filter(pk=subscription_id, was_shared=True).exists()


def set_deferred(subscription_id: int, *, has_deferred: bool) -> None:
    Subscription.objects.filter(pk=subscription_id).update(has_deferred=has_deferred)


def mark_multi_topic(subscription_id: int) -> None:
    Subscription.objects.filter(pk=subscription_id).update(multi_topic=True)


# Roles


class SubscriptionPath(NamedTuple):
    """A subscription by name."""

    tenant: str
    namespace: str
    topic: str
    subscription: str


def write_roles(subscription_id: int, roles: Collection[str]) -> None:
    """Replace a subscription's roles. The caller must hold its lock."""
    Subscription.objects.filter(pk=subscription_id).update(roles=list(roles))


def read_thresholds(subscription_id: int) -> dict[str, int]:
    """Return the thresholds that a subscription sets itself. The caller must hold its lock."""
    return Subscription.objects.values_list("thresholds", flat=True).get(pk=subscription_id) or {}


def write_thresholds(subscription_id: int, thresholds: Mapping[str, int] | None) -> None:
    Subscription.objects.filter(pk=subscription_id).update(thresholds=thresholds)


class SubscriptionTraits(NamedTuple):
    """What decides the actions on a subscription. `job_engine` is that of `find_job_engine`."""

    type: SubscriptionType
    roles: list[str]
    job_engine: str | None


def read_traits(paths: Collection[SubscriptionPath]) -> dict[SubscriptionPath, SubscriptionTraits]:
    """Return the traits of those subscriptions that exist."""
    if not paths:
        return {}

    rows = prepared.execute(_TRAITS, [list(column) for column in zip(*paths, strict=True)])
    return {
        SubscriptionPath(*path): SubscriptionTraits(SubscriptionType(kind), roles, job_engine)
        for *path, kind, roles, job_engine in rows
    }


def read_roles(paths: Collection[SubscriptionPath]) -> dict[SubscriptionPath, list[str]]:
    """Return the roles of those subscriptions that exist. The names need not be valid."""
    # PostgreSQL text cannot contain NUL.
    storable_paths = [path for path in paths if "\0" not in "".join(path)]
    if not storable_paths:
        return {}

    columns = [list(column) for column in zip(*storable_paths, strict=True)]
    rows = prepared.execute(_ROLES, columns)
    return {SubscriptionPath(*path): roles for *path, roles in rows}


def lock_for_role(role: str) -> list[SubscriptionRecord]:
    """Lock, in id order, the subscriptions that have a role."""
    return _select("roles && %s::varchar[] ORDER BY id FOR NO KEY UPDATE", [role])


# Consumers


def consumers(subscription_id: int) -> list[str]:
    """Return the sorted names of registered consumers, including those in their grace period."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id).order_by("name")
    return list(rows.values_list("name", flat=True))


def consumer_records(subscription_id: int) -> list[ConsumerRecord]:
    """Return the registered consumers in name order."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id).order_by("name")
    values = rows.values_list("name", "created_at")
    return [ConsumerRecord(name, milliseconds(created_at)) for name, created_at in values]


def registrations(incarnation: int) -> list[Registration]:
    """Return every consumer of a topic."""
    rows = lookups.look_up(_REGISTRATIONS, {"incarnation": incarnation})
    return sorted(Registration(key, name, is_disconnected) for key, name, _, is_disconnected in rows)


def session_ids(subscription_id: int, names: Collection[str]) -> dict[str, str]:
    """Return the session id of each of these consumers that is registered."""
    return dict(lookups.look_up(_SESSION_IDS, [subscription_id, list(names)]))


def read_sessions(subscription_id: int, names: Collection[str]) -> tuple[dict[str, str], str | None, bool]:
    """Return the `session_ids` of these consumers, and a sample of all registered consumers.

    The sample is the session id of an arbitrary consumer, and whether that consumer is the `sole_consumer`.
    """
    sessions, sample = lookups.look_up_together(
        (_SESSION_IDS, [subscription_id, list(names)]), (_ANY_SESSION, [subscription_id])
    )

    session_id, is_sole = sample[0] if sample else (None, False)
    return dict(sessions), session_id, is_sole


def sole_consumer(subscription_id: int) -> str | None:
    """Return the name of the consumer that owns the whole subscription, if there is one."""
    return next((name for (name,) in prepared.execute(_SOLE_CONSUMER, [subscription_id])), None)


def write_consumers(subscription_id: int, sessions: Mapping[str, str], *, is_sole: bool = False) -> None:
    """Register consumers, given their session ids by name. The caller must hold the subscription lock."""
    names = sorted(sessions)
    values = [subscription_id, subscription_id, is_sole, names, [sessions[name] for name in names]]
    prepared.defer(_WRITE_CONSUMERS, values)


def disconnected_consumers(subscription_id: int) -> list[str]:
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, is_disconnected=True)
    return list(rows.values_list("name", flat=True))


def write_disconnected(subscription_id: int, names: Collection[str]) -> None:
    """Mark exactly these consumers as disconnected. The caller must hold the subscription lock."""
    prepared.execute(_WRITE_DISCONNECTED, [subscription_id, list(names)])


def remove_consumers(subscription_id: int, names: Collection[str]) -> bool:
    """Unregister consumers and return whether any existed. The caller must hold the subscription lock."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, name__in=names)
    deleted, _ = rows.delete()
    return bool(deleted)


# Ownership
#
# Code that changes ownership must hold the subscription lock for both its reads and its writes.


def ownerships(subscription_id: int, segment_ids: Collection[int] | None = None) -> Ownerships:
    """Return the stored key ranges of all segments, or of some."""
    if segment_ids is None:
        return ownerships_by_subscription([subscription_id])[subscription_id]
    return _to_ownerships(prepared.execute(_SEGMENT_OWNERSHIPS, [subscription_id, list(segment_ids)]))


def ownerships_with_session(
    subscription_id: int, segment_ids: Collection[int], consumer: str
) -> tuple[Ownerships, str | None]:
    """Return the key ranges of some segments and a consumer's session id, from one snapshot."""
    rows, sessions = lookups.look_up_together(
        (_SEGMENT_OWNERSHIPS, [subscription_id, list(segment_ids)]),
        (_SESSION_IDS, [subscription_id, [consumer]]),
    )

    session_id = next((session_id for _, session_id in sessions), None)
    return _to_ownerships(rows), session_id


def ownerships_by_subscription(subscription_ids: Collection[int]) -> dict[int, Ownerships]:
    rows = lookups.look_up(_OWNERSHIPS, [list(subscription_ids)])

    rows_by_subscription: dict[int, list[prepared.Row]] = {key: [] for key in subscription_ids}
    for row in rows:
        subscription_id = row[0]
        rows_by_subscription[subscription_id].append(row)

    return {key: _to_ownerships(range_rows) for key, range_rows in rows_by_subscription.items()}


def current_ownerships(subscription_id: int, segment_ids: Collection[int] = ()) -> Ownerships:
    """Return the key ranges of the segments that have any owner, and of these other segments."""
    values = {"id": subscription_id, "ids": prepared.to_array_literal(segment_ids)}
    return _to_ownerships(lookups.look_up(_CURRENT_OWNERSHIPS, values))


def list_divided_segments(subscription_id: int) -> list[int]:
    [(segment_ids,)] = prepared.execute("SELECT scalable_divisions(%s)", [subscription_id])
    return sorted(set(segment_ids))


def read_to_balance(
    subscription_ids: Collection[int], *, generations: int
) -> dict[int, tuple[set[int], Ownerships]]:
    """Return segment ids and their key ranges, by subscription id.

    The segments are those that are divided or owned, and some `generations` of descendants of the owned ones.
    """
    rows = prepared.execute(_TO_BALANCE, [generations, list(subscription_ids)])
    stored = {key: (set(segment_ids), _to_ownerships(range_rows)) for key, segment_ids, range_rows in rows}

    # A deleted subscription has no row.
    return {key: stored.get(key) or (set(), _to_ownerships([])) for key in subscription_ids}


def _to_ownerships(rows: list[prepared.Row]) -> Ownerships:
    owned = {}
    drained_ranges = []
    for _, segment_id, first_hash, last_hash, is_drained, owner, next_owner, generation, skipped in rows:
        key = KeyRange(segment_id, (first_hash, last_hash))
        owned[key] = Ownership(owner, next_owner, generation, _to_ranges(skipped))
        if is_drained:
            drained_ranges.append(key)

    return Ownerships(owned, frozenset(drained_ranges))


def _to_ranges(pairs: list[list[int]]) -> Ranges:
    return tuple((first, end) for first, end in pairs)


def _to_array(ranges: Ranges) -> str:
    """Return an array literal as text, because `unnest` would flatten nested arrays."""
    return "{" + ",".join(f"{{{first},{end}}}" for first, end in ranges) + "}"


def write_ownerships(changes: Mapping[int, Ownerships]) -> None:
    """Store assignments by subscription id, in a new generation. The subscriptions must be locked."""
    rows = []
    for subscription_id, changed in sorted(changes.items()):
        for key, ownership in sorted(changed.owned.items()):
            first_hash, last_hash = key.hashes
            row = (
                subscription_id,
                key.segment_id,
                first_hash,
                last_hash,
                ownership.owner,
                ownership.next_owner,
                ownership.generation,
                key in changed.drained_ranges,
                _to_array(ownership.skipped),
            )
            rows.append(row)

    prepared.defer(_WRITE_OWNERSHIPS, [list(changes), *prepared.to_columns(rows)])


def delete_ownerships(subscription_id: int, within: KeyRange) -> None:
    rows = Assignment.objects.filter(subscription_id=subscription_id, segment_id=within.segment_id)
    rows.filter(hash_start__range=within.hashes).delete()


class LastDelivery(NamedTuple):
    """The last delivery of a whole segment to a V5 client. `reader` identifies its consumer object."""

    generation: int = -1
    reader: str = ""
    is_transactional: bool = False


def read_last_delivery(subscription_id: int, segment_id: int) -> LastDelivery:
    rows = Assignment.objects.filter(subscription_id=subscription_id, segment_id=segment_id, hash_start=0)
    last = rows.values_list("delivered_generation", "delivered_to", "is_transactional").first()
    return LastDelivery(*last) if last else LastDelivery()


def mark_delivered(subscription_id: int, segment_id: int, *, generation: int, reader: str) -> LastDelivery:
    """Record that a segment is being delivered in a generation, and return the previous delivery."""
    previous_delivery = read_last_delivery(subscription_id, segment_id)

    rows = Assignment.objects.filter(subscription_id=subscription_id, segment_id=segment_id, hash_start=0)
    rows.filter(delivered_generation__lte=generation).update(
        delivered_generation=generation, delivered_to=reader
    )
    return previous_delivery


def list_delivered(subscription_id: int, segment_ids: Collection[int]) -> set[tuple[int, int]]:
    """Return the segment ids and generations that were last passed to `mark_delivered`."""
    statement = "SELECT segment_id, delivered_generation FROM scalable_find_assignments(%s, %s::bigint[])"
    return set(
        prepared.execute(f"{statement} WHERE delivered_generation >= 0", [subscription_id, list(segment_ids)])
    )


def mark_transactional(subscription_id: int, segment_id: int) -> None:
    rows = Assignment.objects.filter(subscription_id=subscription_id, segment_id=segment_id)
    rows.filter(is_transactional=False).update(is_transactional=True)


def read_reset_wait(subscription_id: int, consumer: str) -> timedelta | None:
    """Return the time until a consumer's reset, which is negative once it is due."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, name=consumer)
    return rows.values_list(F("reset_at") - Now(), flat=True).first()


def write_reset(subscription_id: int, consumer: str, wait: timedelta | None) -> None:
    """Plan a reset no sooner than after `wait`, or cancel it."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, name=consumer)
    rows.update(reset_at=None if wait is None else Greatest("reset_at", Now() + wait))


def list_owned_segments(incarnation: int, segment_ids: Collection[int]) -> frozenset[int]:
    """Return those of the segments in which a stream subscription that holds pruning has an owner."""
    rows = Assignment.objects.filter(
        segment_id__in=segment_ids,
        subscription__topic_id=incarnation,
        subscription__type=SubscriptionType.STREAM,
        subscription__holds_pruning=True,
        owner__isnull=False,
    )
    return frozenset(rows.values_list("segment_id", flat=True).distinct())


def assignment_version(subscription_id: int, *, node_timeout_seconds: float) -> AssignmentVersion:
    """Return the current version of a subscription's assignments, or raise SubscriptionNotFound."""
    values = {"id": subscription_id, "node_timeout_seconds": node_timeout_seconds}
    for term, node_id, generation, epoch, urls in lookups.look_up(_ASSIGNMENT_VERSION, values):
        return AssignmentVersion(term, node_id, generation, epoch, frozenset(urls))
    raise SubscriptionNotFound(subscription=f"#{subscription_id}")


def _select(condition: str, *values: object) -> list[SubscriptionRecord]:
    return _to_records(prepared.execute(f"{_SUBSCRIPTIONS} WHERE {condition}", values))


def _to_records(rows: list[prepared.Row]) -> list[SubscriptionRecord]:
    return [_to_record(row) for row in rows]


def _to_first_record(rows: list[prepared.Row]) -> SubscriptionRecord | None:
    return _to_record(rows[0]) if rows else None


def _to_record(row: prepared.Row) -> SubscriptionRecord:
    """Convert a row of `_COLUMNS`."""
    subscription_id, incarnation, name, kind, generation, created_at, *rest = row
    exclusive, holds_pruning, restored_generation, multi_topic, replicated, *rest = rest
    missed_messages, skipped_messages, has_deferred, roles, *rest = rest
    paused_at, paused_until, paused_by, rate_limit, lost_segment_ids, started_late = rest

    return SubscriptionRecord(
        subscription_id=subscription_id,
        incarnation=incarnation,
        name=name,
        type=SubscriptionType(kind),
        generation=generation,
        created_at_ms=milliseconds(created_at),
        exclusive=exclusive,
        holds_pruning=holds_pruning,
        restored_generation=restored_generation,
        multi_topic=multi_topic,
        replicated=replicated,
        missed_messages=missed_messages,
        skipped_messages=skipped_messages,
        has_deferred=has_deferred,
        roles=tuple(roles),
        pause=to_pause(paused_at, paused_until, paused_by),
        rate_limit=rate_limit,
        lost_segment_ids=tuple(lost_segment_ids),
        started_late=started_late,
    )


def to_pause(paused_at: datetime | None, paused_until: datetime | None, paused_by: str) -> Pause | None:
    if paused_at is None:
        return None
    return Pause(milliseconds(paused_at), optional_milliseconds(paused_until), paused_by)


OF_TOPIC = prepared.Query(f"{_SUBSCRIPTIONS} WHERE topic_id = %(incarnation)s ORDER BY name", _to_records)
NAMED = prepared.Query(
    f"{_SUBSCRIPTIONS} WHERE topic_id = %(incarnation)s AND name = %(subscription)s", _to_first_record
)


# Windows
#
# See docs/design/layout.md.

_MEMBERS = """
SELECT name, NOT is_disconnected FROM scalable_consumerregistration
 WHERE subscription_id = windows.id ORDER BY created_at, name
"""
_WINDOW_ROWS = f"""
SELECT id, ids, walls, assigned_epoch, cardinality(scalable_divisions(id)),
       {prepared.as_columns(f"{_RANGES}(id, ids)", _MEMBERS)}
  FROM windows
"""
# The owners that an earlier version has chosen are checked once, because a migration may have undone drains.
_WINDOWS = f"""
WITH windows AS MATERIALIZED (
    SELECT s.id, s.assigned_epoch, ids, walls FROM scalable_subscription s, LATERAL (
        SELECT %(everything)s OR assigned_epoch < 0 AND scalable_owned_segments(id) <> '{{}}' AS is_whole
    ) AS scope, LATERAL (
        SELECT array_agg(id) AS ids, array_agg(id) FILTER (WHERE is_wall) AS walls FROM (
            SELECT * FROM scalable_window(s, %(named)s::bigint[]) WHERE NOT is_whole UNION ALL
            SELECT segment_id, false FROM scalable_segment WHERE is_whole AND topic_id = s.topic_id
        ) AS segments) AS found
     WHERE s.id = ANY(%(ids)s::bigint[])
)
SELECT epoch, next_segment_id, ({SEGMENTS_AS_JSON} FROM scalable_find_segments(topic.id, ARRAY(
           SELECT DISTINCT unnest(parent_ids || segment_id)
             FROM scalable_find_segments(topic.id, ARRAY(SELECT DISTINCT unnest(ids) FROM windows), false)
       ), false)), {prepared.as_columns(_WINDOW_ROWS)}
  FROM scalable_topic AS topic WHERE id = %(incarnation)s
"""
_ADD_NEW_SEGMENTS = """
WITH added AS (
    INSERT INTO scalable_assignment (subscription_id, segment_id, hash_start, generation, drained)
    SELECT id, unnest(scalable_new_segments(s)), 0, generation, false
      FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[]) AS initial (id, generation)
      JOIN scalable_subscription s USING (id)
)
UPDATE scalable_subscription SET assigned_epoch = (SELECT epoch FROM scalable_topic WHERE id = topic_id)
 WHERE id = ANY(%(ids)s::bigint[])
"""
_UNDRAINED = """
SELECT id FROM scalable_subscription s
 WHERE id > %s AND type = 'STREAM'
   AND EXISTS (SELECT FROM scalable_consumerregistration WHERE subscription_id = s.id)
   AND (assigned_epoch < (SELECT epoch FROM scalable_topic WHERE id = s.topic_id) OR EXISTS (
       SELECT FROM scalable_assignment a WHERE subscription_id = s.id AND NOT drained AND 'SEALED' = (
           SELECT state FROM scalable_segment WHERE topic_id = s.topic_id AND segment_id = a.segment_id)))
 ORDER BY id LIMIT %s
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """The segments whose assignment can change now, with their stored key ranges.

    Attributes:
        layout: A partial layout that has at least these segments and their parents.
        walls: The segments whose children were left out, and which therefore must not drain.
        consumers: Whether each is connected, in the order in which they joined.
        other_divisions: How many more key ranges than segments there are outside the window.
        has_new_segments: Whether `add_new_segments` has work to do.
    """

    layout: Layout
    segment_ids: frozenset[int]
    stored: Ownerships
    consumers: Mapping[str, bool]
    walls: frozenset[int] = frozenset()
    other_divisions: int = 0
    has_new_segments: bool = False


def read_windows(
    incarnation: int, subscription_ids: list[int], *, named: Collection[int] = (), everything: bool = False
) -> dict[int, Window]:
    """Return the windows of locked subscriptions by id, from one snapshot. Raises TopicNotFound.

    A sealed segment in `named` is included even if it is drained, and does not count as a wall. `everything`
    widens the windows to all retained segments.
    """
    values = {
        "incarnation": incarnation,
        "ids": subscription_ids,
        "named": list(named),
        "everything": everything,
    }
    rows = prepared.execute(_WINDOWS, values)
    if not rows:
        raise TopicNotFound(topic=f"#{incarnation}")

    [(epoch, next_segment_id, segments, window_rows)] = rows
    layout = Layout(epoch, next_segment_id, parse_segments(segments))

    windows = {}
    for subscription_id, segment_ids, walls, assigned_epoch, divisions, range_rows, members in window_rows:
        stored = _to_ownerships(range_rows)
        # Each range of a segment but the first, which starts at hash 0, is one division.
        divisions_inside = len([key for key in stored.owned if key.hashes[0] > 0])
        windows[subscription_id] = Window(
            layout=layout,
            segment_ids=frozenset(segment_ids),
            stored=stored,
            consumers=dict(members),
            walls=frozenset(walls or ()),
            other_divisions=divisions - divisions_inside,
            has_new_segments=assigned_epoch < layout.epoch,
        )

    return windows


def add_new_segments(generations: Mapping[int, int]) -> None:
    """Store a key range for each segment that has none yet. The subscriptions must be locked.

    `generations` has the generation in which the new ranges start, by subscription id.
    """
    prepared.defer(_ADD_NEW_SEGMENTS, {"ids": list(generations), "generations": list(generations.values())})


def with_undrained_segments(*, above: int, limit: int) -> list[int]:
    """Return the sorted ids of STREAM subscriptions with consumers that may have a segment to drain."""
    return [key for (key,) in prepared.execute(_UNDRAINED, [above, limit], prepare=False)]


# Idle subscriptions
#
# The expiry sweep starts the clock. Every consumer that connects resets it, however briefly it stays. So does
# a seek or skip, because REST clients can consume that way without connecting.


def mark_active(subscription_id: int) -> None:
    prepared.execute(_MARK_ACTIVE, [subscription_id])


def record_hold(subscription_id: int, engine: Engine | None, interval_ms: int, *, finished: bool) -> None:
    Subscription.objects.filter(pk=subscription_id).update(
        idle_since=None,
        job_engine=engine,
        job_seen_at=ClockTimestamp() if engine else None,
        job_interval_ms=interval_ms,
        job_finished=finished and engine is not None,
    )


def find_job_engine(subscription_id: int) -> str | None:
    """Return the engine of the job that last held a subscription, unless consumers have taken it over."""
    rows = Subscription.objects.filter(pk=subscription_id, consumers=None)
    return rows.values_list("job_engine", flat=True).first()


def mark_idle(subscription_id: int) -> None:
    Subscription.objects.filter(pk=subscription_id, idle_since=None).update(idle_since=ClockTimestamp())


def read_idle_ms(subscription_ids: Collection[int]) -> dict[int, int]:
    """Return how long each subscription has been marked as idle, omitting the others."""
    rows = Subscription.objects.filter(pk__in=subscription_ids, idle_since__isnull=False)
    return dict(rows.values_list("pk", Milliseconds(ClockTimestamp()) - Milliseconds("idle_since")))


# Lock-free reads of assignments

# One statement gives a consistent snapshot. It returns one row even if nothing is assigned.
_ASSIGNED = """
SELECT coalesce(lease.term, 0), lease.node_id, topic.id, topic.epoch,
       subscription.name, subscription.type, subscription.assignment_generation,
       subscription.restored_generation, subscription.exclusive, owned.*
  FROM scalable_subscription AS subscription
  JOIN scalable_topic AS topic ON topic.id = subscription.topic_id
  LEFT JOIN scalable_controllerlease AS lease ON lease.topic_id = topic.id
  LEFT JOIN LATERAL (
       SELECT unit.segment_id, unit.hash_start, unit.hash_end, unit.owner, unit.next_owner, unit.generation,
              segment.hash_start, segment.hash_end, segment.state, unit.skipped, unit.position,
              (SELECT end_offset FROM scalable_segmentsuspects
                WHERE subscription_id = subscription.id AND segment_id = unit.segment_id)
         FROM scalable_find_assignments(subscription.id, scalable_owned_segments(subscription.id)) AS unit,
              scalable_find_segments(topic.id, ARRAY[unit.segment_id], false) AS segment
        WHERE unit.owner IS NOT NULL
  ) AS owned (segment_id, first_hash) ON true
 WHERE subscription.id = %(id)s
 ORDER BY owned.segment_id, owned.first_hash
"""
_SNAPSHOT_COLUMN_COUNT = 9
"""The first columns of `_ASSIGNED` are the same in every row. The others describe one key range."""
_OWNED_CURSORS = """
SELECT segment, first_hash, last_hash, cursor_position, passed, missed_from
  FROM scalable_subscription AS s,
       segment_cursor_backlogs(s.topic_id, s.name, scalable_owned_segments(s.id), false)
 WHERE s.id = %(id)s
"""
_ASSIGNMENT = f"""
SELECT {prepared.as_columns(_ASSIGNED, _OWNED_CURSORS)},
       ARRAY(SELECT (name, epoch) FROM scalable_consumerregistration WHERE subscription_id = %(id)s),
       scalable_earliest_pending(%(id)s) IS NOT NULL, {_NODE_URLS},
       (SELECT coalesce(session_grace_seconds,
                        (SELECT session_grace_seconds FROM scalable_namespace WHERE id = topic.namespace_id))
          FROM scalable_topic topic WHERE id = (SELECT topic_id FROM scalable_subscription WHERE id = %(id)s))
"""

_IN_TOPIC = """
subscription_id = ANY(ARRAY(SELECT id FROM scalable_subscription WHERE topic_id = %(incarnation)s))
"""
_DRAINED = """
SELECT subscription_id, array_agg(segment_id) FROM (
    SELECT subscription_id, segment_id FROM scalable_assignment WHERE {condition}
     GROUP BY 1, 2 HAVING bool_and(drained)
) AS segments GROUP BY 1
"""
_REGISTRATIONS = f"""
SELECT subscription_id, name, created_at, is_disconnected FROM scalable_consumerregistration
 WHERE {_IN_TOPIC} ORDER BY name
"""
_OWNERS = f"""
SELECT subscription_id, segment_id, hash_start, hash_end, owner, next_owner FROM scalable_assignment
 WHERE {_IN_TOPIC} AND (owner IS NOT NULL OR next_owner IS NOT NULL)
"""


@dataclass(frozen=True, slots=True)
class AssignedUnit:
    """An assigned key range. `next_owner` is set during a handover.

    In a checkpoint group, `stopped_at` is the offset at which the previous owner stopped, or 0.
    """

    key: KeyRange
    owner: str
    next_owner: str | None
    generation: int
    hash_range: HashRange
    state: SegmentState
    skipped: Ranges
    suspect_end: int
    stopped_at: int = 0


class CursorOffsets(NamedTuple):
    """The fields of a `CursorBacklog` that decide where a new owner starts."""

    position: int
    passed: int
    missed_from: int | None


@dataclass(frozen=True, slots=True)
class AssignmentSnapshot:
    """A subscription's assignments by key range, its topic's leader, and the nodes that get segments."""

    term: int
    node_id: uuid.UUID | None
    incarnation: int
    epoch: int
    name: str
    type: SubscriptionType
    generation: int
    restored_generation: int
    units: tuple[AssignedUnit, ...]
    cursors: Mapping[KeyRange, CursorOffsets]
    consumers: Mapping[str, int]
    """The epoch of each member."""
    exclusive: bool
    has_pending: bool
    node_urls: frozenset[str]
    grace_seconds: float | None = None
    """The session grace, if the topic or its namespace sets one."""


def read_assignment(subscription_id: int, *, node_timeout_seconds: float) -> AssignmentSnapshot:
    """Return a consistent snapshot of the assignments, or raise SubscriptionNotFound."""
    values = {"id": subscription_id, "node_timeout_seconds": node_timeout_seconds}
    [(rows, cursor_rows, members, has_pending, urls, grace_seconds)] = lookups.look_up(_ASSIGNMENT, values)
    if not rows:
        raise SubscriptionNotFound(subscription=f"#{subscription_id}")

    snapshot_columns = rows[0][:_SNAPSHOT_COLUMN_COUNT]
    term, node_id, incarnation, epoch, *subscription_columns = snapshot_columns
    name, kind, generation, restored_generation, exclusive = subscription_columns

    # If nothing is assigned, the only row has no segment id.
    unit_rows = [row[_SNAPSHOT_COLUMN_COUNT:] for row in rows]
    units = tuple(_to_unit(row) for row in unit_rows if row[0] is not None)
    cursors = {
        KeyRange(segment_id, (first_hash, last_hash)): CursorOffsets(*offsets)
        for segment_id, first_hash, last_hash, *offsets in cursor_rows
    }

    return AssignmentSnapshot(
        term=term,
        node_id=node_id,
        incarnation=incarnation,
        epoch=epoch,
        name=name,
        type=SubscriptionType(kind),
        generation=generation,
        restored_generation=restored_generation,
        units=units,
        cursors=cursors,
        consumers=dict(members),
        exclusive=exclusive,
        has_pending=has_pending,
        grace_seconds=grace_seconds,
        node_urls=frozenset(urls),
    )


def _to_unit(row: tuple[Any, ...]) -> AssignedUnit:
    segment_id, first_hash, last_hash, owner, next_owner, generation, *rest = row
    segment_start, segment_end, state, skipped, stopped_at, suspect_end = rest

    return AssignedUnit(
        key=KeyRange(segment_id, (first_hash, last_hash)),
        owner=owner,
        next_owner=next_owner,
        generation=generation,
        hash_range=HashRange(segment_start, segment_end),
        state=SegmentState(state),
        skipped=_to_ranges(skipped),
        suspect_end=suspect_end or 0,
        stopped_at=stopped_at or 0,
    )


class AssignedConsumer(NamedTuple):
    """A consumer and its key ranges. A standby consumer owns none and awaits none."""

    name: str
    registered_at_ms: int
    units: tuple[KeyRange, ...]
    standby: bool

    @property
    def segment_ids(self) -> tuple[int, ...]:
        return tuple(sorted({unit.segment_id for unit in self.units}))


def list_consumers(incarnation: int) -> Mapping[int, tuple[AssignedConsumer, ...]]:
    """Return a topic's consumers in name order, grouped by subscription id."""
    return CONSUMERS(incarnation=incarnation)


def _to_consumers(rows: list[prepared.Row]) -> Mapping[int, tuple[AssignedConsumer, ...]]:
    ((owner_rows, registration_rows),) = rows

    # A consumer is identified by its subscription's id and its name.
    owned: dict[tuple[int, str | None], set[KeyRange]] = {}
    next_owners: set[tuple[int, str | None]] = set()
    for subscription_id, segment_id, first_hash, last_hash, owner, next_owner in owner_rows:
        key_range = KeyRange(segment_id, (first_hash, last_hash))
        owned.setdefault((subscription_id, owner), set()).add(key_range)
        next_owners.add((subscription_id, next_owner))

    by_subscription: dict[int, list[AssignedConsumer]] = {}
    for subscription_id, name, created_at, _ in registration_rows:
        consumer_key = (subscription_id, name)
        consumer = AssignedConsumer(
            name,
            milliseconds(created_at),
            tuple(sorted(owned.get(consumer_key, ()))),
            standby=consumer_key not in owned and consumer_key not in next_owners,
        )
        by_subscription.setdefault(subscription_id, []).append(consumer)

    return {key: tuple(consumers) for key, consumers in by_subscription.items()}


CONSUMERS = prepared.Query(f"SELECT {prepared.as_columns(_OWNERS, _REGISTRATIONS)}", _to_consumers)


# Checkpoint groups


def checkpoint_positions(subscription_id: int, segment_ids: Collection[int]) -> dict[int, int]:
    """Return the offset at which each segment's last owner stopped, where one was recorded."""
    statement = "SELECT segment_id, position FROM scalable_find_assignments(%s, %s::bigint[])"
    return dict(
        prepared.execute(f"{statement} WHERE position IS NOT NULL", [subscription_id, list(segment_ids)])
    )


DRAINED_SEGMENTS = prepared.Query(
    _DRAINED.format(condition=_IN_TOPIC),
    lambda rows: {key: frozenset(segment_ids) for key, segment_ids in rows},
)
"""The segments that each of a topic's subscriptions has drained, by subscription id."""


def read_drained(subscription_ids: Collection[int]) -> dict[int, frozenset[int]]:
    """Return the `DRAINED_SEGMENTS` of some subscriptions."""
    statement = _DRAINED.format(condition="subscription_id = ANY(%s::bigint[])")
    return DRAINED_SEGMENTS.parse(prepared.execute(statement, [list(subscription_ids)]))


def write_checkpoint_position(subscription_id: int, segment_id: int, position: int) -> None:
    """Record where a segment's owner stopped. The caller must hold the subscription lock."""
    rows = Assignment.objects.filter(subscription_id=subscription_id, segment_id=segment_id)
    rows.update(position=position)


def clear_checkpoint_positions(subscription_id: int) -> None:
    """Clear a group's recorded positions. The caller must hold the subscription lock."""
    Assignment.objects.filter(subscription_id=subscription_id).update(position=None)


def record_restore(subscription_id: int) -> int:
    """Start and return a new generation, and record that a checkpoint restore caused it.

    The caller must hold the subscription lock.
    """
    rows = Subscription.objects.filter(pk=subscription_id)
    rows.update(
        assignment_generation=F("assignment_generation") + 1,
        restored_generation=F("assignment_generation") + 1,
    )
    return rows.values_list("restored_generation", flat=True).get()


def has_pruned_after(incarnation: int, positions: Mapping[int, int]) -> bool:
    """Return whether a pruned segment ended after the offset that `positions` gives for its id."""
    if not positions:
        return False

    statement = """
        SELECT 1 FROM scalable_prunedsegment
        WHERE topic_id = %s AND end_offset > (%s::jsonb ->> segment_id::text)::numeric LIMIT 1"""
    return bool(prepared.execute(statement, [incarnation, json.dumps(positions)]))


def pruned_extents(incarnation: int) -> Mapping[int, PrunedExtent]:
    """Return the end offset and the children of each pruned segment."""
    rows = PrunedSegment.objects.filter(topic_id=incarnation)
    extents = rows.values_list("segment_id", "end_offset", "child_ids")
    return {segment_id: PrunedExtent(end, tuple(child_ids)) for segment_id, end, child_ids in extents}


# Multi-topic subscriptions

# A segment in handover counts for its next owner. Otherwise it would be moved twice. A subscription
# with divided segments is balanced by its backlog instead.
_GROUP_COUNTS = """
SELECT topic.namespace_id, subscription.name, subscription.id, subscription.assignment_generation,
       member.name, count(unit.segment_id)
  FROM scalable_subscription AS subscription
  JOIN scalable_topic AS topic ON topic.id = subscription.topic_id
  JOIN scalable_consumerregistration AS member ON member.subscription_id = subscription.id
  LEFT JOIN scalable_assignment AS unit
    ON unit.subscription_id = subscription.id AND coalesce(unit.next_owner, unit.owner) = member.name
   AND (unit.owner IS NOT NULL OR unit.next_owner IS NOT NULL)  -- The condition of an index.
 WHERE subscription.multi_topic AND NOT member.is_disconnected
   AND NOT EXISTS (SELECT FROM scalable_assignment WHERE subscription_id = subscription.id AND hash_start > 0)
 GROUP BY topic.namespace_id, subscription.id, member.name
"""


@dataclass(frozen=True, slots=True)
class SubscriptionGroup:
    """The assignment generation and each member's number of segments, both by subscription id."""

    generations: dict[int, int] = field(default_factory=dict)
    counts: dict[int, dict[str, int]] = field(default_factory=dict)


def list_groups() -> list[SubscriptionGroup]:
    """Return a consistent snapshot of the groups that have consumers."""
    groups: dict[tuple[int, str], SubscriptionGroup] = defaultdict(SubscriptionGroup)

    with connection.cursor() as cursor:
        cursor.execute(_GROUP_COUNTS)
        for namespace_id, name, subscription_id, generation, consumer, count in cursor.fetchall():
            group = groups[namespace_id, name]
            group.generations[subscription_id] = generation
            group.counts.setdefault(subscription_id, {})[consumer] = count

    return list(groups.values())
