"""Queries for topics and their layouts."""

import functools
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db import connection
from django.db.models import (
    CASCADE,
    BooleanField,
    Exists,
    ExpressionWrapper,
    F,
    ManyToOneRel,
    Model,
    OuterRef,
    Q,
    QuerySet,
)
from psycopg.types.json import Jsonb

from scalable.db import lookups, prepared
from scalable.domain.errors import (
    EpochMismatch,
    NamespaceDeleting,
    NamespaceNotFound,
    TopicExists,
    TopicMigrating,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.operations import OperationKind
from scalable.domain.ranges import Ranges
from scalable.domain.reports.capacity import Activity
from scalable.domain.stats import Rates
from scalable.domain.topics import Layout, Segment
from scalable.metadata import autoscale, stats
from scalable.metadata.autoscale import DecisionRecord
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, to_datetime
from scalable.metadata.name_search import match_topic
from scalable.metadata.reports.activity import filter_by_activity
from scalable.metadata.retention import write_history
from scalable.metadata.segments import (
    LAYOUT_SEGMENTS,
    SEGMENTS_AS_JSON,
    insert_segments,
    parse_segments,
    update_segment,
)
from scalable.models import KnownConsumer, Namespace, Operation, Topic, TopicStats, TopicTombstone, WritePause
from scalable.models import Segment as SegmentRow
from scalable.models import Topic as TopicRow

# Reading and locking

_LOCK_NAMESPACE = "SELECT id, deleting FROM scalable_namespace WHERE tenant = %s AND name = %s FOR SHARE"
_LOCK_ROW = "SELECT id FROM scalable_topic WHERE id = %s FOR NO KEY UPDATE"

_TOPICS = "scalable_topic AS topic JOIN scalable_namespace AS namespace ON namespace.id = topic.namespace_id"
_HAS_NAME = "namespace.tenant = %s AND namespace.name = %s AND topic.name = %s"
_FIND = f"SELECT topic.id FROM {_TOPICS} WHERE {_HAS_NAME}"
_NAME = f"SELECT namespace.tenant, namespace.name, topic.name FROM {_TOPICS} WHERE topic.id = %s"
_NAME_USES = f"""
SELECT EXISTS ({_FIND}), (SELECT source FROM scalable_topicmigration WHERE topic = %s AND ended_at IS NULL)
"""
_COLUMNS = f"""
namespace.tenant, namespace.name, topic.name, topic.id, topic.revision,
topic.epoch, topic.next_segment_id, {LAYOUT_SEGMENTS},
topic.properties, topic.auto_scale_policy, namespace.auto_scale_policy,
topic.created_at, topic.last_split_at, topic.last_merge_at, topic.last_rebucket_at
"""
_READ = f"SELECT {_COLUMNS} FROM {_TOPICS}"
_READ_ACTIVE = _READ.replace(
    LAYOUT_SEGMENTS, f"({SEGMENTS_AS_JSON} FROM scalable_find_segments(topic.id, %s::bigint[], true))"
)
_READ_UNFINISHED = f"""
SELECT epoch, next_segment_id, active_segments + sealed_segments, (
    {SEGMENTS_AS_JSON} FROM scalable_find_unfinished(topic.id, (
        SELECT coalesce(range_agg(int8range(low, high)), int8multirange())
        FROM unnest(%s::bigint[], %s::bigint[]) AS ids (low, high)), %s))
FROM scalable_topic AS topic WHERE id = %s
"""


@dataclass(frozen=True, slots=True)
class TopicRecord:
    """A snapshot of a topic. `incarnation` is its primary key, which is never reused."""

    name: TopicName
    incarnation: int
    revision: int
    layout: Layout
    properties: Mapping[str, str]
    auto_scale_policy: dict[str, Any] | None
    namespace_policy: dict[str, Any] | None
    created_at_ms: int
    last_split_at_ms: int | None
    last_merge_at_ms: int | None
    last_rebucket_at_ms: int | None = None

    @property
    def epoch(self) -> int:
        """The version of the layout."""
        return self.layout.epoch

    def check_epoch(self, expected: int | None) -> None:
        """Raise EpochMismatch if `expected` is set and differs from the current epoch."""
        if expected not in (None, self.epoch):
            raise EpochMismatch(expected_epoch=expected, current_epoch=self.epoch)


def read(name: TopicName) -> TopicRecord:
    """Return a topic with a consistent layout, epoch and revision, or raise TopicNotFound."""
    for row in prepared.execute(f"{_READ} WHERE {_HAS_NAME}", [name.tenant, name.namespace, name.name]):
        return _to_record(row)
    raise TopicNotFound(topic=str(name))


def read_active(name: TopicName, *, including: Collection[int] = ()) -> TopicRecord:
    """Like `read`, but the layout has only the active segments and those in `including`. Never store it."""
    values = [list(including), name.tenant, name.namespace, name.name]
    for row in prepared.execute(f"{_READ_ACTIVE} WHERE {_HAS_NAME}", values):
        return _to_record(row)
    raise TopicNotFound(topic=str(name))


class Unfinished(NamedTuple):
    """A partial layout, and the number of segments in the whole one."""

    layout: Layout
    segment_count: int


def read_unfinished(incarnation: int, finished: Ranges, *, only_readable: bool = False) -> Unfinished:
    """Return the segments whose ids lie outside the `finished` ranges, or raise TopicNotFound.

    `only_readable` also leaves out the segments that share keys with an unfinished ancestor.
    """
    first_ids = [first for first, _ in finished]
    end_ids = [end for _, end in finished]
    values = [first_ids, end_ids, only_readable, incarnation]

    for epoch, next_segment_id, count, segments in prepared.execute(_READ_UNFINISHED, values):
        return Unfinished(Layout(epoch, next_segment_id, parse_segments(segments)), count)
    raise TopicNotFound(topic=f"#{incarnation}")


def read_with(
    name: TopicName, queries: tuple[prepared.Query[Any], ...], **values: object
) -> tuple[TopicRecord, prepared.Results]:
    """Read a topic and run queries about it, all in one statement. Raises TopicNotFound.

    The queries get the topic as their parameter `incarnation`, and their other parameters from `values`.
    """
    values |= {"tenant": name.tenant, "namespace": name.namespace, "topic": name.name}
    for row in prepared.execute(_build_read_with(queries), values):
        query_columns = row[: len(queries)]
        topic_columns = row[len(queries) :]
        return _to_record(topic_columns), prepared.Results(queries, query_columns)
    raise TopicNotFound(topic=str(name))


@functools.cache
def _build_read_with(queries: tuple[prepared.Query[Any], ...]) -> str:
    query_columns = prepared.as_columns(*(query.statement for query in queries))
    columns = query_columns.replace("%(incarnation)s", "topic.id")
    has_name = _HAS_NAME % ("%(tenant)s", "%(namespace)s", "%(topic)s")
    return f"SELECT {columns}, {_COLUMNS} FROM {_TOPICS} WHERE {has_name}"


def read_incarnation(incarnation: int) -> TopicRecord:
    """Return the topic with this incarnation, or raise TopicNotFound."""
    for row in prepared.execute(f"{_READ} WHERE topic.id = %s", [incarnation]):
        return _to_record(row)
    raise TopicNotFound(topic=f"#{incarnation}")


def find_name(incarnation: int) -> TopicName | None:
    rows = lookups.look_up(_NAME, [incarnation])
    return TopicName(*rows[0]) if rows else None


def read_names(incarnations: Collection[int]) -> dict[int, TopicName]:
    """Return the names of those of the topics that exist."""
    topics = TopicRow.objects.filter(pk__in=list(incarnations))
    rows = topics.values_list("pk", "namespace__tenant", "namespace__name", "name")
    return {incarnation: TopicName(*parts) for incarnation, *parts in rows}


def has_allocated(incarnation: int, segment_id: int) -> bool:
    """Return whether the topic has ever allocated this segment id."""
    return TopicRow.objects.filter(pk=incarnation, next_segment_id__gt=segment_id).exists()


def lock(name: TopicName) -> TopicRecord:
    """Lock and return a topic, or raise TopicNotFound."""
    with _locking_name(name):
        return read(name)


def lock_with(
    name: TopicName, queries: tuple[prepared.Query[Any], ...], **values: object
) -> tuple[TopicRecord, prepared.Results]:
    """Lock a topic and then `read_with`, in one round trip. Raises TopicNotFound."""
    with _locking_name(name):
        return read_with(name, queries, **values)


def lock_name(name: TopicName, strength: str = "NO KEY UPDATE") -> int:
    """Lock a topic without loading its layout. Return its incarnation, or raise TopicNotFound."""
    statement = f"{_FIND} FOR {strength} OF topic"
    for (incarnation,) in prepared.execute(statement, [name.tenant, name.namespace, name.name]):
        return int(incarnation)
    raise TopicNotFound(topic=str(name))


def lock_incarnation(incarnation: int) -> TopicRecord:
    """Lock and return the topic with this incarnation, or raise TopicNotFound."""
    with _locking(_LOCK_ROW, [incarnation], topic=f"#{incarnation}"):
        return read_incarnation(incarnation)


def lock_active(name: TopicName, *, including: Collection[int]) -> TopicRecord:
    """Lock a topic and then `read_active`. Raises TopicNotFound."""
    with _locking_name(name):
        return read_active(name, including=including)


def lock_many(incarnations: Collection[int], *, skip_locked: bool) -> list[TopicRecord]:
    """Lock and return topics in incarnation order, skipping deleted ones."""
    rows = TopicRow.objects.filter(pk__in=incarnations)
    rows = rows.select_for_update(no_key=True, skip_locked=skip_locked)
    locked_incarnations = list(rows.order_by("pk").values_list("pk", flat=True))
    return read_many(locked_incarnations)


def read_many(incarnations: Collection[int]) -> list[TopicRecord]:
    """Return topics in incarnation order without locking, skipping deleted ones."""
    if not incarnations:
        return []
    rows = prepared.execute(
        f"{_READ} WHERE topic.id = ANY(%s::bigint[]) ORDER BY topic.id", [list(incarnations)]
    )
    return [_to_record(row) for row in rows]


def lock_row(incarnation: int) -> None:
    """Lock a topic without loading its layout, or raise TopicNotFound."""
    if not prepared.execute(_LOCK_ROW, [incarnation]):
        raise TopicNotFound(topic=f"#{incarnation}")


def lock_to_delete(name: TopicName) -> TopicRecord:
    """Lock a topic, its controller lease and its subscriptions. Return the topic or raise TopicNotFound.

    A cascading delete ignores the lock order. Without these locks it could deadlock, or miss rows that
    concurrent transactions add.
    """
    # A transaction that holds one of the later locks checks its foreign keys when it commits. The weaker
    # locks of the first round wait for that transaction without blocking the check.
    for strength in ("NO KEY UPDATE", "UPDATE"):
        incarnation = lock_name(name, strength)
        for statement in (
            f"SELECT 1 FROM scalable_controllerlease WHERE topic_id = %s FOR {strength}",
            f"SELECT 1 FROM scalable_subscription WHERE topic_id = %s ORDER BY id FOR {strength}",
        ):
            prepared.defer(statement, [incarnation])
    return read_incarnation(incarnation)


def page(
    *, tenant: str, namespace: str, filters: Mapping[str, str], limit: int, offset: int
) -> tuple[list[TopicName], int]:
    """Return a page of sorted topic names and the total count, or raise NamespaceNotFound.

    Only topics whose properties include `filters` are listed.
    """
    topics = TopicRow.objects.filter(namespace_id=namespace_id(tenant, namespace))
    if filters:
        topics = topics.filter(properties__contains=dict(filters))

    names = topics.order_by("name").values_list("name", flat=True)[offset : offset + limit]
    return [TopicName(tenant, namespace, name) for name in names], topics.count()


def list_property(namespace: NamespaceName, key: str, *, limit: int) -> dict[TopicName, str]:
    """Return the first topics by name, each with one property or "". Raises NamespaceNotFound."""
    rows = prepared.execute(
        "SELECT name, properties ->> %s::text FROM scalable_topic"
        " WHERE namespace_id = %s ORDER BY name LIMIT %s",
        [key, namespace_id(namespace.tenant, namespace.namespace), limit],
    )
    return {TopicName(namespace.tenant, namespace.namespace, name): value or "" for name, value in rows}


def list_subscription_names(incarnation: int) -> list[str]:
    """Return the sorted names. The list is stable while the topic is locked."""
    statement = "SELECT name FROM scalable_subscription WHERE topic_id = %s ORDER BY name"
    return [name for (name,) in prepared.execute(statement, [incarnation])]


def segment_ids(incarnations: Collection[int]) -> set[tuple[int, int]]:
    """Return (incarnation, segment id) for the active and sealed segments of these topics."""
    rows = SegmentRow.objects.filter(topic_id__in=incarnations)
    return set(rows.values_list("topic_id", "segment_id"))


# Writing
#
# Except for `insert`, these functions require the caller to hold the topic lock.


def insert(
    *,
    name: TopicName,
    layout: Layout,
    properties: Mapping[str, str],
    created_at: datetime,
    incarnation: int | None = None,
    policy: dict[str, Any] | None = None,
) -> TopicRecord:
    """Create a topic with its initial segments. A migration passes the `incarnation` that it has reserved.

    Raises NamespaceNotFound, NamespaceDeleting, TopicExists or TopicMigrating.
    """
    values: dict[str, object] = {
        "namespace_id": _lock_namespace(name.tenant, name.namespace),
        "name": name.name,
        "epoch": layout.epoch,
        "revision": 1,
        "next_segment_id": layout.next_segment_id,
        "properties": Jsonb(dict(properties)),
        "auto_scale_policy": None if policy is None else Jsonb(policy),
        "created_at": created_at,
        "active_segments": len(layout.active),
        "sealed_segments": len(layout.segments) - len(layout.active),
    }
    if incarnation is not None:
        values["id"] = incarnation

    ((is_taken, source),) = prepared.execute(_NAME_USES, [name.tenant, name.namespace, name.name, str(name)])
    if is_taken:
        raise TopicExists(topic=str(name))
    if source is not None:
        raise TopicMigrating(topic=str(name), source=source)

    columns = ", ".join(values)
    placeholders = ", ".join(f"%({column})s" for column in values)
    statement = f"INSERT INTO scalable_topic ({columns}) VALUES ({placeholders})"
    inserted = prepared.execute(f"{statement} ON CONFLICT DO NOTHING RETURNING id", values)
    if not inserted:  # A concurrent request created the topic after the check above.
        raise TopicExists(topic=str(name))

    topic = read_incarnation(inserted[0][0])  # Read first, so that a large layout is not loaded again.
    insert_segments(topic.incarnation, layout.segments.values())
    return replace(topic, layout=layout)


def reserve(topic: TopicRecord, layout: Layout) -> None:
    """Reserve the segment ids that `layout` has allocated, and increment the revision."""
    touch(topic.incarnation, next_segment_id=layout.next_segment_id)


def write_layout(topic: TopicRecord, layout: Layout, **columns: Any) -> int:
    """Store a new layout, writing only the segments that changed, and return the new revision.

    Removed segments move to the pruned history. `columns` are extra updates to the topic row.
    """
    changed = _write_segments(topic.incarnation, topic.layout.segments, layout.segments, {})

    counters: dict[str, Any] = {
        "epoch": layout.epoch,
        "next_segment_id": layout.next_segment_id,
        "active_segments": len(layout.active),
        "sealed_segments": len(layout.segments) - len(layout.active),
    }
    if any(not segment.is_active for segment in changed):
        # An idle topic is swept rarely, but now it has a segment to prune.
        counters["next_sweep_at"] = None

    autoscale.schedule(topic.incarnation)
    return increment_revision(topic.incarnation, **counters, **columns)


def prune(incarnation: int, layout: Layout, end_offsets: Mapping[int, int]) -> int:
    """Move the segments of `end_offsets` to the pruned history, and return the new revision.

    `layout` needs only those segments and their children. Raises an error of `Layout.prune`.
    """
    pruned_layout = layout.prune(*sorted(end_offsets))
    _write_segments(incarnation, layout.segments, pruned_layout.segments, end_offsets)

    TopicRow.objects.filter(pk=incarnation).update(sealed_segments=F("sealed_segments") - len(end_offsets))
    autoscale.schedule(incarnation)
    return increment_revision(incarnation, epoch=pruned_layout.epoch)


def _write_segments(
    incarnation: int,
    before: Mapping[int, Segment],
    after: Mapping[int, Segment],
    end_offsets: Mapping[int, int],
) -> list[Segment]:
    """Store the differences, and return the segments that were updated."""
    changed = [segment for key, segment in after.items() if key in before and before[key] != segment]
    # Seal first, because the constraint against overlapping active ranges is not deferred.
    for segment in sorted(changed, key=lambda segment: segment.is_active):
        update_segment(incarnation, segment)

    added_ids = after.keys() - before.keys()
    insert_segments(incarnation, (after[key] for key in added_ids))

    removed = [segment for key, segment in before.items() if key not in after]
    if removed:
        write_history(incarnation, removed, end_offsets)
        removed_ids = [segment.segment_id for segment in removed]
        SegmentRow.objects.filter(topic_id=incarnation, segment_id__in=removed_ids).delete()
    return changed


def write_layout_change(
    topic: TopicRecord, layout: Layout, *, kind: OperationKind, started_at_ms: int
) -> int:
    """Store the layout that an operation produced, and record its start time for the cooldown."""
    columns: dict[str, Any] = {f"last_{kind.value.lower()}_at": to_datetime(started_at_ms)}
    return write_layout(topic, layout, **columns)


def increment_revision(incarnation: int, **columns: Any) -> int:
    """Increment and return a topic's revision, also updating `columns`, or raise TopicNotFound."""
    for (revision,) in prepared.execute(_build_increment(columns), {**columns, "key": incarnation}):
        return int(revision)
    raise TopicNotFound(topic=f"#{incarnation}")


def touch(incarnation: int, **columns: Any) -> None:
    """Like `increment_revision`, as a deferred statement. A deleted topic is ignored."""
    prepared.defer(_build_increment(columns), {**columns, "key": incarnation})


def _build_increment(columns: Collection[str]) -> str:
    column_assignments = [f"{column} = %({column})s" for column in columns]
    assignments = ", ".join(["revision = revision + 1", *column_assignments])
    return f"UPDATE scalable_topic SET {assignments} WHERE id = %(key)s RETURNING revision"


def increment_revisions(incarnations: Collection[int]) -> dict[int, int]:
    """Increment the revisions of several topics and return them by incarnation."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE scalable_topic SET revision = revision + 1 WHERE id = ANY(%s) RETURNING id, revision",
            [list(incarnations)],
        )
        return dict(cursor.fetchall())


def write_properties(incarnation: int, properties: Mapping[str, str]) -> int:
    """Replace a topic's properties and return the new revision."""
    TopicRow.objects.filter(pk=incarnation).update(properties=dict(properties))
    return increment_revision(incarnation)


def delete(incarnation: int) -> None:
    """Delete a topic and all its metadata. Call `lock_to_delete` first."""
    _delete_cascading(TopicRow, incarnation)


def namespace_id(tenant: str, namespace: str) -> int:
    """Return a namespace's primary key or raise NamespaceNotFound."""
    key = Namespace.objects.filter(tenant=tenant, name=namespace).values_list("pk", flat=True).first()
    if key is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{namespace}")
    return key


def _lock_namespace(tenant: str, namespace: str) -> int:
    """Return the id of a namespace that accepts topics, and block its deletion until commit."""
    for key, deleting in prepared.execute(_LOCK_NAMESPACE, [tenant, namespace]):
        if deleting:
            raise NamespaceDeleting(namespace=f"{tenant}/{namespace}")
        return int(key)
    raise NamespaceNotFound(namespace=f"{tenant}/{namespace}")


def _locking_name(name: TopicName) -> AbstractContextManager[None]:
    path = [name.tenant, name.namespace, name.name]
    return _locking(f"{_FIND} FOR NO KEY UPDATE OF topic", path, topic=str(name))


@contextmanager
def _locking(statement: str, values: prepared.Values, *, topic: str) -> Iterator[None]:
    """Lock a topic in the round trip of the block's query, or raise TopicNotFound.

    The lock and the query must be two statements, because a statement takes its snapshot before it waits for
    a lock.
    """
    fetch_locked = prepared.defer(statement, values)
    yield
    if not fetch_locked():  # The topic was created between the two statements.
        raise TopicNotFound(topic=topic)


def _to_record(row: prepared.Row) -> TopicRecord:
    tenant, namespace, name, incarnation, revision, epoch, next_segment_id, segments, *rest = row
    properties, policy, namespace_policy, created_at, split_at, merge_at, rebucket_at = rest

    return TopicRecord(
        name=TopicName(tenant, namespace, name),
        incarnation=incarnation,
        revision=revision,
        layout=Layout(epoch, next_segment_id, parse_segments(segments)),
        properties=properties,
        auto_scale_policy=policy,
        namespace_policy=namespace_policy,
        created_at_ms=milliseconds(created_at),
        last_split_at_ms=optional_milliseconds(split_at),
        last_merge_at_ms=optional_milliseconds(merge_at),
        last_rebucket_at_ms=optional_milliseconds(rebucket_at),
    )


# Summaries

MAX_EXACT_COUNT = 10_000
"""Filtered lists stop counting matches at this number."""
_SORT_COLUMNS = {
    "name": "name",
    "created": "created_at",
    "segments": "active_segments",
    "rate": "msg_rate_in",
}
_STATS_SORT_COLUMNS = {
    "published": "msg_rate_in",
    "delivered": "msg_rate_out",
    "backlog": "backlog",
    "lag": "lag_ms",
    "storage": "storage_bytes",
}


class ListedStats(NamedTuple):
    """The stats collector's last measurement of a topic. `Measurement` describes the fields."""

    measured_at_ms: int
    rates: Rates | None
    backlog: int
    lag_ms: int | None
    storage_bytes: int
    is_stale: bool
    counts_entries: bool
    is_backlog_known: bool


@dataclass(frozen=True, slots=True)
class TopicSummaryRecord:
    """One entry in a topic list. `msg_rate_in` comes from the latest load report."""

    name: str
    namespace: str
    epoch: int
    active_segments: int
    sealed_segments: int
    created_at_ms: int
    last_decision: DecisionRecord | None
    changing_layout: bool
    msg_rate_in: float
    properties: Mapping[str, str]
    stats: ListedStats | None
    is_lagging: bool
    writes_paused: bool
    own_retention_seconds: int | None
    namespace_retention_seconds: int | None


@dataclass(frozen=True, slots=True)
class TopicFilter:
    """Filters and sort order of a topic list. See `match_topic` for `search`."""

    search: str = ""
    properties: Mapping[str, str] = field(default_factory=dict)
    changing_layout: bool | None = None
    activity: Activity | None = None
    sort: str = "name"
    descending: bool = False

    @property
    def is_filtered(self) -> bool:
        return bool(self.search or self.properties or self.activity or self.changing_layout is not None)


@dataclass(frozen=True, slots=True)
class Page:
    """A page of topics. If `exact` is false, `total` is a lower bound."""

    topics: list[TopicSummaryRecord]
    total: int
    exact: bool


def list_summaries(*, tenant: str, namespace: str, criteria: TopicFilter, limit: int, offset: int) -> Page:
    """Return a page of topics, breaking ties by name, or raise NamespaceNotFound."""
    rows = Topic.objects.filter(namespace_id=namespace_id(tenant, namespace))
    return summarize(rows, criteria=criteria, limit=limit, offset=offset)


def summarize(rows: QuerySet[Topic], *, criteria: TopicFilter, limit: int, offset: int) -> Page:
    """Return a page of the rows that match the criteria."""
    rows = _matching(rows, criteria)
    ordered = _sorted(rows, criteria).select_related("namespace", "stats")
    write_pauses = WritePause.objects.filter(topic=OuterRef("pk")).exclude(paused_until__lte=ClockTimestamp())
    ordered = ordered.annotate(changing_layout=_unfinished(), writes_paused=Exists(write_pauses))

    page_rows = list(ordered[offset : offset + limit])
    incarnations = [row.pk for row in page_rows]
    last_decisions = autoscale.latest_decision_by_topic(incarnations)
    lagging = stats.find_lagging_topics(incarnations)
    summaries = [
        _summary_record(row, last_decisions.get(row.pk), is_lagging=row.pk in lagging) for row in page_rows
    ]

    if not criteria.is_filtered:
        return Page(summaries, rows.count(), exact=True)
    total = rows.order_by()[: MAX_EXACT_COUNT + 1].count()
    return Page(summaries, min(total, MAX_EXACT_COUNT), exact=total <= MAX_EXACT_COUNT)


def _matching(rows: QuerySet[Topic], criteria: TopicFilter) -> QuerySet[Topic]:
    if criteria.search:
        rows = rows.filter(match_topic(criteria.search))
    if criteria.properties:
        rows = rows.filter(properties__contains=dict(criteria.properties))
    if criteria.changing_layout is not None:
        rows = rows.filter(_unfinished() if criteria.changing_layout else ~_unfinished())
    if criteria.activity:
        rows = filter_by_activity(rows, criteria.activity)
    return rows


def _unfinished() -> Exists:
    return Exists(Operation.objects.filter(topic_id=OuterRef("pk"), outcome=None))


def _sorted(rows: QuerySet[Topic], criteria: TopicFilter) -> QuerySet[Topic]:
    if criteria.sort == "match":
        is_exact = ExpressionWrapper(Q(name=criteria.search.rpartition("/")[2]), BooleanField())
        return rows.order_by(is_exact.desc(), "name", "namespace_id")
    if criteria.sort in _STATS_SORT_COLUMNS:
        value = F(f"stats__{_STATS_SORT_COLUMNS[criteria.sort]}")
        order = value.desc(nulls_last=True) if criteria.descending else value.asc(nulls_first=True)
        return rows.order_by(order, "name", "namespace_id")

    columns = dict.fromkeys((_SORT_COLUMNS[criteria.sort], "name", "namespace_id"))
    sign = "-" if criteria.descending else ""
    return rows.order_by(*(f"{sign}{column}" for column in columns))


def _summary_record(row: Topic, decision: DecisionRecord | None, *, is_lagging: bool) -> TopicSummaryRecord:
    return TopicSummaryRecord(
        name=row.name,
        namespace=str(row.namespace),
        epoch=row.epoch,
        active_segments=row.active_segments,
        sealed_segments=row.sealed_segments,
        created_at_ms=milliseconds(row.created_at),
        last_decision=decision,
        changing_layout=row.changing_layout,  # type: ignore[attr-defined]
        msg_rate_in=row.msg_rate_in,
        properties=row.properties,
        stats=_to_stats(getattr(row, "stats", None)),
        is_lagging=is_lagging,
        writes_paused=row.writes_paused,  # type: ignore[attr-defined]
        own_retention_seconds=row.retention_seconds,
        namespace_retention_seconds=row.namespace.retention_seconds,
    )


def _to_stats(row: TopicStats | None) -> ListedStats | None:
    if row is None or row.measured_at_ms is None:
        return None
    return ListedStats(
        measured_at_ms=row.measured_at_ms,
        rates=row.known_rates,
        backlog=row.backlog,
        lag_ms=row.known_lag_ms,
        storage_bytes=row.storage_bytes,
        is_stale=row.is_stale,
        counts_entries=row.counts_entries,
        is_backlog_known=row.is_backlog_known,
    )


# Tombstones

MAX_TOMBSTONES = 1_000_000
MAX_KNOWN_CONSUMERS = 1_000_000


def insert_tombstone(name: TopicName) -> None:
    """Record a deletion, and drop the records that precede the last `MAX_TOMBSTONES` deletions."""
    insert = "INSERT INTO scalable_topictombstone (topic) VALUES (%s) RETURNING id"
    ((key,),) = prepared.execute(insert, [str(name)])
    prepared.defer(
        "DELETE FROM scalable_topictombstone WHERE id <= %s", [key - MAX_TOMBSTONES], prepare=False
    )


def has_recent_tombstone(name: TopicName, *, seconds: float) -> bool:
    """Return whether a topic with this name was deleted within the last `seconds`."""
    since = ClockTimestamp() - timedelta(seconds=seconds)
    return TopicTombstone.objects.filter(topic=str(name), deleted_at__gt=since).exists()


def mark_tombstone_requested(name: TopicName) -> bool:
    """Note that a client has asked for a deleted topic. Return False if it has no tombstone."""
    return TopicTombstone.objects.filter(topic=str(name)).update(requested_at=ClockTimestamp()) > 0


def is_tombstone_requested(name: TopicName, *, seconds: float) -> bool:
    since = ClockTimestamp() - timedelta(seconds=seconds)
    return TopicTombstone.objects.filter(topic=str(name), requested_at__gt=since).exists()


def delete_tombstone(name: TopicName) -> bool:
    """Remove the record of a deletion, and return whether there was one."""
    statement = "DELETE FROM scalable_topictombstone WHERE topic = %s RETURNING id"
    return bool(prepared.execute(statement, [str(name)], prepare=False))


def write_last_request(digest: str, request_id: int) -> None:
    """Replace a consumer's record, and drop the records that precede the last `MAX_KNOWN_CONSUMERS`."""
    new_id = KnownConsumer.objects.create(digest=digest, request_id=request_id).pk

    is_replaced = Q(digest=digest, pk__lt=new_id)
    is_too_old = Q(pk__lte=new_id - MAX_KNOWN_CONSUMERS)
    KnownConsumer.objects.filter(is_replaced | is_too_old).delete()


def write_known_member(digest: str, consumer_id: int, *, is_known: bool) -> None:
    """Add or remove the record of a V5 consumer. Other consumers with the same digest keep their records."""
    KnownConsumer.objects.filter(digest=digest, request_id=consumer_id).delete()
    if is_known:
        KnownConsumer.objects.create(digest=digest, request_id=consumer_id)


def find_last_request(digest: str) -> int | None:
    return KnownConsumer.objects.filter(digest=digest).values_list("request_id", flat=True).last()


# Cascading deletes
#
# Delete a row and its dependent rows in one statement. The ORM needs one or two statements per table.


def _delete_cascading(model: type[Model], key: int) -> None:
    """Delete the row with this `id`, and all rows that refer to it through `on_delete=CASCADE`.

    No signals are sent. If any other reference to a deleted row remains, the commit fails.
    """
    prepared.execute(_build_cascade(model), {"key": key})


@functools.cache
def _build_cascade(model: type[Model]) -> str:
    statements = _delete_dependents(model, "%(key)s")
    steps = [f"step_{number} AS ({statement})" for number, statement in enumerate(statements)]
    return f"WITH {', '.join(steps)} DELETE FROM {model._meta.db_table} WHERE id = %(key)s"


def _delete_dependents(model: type[Model], keys: str) -> Iterator[str]:
    """Yield a DELETE for each dependent table. They share a snapshot, so their order does not matter."""
    for relation in model._meta.get_fields(include_hidden=True):
        if isinstance(relation, ManyToOneRel) and relation.on_delete is CASCADE:
            child = relation.field.model
            rows = f"FROM {child._meta.db_table} WHERE {relation.field.column} = {keys}"
            yield f"DELETE {rows}"
            yield from _delete_dependents(child, f"ANY(ARRAY(SELECT {child._meta.pk.column} {rows}))")
