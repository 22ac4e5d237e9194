"""What a watcher of a topic sees, as of one moment.

Which topics a namespace has, and what changed since an earlier look.

A position is a snapshot of the database. The trigger on topics notes each change with its transaction; what a
later snapshot sees and the earlier one did not is new, whatever the order of commits.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.db import connection, transaction
from django.db.models import Q
from django.db.models.expressions import RawSQL

from scalable.domain.names import TopicName
from scalable.domain.topics.segment import Segment
from scalable.metadata.topics.segments import read_segments as read_rows
from scalable.models import Segment as SegmentRow
from scalable.models import Topic as TopicRow

BEFORE_ALL_EPOCHS = -1

_HEAD = """
SELECT namespace.tenant, namespace.name, topic.name, topic.epoch, topic.revision, topic.next_segment_id,
       coalesce(lease.term, 0), node.url,
       (SELECT count(*) FROM scalable_segment AS segment WHERE segment.topic_id = topic.id)
  FROM scalable_topic AS topic
  JOIN scalable_namespace AS namespace ON namespace.id = topic.namespace_id
  LEFT JOIN scalable_controllerlease AS lease ON lease.topic_id = topic.id
  LEFT JOIN scalable_node AS node
    ON node.id = lease.node_id AND node.heartbeat_at > clock_timestamp() - make_interval(secs => %s)
 WHERE topic.id = %s
"""

_LINE = """
WITH RECURSIVE line AS (
    SELECT segment_id, child_ids FROM scalable_segment
     WHERE topic_id = %s AND segment_id = %s
    UNION
    SELECT child.segment_id, child.child_ids
      FROM line JOIN scalable_segment AS child
        ON child.topic_id = %s AND child.segment_id = ANY(line.child_ids)
)
SELECT segment_id FROM line
"""


@dataclass(frozen=True, slots=True)
class TopicHead:
    """The versions of a topic, who leads it, and how many segments it keeps."""

    name: TopicName
    epoch: int
    revision: int
    next_segment_id: int
    term: int
    controller_url: str | None
    segment_count: int


@contextmanager
def one_snapshot() -> Iterator[None]:
    """Read several things as of one moment; must be the outermost transaction."""
    with transaction.atomic(durable=True):
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        yield


def incarnation_of(name: TopicName) -> int | None:
    """The present life of a topic's name, or None."""
    rows = TopicRow.objects.filter(
        namespace__tenant=name.tenant, namespace__name=name.namespace, name=name.name
    )
    return rows.values_list("pk", flat=True).first()


def read_head(incarnation: int, *, node_timeout_seconds: float) -> TopicHead | None:
    """Versions and leader of a topic by one statement, or None once it is deleted."""
    with connection.cursor() as cursor:
        cursor.execute(_HEAD, [node_timeout_seconds, incarnation])
        row: tuple[Any, ...] | None = cursor.fetchone()
    return None if row is None else TopicHead(TopicName(*row[:3]), *row[3:])


def read_segments(incarnation: int, *, since_epoch: int = BEFORE_ALL_EPOCHS) -> list[Segment]:
    """The segments of a topic that were made or sealed after an epoch, by id; without one, all."""
    later = Q(created_epoch__gt=since_epoch) | Q(sealed_epoch__gt=since_epoch)
    rows = SegmentRow.objects.filter(later, topic_id=incarnation).order_by("segment_id")
    return [segment for segment, _ in read_rows(rows)]


def read_line(incarnation: int, segment_id: int, *, limit: int) -> tuple[int, list[Segment]]:
    """A segment and what came of it, by id, with the epoch of the topic; all of one moment.

    Epoch 0 and nothing when it is not there.
    """
    line = RawSQL(_LINE, (incarnation, segment_id, incarnation))
    rows = SegmentRow.objects.filter(topic_id=incarnation, segment_id__in=line).order_by("segment_id")
    found = read_rows(rows[:limit], "topic__epoch")
    return found[0][1][0] if found else 0, [segment for segment, _ in found]


def read_policies(incarnation: int) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    """The policy overrides of a topic and of its namespace."""
    rows = TopicRow.objects.filter(pk=incarnation)
    return rows.values_list("auto_scale_policy", "namespace__auto_scale_policy").get()


KEPT_SECONDS = 3_600
"""How long changes are kept: whoever looked longer ago reads the whole list again."""
TRIMMED_ROWS = 10_000

_LIST = """
SELECT pg_current_snapshot()::text, clock_timestamp(), namespace.id, topic.name, topic.id
  FROM scalable_namespace AS namespace
  LEFT JOIN scalable_topic AS topic
    ON topic.namespace_id = namespace.id {condition}
 WHERE namespace.tenant = %(tenant)s AND namespace.name = %(namespace)s
"""
_ALL = _LIST.format(condition="")
_FILTERED = _LIST.format(condition="AND topic.properties @> %(filters)s::jsonb")

_CHANGES = """
SELECT look.snapshot::text, look.at,
       EXISTS (SELECT FROM scalable_namespace WHERE id = %(namespace_id)s),
       look.at < %(at)s + make_interval(secs => %(kept_seconds)s)
         AND pg_snapshot_xmax(look.snapshot) >= pg_snapshot_xmax(%(snapshot)s::pg_snapshot),
       change.name, topic.id, topic.properties
  FROM (SELECT pg_current_snapshot() AS snapshot, clock_timestamp() AS at) AS look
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
class Position:
    """When a list was read."""

    namespace_id: int
    snapshot: str
    at: datetime


@dataclass(frozen=True, slots=True)
class TopicList:
    """The topics that match, by name with their incarnations."""

    position: Position
    topics: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Change:
    """A topic that came, went or changed its properties, as it is now; without an incarnation it is gone."""

    name: str
    incarnation: int | None
    properties: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Changes:
    """All that changed since a position."""

    position: Position
    changes: tuple[Change, ...]


def read_list(*, tenant: str, namespace: str, filters: Mapping[str, str]) -> TopicList | None:
    """The topics of a namespace that have these properties, or None when there is no such namespace."""
    wanted = {"tenant": tenant, "namespace": namespace, "filters": json.dumps(dict(filters))}
    rows = _rows(_FILTERED if filters else _ALL, wanted)
    if not rows:
        return None
    snapshot, at, namespace_id, *_ = rows[0]
    topics = {name: incarnation for *_, name, incarnation in rows if incarnation is not None}
    return TopicList(Position(namespace_id, snapshot, at), topics)


def read_changes(since: Position) -> Changes | None:
    """What changed since an earlier look, or None when that can no longer be told.

    So it is when the namespace was deleted, when the look was too long ago, and when the database has gone
    back in time, as after a restore.
    """
    rows = _rows(
        _CHANGES,
        {
            "namespace_id": since.namespace_id,
            "snapshot": since.snapshot,
            "at": since.at,
            "kept_seconds": KEPT_SECONDS / 2,
        },
    )
    snapshot, at, exists, can_be_told, *_ = rows[0]
    if not (exists and can_be_told):
        return None
    changes = tuple(
        Change(name, incarnation, json.loads(properties) if properties else {})
        for *_, name, incarnation, properties in rows
        if name is not None
    )
    return Changes(Position(since.namespace_id, snapshot, at), changes)


def trim_changes() -> int:
    """Forget some changes that nobody asks for any more, and count them."""
    with connection.cursor() as cursor:
        cursor.execute(_TRIM, [TRIMMED_ROWS, KEPT_SECONDS])
        return int(cursor.rowcount)


def _rows(statement: str, parameters: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return list(cursor.fetchall())
