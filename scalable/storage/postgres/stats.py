"""The PostgreSQL implementation of `StorageStats`."""

from collections.abc import Mapping, Sequence

from scalable.domain.errors import SegmentStoreMissing
from scalable.storage.base import (
    CursorBacklog,
    CursorUsage,
    SegmentKey,
    SegmentLag,
    SegmentStats,
    StorageStats,
)
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase, key_parameters


class PostgresStorageStats(PostgresBase, StorageStats):
    def stats(self, key: SegmentKey) -> SegmentStats:
        row = self._execute(queries.STATS, key_parameters(key)).fetchone()
        if row is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        return SegmentStats(*row[1:])

    def segment_stats(self, *, incarnation: int) -> Mapping[int, SegmentStats]:
        rows = self._execute(queries.SEGMENT_STATS, {"incarnation": incarnation}).fetchall()
        return {row[0]: SegmentStats(*row[1:]) for row in rows}

    def sizes(self, *, incarnation: int) -> Mapping[int, int]:
        return dict(self._execute(queries.SIZES, {"incarnation": incarnation}).fetchall())

    def topic_sizes(self, *, incarnations: Sequence[int] | None = None) -> Mapping[int, int]:
        parameters = {"incarnations": None if incarnations is None else list(incarnations)}
        return dict(self._execute(queries.TOPIC_SIZES, parameters).fetchall())

    def backlogs(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorBacklog]:
        parameters = {"incarnation": incarnation, "subscription": subscription}
        return [CursorBacklog(*row) for row in self._execute(queries.BACKLOGS, parameters).fetchall()]

    def usage(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorUsage]:
        parameters = {"incarnation": incarnation, "subscription": subscription}
        return [CursorUsage(*row) for row in self._execute(queries.USAGE, parameters).fetchall()]

    def lags(self, *, incarnations: Sequence[int]) -> Sequence[SegmentLag]:
        parameters = {"incarnations": list(incarnations)}
        return [SegmentLag(*row) for row in self._execute(queries.LAGS, parameters).fetchall()]
