"""Queries behind topic watches and namespace watches.

A namespace watch uses a PostgreSQL snapshot as its position. A trigger logs each topic change with its
transaction id. A change is new if the previous snapshot could not see it, so none is missed when
transactions commit out of order.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.db import connection, transaction
from django.db.models.expressions import RawSQL

from scalable.db import prepared
from scalable.domain.names import TopicName
from scalable.domain.segments import Segment
from scalable.domain.subscriptions.dead_letters import TOPIC_PROPERTY, is_declared
from scalable.metadata.nodes import NODE_IS_ALIVE, PLACEMENT_URLS
from scalable.metadata.segments import SEGMENTS_AS_JSON, parse_frames, read_segments
from scalable.metadata.subscriptions import INCARNATION
from scalable.models import Segment as SegmentRow
from scalable.models import Topic as TopicRow
from scalable.wire.frames import SegmentFrame

BEFORE_ALL_EPOCHS = -1
AFTER_ALL_EPOCHS = 2**63 - 1
CHANGE_RETENTION_SECONDS = 3_600
"""How long topic changes are retained. A watcher that falls too far behind reloads the full list."""
TRIM_BATCH_SIZE = 10_000


_HEAD = f"""
SELECT namespace.tenant, namespace.name, topic.name, topic.epoch, topic.revision, topic.next_segment_id,
       coalesce(lease.term, 0), node.url,
       (SELECT count(*) FROM scalable_segment AS segment WHERE segment.topic_id = topic.id),
       ARRAY({PLACEMENT_URLS}),
       ({SEGMENTS_AS_JSON} FROM scalable_segment
         WHERE topic_id = topic.id AND topic.epoch > %(since_epoch)s
           AND (created_epoch > %(since_epoch)s OR sealed_epoch > %(since_epoch)s))
  FROM scalable_topic AS topic
  JOIN scalable_namespace AS namespace ON namespace.id = topic.namespace_id
  LEFT JOIN scalable_controllerlease AS lease ON lease.topic_id = topic.id
  LEFT JOIN scalable_node AS node ON node.id = lease.node_id AND {NODE_IS_ALIVE}
 WHERE topic.id = %(incarnation)s
"""

_DESCENDANTS = """
WITH RECURSIVE descendants AS (
    SELECT segment_id, child_ids FROM scalable_segment
     WHERE topic_id = %s AND segment_id = %s
    UNION
    SELECT child.segment_id, child.child_ids
      FROM descendants JOIN scalable_segment AS child
        ON child.topic_id = %s AND child.segment_id = ANY(descendants.child_ids)
)
SELECT segment_id FROM descendants
"""

_LIST = """
SELECT pg_current_snapshot()::text, clock_timestamp(), namespace.id, topic.name, topic.id,
       topic.properties ->> %(marker)s::text
  FROM scalable_namespace AS namespace
  LEFT JOIN scalable_topic AS topic
    ON topic.namespace_id = namespace.id {condition}
 WHERE namespace.tenant = %(tenant)s AND namespace.name = %(namespace)s
"""
_ALL = _LIST.format(condition="")
_FILTERED = _LIST.format(condition="AND topic.properties @> %(filters)s::jsonb")

_CHANGES = """
SELECT latest.snapshot::text, latest.at,
       EXISTS (SELECT FROM scalable_namespace WHERE id = %(namespace_id)s),
       latest.at < %(at)s + make_interval(secs => %(max_age_seconds)s)
         AND pg_snapshot_xmax(latest.snapshot) >= pg_snapshot_xmax(%(snapshot)s::pg_snapshot),
       change.name, topic.id, topic.properties
  FROM (SELECT pg_current_snapshot() AS snapshot, clock_timestamp() AS at) AS latest
  LEFT JOIN (
        SELECT DISTINCT name
          FROM scalable_topicchange
         WHERE namespace_id = %(namespace_id)s
           AND transaction_id >= pg_snapshot_xmin(%(snapshot)s::pg_snapshot)
           AND NOT pg_visible_in_snapshot(transaction_id, %(snapshot)s::pg_snapshot)
       ) AS change ON true
  LEFT JOIN scalable_topic AS topic ON topic.namespace_id = %(namespace_id)s AND topic.name = change.name
"""

_TRIM = """
DELETE FROM scalable_topicchange
 WHERE id IN (SELECT id FROM scalable_topicchange ORDER BY id LIMIT %s)
   AND changed_at < clock_timestamp() - make_interval(secs => %s)
"""


@dataclass(frozen=True, slots=True)
class TopicHead:
    """A topic's versions, leader and segment count, and the URLs of the nodes that get segments.

    `active` and `sealed` have the segments that were created or sealed after the requested epoch, by id.
    """

    name: TopicName
    epoch: int
    revision: int
    next_segment_id: int
    term: int
    controller_url: str | None
    segment_count: int
    node_urls: list[str]
    active: list[Segment]
    sealed: list[SegmentFrame]


@contextmanager
def consistent_snapshot() -> Iterator[None]:
    """Run the enclosed queries on one read-only snapshot. Cannot be nested in a transaction."""
    with transaction.atomic(durable=True):
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        yield


def find_incarnation(name: TopicName) -> int | None:
    for (incarnation,) in prepared.execute(INCARNATION, [name.tenant, name.namespace, name.name]):
        return int(incarnation)
    return None


def read_head(incarnation: int, *, since_epoch: int, node_timeout_seconds: float) -> TopicHead | None:
    """Return a topic's state from one snapshot, or None if it was deleted."""
    values = {
        "incarnation": incarnation,
        "since_epoch": since_epoch,
        "node_timeout_seconds": node_timeout_seconds,
    }
    rows = prepared.execute(_HEAD, values)
    if not rows:
        return None

    tenant, namespace, name, epoch, revision, next_segment_id, term, *rest = rows[0]
    controller_url, segment_count, node_urls, segment_rows = rest
    active, sealed = parse_frames(sorted(segment_rows))
    return TopicHead(
        name=TopicName(tenant, namespace, name),
        epoch=epoch,
        revision=revision,
        next_segment_id=next_segment_id,
        term=term,
        controller_url=controller_url,
        segment_count=segment_count,
        node_urls=node_urls,
        active=active,
        sealed=sealed,
    )


def read_descendants(incarnation: int, segment_id: int, *, limit: int) -> tuple[int, list[Segment]]:
    """Return the topic's epoch and a segment with its descendants, from one snapshot.

    Return `(0, [])` if the segment does not exist.
    """
    descendants = RawSQL(_DESCENDANTS, (incarnation, segment_id, incarnation))
    rows = SegmentRow.objects.filter(topic_id=incarnation, segment_id__in=descendants).order_by("segment_id")
    segments_with_epoch = read_segments(rows[:limit], "topic__epoch")
    if not segments_with_epoch:
        return 0, []

    _, (epoch,) = segments_with_epoch[0]
    return epoch, [segment for segment, _ in segments_with_epoch]


def read_policies(incarnation: int) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    """Return the autoscale policy overrides of a topic and of its namespace."""
    rows = TopicRow.objects.filter(pk=incarnation)
    return rows.values_list("auto_scale_policy", "namespace__auto_scale_policy").get()


@dataclass(frozen=True, slots=True)
class Position:
    """The database snapshot at which a namespace's topics were last read."""

    namespace_id: int
    snapshot: str
    at: datetime


@dataclass(frozen=True, slots=True)
class TopicList:
    """The topics that matched at `position`, as a mapping of name to incarnation."""

    position: Position
    topics: Mapping[str, int]
    dead_letter_topics: frozenset[str] = frozenset()
    """The names of those that are declared as dead-letter topics."""


@dataclass(frozen=True, slots=True)
class Change:
    """The current state of a created, updated or deleted topic. `incarnation` is None if it was deleted."""

    name: str
    incarnation: int | None
    properties: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Changes:
    """The changes since the previous read, and the position to continue from."""

    position: Position
    changes: tuple[Change, ...]


def read_list(*, tenant: str, namespace: str, filters: Mapping[str, str]) -> TopicList | None:
    """Return the topics whose properties include `filters`, or None if the namespace does not exist."""
    parameters = {"tenant": tenant, "namespace": namespace, "filters": json.dumps(dict(filters))}
    rows = _fetch_all(_FILTERED if filters else _ALL, {**parameters, "marker": TOPIC_PROPERTY})
    if not rows:
        return None

    snapshot, at, namespace_id, *_ = rows[0]
    topics = {name: incarnation for *_, name, incarnation, _ in rows if incarnation is not None}
    dead_letter_topics = frozenset(
        name for *_, name, _, marker in rows if name and is_declared(name, {TOPIC_PROPERTY: marker})
    )
    return TopicList(Position(namespace_id, snapshot, at), topics, dead_letter_topics)


def read_changes(since: Position) -> Changes | None:
    """Return the changes after `since`, or None if the caller must reload the full list.

    A reload is needed if the namespace was deleted, the position is too old, or the database was restored
    to an earlier state.
    """
    parameters = {
        "namespace_id": since.namespace_id,
        "snapshot": since.snapshot,
        "at": since.at,
        "max_age_seconds": CHANGE_RETENTION_SECONDS / 2,
    }
    rows = _fetch_all(_CHANGES, parameters)

    # There is always a row. If nothing has changed, it has no name.
    snapshot, at, exists, is_complete, *_ = rows[0]
    if not (exists and is_complete):
        return None

    changes = tuple(
        Change(name, incarnation, json.loads(properties) if properties else {})
        for *_, name, incarnation, properties in rows
        if name is not None
    )
    return Changes(Position(since.namespace_id, snapshot, at), changes)


def trim_changes() -> int:
    """Delete one batch of expired topic changes and return the count."""
    with connection.cursor() as cursor:
        cursor.execute(_TRIM, [TRIM_BATCH_SIZE, CHANGE_RETENTION_SECONDS])
        return int(cursor.rowcount)


def _fetch_all(statement: str, parameters: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return list(cursor.fetchall())
