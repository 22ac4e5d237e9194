"""The PostgreSQL implementation of `SegmentLog`."""

import dataclasses
from collections.abc import Mapping, Sequence

from django.db import Error
from msgspec.structs import replace

from scalable.domain.errors import ScalableError, SegmentStoreMissing, TransactionSequenceUsed
from scalable.domain.keyspace import HashRange
from scalable.domain.producers import NO_ROLE, DeduplicationExpiry
from scalable.domain.transactions import rejection_error
from scalable.storage.base import (
    AppendOutcome,
    AppendRequest,
    AppendResult,
    BatchSummary,
    EntryLocation,
    LockWait,
    LogLocked,
    NewBatch,
    ProducerSequence,
    Ranges,
    ReadRequest,
    ReadResult,
    SegmentKey,
    SegmentLog,
    StoredBatch,
)
from scalable.storage.postgres import queries
from scalable.storage.postgres.append_group import group_parameters
from scalable.storage.postgres.base import PostgresBase, key_parameters, raise_for_error, range_parameters
from scalable.storage.pulsar import cluster, payloads
from scalable.storage.pulsar.payloads import get_transfers
from scalable.storage.validation import outside_range_error, partly_duplicate_error, validate_batches
from scalable.wire.records.deduplication import SequenceRange, flatten

_LOCATION_ERRORS = frozenset({"below_floor", "wrong_topic"})
_LOG_ERRORS = frozenset({"missing", "terminated", "outside_range", "partly_duplicate"})


class PostgresSegmentLog(PostgresBase, SegmentLog):
    def append(
        self,
        key: SegmentKey,
        batches: Sequence[bytes],
        *,
        producer: str | None,
        expiry: DeduplicationExpiry = "idle",
    ) -> list[AppendResult]:
        request = AppendRequest(key.incarnation, validate_batches(key.segment_id, batches), producer, expiry)
        (outcome,) = self.append_group([request], wait="fully")
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def append_group(self, requests: Sequence[AppendRequest], *, wait: LockWait) -> list[AppendOutcome]:
        ordered = sorted(enumerate(requests), key=lambda item: _lock_order(item[1]))
        parameters = group_parameters([request for _, request in ordered], awaited=requests[0])
        ((errors, offsets, duplicates),) = self._execute(
            queries.APPEND, {**parameters, "wait": wait}
        ).fetchall()
        results = list(map(AppendResult, offsets, duplicates))
        outcomes: dict[int, AppendOutcome] = {}
        end = 0
        for index, request in ordered:
            start, end = end, end + len(request.batches)
            outcomes[index] = results[start:end]
            for batch, error in zip(request.batches, errors[start:end], strict=True):
                if error:
                    outcomes[index] = self._resolve(error, request, batch, "never" if index else wait)
        return [outcomes[index] for index in range(len(requests))]

    def read(
        self, key: SegmentKey, *, offset: int, max_bytes: int, max_batches: int, kept: bool = False
    ) -> ReadResult:
        requests = [ReadRequest(key.segment_id, offset)]
        (page,) = self.read_many(
            incarnation=key.incarnation, requests=requests, max_bytes=max_bytes, max_batches=max_batches
        )
        if page is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        if kept and offset < page.start_offset and (batch := self._read_kept(key, offset)):
            return dataclasses.replace(page, batches=(batch,), next_offset=batch.base_offset + batch.count)
        return page

    def _read_kept(self, key: SegmentKey, offset: int) -> StoredBatch | None:
        row = self._execute(queries.READ_KEPT, {**key_parameters(key), "offset": offset}).fetchone()
        if row is None:
            return None
        batch = StoredBatch(row[0], row[1], row[2], row[3], row[4] and EntryLocation(*row[4]))
        entries = payloads.download([batch.location]) if batch.location else {}
        return replace(batch, payload=payloads.get_payload(key.segment_id, batch, entries), location=None)

    def read_many(
        self, *, incarnation: int, requests: Sequence[ReadRequest], max_bytes: int, max_batches: int
    ) -> list[ReadResult | None]:
        pages = self.read_index(
            incarnation=incarnation, requests=requests, max_bytes=max_bytes, max_batches=max_batches
        )
        if not (locations := payloads.find_locations(pages)):
            return pages
        entries = payloads.download(locations)
        return [
            page and payloads.fill_page(request.segment_id, page, entries)
            for request, page in zip(requests, pages, strict=False)
        ]

    def read_index(
        self, *, incarnation: int, requests: Sequence[ReadRequest], max_bytes: int, max_batches: int
    ) -> list[ReadResult | None]:
        parameters = {
            "incarnation": incarnation,
            "segment_ids": [request.segment_id for request in requests],
            "offsets": [request.offset for request in requests],
            "max_messages": [request.max_messages for request in requests],
            "max_bytes": max_bytes,
            "max_batches": max(1, max_batches),
        }
        pages: list[ReadResult | None] = []
        batches = []
        for row in self._execute(queries.READ, parameters).fetchall():
            payload, offset, end_offset = row[:3]
            if payload is not None:
                location = row[7] and EntryLocation(*row[7])
                batches.append(StoredBatch(offset, end_offset - offset, payload, row[6], location))
            else:
                pages.append(None if offset is None else ReadResult(tuple(batches), *row[1:6]))
                batches = []
        return pages

    def find_batch(self, key: SegmentKey, *, offset: int) -> StoredBatch | None:
        row = self._execute(queries.FIND_BATCH, {**key_parameters(key), "offset": offset}).fetchone()
        if row is None:
            return None
        base_offset, count, payload, origin, location = row
        return StoredBatch(base_offset, count, payload, origin, location and EntryLocation(*location))

    def hide_batch(self, key: SegmentKey, *, base_offset: int) -> Mapping[str, int] | None:
        missed: Mapping[str, int] | None = self._call(queries.HIDE_BATCH, key, offset=base_offset)[0]
        return missed

    def find_ended(self, *, incarnation: int, positions: Mapping[int, int]) -> Sequence[int]:
        parameters = {"incarnation": incarnation, "segment_ids": list(positions)}
        rows = self._execute(queries.FINAL_OFFSETS, parameters).fetchall()
        return [segment_id for segment_id, end_offset in rows if positions[segment_id] >= end_offset]

    def aborted_ranges(self, key: SegmentKey, *, first: int, end: int) -> Ranges:
        parameters = {**key_parameters(key), "first": first, "end": end}
        return self._execute(queries.ABORTED_RANGES, parameters).fetchall()

    def count_visible_many(self, *, incarnation: int, spans: Mapping[int, range]) -> Mapping[int, int]:
        bounds = range_parameters([(span.start, span.stop) for span in spans.values()])
        parameters = {"incarnation": incarnation, "segment_ids": list(spans), **bounds}
        hidden: dict[int, int] = dict(self._execute(queries.COUNT_INVISIBLE, parameters).fetchall())
        return {segment_id: len(span) - hidden.get(segment_id, 0) for segment_id, span in spans.items()}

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

    def offsets_at(self, *, incarnation: int, time_ms: int, kept: bool = False) -> Mapping[int, int]:
        parameters = {"incarnation": incarnation, "time_ms": time_ms, "kept": kept}
        return dict(self._execute(queries.OFFSETS_AT, parameters).fetchall())

    def find_delayed(self, *, incarnation: int, due_after_ms: int) -> frozenset[int]:
        parameters = {"incarnation": incarnation, "due_after_ms": due_after_ms}
        return frozenset(key for (key,) in self._execute(queries.DELAYED_SEGMENTS, parameters).fetchall())

    def producer_sequences(
        self, key: SegmentKey, *, producer: str, role: str = NO_ROLE
    ) -> Sequence[ProducerSequence]:
        sequences = flatten(self._read_sequences(self._find_log(key)[0], producer, role))
        return [
            ProducerSequence(producer, HashRange(entry.hash_start, entry.hash_end), entry.last_sequence)
            for entry in sequences
        ]

    def _resolve(self, error: str, request: AppendRequest, batch: NewBatch, wait: LockWait) -> AppendOutcome:
        try:
            if error in _LOCATION_ERRORS:
                return self._append_inline(error, request, batch, wait)
            return self._batch_error(error, request, batch)
        except Error as failure:  # The rest of the group is already stored.
            return failure

    def _append_inline(
        self, error: str, request: AppendRequest, batch: NewBatch, wait: LockWait
    ) -> AppendOutcome:
        """Store the payloads themselves, because a sweep may delete the uploaded entries."""
        if error == "wrong_topic":  # The database was restored.
            get_transfers().uploader.discard(SegmentKey(request.incarnation, batch.segment_id))
        cluster.INLINE_BATCHES.labels("stale").inc(len(request.batches))
        batches = [replace(each, location=None) for each in request.batches]
        return self.append_group([replace(request, batches=batches)], wait=wait)[0]

    def _batch_error(self, error: str, request: AppendRequest, batch: NewBatch) -> ScalableError | LogLocked:
        if error == "locked":
            return LogLocked()
        if error == "sequence_used":
            return TransactionSequenceUsed(
                producer=request.producer or "", sequence=batch.header.first_sequence
            )
        if request.transaction is not None and error not in _LOG_ERRORS:
            return rejection_error(request.transaction.transaction_id, error)
        key = SegmentKey(request.incarnation, batch.segment_id)
        try:
            raise_for_error(error, key)
            log_id, hash_range, _ = self._find_log(key)
        except ScalableError as log_error:
            return log_error
        if error == "outside_range":
            return outside_range_error(batch.header, hash_range)
        sequences = self._read_sequences(log_id, request.producer, request.role)
        return partly_duplicate_error(key, batch.header, sequences)

    def _find_log(self, key: SegmentKey) -> tuple[int, HashRange, bool]:
        row = self._execute(queries.LOG, key_parameters(key)).fetchone()
        if row is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        log_id, start, end, terminated = row
        return log_id, HashRange(start, end), terminated

    def _read_sequences(self, log_id: int, producer: str | None, role: str) -> list[SequenceRange]:
        parameters = {"log_id": log_id, "producer": producer, "role": role}
        return [SequenceRange(*row) for row in self._execute(queries.PRODUCER_SEQUENCES, parameters)]


def _lock_order(request: AppendRequest) -> tuple[int, str, str]:
    return request.incarnation, request.producer or "", request.role
