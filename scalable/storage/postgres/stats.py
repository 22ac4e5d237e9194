"""The PostgreSQL implementation of `StorageStats`."""

from collections.abc import Mapping, Sequence

from scalable.domain.errors import SegmentStoreMissing
from scalable.storage.base import CursorBacklog, CursorUsage, SegmentKey, SegmentStats, StorageStats
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase, key_parameters


class PostgresStorageStats(PostgresBase, StorageStats):
    def stats(self, key: SegmentKey) -> SegmentStats:
        row = self._execute(queries.STATS, key_parameters(key)).fetchone()
        if row is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        return SegmentStats(*row)

    def sizes(self, *, incarnation: int) -> Mapping[int, int]:
        return dict(self._execute(queries.SIZES, {"incarnation": incarnation}).fetchall())

    def backlogs(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorBacklog]:
        parameters = {"incarnation": incarnation, "subscription": subscription}
        return [CursorBacklog(*row) for row in self._execute(queries.BACKLOGS, parameters).fetchall()]

    def usage(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorUsage]:
        parameters = {"incarnation": incarnation, "subscription": subscription}
        return [CursorUsage(*row) for row in self._execute(queries.USAGE, parameters).fetchall()]

    def last_sequences(self, *, incarnation: int, limit: int) -> Mapping[str, int]:
        parameters = {"incarnation": incarnation, "limit": limit}
        return dict(self._execute(queries.LAST_SEQUENCES, parameters).fetchall())
