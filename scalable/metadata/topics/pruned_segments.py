"""Queries for the history of pruned segments and for key lookups."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from django.db.models import QuerySet

from scalable.domain.keyspace import HashRange
from scalable.domain.topics.segment import Segment
from scalable.metadata.clock import milliseconds
from scalable.models import Assignment, PrunedSegment


@dataclass(frozen=True, slots=True)
class PrunedSegmentRecord:
    """A pruned segment with its complete lists of parents and children."""

    segment_id: int
    hash_range: HashRange
    parent_ids: tuple[int, ...]
    child_ids: tuple[int, ...]
    created_epoch: int
    sealed_epoch: int
    created_at_ms: int
    sealed_at_ms: int
    pruned_at_ms: int
    end_offset: int


def page(incarnation: int, *, limit: int, offset: int = 0) -> tuple[list[PrunedSegmentRecord], int]:
    """Return a page of pruned segments, most recently pruned first, and the total count."""
    rows = PrunedSegment.objects.filter(topic_id=incarnation).order_by("-pk")
    return _to_records(rows[offset : offset + limit]), rows.count()


def containing_hash(incarnation: int, hash16: int, *, limit: int) -> list[PrunedSegmentRecord]:
    """Return the `limit` newest pruned segments whose range contains a hash."""
    rows = PrunedSegment.objects.filter(
        topic_id=incarnation, hash_start__lte=hash16, hash_end__gte=hash16
    ).order_by("-created_epoch", "-segment_id")
    return _to_records(rows[:limit])


def ranges(refs: Collection[tuple[int, int]]) -> dict[tuple[int, int], HashRange]:
    """Return the hash ranges of pruned segments, keyed by (incarnation, segment id)."""
    if not refs:
        return {}
    rows = PrunedSegment.objects.filter(
        topic_id__in={topic_id for topic_id, _ in refs}, segment_id__in={segment_id for _, segment_id in refs}
    )
    found = rows.values_list("topic_id", "segment_id", "hash_start", "hash_end")
    return {(topic_id, segment_id): HashRange(start, end) for topic_id, segment_id, start, end in found}


def sealed_since(incarnations: Collection[int], since: datetime) -> dict[int, list[PrunedSegmentRecord]]:
    """Return each topic's pruned segments that were sealed at or after `since`."""
    found: dict[int, list[PrunedSegmentRecord]] = defaultdict(list)
    for row in PrunedSegment.objects.filter(topic_id__in=incarnations, sealed_at__gte=since):
        found[row.topic_id].append(_to_record(row))
    return found


def all_parents(incarnation: int, segments: Collection[Segment]) -> dict[int, set[int]]:
    """Return each segment's parent ids, including pruned parents, which the layout no longer lists."""
    parents = {segment.segment_id: set(segment.parent_ids) for segment in segments}
    earlier = PrunedSegment.objects.filter(topic_id=incarnation, child_ids__overlap=list(parents))
    for parent_id, child_ids in earlier.values_list("segment_id", "child_ids"):
        for child_id in parents.keys() & set(child_ids):
            parents[child_id].add(parent_id)
    return parents


def owners(incarnation: int, segment_ids: Collection[int]) -> dict[tuple[int, int, int], str]:
    """Return the consumers that own these segments, keyed by (subscription id, segment id, bucket)."""
    rows = Assignment.objects.filter(
        subscription__topic_id=incarnation, segment_id__in=segment_ids, owner__isnull=False
    )
    found = rows.values_list("subscription_id", "segment_id", "bucket", "owner")
    return {(key, segment_id, bucket): str(owner) for key, segment_id, bucket, owner in found}


def _to_records(rows: QuerySet[PrunedSegment]) -> list[PrunedSegmentRecord]:
    return [_to_record(row) for row in rows]


def _to_record(row: PrunedSegment) -> PrunedSegmentRecord:
    return PrunedSegmentRecord(
        row.segment_id,
        HashRange(row.hash_start, row.hash_end),
        tuple(row.parent_ids),
        tuple(row.child_ids),
        row.created_epoch,
        row.sealed_epoch,
        milliseconds(row.created_at),
        milliseconds(row.sealed_at),
        milliseconds(row.pruned_at),
        row.end_offset,
    )
