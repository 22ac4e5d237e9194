"""The PostgreSQL implementation of `SegmentLifecycle`."""

from collections.abc import Mapping, Sequence
from sys import maxsize

from scalable.storage.base import (
    MAX_TRIM_BYTES,
    SPARE_NOTHING,
    NewStore,
    Ranges,
    SegmentKey,
    SegmentLifecycle,
    Spare,
    Trimmed,
)
from scalable.storage.postgres import disk, queries
from scalable.storage.postgres.base import PostgresBase, multirange, raise_for_error, range_parameters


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

    def find_deletable(
        self,
        *,
        incarnation: int,
        ranges: Mapping[int, tuple[int, int]],
        max_batches: int,
        size_bytes: int = maxsize,
        spare: Spare = SPARE_NOTHING,
    ) -> Mapping[int, Ranges]:
        parameters = {
            "incarnation": incarnation,
            "segment_ids": list(ranges),
            **range_parameters(list(ranges.values())),
            "holders": list(spare.holders),
            "queues": list(spare.queues),
            "due_after_ms": spare.due_after_ms,
            "max_batches": max_batches,
            "size_bytes": size_bytes,
            "max_inline_bytes": MAX_TRIM_BYTES,
        }
        found: dict[int, list[tuple[int, int]]] = {}
        for segment_id, first, end in self._execute(queries.DELETABLE, parameters).fetchall():
            found.setdefault(segment_id, []).append((first, end))
        return found

    def delete_batches(
        self, *, incarnation: int, batches: Mapping[int, Ranges], queues: Sequence[str] = ()
    ) -> Mapping[int, Trimmed]:
        if not batches:
            return {}
        disk.limit_wal()
        parameters = {
            "incarnation": incarnation,
            "segment_ids": list(batches),
            "offsets": [multirange(ranges) for ranges in batches.values()],
            "queues": list(queues),
        }
        return {row[0]: Trimmed(*row[1:]) for row in self._execute(queries.TRIM, parameters).fetchall()}

    def trim(self, key: SegmentKey, *, before_offset: int, max_batches: int) -> int:
        self._trim(key, before_offset, max_batches)
        return self._read_cursors(key, "")[1]

    def delete(self, *, incarnation: int, segment_ids: Sequence[int]) -> None:
        if segment_ids and disk.is_monitored():
            self._shrink(incarnation, segment_ids)
        parameters = {"incarnation": incarnation, "segment_ids": list(segment_ids)}
        self._execute(queries.DELETE, parameters)

    def _shrink(self, incarnation: int, segment_ids: Sequence[int]) -> None:
        """Delete messages in steps, because one large deletion could fill the disk with WAL."""
        sizes: dict[int, int] = dict(self._execute(queries.SIZES, {"incarnation": incarnation}).fetchall())
        for segment_id in sorted(filter(sizes.get, segment_ids)):
            while self._trim(SegmentKey(incarnation, segment_id), maxsize, max_batches=10_000):
                pass

    def _trim(self, key: SegmentKey, before_offset: int, max_batches: int) -> bool:
        ranges = {key.segment_id: (0, before_offset)}
        batches = self.find_deletable(incarnation=key.incarnation, ranges=ranges, max_batches=max_batches)
        return bool(self.delete_batches(incarnation=key.incarnation, batches=batches))

    def keys(self, *, incarnation: int | None = None) -> Sequence[SegmentKey]:
        return [
            SegmentKey(*row) for row in self._execute(queries.KEYS, {"incarnation": incarnation}).fetchall()
        ]
