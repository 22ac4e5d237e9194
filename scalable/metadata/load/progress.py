"""The load pipeline's watermarks and the progress of its queries."""

from dataclasses import dataclass
from datetime import datetime

import msgspec
from django.db import connection

from scalable.metadata.clock import milliseconds
from scalable.models import LoadProgress, LoadWatermark
from scalable.wire.loads import ReportedProgress

_ADVANCE = """
INSERT INTO scalable_loadwatermark AS stored (reporter, watermark, updated_at) VALUES (%s, %s, %s)
ON CONFLICT (reporter) DO UPDATE
   SET watermark = greatest(stored.watermark, excluded.watermark), updated_at = excluded.updated_at
"""
_RECORD = """
INSERT INTO scalable_loadprogress AS stored
       (query, query_id, batch_id, duration_ms, watermark_ms, reported_at_ms,
        malformed, late, future, missing)
VALUES (%(query)s, %(query_id)s, %(batch_id)s, %(duration_ms)s, %(watermark_ms)s, %(now_ms)s,
        %(malformed)s, %(late)s, %(future)s, %(missing)s)
ON CONFLICT (query) DO UPDATE
   SET query_id = excluded.query_id, batch_id = excluded.batch_id, duration_ms = excluded.duration_ms,
       watermark_ms = coalesce(excluded.watermark_ms, stored.watermark_ms),
       reported_at_ms = excluded.reported_at_ms,
       malformed = stored.malformed + excluded.malformed, late = stored.late + excluded.late,
       future = stored.future + excluded.future, missing = stored.missing + excluded.missing
 WHERE excluded.query_id <> stored.query_id OR excluded.batch_id > stored.batch_id
"""


@dataclass(frozen=True, slots=True)
class QueryProgress:
    """A query's last micro-batch and its total counts. `lag_ms` is the age of its watermark."""

    query: str
    reported_at_ms: int
    lag_ms: int | None
    batch_duration_ms: int
    malformed: int
    late: int
    future: int
    missing: int


def advance_watermark(reporter: str, *, watermark: datetime, at: datetime) -> None:
    with connection.cursor() as cursor:
        cursor.execute(_ADVANCE, [reporter, watermark, at])


def read_watermark_ms(reporter: str) -> int:
    """Return a reporter's watermark, or 0 if it has none."""
    row = LoadWatermark.objects.filter(reporter=reporter).first()
    return 0 if row is None else milliseconds(row.watermark)


def record_batch(batch: ReportedProgress, *, now_ms: int) -> None:
    """Store a micro-batch and add its counts, unless it or a later one is already stored."""
    with connection.cursor() as cursor:
        cursor.execute(_RECORD, {**msgspec.structs.asdict(batch), "now_ms": now_ms})


def read_queries(*, now_ms: int) -> list[QueryProgress]:
    return [
        QueryProgress(
            query=row.query,
            reported_at_ms=row.reported_at_ms,
            lag_ms=None if row.watermark_ms is None else max(0, now_ms - row.watermark_ms),
            batch_duration_ms=row.duration_ms,
            malformed=row.malformed,
            late=row.late,
            future=row.future,
            missing=row.missing,
        )
        for row in LoadProgress.objects.order_by("-query")
    ]
