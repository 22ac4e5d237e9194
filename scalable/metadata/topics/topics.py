"""Read and write topics and their layouts."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.db import IntegrityError, connection, transaction
from django.db.models import QuerySet

from scalable.domain.errors import (
    EpochMismatch,
    NamespaceDeleting,
    NamespaceNotFound,
    TopicExists,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.cursors import cursor_names
from scalable.domain.topics.layout import Layout, Segment
from scalable.domain.topics.operations import OperationKind
from scalable.metadata.autoscale import evaluations
from scalable.metadata.clock import milliseconds, optional_milliseconds, to_datetime
from scalable.metadata.topics.retention import write_history
from scalable.metadata.topics.segments import insert_segments, read_segments, segment_columns
from scalable.models import ControllerLease, Namespace, Subscription
from scalable.models import Segment as SegmentRow
from scalable.models import Topic as TopicRow

_LOCK_NAMESPACE = "SELECT id, deleting FROM scalable_namespace WHERE tenant = %s AND name = %s FOR SHARE"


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
    rows = read_segments(
        SegmentRow.objects.filter(**_name_filter(name, "topic__")),
        "topic_id",
        "topic__epoch",
        "topic__revision",
        "topic__next_segment_id",
    )
    incarnation, *versions = rows[0][1] if rows else (None,)
    topic = TopicRow.objects.select_related("namespace").filter(pk=incarnation).first() if rows else None
    if topic is None:
        raise TopicNotFound(topic=str(name))
    # The topic row was read later and may be newer. Use the versions that were read with the segments.
    topic.epoch, topic.revision, topic.next_segment_id = versions
    return _to_record(topic, [segment for segment, _ in rows])


def find_name(incarnation: int) -> TopicName | None:
    topic = TopicRow.objects.select_related("namespace").filter(pk=incarnation).first()
    return None if topic is None else _name(topic)


def has_allocated(incarnation: int, segment_id: int) -> bool:
    """Return whether the topic has ever allocated this segment id."""
    return TopicRow.objects.filter(pk=incarnation, next_segment_id__gt=segment_id).exists()


def lock(name: TopicName) -> TopicRecord:
    """Lock and return a topic, or raise TopicNotFound."""
    return _lock(TopicRow.objects.filter(**_name_filter(name)), str(name))


def lock_incarnation(incarnation: int) -> TopicRecord:
    """Lock and return the topic with this incarnation, or raise TopicNotFound."""
    return _lock(TopicRow.objects.filter(pk=incarnation), f"#{incarnation}")


def lock_many(incarnations: Collection[int], *, skip_locked: bool) -> list[TopicRecord]:
    """Lock and return topics in incarnation order, skipping deleted ones."""
    rows = TopicRow.objects.filter(pk__in=incarnations).select_related("namespace").order_by("pk")
    return _to_records(list(rows.select_for_update(no_key=True, of=("self",), skip_locked=skip_locked)))


def read_many(incarnations: Collection[int]) -> list[TopicRecord]:
    """Return topics without locking. The segments may be newer than the other fields."""
    return _to_records(list(TopicRow.objects.filter(pk__in=incarnations).select_related("namespace")))


def _to_records(rows: Sequence[TopicRow]) -> list[TopicRecord]:
    segments: dict[int, list[Segment]] = {row.pk: [] for row in rows}
    for segment, (incarnation,) in read_segments(
        SegmentRow.objects.filter(topic_id__in=segments), "topic_id"
    ):
        segments[incarnation].append(segment)
    return [_to_record(row, segments[row.pk]) for row in rows]


def lock_row(incarnation: int) -> None:
    """Lock a topic without loading its layout, or raise TopicNotFound."""
    if not TopicRow.objects.select_for_update(no_key=True).filter(pk=incarnation).values_list("pk").first():
        raise TopicNotFound(topic=f"#{incarnation}")


def lock_to_delete(name: TopicName) -> TopicRecord:
    """Lock a topic, its controller lease and its subscriptions. Return the topic or raise TopicNotFound.

    A cascading delete ignores the lock order. Without these locks it could deadlock, or miss rows that
    concurrent transactions add.
    """
    topic = _lock(TopicRow.objects.filter(**_name_filter(name)), str(name), to_delete=True)
    for rows in (ControllerLease.objects, Subscription.objects):
        list(rows.select_for_update().filter(topic_id=topic.incarnation).order_by("pk").values_list("pk"))
    return topic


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


def list_subscription_modes(incarnation: int) -> list[tuple[str, bool]]:
    """Return (name, key_shared) for each subscription. The list is stable while the topic is locked."""
    rows = Subscription.objects.filter(topic_id=incarnation).order_by("name")
    return list(rows.values_list("name", "key_shared"))


def list_cursor_names(
    subscriptions: Iterable[tuple[str, bool]], entry_bucket_splits: Sequence[int]
) -> list[str]:
    """Return the cursor names that these subscriptions need in a segment with these entry buckets."""
    return [
        cursor
        for name, key_shared in subscriptions
        for cursor in cursor_names(name, key_shared, entry_bucket_splits)
    ]


def segment_ids(incarnations: Collection[int]) -> set[tuple[int, int]]:
    """Return (incarnation, segment id) for the active and sealed segments of these topics."""
    rows = SegmentRow.objects.filter(topic_id__in=incarnations)
    return set(rows.values_list("topic_id", "segment_id"))


# Except for `insert`, the write functions below require the caller to hold the topic lock.


def insert(
    *, name: TopicName, layout: Layout, properties: Mapping[str, str], created_at: datetime
) -> TopicRecord:
    """Create a topic with its initial segments.

    Raises NamespaceNotFound, NamespaceDeleting or TopicExists.
    """
    row = TopicRow(
        namespace_id=_lock_namespace(name.tenant, name.namespace),
        name=name.name,
        epoch=layout.epoch,
        next_segment_id=layout.next_segment_id,
        properties=dict(properties),
        created_at=created_at,
        active_segments=len(layout.active),
        sealed_segments=len(layout.segments) - len(layout.active),
    )
    if TopicRow.objects.filter(**_name_filter(name)).exists():
        raise TopicExists(topic=str(name))
    try:
        with transaction.atomic():
            row.save(force_insert=True)
    except IntegrityError as error:
        # A concurrent request created the topic after the check above.
        raise TopicExists(topic=str(name)) from error
    insert_segments(row.pk, layout.segments.values())
    return _to_record(TopicRow.objects.select_related("namespace").get(pk=row.pk), layout.segments.values())


def reserve(topic: TopicRecord, layout: Layout) -> int:
    """Reserve the segment ids that `layout` has allocated and return the new revision."""
    return increment_revision(topic.incarnation, next_segment_id=layout.next_segment_id)


def write_layout(
    topic: TopicRecord, layout: Layout, *, end_offsets: Mapping[int, int] | None = None, **columns: Any
) -> int:
    """Store a new layout, writing only the segments that changed, and return the new revision.

    Removed segments move to the pruned history with their `end_offsets`. `columns` are extra updates to
    the topic row.
    """
    before = topic.layout.segments
    changed = [segment for key, segment in layout.segments.items() if before.get(key) not in (None, segment)]
    # Seal first, because the constraint against overlapping active ranges is not deferred.
    for segment in sorted(changed, key=lambda segment: segment.is_active):
        _segment_rows(topic.incarnation, segment.segment_id).update(**segment_columns(segment))
    added = layout.segments.keys() - before.keys()
    insert_segments(topic.incarnation, (layout.segments[key] for key in added))
    removed = [segment for key, segment in before.items() if key not in layout.segments]
    if removed:
        write_history(topic.incarnation, removed, end_offsets or {})
        ids = [segment.segment_id for segment in removed]
        SegmentRow.objects.filter(topic_id=topic.incarnation, segment_id__in=ids).delete()
    counters: dict[str, Any] = {
        "epoch": layout.epoch,
        "next_segment_id": layout.next_segment_id,
        "active_segments": len(layout.active),
        "sealed_segments": len(layout.segments) - len(layout.active),
    }
    if any(not segment.is_active for segment in changed):
        # An idle topic is swept rarely, but now it has a segment to prune.
        counters["next_sweep_at"] = None
    evaluations.schedule(topic.incarnation)
    return increment_revision(topic.incarnation, **counters, **columns)


def write_layout_change(
    topic: TopicRecord, layout: Layout, *, kind: OperationKind, started_at_ms: int
) -> int:
    """Store the layout that an operation produced, and record its start time for the cooldown."""
    columns: dict[str, Any] = {f"last_{kind.value.lower()}_at": to_datetime(started_at_ms)}
    return write_layout(topic, layout, **columns)


def increment_revision(incarnation: int, **columns: Any) -> int:
    """Increment and return a topic's revision, also updating `columns`, or raise TopicNotFound."""
    assignments = ", ".join(["revision = revision + 1", *(f"{column} = %({column})s" for column in columns)])
    statement = f"UPDATE scalable_topic SET {assignments} WHERE id = %(key)s RETURNING revision"
    with connection.cursor() as cursor:
        cursor.execute(statement, {**columns, "key": incarnation})
        row: tuple[int] | None = cursor.fetchone()
    if row is None:
        raise TopicNotFound(topic=f"#{incarnation}")
    return row[0]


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


def write_auto_scale_policy(incarnation: int, override: dict[str, Any] | None) -> None:
    """Replace a topic's policy override and schedule an evaluation."""
    TopicRow.objects.filter(pk=incarnation).update(auto_scale_policy=override)
    evaluations.schedule(incarnation)


def delete(incarnation: int) -> None:
    """Delete a topic and all its metadata. Call `lock_to_delete` first."""
    TopicRow.objects.filter(pk=incarnation).delete()


def _name_filter(name: TopicName, prefix: str = "") -> dict[str, Any]:
    return {
        f"{prefix}namespace__tenant": name.tenant,
        f"{prefix}namespace__name": name.namespace,
        f"{prefix}name": name.name,
    }


def namespace_id(tenant: str, namespace: str) -> int:
    """Return a namespace's primary key or raise NamespaceNotFound."""
    key = Namespace.objects.filter(tenant=tenant, name=namespace).values_list("pk", flat=True).first()
    if key is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{namespace}")
    return key


def _lock_namespace(tenant: str, namespace: str) -> int:
    """Return the id of a namespace that accepts topics, and block its deletion until commit."""
    with connection.cursor() as cursor:
        cursor.execute(_LOCK_NAMESPACE, [tenant, namespace])
        row: tuple[int, bool] | None = cursor.fetchone()
    if row is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{namespace}")
    if row[1]:
        raise NamespaceDeleting(namespace=f"{tenant}/{namespace}")
    return row[0]


def _lock(rows: QuerySet[TopicRow], label: str, *, to_delete: bool = False) -> TopicRecord:
    topic = rows.select_related("namespace").select_for_update(no_key=not to_delete, of=("self",)).first()
    if topic is None:
        raise TopicNotFound(topic=label)
    # Use a second query. The snapshot of the first one predates any wait for the lock.
    return _to_record(
        topic, [segment for segment, _ in read_segments(SegmentRow.objects.filter(topic_id=topic.pk))]
    )


def _name(topic: TopicRow) -> TopicName:
    return TopicName(topic.namespace.tenant, topic.namespace.name, topic.name)


def _to_record(topic: TopicRow, segments: Iterable[Segment]) -> TopicRecord:
    by_id = {segment.segment_id: segment for segment in segments}
    return TopicRecord(
        name=_name(topic),
        incarnation=topic.pk,
        revision=topic.revision,
        layout=Layout(topic.epoch, topic.next_segment_id, by_id),
        properties=topic.properties,
        auto_scale_policy=topic.auto_scale_policy,
        namespace_policy=topic.namespace.auto_scale_policy,
        created_at_ms=milliseconds(topic.created_at),
        last_split_at_ms=optional_milliseconds(topic.last_split_at),
        last_merge_at_ms=optional_milliseconds(topic.last_merge_at),
        last_rebucket_at_ms=optional_milliseconds(topic.last_rebucket_at),
    )


def _segment_rows(incarnation: int, segment_id: int) -> QuerySet[SegmentRow]:
    return SegmentRow.objects.filter(topic_id=incarnation, segment_id=segment_id)
