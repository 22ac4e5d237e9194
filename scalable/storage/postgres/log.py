"""The PostgreSQL implementation of `SegmentLog`."""

from collections.abc import Mapping, Sequence

from scalable.domain.errors import ScalableError, SegmentStoreMissing
from scalable.domain.keyspace import HashRange
from scalable.domain.producers import DeduplicationExpiry
from scalable.storage.base import (
    AppendResult,
    BatchSummary,
    ProducerSequence,
    ReadResult,
    SegmentKey,
    SegmentLog,
    StoredBatch,
)
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase, key_parameters, raise_for_error
from scalable.storage.validation import outside_range_error, partly_duplicate_error, validate_batches
from scalable.wire.records.batch import BatchHeader
from scalable.wire.records.deduplication import SequenceRange, flatten


class PostgresSegmentLog(PostgresBase, SegmentLog):
    def append(
        self,
        key: SegmentKey,
        batches: Sequence[bytes],
        *,
        producer: str | None,
        expiry: DeduplicationExpiry = "idle",
    ) -> list[AppendResult]:
        headers = validate_batches(batches)
        error, error_index, base_offsets, duplicates = self._call(
            queries.APPEND,
            key,
            producer=producer,
            expiry=expiry,
            sizes=[len(batch) for batch in batches],
            payloads=list(batches),
            **_columns(headers),
        )
        if error in {"outside_range", "partly_duplicate"}:
            raise self._batch_error(error, key, headers[error_index], producer)
        raise_for_error(error, key)
        return list(map(AppendResult, base_offsets, duplicates))

    def read(self, key: SegmentKey, *, offset: int, max_bytes: int, max_batches: int) -> ReadResult:
        limits = {"offset": offset, "max_bytes": max_bytes, "max_batches": max(1, max_batches)}
        rows = self._execute(queries.READ, {**key_parameters(key), **limits}).fetchall()
        if not rows:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        start_offset, end_offset, terminated = rows[0][:3]
        batches = tuple(StoredBatch(*row[3:]) for row in rows if row[3] is not None)
        next_offset = batches[-1].base_offset + batches[-1].count if batches else max(offset, start_offset)
        return ReadResult(batches, next_offset, end_offset, terminated)

    def retained_offsets(self, *, incarnation: int) -> Mapping[int, range]:
        rows = self._execute(queries.RETAINED_OFFSETS, {"incarnation": incarnation}).fetchall()
        return {segment_id: range(start, end) for segment_id, start, end in rows}

    def list_batches(
        self, *, incarnation: int, positions: Mapping[int, int], backward: bool, limit: int
    ) -> Sequence[BatchSummary]:
        parameters = {
            "incarnation": incarnation,
            "segment_ids": list(positions),
            "positions": list(positions.values()),
            "backward": backward,
            "limit": limit,
        }
        rows = self._execute(queries.LIST_BATCHES, parameters).fetchall()
        return sorted((BatchSummary(*row) for row in rows), reverse=backward)

    def offsets_at(self, *, incarnation: int, time_ms: int) -> Mapping[int, int]:
        parameters = {"incarnation": incarnation, "time_ms": time_ms}
        return dict(self._execute(queries.OFFSETS_AT, parameters).fetchall())

    def producer_sequences(self, key: SegmentKey, *, producer: str) -> Sequence[ProducerSequence]:
        sequences = flatten(self._read_sequences(self._find_log(key)[0], producer))
        return [
            ProducerSequence(producer, HashRange(entry.hash_start, entry.hash_end), entry.last_sequence)
            for entry in sequences
        ]

    def _batch_error(
        self, error: str, key: SegmentKey, header: BatchHeader, producer: str | None
    ) -> ScalableError:
        log_id, hash_range, _ = self._find_log(key)
        if error == "outside_range":
            return outside_range_error(header, hash_range)
        return partly_duplicate_error(key, header, self._read_sequences(log_id, producer))

    def _find_log(self, key: SegmentKey) -> tuple[int, HashRange, bool]:
        row = self._execute(queries.LOG, key_parameters(key)).fetchone()
        if row is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        log_id, start, end, terminated = row
        return log_id, HashRange(start, end), terminated

    def _read_sequences(self, log_id: int, producer: str | None) -> list[SequenceRange]:
        rows = self._execute(queries.PRODUCER_SEQUENCES, {"log_id": log_id, "producer": producer}).fetchall()
        return [SequenceRange(*row) for row in rows]


def _columns(headers: Sequence[BatchHeader]) -> dict[str, object]:
    return {
        "counts": [header.count for header in headers],
        "hash_lows": [None if header.unrouted else header.hash_min for header in headers],
        "hash_highs": [None if header.unrouted else header.hash_max for header in headers],
        "firsts": [header.first_sequence for header in headers],
        "lasts": [header.last_sequence for header in headers],
        "deliver_ats_ms": [header.deliver_at_ms for header in headers],
    }
