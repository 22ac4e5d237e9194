"""Queries for the retention sweep schedule and the cleanup after pruning."""

from collections.abc import Collection, Mapping

from django.db import connection
from django.db.models import Max, Value
from django.db.models.functions import Greatest

from scalable.db import prepared
from scalable.domain.segments import Segment
from scalable.metadata.clock import ClockTimestamp, optional_milliseconds, to_datetime
from scalable.metadata.segments import all_parents
from scalable.models import (
    Assignment,
    Operation,
    PrunedSegment,
    SegmentLoad,
    SegmentSuspects,
    Subscription,
    Topic,
)

MAX_PRUNED_SEGMENTS = 10_000
"""The number of pruned segments retained in each topic's history."""

MIN_FINISHED_OPERATIONS = 1_000
MAX_FINISHED_OPERATIONS = 10_000
OPERATION_RETENTION_SECONDS = 30 * 86_400
"""A topic retains its finished operations for this long, within the minimum and the maximum number."""

_DELETE_BATCH_SIZE = 500

# ARRAY(...) is evaluated once. An IN subquery may be re-evaluated per row, and with SKIP LOCKED it would then
# return different rows each time and exceed its LIMIT.
_TAKE_DUE = """
UPDATE scalable_topic SET next_sweep_at = clock_timestamp() + make_interval(secs => %(seconds)s)
WHERE id = ANY(ARRAY(
    SELECT id FROM scalable_topic
    WHERE (next_sweep_at IS NULL OR next_sweep_at <= clock_timestamp())
      AND NOT EXISTS (SELECT FROM scalable_attachedtopic WHERE topic_id = scalable_topic.id)
    ORDER BY next_sweep_at NULLS FIRST LIMIT %(limit)s
    FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id, idle_sweeps
"""
_TRIM_ONLY = """
SELECT t.id, t.retention_seconds, n.retention_seconds
FROM scalable_topic t JOIN scalable_namespace n ON n.id = t.namespace_id
WHERE t.id = ANY(%s) AND t.sealed_segments = 0
  AND NOT EXISTS (SELECT FROM scalable_operation WHERE topic_id = t.id OFFSET %s)
"""
_WRITE_IDLE_SWEEPS = """
UPDATE scalable_topic SET idle_sweeps = %s, next_sweep_at = clock_timestamp() + make_interval(secs => %s)
WHERE id = ANY(ARRAY(
    SELECT id FROM scalable_topic WHERE id = ANY(%s) AND next_sweep_at IS NOT NULL
    FOR NO KEY UPDATE SKIP LOCKED
))
"""
_EXPIRED = """
SELECT count(*), array_agg(segment_id ORDER BY segment_id) FILTER (WHERE cardinality(parent_ids) = 0)
FROM scalable_segment WHERE topic_id = %s AND sealed_at <= %s
"""
_EXPIRED_OPERATIONS = """
SELECT id FROM (
    SELECT id, created_at, row_number() OVER (ORDER BY created_at DESC, id DESC) AS rank
    FROM scalable_operation WHERE topic_id = %(topic)s AND outcome IS NOT NULL
) AS finished
WHERE rank > %(max)s OR (rank > %(min)s AND created_at < now() - make_interval(secs => %(seconds)s))
LIMIT %(limit)s
"""
_TRIM_HISTORY = """
DELETE FROM scalable_prunedsegment WHERE topic_id = %(topic)s AND id <= (
    SELECT id FROM scalable_prunedsegment WHERE topic_id = %(topic)s ORDER BY id DESC OFFSET %(keep)s LIMIT 1
)
"""


def take_due(*, limit: int, interval_seconds: float) -> dict[int, int]:
    """Claim topics that are due for a sweep by rescheduling them `interval_seconds` from now.

    Return each topic's number of consecutive idle sweeps. Locked and attached topics are skipped.
    """
    with connection.cursor() as cursor:
        cursor.execute(_TAKE_DUE, {"seconds": interval_seconds, "limit": limit})
        return dict(cursor.fetchall())


def find_trim_only(incarnations: Collection[int]) -> list[tuple[int, int | None, int | None]]:
    """Return the topics without sealed segments, and with too few operations to trim.

    Each has its incarnation, and the retention overrides of the topic and of its namespace in seconds.
    """
    with connection.cursor() as cursor:
        cursor.execute(_TRIM_ONLY, [list(incarnations), MIN_FINISHED_OPERATIONS])
        return list(cursor.fetchall())


def read_expired(incarnation: int, *, sealed_by_ms: int) -> tuple[int, list[int]]:
    """Count the segments that were sealed by a time, and list those that have no parents, oldest first."""
    with connection.cursor() as cursor:
        cursor.execute(_EXPIRED, [incarnation, to_datetime(max(0, sealed_by_ms))])
        count, roots = cursor.fetchone()
    return count, roots or []


def sweep_soon(incarnation: int) -> None:
    """Make a topic due for the next sweep."""
    prepared.execute("UPDATE scalable_topic SET next_sweep_at = NULL WHERE id = %s", [incarnation])


def raise_deleted_until(incarnation: int, stored_at_ms: int) -> None:
    """Record that a locked topic has lost a message that was stored at this time."""
    newest = Greatest("deleted_until", Value(to_datetime(stored_at_ms)))
    Topic.objects.filter(pk=incarnation).update(deleted_until=newest)


def read_deleted_until_ms(incarnation: int) -> int | None:
    return optional_milliseconds(
        Topic.objects.filter(pk=incarnation).values_list("deleted_until", flat=True).first()
    )


def read_pruned_until_ms(incarnation: int) -> int | None:
    """Return when the last of the pruned segments that had messages was sealed."""
    rows = PrunedSegment.objects.filter(topic_id=incarnation, end_offset__gt=0)
    return optional_milliseconds(rows.aggregate(last=Max("sealed_at"))["last"])


def write_idle_sweeps(incarnations: Collection[int], count: int, *, pause_seconds: float) -> None:
    """Record the number of consecutive idle sweeps and schedule the next sweep.

    Skip a topic that is locked, or for which an immediate sweep was requested in the meantime.
    """
    with connection.cursor() as cursor:
        cursor.execute(_WRITE_IDLE_SWEEPS, [count, pause_seconds, list(incarnations)])


def delete_segment_state(incarnation: int, segment_ids: Collection[int]) -> list[int]:
    """Delete the assignments and loads of these segments. Return the affected subscription ids.

    Load rollups remain as history until they expire. The caller must hold the topic lock.
    """
    rows = Subscription.objects.select_for_update(no_key=True).filter(topic_id=incarnation).order_by("pk")
    subscription_ids = list(rows.values_list("pk", flat=True))

    assignments = Assignment.objects.filter(subscription_id__in=subscription_ids, segment_id__in=segment_ids)
    affected_ids = sorted(set(assignments.values_list("subscription_id", flat=True)))
    assignments.delete()

    SegmentSuspects.objects.filter(subscription_id__in=subscription_ids, segment_id__in=segment_ids).delete()
    SegmentLoad.objects.filter(topic_id=incarnation, segment_id__in=segment_ids).delete()
    return affected_ids


def trim_operations(incarnation: int) -> int:
    """Delete one batch of finished operations beyond the retention limit and return the count."""
    values = {
        "topic": incarnation,
        "min": MIN_FINISHED_OPERATIONS,
        "max": MAX_FINISHED_OPERATIONS,
        "seconds": OPERATION_RETENTION_SECONDS,
        "limit": _DELETE_BATCH_SIZE,
    }
    with connection.cursor() as cursor:
        cursor.execute(_EXPIRED_OPERATIONS, values)
        expired_ids = [operation_id for (operation_id,) in cursor.fetchall()]

    if expired_ids:
        Operation.objects.filter(pk__in=expired_ids).delete()
    return len(expired_ids)


def write_history(incarnation: int, segments: Collection[Segment], end_offsets: Mapping[int, int]) -> None:
    """Add segments to the pruned history and trim it. The caller must hold the topic lock."""
    parents = all_parents(incarnation, segments)
    PrunedSegment.objects.bulk_create(
        PrunedSegment(
            topic_id=incarnation,
            segment_id=segment.segment_id,
            hash_start=segment.hash_range.start,
            hash_end=segment.hash_range.end,
            parent_ids=sorted(parents[segment.segment_id]),
            child_ids=list(segment.child_ids),
            created_epoch=segment.created_epoch,
            sealed_epoch=segment.sealed_epoch,
            created_at=to_datetime(segment.created_at_ms),
            sealed_at=to_datetime(segment.sealed_at_ms),
            pruned_at=ClockTimestamp(),
            end_offset=end_offsets.get(segment.segment_id, 0),
        )
        for segment in sorted(segments, key=lambda segment: segment.segment_id)
    )

    with connection.cursor() as cursor:
        cursor.execute(_TRIM_HISTORY, {"topic": incarnation, "keep": MAX_PRUNED_SEGMENTS})
