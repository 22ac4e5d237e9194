"""Queries for a topic's current and pruned segments."""

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from typing import Any

from django.db.models import QuerySet

from scalable.db import prepared
from scalable.domain.keyspace import HashRange
from scalable.domain.segments import NOT_SEALED_MS, Segment, SegmentState
from scalable.metadata.clock import Milliseconds, milliseconds, to_datetime
from scalable.models import Assignment, PrunedSegment
from scalable.models import Segment as SegmentRow
from scalable.wire.frames import SegmentFrame

# Current segments

_COLUMNS = (
    "segment_id",
    "hash_start",
    "hash_end",
    "state",
    "parent_ids",
    "child_ids",
    "created_epoch",
    "sealed_epoch",
    "entry_bucket_splits",
)
_WIDTH = len(_COLUMNS) + 2
_INSERT_COLUMNS = ", ".join((*_COLUMNS, "created_at", "sealed_at"))
_INSERT = f"""
INSERT INTO scalable_segment (topic_id, {_INSERT_COLUMNS})
SELECT %s, {_INSERT_COLUMNS} FROM json_populate_recordset(NULL::scalable_segment, %s::json)
"""
SEGMENTS_AS_JSON = f"""
SELECT coalesce(json_agg(json_build_array(
           {", ".join(_COLUMNS)},
           (extract(epoch FROM created_at) * 1000)::bigint, (extract(epoch FROM sealed_at) * 1000)::bigint
       )), '[]')
"""
LAYOUT_SEGMENTS = f"({SEGMENTS_AS_JSON} FROM scalable_segment WHERE topic_id = topic.id)"
"""A subquery for all segments of the row named `topic`. Pass its value to `parse_segments`."""
_INSERT_BATCH_SIZE = 1_000
_STATES = {state.value: state for state in SegmentState}


def read_segments(rows: QuerySet[SegmentRow], *extra_columns: str) -> list[tuple[Segment, tuple[Any, ...]]]:
    """Return (segment, values of `extra_columns`) for each row.

    Layouts can be large and are read often, so this avoids building model instances and datetimes.
    """
    times = Milliseconds("created_at"), Milliseconds("sealed_at")
    values = rows.values_list(*_COLUMNS, *times, *extra_columns)
    return [(_segment(row), row[_WIDTH:]) for row in values]


def parse_segments(rows: Iterable[Sequence[Any]]) -> dict[int, Segment]:
    """Convert the value of `LAYOUT_SEGMENTS` to segments by id."""
    return {row[0]: _segment(row) for row in rows}


def _segment(row: Sequence[Any]) -> Segment:
    segment_id, hash_start, hash_end, state, parent_ids, child_ids = row[:6]
    created_epoch, sealed_epoch, splits, created_at_ms, sealed_at_ms = row[6:_WIDTH]

    return Segment(
        segment_id=segment_id,
        hash_range=HashRange(hash_start, hash_end),
        state=_STATES[state],
        parent_ids=tuple(parent_ids),
        child_ids=tuple(child_ids),
        created_epoch=created_epoch,
        sealed_epoch=sealed_epoch,
        created_at_ms=created_at_ms,
        sealed_at_ms=NOT_SEALED_MS if sealed_at_ms is None else sealed_at_ms,
        entry_bucket_splits=tuple(splits),
    )


def parse_frames(rows: Iterable[Sequence[Any]]) -> tuple[list[Segment], list[SegmentFrame]]:
    """Convert the value of `LAYOUT_SEGMENTS` to the active segments and the frames of the sealed ones.

    An old topic has thousands of sealed segments, and a frame is much cheaper to build than a `Segment`.
    """
    active, sealed = [], []
    for row in rows:
        segment_id, hash_start, hash_end, state, parent_ids, child_ids = row[:6]
        if _STATES[state] is SegmentState.ACTIVE:
            active.append(_segment(row))
            continue

        created_epoch, sealed_epoch, splits, created_at_ms, sealed_at_ms = row[6:_WIDTH]
        frame = SegmentFrame(
            segmentId=segment_id,
            start=hash_start,
            end=hash_end,
            state=state,
            parentIds=parent_ids,
            childIds=child_ids,
            createdAtEpoch=created_epoch,
            sealedAtEpoch=sealed_epoch,
            createdAtMs=created_at_ms,
            sealedAtMs=NOT_SEALED_MS if sealed_at_ms is None else sealed_at_ms,
            entryBucketSplits=splits,
        )
        sealed.append(frame)
    return active, sealed


def insert_segments(incarnation: int, segments: Iterable[Segment]) -> None:
    """Insert segments in batches. JSON avoids the ORM's per-row cost, as there can be 65,536 segments."""
    remaining = iter(segments)
    while batch := list(islice(remaining, _INSERT_BATCH_SIZE)):
        rows = [{"segment_id": segment.segment_id, **segment_columns(segment)} for segment in batch]
        # Deferring every batch would keep a large layout in memory, and its transaction idle.
        send = prepared.execute if len(batch) == _INSERT_BATCH_SIZE else prepared.defer
        send(_INSERT, [incarnation, json.dumps(rows, default=str)])


def update_segment(incarnation: int, segment: Segment) -> None:
    columns = segment_columns(segment)
    assignments = ", ".join(f"{column} = %s" for column in columns)
    prepared.defer(
        f"UPDATE scalable_segment SET {assignments} WHERE topic_id = %s AND segment_id = %s",
        [*columns.values(), incarnation, segment.segment_id],
    )


def segment_columns(segment: Segment) -> dict[str, Any]:
    """Return a segment's column values, excluding the topic and segment id."""
    return {
        "hash_start": segment.hash_range.start,
        "hash_end": segment.hash_range.end,
        "state": segment.state.value,
        "parent_ids": list(segment.parent_ids),
        "child_ids": list(segment.child_ids),
        "entry_bucket_splits": list(segment.entry_bucket_splits),
        "created_epoch": segment.created_epoch,
        "sealed_epoch": segment.sealed_epoch,
        "created_at": to_datetime(segment.created_at_ms),
        "sealed_at": None if segment.is_active else to_datetime(segment.sealed_at_ms),
    }


# Pruned segments and key lookups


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


def list_pruned(incarnation: int, *, limit: int, offset: int = 0) -> tuple[list[PrunedSegmentRecord], int]:
    """Return a page of pruned segments, most recently pruned first, and the total count."""
    rows = PrunedSegment.objects.filter(topic_id=incarnation).order_by("-pk")
    return _pruned_records(rows[offset : offset + limit]), rows.count()


def is_pruned(incarnation: int, segment_id: int) -> bool:
    """Return whether a segment is in the history of pruned segments."""
    return PrunedSegment.objects.filter(topic_id=incarnation, segment_id=segment_id).exists()


def pruned_containing_hash(incarnation: int, hash16: int, *, limit: int) -> list[PrunedSegmentRecord]:
    """Return the `limit` newest pruned segments whose range contains a hash."""
    rows = PrunedSegment.objects.filter(
        topic_id=incarnation, hash_start__lte=hash16, hash_end__gte=hash16
    ).order_by("-created_epoch", "-segment_id")
    return _pruned_records(rows[:limit])


def pruned_ranges(refs: Collection[tuple[int, int]]) -> dict[tuple[int, int], HashRange]:
    """Return the hash ranges of pruned segments, keyed by (incarnation, segment id)."""
    if not refs:
        return {}

    incarnations = {incarnation for incarnation, _ in refs}
    segment_ids = {segment_id for _, segment_id in refs}
    rows = PrunedSegment.objects.filter(topic_id__in=incarnations, segment_id__in=segment_ids)
    ranges = rows.values_list("topic_id", "segment_id", "hash_start", "hash_end")
    return {(topic_id, segment_id): HashRange(start, end) for topic_id, segment_id, start, end in ranges}


def sealed_since(incarnations: Collection[int], since: datetime) -> dict[int, list[PrunedSegmentRecord]]:
    """Return each topic's pruned segments that were sealed at or after `since`."""
    by_topic: dict[int, list[PrunedSegmentRecord]] = defaultdict(list)
    for row in PrunedSegment.objects.filter(topic_id__in=incarnations, sealed_at__gte=since):
        by_topic[row.topic_id].append(_pruned_record(row))
    return by_topic


def all_parents(incarnation: int, segments: Collection[Segment]) -> dict[int, set[int]]:
    """Return each segment's parent ids, including pruned parents, which the layout no longer lists."""
    parents = {segment.segment_id: set(segment.parent_ids) for segment in segments}

    pruned_parents = PrunedSegment.objects.filter(topic_id=incarnation, child_ids__overlap=list(parents))
    for parent_id, child_ids in pruned_parents.values_list("segment_id", "child_ids"):
        for child_id in parents.keys() & set(child_ids):
            parents[child_id].add(parent_id)
    return parents


def owners(incarnation: int, segment_ids: Collection[int]) -> dict[tuple[int, int, int], str]:
    """Return the consumers that own these segments, keyed by (subscription id, segment id, first hash)."""
    rows = Assignment.objects.filter(
        subscription__topic_id=incarnation, segment_id__in=segment_ids, owner__isnull=False
    )
    owned_ranges = rows.values_list("subscription_id", "segment_id", "hash_start", "owner")
    return {(key, segment_id, first): str(owner) for key, segment_id, first, owner in owned_ranges}


def _pruned_records(rows: QuerySet[PrunedSegment]) -> list[PrunedSegmentRecord]:
    return [_pruned_record(row) for row in rows]


def _pruned_record(row: PrunedSegment) -> PrunedSegmentRecord:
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
