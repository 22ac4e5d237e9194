"""Add many jobs to a topic's first segment with SQL, for the growth tests and benchmarks."""

from typing import Literal

from django.db import connection

from scalable.wire.records.batch import Record, encode_batch

JobState = Literal["new", "finished", "delayed", "retrying"]

_ADD = """
WITH log AS MATERIALIZED (
    SELECT log_id, segment_end_offset(l) AS first, coalesce((
        SELECT end_bytes FROM segment_last_batch(l.log_id)
    ), 0) AS bytes, ARRAY(SELECT cursor_id FROM segment_cursor WHERE log_id = l.log_id) AS cursor_ids
    FROM segment_log l WHERE incarnation = %(incarnation)s AND segment_id = 0
), jobs AS (
    SELECT log.*, first + n AS at, n, now() + make_interval(days => 2, secs => n) AS due_at
    FROM log, generate_series(0, %(count)s - 1) AS n
), batches AS (
    INSERT INTO segment_batch (
        log_id, base_offset, count, hash_min, hash_max, first_sequence, last_sequence, end_bytes, payload,
        appended_at, deliver_at_ms)
    SELECT log_id, at, 1, 0, 65535, 0, 0, bytes + (n + 1) * octet_length(%(payload)s), %(payload)s,
           now() - interval '2 days',
           CASE WHEN %(state)s = 'delayed' THEN extract(epoch FROM due_at) * 1000 END
    FROM jobs
), waiting AS (
    INSERT INTO segment_pending (cursor_id, first_offset, end_offset, batch_offset, due_at, deliveries)
    SELECT unnest(cursor_ids), at, at + 1, at, due_at, (%(state)s = 'retrying')::integer
    FROM jobs WHERE %(waiting)s > 0
)
UPDATE segment_position
SET frontier = frontier + %(count)s, pending = pending + %(waiting)s, ranges = ranges + %(waiting)s,
    position = CASE WHEN pending + %(waiting)s = 0 THEN frontier + %(count)s ELSE position END
FROM log WHERE cursor_id = ANY (cursor_ids) AND %(state)s <> 'new'
"""


def add_jobs(incarnation: int, count: int, state: JobState) -> None:
    """Add jobs that were sent singly two days ago. The queues must have dispatched all earlier ones."""
    payload = encode_batch([Record(None, bytes(100))], published_at_ms=1)
    waiting = count if state in ("delayed", "retrying") else 0
    with connection.cursor() as cursor:
        cursor.execute(
            _ADD,
            {
                "incarnation": incarnation,
                "count": count,
                "state": state,
                "payload": payload,
                "waiting": waiting,
            },
        )
