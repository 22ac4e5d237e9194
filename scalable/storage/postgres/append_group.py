"""Build the arguments of the SQL function `segment_append`.

The rows are sent as JSON, which takes far less time to encode than an array for each column.
"""

from collections.abc import Mapping, Sequence
from uuid import UUID

import msgspec

from scalable.storage.base import AppendRequest, EntryLocation, TransactionRef
from scalable.wire.records.header import NO_SEQUENCE


class LogRow(msgspec.Struct):
    incarnation: int
    segment_id: int
    awaited: bool


class TransactionRow(msgspec.Struct):
    index: int
    transaction_id: UUID
    owner: str | None
    awaited: bool
    log_indexes: set[int] = msgspec.field(default_factory=set)


class BatchRow(msgspec.Struct, omit_defaults=True):
    """A batch without its payload. Indexes and `start` count from 1, as in SQL.

    `stream_index` numbers the pairs of a log and a producer. Hashes of None stand for the segment's whole
    range. `start` and `size` locate the payload in the concatenated payloads.
    """

    starts_request: bool
    log_index: int
    stream_index: int
    producer: str | None
    role: str
    expiry: str
    count: int
    hash_min: int | None
    hash_max: int | None
    first_sequence: int
    last_sequence: int
    deliver_at_ms: int
    start: int
    size: int
    transaction_index: int | None = None
    origin: str | None = None
    origin_start: int | None = None
    location: EntryLocation | None = None


def group_parameters(requests: Sequence[AppendRequest], *, awaited: AppendRequest) -> dict[str, object]:
    """Encode requests that are sorted by producer. The statement may wait for the logs of `awaited`."""
    keys = sorted({(each.incarnation, batch.segment_id) for each in requests for batch in each.batches})
    awaited_keys = {(awaited.incarnation, batch.segment_id) for batch in awaited.batches}
    log_indexes = {key: index for index, key in enumerate(keys, start=1)}
    transactions = _transaction_rows(requests, log_indexes, awaited.transaction)
    stream_indexes: dict[tuple[int, str | None, str], int] = {}
    rows, payloads, start = [], [], 1
    for request in requests:
        transaction_index = transactions[request.transaction].index if request.transaction else None
        for position, batch in enumerate(request.batches):
            header, log_index = batch.header, log_indexes[request.incarnation, batch.segment_id]
            producer = None if header.first_sequence == NO_SEQUENCE else request.producer
            stream = log_index, producer, request.role
            hash_min, hash_max = (None, None) if header.unrouted else (header.hash_min, header.hash_max)
            rows.append(
                BatchRow(
                    starts_request=position == 0,
                    log_index=log_index,
                    stream_index=stream_indexes.setdefault(stream, len(stream_indexes) + 1),
                    producer=producer,
                    role=request.role,
                    expiry=request.expiry,
                    count=header.count,
                    hash_min=hash_min,
                    hash_max=hash_max,
                    first_sequence=header.first_sequence,
                    last_sequence=header.last_sequence,
                    deliver_at_ms=header.deliver_at_ms,
                    start=start,
                    size=len(batch.payload),
                    transaction_index=transaction_index,
                    origin=batch.origin,
                    origin_start=batch.origin_start,
                    location=batch.location,
                )
            )
            if batch.location is None:
                payloads.append(batch.payload)
                start += len(batch.payload)
    return {
        "logs": msgspec.json.encode([LogRow(*key, key in awaited_keys) for key in keys]).decode(),
        "transactions": msgspec.json.encode([*transactions.values()]).decode() if transactions else None,
        "batches": msgspec.json.encode(rows).decode(),
        "payloads": b"".join(payloads),
    }


def _transaction_rows(
    requests: Sequence[AppendRequest],
    log_indexes: Mapping[tuple[int, int], int],
    awaited: TransactionRef | None,
) -> dict[TransactionRef, TransactionRow]:
    rows: dict[TransactionRef, TransactionRow] = {}
    for request in requests:
        if transaction := request.transaction:
            row = rows.setdefault(
                transaction, TransactionRow(len(rows) + 1, *transaction, transaction == awaited)
            )
            row.log_indexes.update(
                log_indexes[request.incarnation, batch.segment_id] for batch in request.batches
            )
    return rows
