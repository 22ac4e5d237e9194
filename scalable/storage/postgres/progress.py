"""The PostgreSQL implementation of `ProgressStore`."""

from collections.abc import Mapping, Sequence

from scalable.storage.postgres.base import PostgresBase, range_parameters
from scalable.storage.progress import BatchOrigin, ProgressStore, Span

_ORIGINS = """
segment_list_origins(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[],
    %(limit)s::integer)
"""
_LIST = f"SELECT * FROM {_ORIGINS} ORDER BY segment, base_offset"
_LAST = f"""
SELECT DISTINCT ON (segment, origin) * FROM {_ORIGINS} WHERE NOT aborted
ORDER BY segment, origin, base_offset DESC
"""
_FOLLOW = """
SELECT segment, min(cursor_position) FROM segment_follow(
    %(incarnation)s::bigint, %(subscription)s::text, %(segment_ids)s::bigint[], %(positions)s::bigint[])
GROUP BY segment
"""


class PostgresProgressStore(PostgresBase, ProgressStore):
    def list_origins(self, *, incarnation: int, spans: Sequence[Span], limit: int) -> list[BatchOrigin]:
        return self._select_origins(_LIST, incarnation, spans, limit)

    def last_origins(self, *, incarnation: int, spans: Sequence[Span]) -> list[BatchOrigin]:
        return self._select_origins(_LAST, incarnation, spans, None)

    def follow(self, *, incarnation: int, subscription: str, positions: Mapping[int, int]) -> dict[int, int]:
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": list(positions),
            "positions": list(positions.values()),
        }
        return dict(self._execute(_FOLLOW, parameters).fetchall())

    def _select_origins(
        self, statement: str, incarnation: int, spans: Sequence[Span], limit: int | None
    ) -> list[BatchOrigin]:
        parameters = {
            "incarnation": incarnation,
            "segment_ids": [segment_id for segment_id, _ in spans],
            "limit": limit,
            **range_parameters([(span.start, span.stop) for _, span in spans]),
        }
        return [BatchOrigin(*row) for row in self._execute(statement, parameters).fetchall()]
