"""The PostgreSQL implementation of `ProgressStore`."""

from collections.abc import Mapping, Sequence

from scalable.storage.base import MAX_PENDING_RANGES, Ranges
from scalable.storage.postgres.base import PostgresBase, multirange, range_parameters
from scalable.storage.replication import BatchOrigin, OriginRun, ProgressStore, Span

_ORIGINS = """
segment_list_origins(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[],
    %(limit)s::integer)
"""
_LIST = f"SELECT * FROM {_ORIGINS} ORDER BY segment, base_offset"
_HIDDEN_END = f"SELECT coalesce(max(end_offset), 0) FROM {_ORIGINS} WHERE hidden"
_SUMMARIZE = """
WITH batch AS (
    SELECT b.*
    FROM unnest(%(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[]) AS span (id, low, high),
         segment_list_origins(%(incarnation)s::bigint, ARRAY[id], ARRAY[low], ARRAY[high], NULL) AS b
    WHERE b.base_offset >= low AND b.end_offset <= high AND NOT b.hidden
), summary (segment, origin, runs) AS (
    SELECT segment, NULL, range_agg(int8range(base_offset, end_offset)) FROM batch GROUP BY segment
    UNION ALL
    SELECT segment, origin, range_agg(int8range(origin_start, last_sequence + 1)) FROM batch
    WHERE origin IS NOT NULL AND NOT aborted GROUP BY segment, origin
)
SELECT segment, origin, lower(run), upper(run) FROM summary, unnest(runs) AS run
"""
_FOLLOW_RANGES = """
SELECT id, segment_follow_ranges(
    %(incarnation)s::bigint, id, %(subscription)s::text, covered::int8multirange, %(max_ranges)s::integer)
FROM unnest(%(segment_ids)s::bigint[], %(ranges)s::text[]) AS requested (id, covered)
"""
_FOLLOW = """
SELECT segment, min(cursor_position) FROM segment_follow(
    %(incarnation)s::bigint, %(subscription)s::text, %(segment_ids)s::bigint[], %(positions)s::bigint[])
GROUP BY segment
"""


class PostgresProgressStore(PostgresBase, ProgressStore):
    def list_origins(self, *, incarnation: int, spans: Sequence[Span], limit: int) -> list[BatchOrigin]:
        parameters = {**_span_parameters(incarnation, spans), "limit": limit}
        return [BatchOrigin(*row) for row in self._execute(_LIST, parameters).fetchall()]

    def summarize_origins(self, *, incarnation: int, spans: Sequence[Span]) -> list[OriginRun]:
        rows = self._execute(_SUMMARIZE, _span_parameters(incarnation, spans)).fetchall()
        return [OriginRun(*row) for row in rows]

    def find_hidden_end(self, *, incarnation: int, span: Span) -> int:
        parameters = {**_span_parameters(incarnation, [span]), "limit": None}
        return int(self._execute(_HIDDEN_END, parameters).fetchall()[0][0])

    def follow(self, *, incarnation: int, subscription: str, positions: Mapping[int, int]) -> dict[int, int]:
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": list(positions),
            "positions": list(positions.values()),
        }
        return dict(self._execute(_FOLLOW, parameters).fetchall())

    def follow_ranges(
        self, *, incarnation: int, subscription: str, ranges: Mapping[int, Ranges]
    ) -> dict[int, int]:
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": list(ranges),
            "ranges": [multirange(each) for each in ranges.values()],
            "max_ranges": MAX_PENDING_RANGES // 2,  # A cursor at the limit would dispatch no new messages.
        }
        rows = self._execute(_FOLLOW_RANGES, parameters).fetchall()
        return {segment_id: position for segment_id, position in rows if position is not None}


def _span_parameters(incarnation: int, spans: Sequence[Span]) -> dict[str, object]:
    return {
        "incarnation": incarnation,
        "segment_ids": [segment_id for segment_id, _ in spans],
        **range_parameters([(span.start, span.stop) for _, span in spans]),
    }
