"""Append batches, and keep the deduplication state of their producers.

* A *log* is the stored batches of one segment. An *incarnation* is the id of a topic.
* A *request* is batches that are stored together or not at all. A *group* is independent requests that share
  one call of the SQL function `segment_append`. See docs/design/storage.md#group-commit.
* The call may wait for the locks of *awaited* logs and transactions, which are those of the first request.
* *Deduplication state* is the last sequence id of a producer name and role, for each hash range.
* A batch with a *location* was uploaded to Pulsar. An *inline* batch has its payload in PostgreSQL.
* A batch with a *target* is for that subscription only.
* A *lease* gives one producer exclusive access to a topic, and *fences* off the others.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from uuid import UUID

import msgspec
from django.db import Error, connection
from msgspec.structs import replace

from scalable.db import prepared
from scalable.domain.errors import (
    BatchInvalid,
    BatchPartlyDuplicate,
    ScalableError,
    SchemaVersionRequired,
    SegmentStoreMissing,
    TopicLeased,
    TransactionSequenceUsed,
    WritesPaused,
)
from scalable.domain.keyspace import HashRange
from scalable.domain.producers import NO_ROLE, DeduplicationExpiry
from scalable.domain.transactions import rejection_error
from scalable.storage.postgres.base import PostgresBase, key_parameters, raise_for_error
from scalable.storage.postgres.disk import TOAST_THRESHOLD_BYTES
from scalable.storage.pulsar import cluster
from scalable.storage.pulsar.payloads import get_transfers
from scalable.storage.types import (
    AppendOutcome,
    AppendRequest,
    AppendResult,
    EntryLocation,
    LockWait,
    LogLocked,
    NewBatch,
    ProducerSequence,
    SegmentKey,
    SequenceUse,
    TransactionRef,
)
from scalable.wire.records.batch import decode_batch
from scalable.wire.records.deduplication import SequenceRange, flatten
from scalable.wire.records.header import NO_SEQUENCE, BatchHeader
from scalable.wire.records.validation import validate_batch

MAX_BATCHES_PER_APPEND = 1_000

_LOCATION_ERRORS = frozenset({"below_floor", "wrong_topic"})
"""The batch's location is in a part of Pulsar that may be deleted, or in the wrong Pulsar topic."""
_PAUSED = "paused:"
_LOG_ERRORS = frozenset({"outside_range", "partly_duplicate"})
"""The errors that concern the log, even if the batch has a transaction."""

# Payloads are sent in binary format. As text they would double in size and need parsing.
APPEND = """
SELECT errors, base_offsets, duplicates, stamps, schema_versions FROM segment_append(
    %(logs)s::jsonb, %(transactions)s::jsonb, %(batches)s::jsonb, %(payloads)b::bytea, %(wait)s::text)
"""
_ADD_TARGETS = """
INSERT INTO segment_target (log_id, first_offset, end_offset, subscription)
SELECT (SELECT log_id FROM segment_log WHERE incarnation = %s AND segment_id = batch.segment_id),
       first_offset, end_offset, subscription
FROM unnest(%s::bigint[], %s::bigint[], %s::bigint[], %s::text[])
     AS batch (segment_id, first_offset, end_offset, subscription)
"""
_HAS_APPENDS = """
SELECT EXISTS (
    SELECT FROM segment_log log WHERE log.incarnation = %(incarnation)s AND (
        SELECT b.appended_at FROM segment_last_batch(log.log_id) b
    ) >= to_timestamp(%(time_ms)s / 1000.0))
"""
_CHECK_LEASES = "SELECT segment_check_leases(%(incarnation)s::bigint)"
_PAUSE = """
SELECT FROM segment_log WHERE incarnation = %(incarnation)s AND end_offset IS NULL
ORDER BY segment_id FOR NO KEY UPDATE
"""
_LOG = """
SELECT log_id, hash_start, hash_end, end_offset IS NOT NULL
FROM segment_log WHERE incarnation = %(incarnation)s AND segment_id = %(segment_id)s
"""
_PRODUCER_SEQUENCES = """
SELECT lower(s.hashes), upper(s.hashes) - 1, s.last_sequence
FROM segment_log l JOIN segment_producer p
  ON p.producer_id = segment_find_producer(l.incarnation, %(producer)s::text, %(role)s::text)
CROSS JOIN LATERAL segment_producer_sequences(l.log_id, p.producer_id, l.hash_start, l.hash_end) s
WHERE l.log_id = %(log_id)s AND p.incarnation = l.incarnation AND p.name = %(producer)s
"""
_LAST_SEQUENCE = """
SELECT coalesce(max(segment_last_sequence(s)), -1) FROM segment_sequence s WHERE s.producer_id = (
    SELECT segment_find_producer(%(incarnation)s::bigint, %(producer)s::text, %(role)s::text))
"""
_SEQUENCE_USE = """
WITH states AS (
    SELECT s AS state, s.* FROM segment_sequence s WHERE s.producer_id = (
        SELECT segment_find_producer(%(incarnation)s::bigint, %(producer)s::text, %(role)s::text)))
SELECT (SELECT segment_id FROM segment_log WHERE log_id = stored.log_id), stored.base_offset,
       stored.is_exact IS TRUE, hidden.is_hidden IS TRUE
FROM (
    SELECT bool_or(segment_repeats_hidden(
        state, %(transaction_id)s::uuid, hash_start, hash_end, %(sequence)s::bigint, %(sequence)s::bigint))
    FROM states) AS hidden (is_hidden)
LEFT JOIN (
    SELECT b.log_id, b.base_offset, %(sequence)s::bigint IN (b.first_sequence, b.last_sequence) AS is_exact
    FROM states s, segment_find_sequence(s.state, %(sequence)s::bigint) AS b
    WHERE b.first_sequence <= %(sequence)s::bigint
      AND (b.transaction_id = %(transaction_id)s::uuid
           OR segment_is_uncommitted(b.log_id, b.base_offset, b.transaction_id) IS NOT TRUE)
    ORDER BY is_exact DESC LIMIT 1) AS stored ON true
"""
# Without the order, the planner can scan the other topics' producers.
_PRODUCERS_CLOSED = """
SELECT (SELECT name FROM segment_producer WHERE incarnation = %(incarnation)s ORDER BY name LIMIT 1) IS NULL
   AND NOT EXISTS (
    SELECT FROM segment_log log WHERE log.incarnation = %(incarnation)s AND (
        SELECT b.producer_id IS NULL FROM segment_last_batch(log.log_id) b))
"""
_DELETE_PRODUCER = """
DELETE FROM segment_producer
WHERE incarnation = %(incarnation)s AND name = %(producer)s AND role = coalesce(%(role)s::text, role)
  AND expiry = coalesce(%(expiry)s::text, expiry)
"""
_DELETE_PRODUCER_ROLE = "DELETE FROM segment_producer WHERE role = %(role)s"
_EXPIRE_PRODUCERS = """
DELETE FROM segment_producer WHERE producer_id = ANY (ARRAY(
    SELECT producer_id FROM segment_producer
    WHERE expiry = %(expiry)s
      AND used_at < statement_timestamp() - make_interval(secs => %(idle_seconds)s) - segment_used_at_lag()
    LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
"""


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
    is_large: bool
    transaction_index: int | None = None
    origin: str | None = None
    origin_start: int | None = None
    location: EntryLocation | None = None
    continues: bool = False
    lease_id: int | None = None
    stated_version: int | None = None
    lacks_version: bool = False
    mapped_roles: tuple[str, ...] = ()


class Refusal(Exception):
    """An error of `segment_append` that takes further statements to explain or to resolve."""

    def __init__(self, error: str, batch: NewBatch) -> None:
        super().__init__(error)
        self.error = error
        self.batch = batch


class AppendGroup:
    """The arguments of one call of `segment_append`, and the meaning of its results."""

    def __init__(self, requests: Sequence[AppendRequest]) -> None:
        # Sorting makes all nodes lock the producers in the same order, which prevents deadlocks.
        ordered = sorted(enumerate(requests), key=lambda numbered: _lock_order(numbered[1]))
        self.parameters = group_parameters([request for _, request in ordered], awaited=requests[0])

        self.spans: list[tuple[int, AppendRequest, slice]] = []
        """Each request in the statement's order, with its index in the group and its part of the results."""
        start = 0
        for index, request in ordered:
            end = start + len(request.batches)
            self.spans.append((index, request, slice(start, end)))
            start = end

    def read_outcomes(
        self,
        errors: Sequence[str | None],
        offsets: Sequence[int],
        duplicates: Sequence[bool],
        timestamps_us: Sequence[int],
        schema_versions: Sequence[int | None],
    ) -> list[AppendOutcome]:
        """Turn the statement's columns, which have an item per batch, into an outcome per request."""
        results = list(map(AppendResult, offsets, duplicates, timestamps_us, schema_versions))

        outcomes: dict[int, AppendOutcome] = {}
        for index, request, span in self.spans:
            outcomes[index] = results[span]
            # One faulty batch fails its whole request, whose other results then have no meaning.
            for batch, error in zip(request.batches, errors[span], strict=True):
                if error:
                    outcomes[index] = _read_error(error, request, batch)
        return [outcomes[index] for index in range(len(outcomes))]


class Appends(PostgresBase):
    """Append batches, and drop the duplicates."""

    def append_group(self, requests: Sequence[AppendRequest], *, wait: LockWait) -> list[AppendOutcome]:
        """Store independent requests with one statement, each atomically, and return an outcome for each.

        An outcome is the results of the request's batches, or an error. Errors are returned, not raised.

        A batch is deduplicated only if it has sequence numbers and its request has a producer.

        A request gets BatchInvalid if it has keys outside the segment's range, and BatchPartlyDuplicate if
        the producer must rebuild a batch. SegmentTerminated has epoch 0, because storage has no layout.

        A request also fails if a transaction is unusable, or with TransactionSequenceUsed. `wait` applies
        to the transactions and the logs of the first request. The other requests never wait for either.
        Only `fully` waits for producers. A request that is not stored because of a lock gets LogLocked.
        """
        group = AppendGroup(requests)
        (results,) = prepared.run(APPEND, {**group.parameters, "wait": wait}, prepare=True).fetchall()

        outcomes = group.read_outcomes(*results)
        for index, outcome in enumerate(outcomes):
            if isinstance(outcome, Refusal):
                request_wait: LockWait = wait if index == 0 else "never"
                outcomes[index] = self._resolve(outcome.error, requests[index], outcome.batch, request_wait)
        return outcomes

    def add_targets(self, request: AppendRequest, results: Sequence[AppendResult]) -> None:
        """Store the targets of a request's batches, in the transaction that has appended them."""
        rows = [
            (batch.segment_id, result.base_offset, result.base_offset + batch.header.count, batch.target)
            for batch, result in zip(request.batches, results, strict=True)
            if batch.target is not None and not result.duplicate
        ]
        if not rows:
            return

        assert connection.in_atomic_block, "a reader could see the batches without their targets"
        columns = [list(column) for column in zip(*rows, strict=True)]
        prepared.run(_ADD_TARGETS, [request.incarnation, *columns], prepare=False)

    def check_leases(self, *, incarnation: int) -> None:
        """Wait for the running appends, and make later ones check the leases. The topic must be locked."""
        prepared.run(_CHECK_LEASES, {"incarnation": incarnation}, prepare=False)

    def pause_appends(self, *, incarnation: int) -> None:
        """Wait for the running appends, and hold up later ones until the commit. The topic must be locked."""
        prepared.run(_PAUSE, {"incarnation": incarnation}, prepare=False)

    def has_appends_since(self, *, incarnation: int, time_ms: int) -> bool:
        parameters = {"incarnation": incarnation, "time_ms": time_ms}
        ((has_appends,),) = prepared.run(_HAS_APPENDS, parameters, prepare=False).fetchall()
        return bool(has_appends)

    def producer_sequences(
        self, key: SegmentKey, *, producer: str, role: str = NO_ROLE
    ) -> Sequence[ProducerSequence]:
        """Return a producer's deduplication state as sorted, disjoint hash ranges."""
        log_id, _, _ = self._find_log(key)
        sequences = flatten(self._read_sequences(log_id, producer, role))
        return [
            ProducerSequence(producer, HashRange(entry.hash_start, entry.hash_end), entry.last_sequence)
            for entry in sequences
        ]

    def _resolve(self, error: str, request: AppendRequest, batch: NewBatch, wait: LockWait) -> AppendOutcome:
        """Return the outcome of a `Refusal`: that of a second attempt, or an error with its details."""
        try:
            if error in _LOCATION_ERRORS:
                return self._append_inline(error, request, batch, wait)
            if error == "version_required":
                return self._append_null_values(request, wait)
            return self._batch_error(error, request, batch)
        except Error as failure:  # The rest of the group is already stored.
            return failure

    def _append_null_values(self, request: AppendRequest, wait: LockWait) -> AppendOutcome:
        """Append a request again if only null values lack a schema version, because nothing decodes them."""
        for batch in filter(request.lacks_version, request.batches):
            if any(record.value is not None for record in decode_batch(batch.payload)):
                return SchemaVersionRequired()
        return self.append_group([replace(request, may_omit_version=True)], wait=wait)[0]

    def _append_inline(
        self, error: str, request: AppendRequest, batch: NewBatch, wait: LockWait
    ) -> AppendOutcome:
        """Append a request again with its payloads, because a clean-up may delete the uploaded copies."""
        if error == "wrong_topic":  # The database was restored.
            get_transfers().uploader.discard(SegmentKey(request.incarnation, batch.segment_id))
        cluster.INLINE_BATCHES.labels("stale").inc(len(request.batches))
        batches = [replace(uploaded_batch, location=None) for uploaded_batch in request.batches]
        return self.append_group([replace(request, batches=batches)], wait=wait)[0]

    def _batch_error(self, error: str, request: AppendRequest, batch: NewBatch) -> ScalableError:
        """Turn an error code of `segment_append` into an exception, reading the details that it needs."""
        if error == "sequence_used":
            return TransactionSequenceUsed(
                producer=request.producer or "", sequence=batch.header.first_sequence
            )
        if batch.transaction is not None and error not in _LOG_ERRORS:
            return rejection_error(batch.transaction.transaction_id, error)

        key = SegmentKey(request.incarnation, batch.segment_id)
        try:
            log_id, hash_range, _ = self._find_log(key)
        except ScalableError as log_error:
            return log_error

        if error == "outside_range":
            return _outside_range_error(batch.header, hash_range)
        # The only remaining code is "partly_duplicate".
        sequences = self._read_sequences(log_id, request.producer, request.role)
        return _partly_duplicate_error(key, batch.header, sequences)

    def _find_log(self, key: SegmentKey) -> tuple[int, HashRange, bool]:
        """Return a log's id, its hash range and whether it is terminated. Raises SegmentStoreMissing."""
        row = prepared.run(_LOG, key_parameters(key), prepare=True).fetchone()
        if row is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        log_id, start, end, terminated = row
        return log_id, HashRange(start, end), terminated

    def _read_sequences(self, log_id: int, producer: str | None, role: str) -> list[SequenceRange]:
        parameters = {"log_id": log_id, "producer": producer, "role": role}
        return [SequenceRange(*row) for row in prepared.run(_PRODUCER_SEQUENCES, parameters, prepare=False)]


class ProducerStore(PostgresBase):
    """Inspect and delete a topic's deduplication state."""

    def last_sequence(self, *, incarnation: int, producer: str, role: str) -> int:
        """Return a producer's highest stored sequence, or -1."""
        parameters = {"incarnation": incarnation, "producer": producer, "role": role}
        ((sequence,),) = prepared.run(_LAST_SEQUENCE, parameters, prepare=False).fetchall()
        return int(sequence)

    def find_sequence(
        self, *, incarnation: int, producer: str, role: str, sequence: int, transaction_id: UUID | None
    ) -> SequenceUse:
        """Return the producer's batch that has a sequence id, as the transaction sees it."""
        parameters = {"incarnation": incarnation, "producer": producer, "role": role}
        sequence_parameters = {"sequence": sequence, "transaction_id": transaction_id}
        (row,) = prepared.run(_SEQUENCE_USE, parameters | sequence_parameters, prepare=False).fetchall()
        return SequenceUse(*row)

    def are_producers_closed(self, *, incarnation: int) -> bool:
        """Return whether each log ends with a batch whose producer had a state, and no state is left."""
        parameters = {"incarnation": incarnation}
        ((are_closed,),) = prepared.run(_PRODUCERS_CLOSED, parameters, prepare=False).fetchall()
        return bool(are_closed)

    def delete_producer(
        self, *, incarnation: int, producer: str, role: str | None, expiry: DeduplicationExpiry | None = None
    ) -> bool:
        """Delete a producer's state and return whether it had any. `role` and `expiry` filter unless None."""
        parameters = {"incarnation": incarnation, "producer": producer, "role": role, "expiry": expiry}
        return prepared.run(_DELETE_PRODUCER, parameters, prepare=False).rowcount > 0

    def delete_role_producers(self, role: str) -> None:
        """Delete the state of a role's producers in all topics."""
        prepared.run(_DELETE_PRODUCER_ROLE, {"role": role}, prepare=False)

    def expire_producers(self, *, expiry: DeduplicationExpiry, idle_seconds: float, limit: int) -> int:
        """Delete the state of up to `limit` idle producers of any topic. Return the count."""
        parameters = {"expiry": expiry, "idle_seconds": idle_seconds, "limit": limit}
        return prepared.run(_EXPIRE_PRODUCERS, parameters, prepare=False).rowcount


def validate_batches(
    segment_id: int, batches: Sequence[bytes], transaction: TransactionRef | None = None
) -> list[NewBatch]:
    """Verify the batches of one append. Raises BatchInvalid or BatchTooLarge."""
    if not 1 <= len(batches) <= MAX_BATCHES_PER_APPEND:
        raise BatchInvalid(
            problem=f"an append must contain 1 to {MAX_BATCHES_PER_APPEND} batches, not {len(batches)}"
        )
    return [NewBatch(segment_id, batch, validate_batch(batch), transaction=transaction) for batch in batches]


def group_parameters(requests: Sequence[AppendRequest], *, awaited: AppendRequest) -> dict[str, object]:
    """Build the arguments of `segment_append` from requests that are sorted by topic and producer.

    The statement may wait for the logs of `awaited`. The rows are sent as JSON, which takes far less time to
    encode than an array for each column.
    """
    log_keys = sorted(
        {(request.incarnation, batch.segment_id) for request in requests for batch in request.batches}
    )
    log_indexes = {key: index for index, key in enumerate(log_keys, start=1)}
    awaited_keys = {(awaited.incarnation, batch.segment_id) for batch in awaited.batches}
    logs = [LogRow(*key, awaited=key in awaited_keys) for key in log_keys]

    awaited_transactions = {batch.transaction for batch in awaited.batches}
    transactions = _transaction_rows(requests, log_indexes, awaited_transactions)

    stream_indexes: dict[tuple[int, str | None, str], int] = {}
    rows = []
    payloads = []
    start = 1
    for request in requests:
        for position, batch in enumerate(request.batches):
            header = batch.header
            log_index = log_indexes[request.incarnation, batch.segment_id]
            producer = None if header.first_sequence == NO_SEQUENCE else request.producer
            stream = (log_index, producer, request.role)
            rows.append(
                BatchRow(
                    starts_request=position == 0,
                    log_index=log_index,
                    stream_index=stream_indexes.setdefault(stream, len(stream_indexes) + 1),
                    producer=producer,
                    role=request.role,
                    expiry=request.expiry,
                    count=header.count,
                    hash_min=None if header.unrouted else header.hash_min,
                    hash_max=None if header.unrouted else header.hash_max,
                    first_sequence=header.first_sequence,
                    last_sequence=header.last_sequence,
                    deliver_at_ms=header.deliver_at_ms,
                    start=start,
                    size=len(batch.payload),
                    is_large=len(batch.payload) > TOAST_THRESHOLD_BYTES,
                    transaction_index=transactions[batch.transaction].index if batch.transaction else None,
                    origin=batch.origin,
                    origin_start=batch.origin_start,
                    location=batch.location,
                    continues=batch.continues,
                    lease_id=request.lease_id,
                    stated_version=header.attributes.schema_version,
                    lacks_version=request.lacks_version(batch),
                    mapped_roles=request.mapped_roles,
                )
            )

            # An uploaded batch is stored as its location, so its payload is not sent.
            if batch.location is None:
                payloads.append(batch.payload)
                start += len(batch.payload)

    return {
        "logs": msgspec.json.encode(logs).decode(),
        "transactions": msgspec.json.encode([*transactions.values()]).decode() if transactions else None,
        "batches": msgspec.json.encode(rows).decode(),
        "payloads": b"".join(payloads),
    }


def _transaction_rows(
    requests: Sequence[AppendRequest],
    log_indexes: Mapping[tuple[int, int], int],
    awaited: Collection[TransactionRef | None],
) -> dict[TransactionRef, TransactionRow]:
    """Return a row for each distinct transaction, numbered from 1, with the logs to which it writes."""
    rows: dict[TransactionRef, TransactionRow] = {}
    for request in requests:
        for batch in request.batches:
            transaction = batch.transaction
            if transaction is None:
                continue

            if transaction not in rows:
                rows[transaction] = TransactionRow(len(rows) + 1, *transaction, transaction in awaited)
            rows[transaction].log_indexes.add(log_indexes[request.incarnation, batch.segment_id])
    return rows


def _read_error(error: str, request: AppendRequest, batch: NewBatch) -> Exception:
    """Turn an error code into an exception, or into a `Refusal` if that takes further statements."""
    try:
        raise_for_error(error, SegmentKey(request.incarnation, batch.segment_id))
    except ScalableError as log_error:
        return log_error

    if error.startswith(_PAUSED):
        return WritesPaused(**msgspec.json.decode(error.removeprefix(_PAUSED)))
    if error == "fenced":
        return TopicLeased()
    if error == "schema_pruned":
        remedy = "Restart the producer or repeat the request, so that it registers its schema again"
        version = batch.header.attributes.schema_version
        return BatchInvalid(problem=f"its schema version {version} was pruned. {remedy}")
    return LogLocked() if error == "locked" else Refusal(error, batch)


def _lock_order(request: AppendRequest) -> tuple[int, str, str]:
    return request.incarnation, request.producer or "", request.role


def _outside_range_error(header: BatchHeader, hash_range: HashRange) -> BatchInvalid:
    bounds = f"{header.hash_min:04x}-{header.hash_max:04x}"
    return BatchInvalid(problem=f"its keys hash to {bounds}, but the segment covers {hash_range.hex}")


def _partly_duplicate_error(
    key: SegmentKey, header: BatchHeader, sequences: Iterable[SequenceRange]
) -> BatchPartlyDuplicate:
    return BatchPartlyDuplicate(
        segment_id=key.segment_id,
        sequence=header.first_sequence,
        sequence_ranges=[list(entry) for entry in flatten(sequences)],
    )
