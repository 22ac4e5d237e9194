"""The PostgreSQL implementation of `SegmentLifecycle`."""

from collections.abc import Sequence
from contextlib import suppress
from sys import maxsize

from scalable.domain.errors import SegmentStoreMissing
from scalable.storage.base import MAX_TRIM_BYTES, NewStore, SegmentKey, SegmentLifecycle
from scalable.storage.postgres import disk, queries
from scalable.storage.postgres.base import PostgresBase, raise_for_error


class PostgresSegmentLifecycle(PostgresBase, SegmentLifecycle):
    def create(self, *, incarnation: int, stores: Sequence[NewStore]) -> None:
        cursors = [(store.segment_id, cursor) for store in stores for cursor in store.cursors]
        parameters = {
            "incarnation": incarnation,
            "segment_ids": [store.segment_id for store in stores],
            "hash_starts": [store.hash_range.start for store in stores],
            "hash_ends": [store.hash_range.end for store in stores],
            "cursor_segment_ids": [segment_id for segment_id, _ in cursors],
            "cursors": [cursor for _, cursor in cursors],
        }
        self._execute(queries.CREATE, parameters)

    def terminate(self, key: SegmentKey) -> int:
        error, end_offset = self._call(queries.TERMINATE, key)
        raise_for_error(error, key)
        return int(end_offset)

    def trim(self, key: SegmentKey, *, before_offset: int, max_batches: int) -> int:
        disk.limit_wal()
        error, start_offset = self._call(
            queries.TRIM, key, before=before_offset, max_batches=max_batches, max_bytes=MAX_TRIM_BYTES
        )
        raise_for_error(error, key)
        return int(start_offset)

    def delete(self, *, incarnation: int, segment_ids: Sequence[int]) -> None:
        if segment_ids and disk.is_monitored():
            self._shrink(incarnation, segment_ids)
        parameters = {"incarnation": incarnation, "segment_ids": list(segment_ids)}
        self._execute(queries.DELETE, parameters)

    def _shrink(self, incarnation: int, segment_ids: Sequence[int]) -> None:
        """Delete messages in steps, because one large deletion could fill the disk with WAL."""
        sizes: dict[int, int] = dict(self._execute(queries.SIZES, {"incarnation": incarnation}).fetchall())
        for segment_id in sorted(filter(sizes.get, segment_ids)):
            key, previous = SegmentKey(incarnation, segment_id), -1
            with suppress(SegmentStoreMissing):
                while (start := self.trim(key, before_offset=maxsize, max_batches=10_000)) > previous:
                    previous = start

    def keys(self, *, incarnation: int | None = None) -> Sequence[SegmentKey]:
        return [
            SegmentKey(*row) for row in self._execute(queries.KEYS, {"incarnation": incarnation}).fetchall()
        ]
