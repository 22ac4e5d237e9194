"""Count, list and reschedule a queue's jobs. See `sql/queue_jobs.sql`.

A job is *unreached* while it is beyond its cursor's frontier. Only a sample of those is examined.
"""

from collections import defaultdict
from typing import NamedTuple

from scalable.db import prepared
from scalable.domain.subscriptions.queue_jobs import (
    STATES,
    JobCount,
    JobState,
    QueueJobs,
    Sample,
    count_states,
)
from scalable.storage.postgres.base import key_parameters, multirange
from scalable.storage.types import Ranges, SegmentKey

SAMPLE_RANGES = 1_000
"""How many ranges of each state, and how many unreached batches, are examined in a segment."""
MIN_SAMPLE_RANGES = 100
FULL_SAMPLES = 8
"""The samples shrink if more segments than this have jobs."""

_CURSORS = """
WITH cursors AS MATERIALIZED (
    SELECT *, greatest(%(min_sample)s, least(%(sample)s, %(all_samples)s / count(*) OVER ()))::integer AS size
    FROM segment_list_queue_cursors(%(incarnation)s::bigint, %(subscription)s::text)
)
"""
_ONE_CURSOR = """
(SELECT l.segment_id, l.log_id, segment_stable_offset(l) AS stable_offset,
        segment_current_position(c.cursor_id) AS state
 FROM segment_log l, segment_log_cursors(l.log_id, %(subscription)s::text) AS c
 WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s OFFSET 0) AS c
"""
# These are the fields of `QueueJobs` from `base_offset` on.
_DESCRIPTION = """
(job).batch_offset, segment_job_state(job), segment_microseconds((job).due_at) / 1000, (job).deliveries,
CASE WHEN (job).due_at > statement_timestamp() THEN nullif((job).consumer, '') END,
CASE WHEN (job).due_at > statement_timestamp() THEN segment_claimed_at_ms((job).session) END,
segment_is_reserved(job), coalesce(failure.busy_until > statement_timestamp(), false), failure.error
"""
_COUNT = f"""{_CURSORS}
SELECT c.segment_id, (c.state).pending, total.unreached, counted.*
FROM cursors c, LATERAL (
    SELECT greatest(0, c.stable_offset - (c.state).frontier) - segment_count_offsets(
        segment_invisible_offsets(c.log_id, %(subscription)s::text, (c.state).frontier, c.stable_offset))
    OFFSET 0) AS total (unreached),
    segment_count_jobs(c.log_id, %(subscription)s::text, c.state, c.stable_offset, c.size) AS counted
"""
_LIST = f"""{_CURSORS}, ranges AS (
    SELECT c.segment_id, c.state, job, rank, sum((job).end_offset - (job).first_offset) OVER (
        ORDER BY rank, c.segment_id, (job).first_offset)::bigint - (job).end_offset AS shift
    FROM cursors c, segment_list_jobs(
        c.log_id, %(subscription)s::text, c.state, c.stable_offset, %(state)s::text,
        %(per_segment)s::integer, c.size)
)
SELECT segment_id, at, at + 1, {_DESCRIPTION}
FROM ranges CROSS JOIN LATERAL generate_series(
    greatest((job).first_offset, %(start)s - shift),
    least((job).end_offset, (job).first_offset + %(per_segment)s, %(stop)s - shift) - 1) AS at
LEFT JOIN LATERAL segment_find_failure(state, at) AS failure ON true
ORDER BY at + shift
"""
_FIND = f"""
SELECT is_job, segment_microseconds(batch.appended_at) / 1000,
       c.segment_id, (job).first_offset, (job).end_offset, {_DESCRIPTION}
FROM {_ONE_CURSOR} CROSS JOIN LATERAL segment_find_jobs(
    c.log_id, %(subscription)s::text, c.state,
    %(offsets)s::int8multirange * multirange(int8range(0, c.stable_offset)), %(max_ranges)s::integer)
LEFT JOIN LATERAL (
    SELECT appended_at FROM segment_last_batch(c.log_id, (job).batch_offset) WHERE %(with_times)s OFFSET 0
) AS batch ON true
LEFT JOIN LATERAL (
    SELECT * FROM segment_find_failure(c.state, (job).first_offset)
    WHERE (job).cursor_id IS NOT NULL OFFSET 0
) AS failure ON true
ORDER BY (job).first_offset
"""
_APPROACH = f"""
SELECT segment_approach_offset(c.log_id, c.state, %(offset)s::bigint, %(max_batches)s::integer)
FROM {_ONE_CURSOR}
"""
_RESCHEDULE = f"""
SELECT segment_reschedule_jobs(c.log_id, c.state, %(offsets)s::int8multirange, %(delay_seconds)s::float8)
FROM {_ONE_CURSOR}
"""
_EXPIRE_FAILURES = "SELECT segment_expire_failures(%s::integer)"


class FoundJobs(NamedTuple):
    """Jobs by offset. The search has stopped at `next_offset`, or has reached the end if that is None."""

    ranges: list[QueueJobs]
    next_offset: int | None
    stored_at_ms: dict[int, int]
    """The time of each batch by its base offset, if it was asked for."""


class QueueJobStore:
    """Missing stores and cursors have no jobs."""

    def count_queue_jobs(
        self, *, incarnation: int, subscription: str
    ) -> tuple[dict[JobState, JobCount], bool]:
        """Count a queue's jobs by state, from one snapshot. Also return whether any were not examined."""
        rows = prepared.run(_COUNT, _to_parameters(incarnation, subscription), prepare=False).fetchall()

        samples_by_cursor: dict[tuple[int, int, int], dict[str, Sample]] = defaultdict(dict)
        for segment_id, reached, unreached, group, *sample in rows:
            samples_by_cursor[segment_id, reached, unreached][group] = Sample(*sample)

        totals = dict.fromkeys(STATES, JobCount())
        for (_, reached, unreached), samples in samples_by_cursor.items():
            for state, count in count_states(samples, reached=reached, unreached=unreached).items():
                totals[state] = totals[state].plus(count)
        return totals, not all(samples["next"].is_complete for samples in samples_by_cursor.values())

    def list_queue_jobs(
        self, *, incarnation: int, subscription: str, state: JobState, limit: int, offset: int = 0
    ) -> list[QueueJobs]:
        """Return a page of single jobs: the longest held if they are running, or else the next to run."""
        stop = offset + limit
        return _list(incarnation, subscription, state, start=offset, stop=stop, per_segment=stop)

    def list_next_jobs(self, *, incarnation: int, subscription: str) -> list[QueueJobs]:
        """Return the job that a consumer would get next from each segment."""
        return _list(incarnation, subscription, "ready", start=0, stop=2**62, per_segment=1)

    def find_queue_jobs(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        offsets: Ranges,
        max_ranges: int | None = None,
        with_times: bool = False,
    ) -> FoundJobs:
        """Return the jobs among some offsets. Stop after examining `max_ranges` ranges or batches."""
        parameters = {
            **key_parameters(key),
            "subscription": subscription,
            "offsets": multirange(offsets),
            "max_ranges": max_ranges,
            "with_times": with_times,
        }
        rows = prepared.run(_FIND, parameters, prepare=False).fetchall()

        ranges, times = [], {}
        examined_end = None
        for is_job, stored_at_ms, *fields in rows:
            jobs = QueueJobs(*fields)
            examined_end = jobs.end
            if is_job:
                ranges.append(jobs)
                times[jobs.base_offset] = stored_at_ms or 0
        return FoundJobs(ranges, examined_end if len(rows) == max_ranges else None, times)

    def approach_job(self, key: SegmentKey, *, subscription: str, offset: int, max_batches: int) -> bool:
        """Move a locked cursor's frontier towards a job. Return whether it was within `max_batches`."""
        values = {"subscription": subscription, "offset": offset, "max_batches": max_batches}
        rows = prepared.run(_APPROACH, key_parameters(key) | values, prepare=False).fetchall()
        return all(is_near for (is_near,) in rows)

    def reschedule_jobs(
        self, key: SegmentKey, *, subscription: str, offsets: Ranges, delay_seconds: float = 0
    ) -> None:
        """Make jobs of a locked cursor the next to run, or let them wait for at least a delay."""
        values = {
            "subscription": subscription,
            "offsets": multirange(offsets),
            "delay_seconds": delay_seconds,
        }
        prepared.run(_RESCHEDULE, key_parameters(key) | values, prepare=False)

    def expire_failures(self, *, limit: int) -> int:
        """Delete the errors of finished jobs. Return the number of records that were examined."""
        ((count,),) = prepared.execute(_EXPIRE_FAILURES, [limit], prepare=False)
        return int(count)


def _to_parameters(incarnation: int, subscription: str) -> dict[str, object]:
    return {
        "incarnation": incarnation,
        "subscription": subscription,
        "sample": SAMPLE_RANGES,
        "min_sample": MIN_SAMPLE_RANGES,
        "all_samples": FULL_SAMPLES * SAMPLE_RANGES,
    }


def _list(
    incarnation: int, subscription: str, state: JobState, *, start: int, stop: int, per_segment: int
) -> list[QueueJobs]:
    """In `_LIST`, a job's offset plus the `shift` of its range is its place in the list."""
    page = {"state": state, "start": start, "stop": stop, "per_segment": per_segment}
    rows = prepared.run(_LIST, _to_parameters(incarnation, subscription) | page, prepare=False).fetchall()
    return [QueueJobs(*row) for row in rows]
