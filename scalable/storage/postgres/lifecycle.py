"""The PostgreSQL implementation of `SegmentLifecycle`."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby

from scalable.domain.errors import SegmentStoreMissing
from scalable.domain.keyspace import HashRange
from scalable.storage.base import NewStore, SegmentKey, SegmentLifecycle
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase, raise_for_error
from scalable.wire.records.deduplication import SequenceRange, clip, flatten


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

    def inherit_producer_sequences(self, parents: Sequence[SegmentKey], child: SegmentKey) -> None:
        keys = (child, *parents)
        parameters = {
            "incarnations": [key.incarnation for key in keys],
            "segment_ids": [key.segment_id for key in keys],
        }
        rows = self._execute(queries.PARENT_SEQUENCES, parameters).fetchall()
        logs = {SegmentKey(*row[:2]): (HashRange(*row[2:4]), row[4]) for row in rows}
        _require_terminated(logs, parents, child)
        hash_range, _ = logs[child]
        sequences = _clip_sequences(
            ((row[5], SequenceRange(*row[6:])) for row in rows if row[5] is not None), hash_range
        )
        (error,) = self._call(
            queries.INHERIT,
            child,
            producers=[producer for producer, _ in sequences],
            starts=[entry.hash_start for _, entry in sequences],
            ends=[entry.hash_end for _, entry in sequences],
            lasts=[entry.last_sequence for _, entry in sequences],
        )
        raise_for_error(error, child)

    def trim(self, key: SegmentKey, *, before_offset: int, max_batches: int) -> int:
        error, start_offset = self._call(queries.TRIM, key, before=before_offset, max_batches=max_batches)
        raise_for_error(error, key)
        return int(start_offset)

    def delete(self, *, incarnation: int, segment_ids: Sequence[int]) -> None:
        parameters = {"incarnation": incarnation, "segment_ids": list(segment_ids)}
        self._execute(queries.DELETE, parameters)

    def keys(self, *, incarnation: int | None = None) -> Sequence[SegmentKey]:
        return [
            SegmentKey(*row) for row in self._execute(queries.KEYS, {"incarnation": incarnation}).fetchall()
        ]


def _require_terminated(
    logs: Mapping[SegmentKey, tuple[HashRange, bool]], parents: Sequence[SegmentKey], child: SegmentKey
) -> None:
    for key in (child, *parents):
        if key not in logs:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        if key in parents and not logs[key][1]:
            raise ValueError(f"{key} must be terminated before a child can inherit its producer sequences")


def _clip_sequences(
    sequences: Iterable[tuple[str, SequenceRange]], hash_range: HashRange
) -> list[tuple[str, SequenceRange]]:
    by_producer = groupby(sorted(sequences), key=lambda entry: entry[0])
    return [
        (producer, entry)
        for producer, entries in by_producer
        for entry in flatten(clip((entry for _, entry in entries), hash_range))
    ]
