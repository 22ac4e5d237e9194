"""Convert between segment rows and domain `Segment` values."""

import json
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from django.db.models import QuerySet

from scalable.domain.keyspace import HashRange
from scalable.domain.topics.segment import NOT_SEALED_MS, Segment, SegmentState
from scalable.metadata.clock import Milliseconds, to_datetime
from scalable.models import Segment as SegmentRow
from scalable.utils import prepared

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
LAYOUT_SEGMENTS = f"""(
SELECT coalesce(json_agg(json_build_array(
           {", ".join(_COLUMNS)},
           (extract(epoch FROM created_at) * 1000)::bigint, (extract(epoch FROM sealed_at) * 1000)::bigint
       )), '[]')
  FROM scalable_segment WHERE topic_id = topic.id
)"""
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
    segment_id, start, end, state, parents, children, created, sealed, splits, created_ms, sealed_ms = row[
        :_WIDTH
    ]
    return Segment(
        segment_id=segment_id,
        hash_range=HashRange(start, end),
        state=_STATES[state],
        parent_ids=tuple(parents),
        child_ids=tuple(children),
        created_epoch=created,
        sealed_epoch=sealed,
        created_at_ms=created_ms,
        sealed_at_ms=NOT_SEALED_MS if sealed_ms is None else sealed_ms,
        entry_bucket_splits=tuple(splits),
    )


def insert_segments(incarnation: int, segments: Iterable[Segment]) -> None:
    """Insert segments in batches. JSON avoids the ORM's per-row cost, as there can be 65,536 segments."""
    remaining = iter(segments)
    while batch := list(islice(remaining, _INSERT_BATCH_SIZE)):
        rows = [{"segment_id": segment.segment_id, **segment_columns(segment)} for segment in batch]
        prepared.execute(_INSERT, [incarnation, json.dumps(rows, default=str)])


def update_segment(incarnation: int, segment: Segment) -> None:
    columns = segment_columns(segment)
    assignments = ", ".join(f"{column} = %s" for column in columns)
    prepared.execute(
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
