"""Report sizes and backlogs, with one query per call."""

from collections.abc import Mapping, Sequence

from scalable.domain.errors import SegmentStoreMissing
from scalable.storage.postgres.base import PostgresBase, key_parameters
from scalable.storage.types import (
    CursorBacklog,
    CursorUsage,
    SegmentKey,
    SegmentLag,
    SegmentStats,
)

# The same as segment_bytes_from, without a function call for each of a cluster's logs.
_SIZE = """(l.kept_bytes + coalesce(
    (SELECT b.end_bytes FROM segment_batch b WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
  - (SELECT b.end_bytes - coalesce(b.entry_bytes, octet_length(b.payload)) FROM segment_batch b
     WHERE b.log_id = l.log_id AND b.base_offset >= l.start_offset ORDER BY b.base_offset LIMIT 1), 0))"""
_SEGMENT_STATS = f"""
SELECT l.segment_id, l.start_offset, segment_end_offset(l), l.end_offset IS NOT NULL, {_SIZE},
       floor(extract(epoch FROM l.created_at) * 1000)::bigint,
       floor(extract(epoch FROM l.terminated_at) * 1000)::bigint, segment_stable_offset(l),
       segment_first_offset(l)
FROM segment_log l WHERE l.incarnation = %(incarnation)s
"""
_STATS = _SEGMENT_STATS + "AND l.segment_id = %(segment_id)s"
_SIZES = f"SELECT l.segment_id, {_SIZE} FROM segment_log l WHERE l.incarnation = %(incarnation)s"
_TOPIC_SIZES = f"""
SELECT l.incarnation, sum({_SIZE})::bigint
FROM segment_log l WHERE %(incarnations)s::bigint[] IS NULL OR l.incarnation = ANY(%(incarnations)s::bigint[])
GROUP BY 1 ORDER BY 2 DESC, 1
"""
_BACKLOGS = "SELECT * FROM segment_backlogs(%(incarnation)s::bigint, %(subscription)s::text)"
# A delayed batch stays at a queue's position and would hide the lag of the messages behind it. In that case
# the query also reads the pending ranges that are due first and the next undispatched batches.
_LAGS = """
SELECT l.incarnation, split_part(c.subscription, '/', 1), l.segment_id, max(log_end),
       max(greatest(0, log_end - at.frontier) + at.pending
           - segment_count_offsets(segment_aborted_offsets(l.log_id, at.frontier, log_end)))::bigint,
       min(head.stored_at_ms),
       min(CASE WHEN head.deliver_at_ms > head.stored_at_ms THEN least(head.deliver_at_ms, (
           SELECT min(greatest((extract(epoch FROM appended_at) * 1000)::bigint, deliver_at_ms)) FROM (
               (SELECT b.appended_at, b.deliver_at_ms
                FROM (
                    SELECT p.batch_offset FROM segment_pending p
                    WHERE p.cursor_id = c.cursor_id AND p.due_at >= at.due_floor ORDER BY p.due_at LIMIT 100
                ) p, LATERAL (
                    SELECT b.appended_at, b.deliver_at_ms FROM segment_batch b
                    WHERE b.log_id = l.log_id AND b.base_offset = p.batch_offset LIMIT 1) b)
               UNION ALL
               (SELECT b.appended_at, b.deliver_at_ms
                FROM (
                    SELECT b.base_offset, b.transaction_id, b.appended_at, b.deliver_at_ms
                    FROM segment_batch b
                    WHERE at.frontier < log_end AND b.log_id = l.log_id AND b.base_offset < log_end
                      AND b.base_offset >= (SELECT segment_batch_at(l.log_id, at.frontier))
                    ORDER BY b.base_offset LIMIT 100
                ) b
                WHERE segment_batch_outcome(l.log_id, b.base_offset, b.transaction_id)
                      IS DISTINCT FROM 'aborted')
           ) AS later)) ELSE head.stored_at_ms END)
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
CROSS JOIN LATERAL segment_stable_offset(l) AS log_end
LEFT JOIN LATERAL (
    SELECT (extract(epoch FROM b.appended_at) * 1000)::bigint AS stored_at_ms, b.deliver_at_ms
    FROM segment_batch b
    WHERE at.position < log_end AND b.log_id = l.log_id
      AND b.base_offset <= (SELECT segment_pass_aborted(l.log_id, at.position))
    ORDER BY b.base_offset DESC LIMIT 1
) AS head ON true
WHERE l.incarnation = ANY(%(incarnations)s::bigint[]) GROUP BY 1, 2, 3
"""
# The size of the pending messages is extrapolated from the first 1,000 ranges.
_USAGE = """
SELECT l.segment_id, c.subscription, next_batch, segment_bytes_from(l.log_id, next_batch),
       CASE WHEN at.pending = 0 THEN 0 ELSE coalesce((
           SELECT sum(p.end_offset - p.first_offset) FROM segment_pending p
           WHERE p.cursor_id = c.cursor_id AND p.first_offset >= at.position
             AND p.session IS NOT NULL AND p.due_at > clock_timestamp()), 0) END::bigint,
       at.pending,
       CASE WHEN at.pending = 0 THEN 0 ELSE (
           SELECT coalesce(sum(p.messages * b.message_bytes) * at.pending / sum(p.messages), 0) FROM (
               SELECT batch_offset, end_offset - first_offset AS messages FROM segment_pending
               WHERE cursor_id = c.cursor_id AND first_offset >= at.position ORDER BY first_offset LIMIT 1000
           ) p, LATERAL (
               SELECT coalesce(entry_bytes, octet_length(payload))::numeric / count AS message_bytes
               FROM segment_batch WHERE log_id = l.log_id AND base_offset = p.batch_offset LIMIT 1) b
       ) END::bigint
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
CROSS JOIN LATERAL greatest(l.start_offset, segment_batch_at(l.log_id, at.frontier)) AS next_batch
WHERE l.incarnation = %(incarnation)s
  AND (%(subscription)s::text IS NULL OR split_part(c.subscription, '/', 1) = %(subscription)s)
ORDER BY l.segment_id, c.subscription
"""


class StorageStats(PostgresBase):
    def stats(self, key: SegmentKey) -> SegmentStats:
        """Return the offsets and size of one store."""
        row = self._execute(_STATS, key_parameters(key), prepare=False).fetchone()
        if row is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        return SegmentStats(*row[1:])

    def segment_stats(self, *, incarnation: int) -> Mapping[int, SegmentStats]:
        """Return `stats` by segment id. They share a snapshot, so no transaction ends between two of them."""
        rows = self._execute(_SEGMENT_STATS, {"incarnation": incarnation}, prepare=False).fetchall()
        return {row[0]: SegmentStats(*row[1:]) for row in rows}

    def sizes(self, *, incarnation: int) -> Mapping[int, int]:
        """Return the stored bytes of each of a topic's segments."""
        return dict(self._execute(_SIZES, {"incarnation": incarnation}, prepare=False).fetchall())

    def topic_sizes(self, *, incarnations: Sequence[int] | None = None) -> Mapping[int, int]:
        """Return the stored bytes of these topics (default: all), largest first."""
        parameters = {"incarnations": None if incarnations is None else list(incarnations)}
        return dict(self._execute(_TOPIC_SIZES, parameters, prepare=False).fetchall())

    def backlogs(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorBacklog]:
        """Return the backlog of each of a topic's cursors, sorted by segment id and cursor name.

        `subscription` selects one subscription, including its entry bucket cursors (`name/...`).
        """
        parameters = {"incarnation": incarnation, "subscription": subscription}
        return [CursorBacklog(*row) for row in self._execute(_BACKLOGS, parameters, prepare=True).fetchall()]

    def usage(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorUsage]:
        """Return byte backlogs and claim counts for the same cursors as `backlogs`."""
        parameters = {"incarnation": incarnation, "subscription": subscription}
        return [CursorUsage(*row) for row in self._execute(_USAGE, parameters, prepare=False).fetchall()]

    def lags(self, *, incarnations: Sequence[int]) -> Sequence[SegmentLag]:
        """Return the lag of every subscription of these topics, in each segment."""
        parameters = {"incarnations": list(incarnations)}
        return [SegmentLag(*row) for row in self._execute(_LAGS, parameters, prepare=False).fetchall()]
