"""The segment storage interface, split by role.

A store holds one segment's messages and cursors. Every method joins the caller's
database transaction, so storage and metadata changes commit together.

Unless documented otherwise, a method that takes a `SegmentKey` raises SegmentStoreMissing if the store
does not exist, and SubscriptionNotFound if it needs a cursor that does not exist. These errors leave the
transaction usable.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from sys import maxsize
from typing import Literal, NamedTuple, Protocol
from uuid import UUID

import msgspec

from scalable.domain.keyspace import HashRange
from scalable.domain.producers import NO_ROLE, DeduplicationExpiry
from scalable.storage.holds import HoldStore
from scalable.storage.replication import ProgressStore
from scalable.storage.transactions import TransactionCatalog, TransactionStore
from scalable.wire.records.header import BatchHeader

MAX_ACKNOWLEDGED_RANGES = 1_000
"""The maximum length of `CursorState.acknowledged`."""

MAX_PENDING_RANGES = 100_000
"""A cursor with this many delivered but unacknowledged ranges stops dispatching new messages."""

STORE_BATCH_SIZE = 500
"""The batch size for creating or deleting all stores of a topic."""

MAX_TRIM_BYTES = 8 * 1024 * 1024
"""One trim deletes at most this much from PostgreSQL, plus one batch. This bounds its WAL and lock time."""

Ranges = Sequence[tuple[int, int]]
"""Half-open offset ranges [first, end)."""


@dataclass(frozen=True, slots=True, order=True)
class SegmentKey:
    """Identifies a store by topic incarnation and segment id. Keys are never reused."""

    incarnation: int
    segment_id: int


class ProducerRecord(NamedTuple):
    """A producer that has deduplication state. `used_at_ms` can lag its last append by 10 seconds."""

    name: str
    role: str
    last_sequence: int
    expiry: DeduplicationExpiry
    used_at_ms: int


class NewStore(NamedTuple):
    """A store to create, with the names of its cursors."""

    segment_id: int
    hash_range: HashRange
    cursors: Sequence[str]


@dataclass(frozen=True, slots=True)
class ProducerSequence:
    """The last sequence accepted from a producer for the keys in a hash range."""

    producer: str
    hash_range: HashRange
    last_sequence: int


class EntryLocation(NamedTuple):
    """The Pulsar entry that holds a batch's payload. `checksum` is the payload's CRC-32C."""

    topic: str
    ledger_id: int
    entry_id: int
    size_bytes: int
    checksum: int

    @property
    def position(self) -> tuple[int, int]:
        return self.ledger_id, self.entry_id


class NewBatch(msgspec.Struct, frozen=True):
    """An encoded batch for a segment. `header` comes from `check_batch`, which verifies the payload."""

    segment_id: int
    payload: bytes
    header: BatchHeader
    origin: str | None = None
    origin_start: int | None = None
    """See `scalable.domain.replication.SourceBatch`."""
    location: EntryLocation | None = None
    """Set after an upload. The database then stores it in place of the payload."""


class TransactionRef(NamedTuple):
    """A transaction to write in, and the role that must own it. An owner of None matches every role."""

    transaction_id: UUID
    owner: str | None


class AppendRequest(msgspec.Struct, frozen=True):
    """One or more batches for the segments of one topic, to be stored atomically and in order.

    Deduplication state belongs to `producer` and `role` together. The server's own writes have no role.
    """

    incarnation: int
    batches: Sequence[NewBatch]
    producer: str | None = None
    expiry: DeduplicationExpiry = "idle"
    transaction: TransactionRef | None = None
    role: str = NO_ROLE


class AppendResult(msgspec.Struct, frozen=True):
    """The first offset of an appended batch, and whether it was dropped as a duplicate.

    A duplicate has offset -1 if the original was batched differently, trimmed or stored in an ancestor
    segment.
    """

    base_offset: int
    duplicate: bool


class LogLocked(Exception):
    """A request was skipped, because its producer, one of its logs or its transaction's header is locked."""


AppendOutcome = list[AppendResult] | Exception
"""A result for each batch of a request, or the reason why none was stored."""

LockWait = Literal["never", "briefly", "fully"]


class StoredBatch(msgspec.Struct, frozen=True, gc=False):
    """A record batch. `payload` is encoded as described in `scalable.wire.records.batch`.

    A replicated batch has an `origin` (see `domain.replication`). Its sequence ids are source offsets.
    """

    base_offset: int
    count: int
    payload: bytes
    origin: str | None = None
    location: EntryLocation | None = None
    """Set if the payload is empty because it has yet to be read from Pulsar."""


class ReadRequest(NamedTuple):
    """A read request. Its page ends with the batch that brings it to `max_messages`, unless that is None."""

    segment_id: int
    offset: int
    max_messages: int | None = None


class CumulativeAck(NamedTuple):
    """An acknowledgement of all messages below `position`."""

    segment_id: int
    cursor: str
    generation: int
    position: int


class BatchSummary(NamedTuple):
    """A batch without its payload. `stored_at_us` is Unix time on the database clock."""

    segment_id: int
    base_offset: int
    end_offset: int
    hash_min: int
    hash_max: int
    stored_at_us: int
    aborted: bool
    origin: str | None = None


@dataclass(frozen=True, slots=True)
class ReadResult:
    """A page of batches and the offset at which the next page starts.

    The page omits aborted batches and stops at `stable_offset`. Before that offset, it is never empty.
    """

    batches: tuple[StoredBatch, ...]
    next_offset: int
    end_offset: int
    terminated: bool
    start_offset: int
    stable_offset: int

    @property
    def at_end(self) -> bool:
        """Whether the segment is terminated and has been read completely."""
        return self.terminated and self.next_offset >= self.end_offset


@dataclass(frozen=True, slots=True)
class CursorState:
    """A subscription's position in one segment. All messages below `position` are acknowledged.

    `acknowledged` lists the lowest acknowledged ranges [first, end) above the position. Only `cursor` and
    `cursors` populate it. `incarnation` is less than 2**53 and unique across all cursors, including
    deleted ones.
    """

    subscription: str
    position: int
    incarnation: int
    generation: int
    acknowledged: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class CursorBacklog:
    """The offsets that determine a backlog.

    `acknowledged` counts the offsets above `position` that the cursor has dealt with, and `aborted` the other
    aborted ones below `stable_offset`. `next_offset` is the position moved past aborted messages. No message
    from `frontier` on was claimed or acknowledged. Only a queue's position can be below `start_offset`.
    """

    segment_id: int
    cursor: str
    position: int
    acknowledged: int
    start_offset: int
    end_offset: int
    terminated: bool
    stable_offset: int
    aborted: int
    next_offset: int
    frontier: int
    first_offset: int
    missed_from: int | None = None
    """For a checkpoint group, the committed position if a trim has since moved the cursor past messages."""

    @property
    def backlog(self) -> int:
        """The number of deliverable messages that are not acknowledged."""
        return max(0, self.stable_offset - self.position - self.acknowledged - self.aborted)


class CursorUsage(NamedTuple):
    """A cursor's backlog in bytes and its number of currently claimed messages.

    `bytes_ahead` counts complete stored batches, starting with the one at the frontier, which begins at
    `first_offset`. `pending` and `pending_bytes` count the unacknowledged messages below the frontier.
    """

    segment_id: int
    cursor: str
    first_offset: int
    bytes_ahead: int
    claimed: int
    pending: int
    pending_bytes: int

    def estimate_bytes(self, messages: int, *, end_offset: int) -> int:
        """Return the size of a backlog with this many messages, in a store that ends at `end_offset`."""
        pending, stored = min(messages, self.pending), max(1, end_offset - self.first_offset)
        ahead_bytes = self.bytes_ahead * min(messages - pending, stored) // stored
        return self.pending_bytes * pending // max(1, self.pending) + ahead_bytes


class Spare(NamedTuple):
    """The batches that a trim must keep.

    These are the batches that a queue in `holders` has not acknowledged. They also include those that are
    delayed until `due_after_ms` or later, unless there are `queues` and all of them have acknowledged them.
    """

    holders: Sequence[str] = ()
    queues: Sequence[str] = ()
    due_after_ms: int | None = None


SPARE_NOTHING = Spare()


class Trimmed(NamedTuple):
    """The messages that a trim deleted from a store. `visible` leaves out the aborted ones.

    `missed` counts the unacknowledged messages that each subscription lost. A key-shared subscription has
    the count of its slowest entry bucket, which is an upper bound.
    """

    messages: int
    visible: int
    missed: Mapping[str, int]


class SegmentLag(NamedTuple):
    """A subscription's backlog in one segment. With entry buckets, it is that of the slowest cursor.

    `oldest_at_ms` is when the first unacknowledged message was stored. `due_at_ms` respects delays, as a
    queue does: it is the earliest time at which an unacknowledged message was or will be deliverable.
    """

    incarnation: int
    subscription: str
    segment_id: int
    stable_offset: int
    backlog: int
    oldest_at_ms: int | None
    due_at_ms: int | None


class ClaimRequest(NamedTuple):
    """A session's request for up to `max_messages` of a segment."""

    segment_id: int
    session: str
    max_messages: int
    lease_seconds: float


class ClaimAck(NamedTuple):
    """Non-empty offset ranges to acknowledge, and the incarnation of the cursor that delivered them."""

    segment_id: int
    incarnation: int
    ranges: Sequence[tuple[int, int]]


class ClaimedRange(NamedTuple):
    """A claimed offset range [first, end) and its delivery count.

    `unreported` counts the earlier deliveries that may never have reached the application.
    """

    first: int
    end: int
    deliveries: int
    unreported: int = 0


@dataclass(frozen=True, slots=True)
class ClaimedBatch:
    """A complete batch, of which the consumer may process only the messages in `ranges`."""

    base_offset: int
    count: int
    payload: bytes
    ranges: tuple[ClaimedRange, ...]
    location: EntryLocation | None = None
    """Set if the payload is empty because it has yet to be read from Pulsar."""


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """Claimed messages and the state of the cursor.

    Pass `incarnation` when acknowledging the messages. For a terminated segment, `at_end` means that every
    message was claimed or deferred at least once, and `drained` that every message is acknowledged. If
    nothing was claimed, `next_due_seconds` is the wait for the next pending message, or None if there is
    none. `has_more` means that a limit ended the claim, so more messages may be available at once.
    """

    batches: tuple[ClaimedBatch, ...]
    incarnation: int
    at_end: bool
    drained: bool
    next_due_seconds: float | None
    has_more: bool


@dataclass(frozen=True, slots=True)
class SegmentStats:
    """The offsets, size and state of a store. Offsets count messages.

    Readers stop at `stable_offset`, the first offset of the oldest open transaction or else the end offset.
    `first_offset` is below `start_offset` if a trim has kept batches for queues. Only those have gaps.
    """

    start_offset: int
    end_offset: int
    terminated: bool
    bytes_stored: int
    created_at_ms: int
    terminated_at_ms: int | None
    stable_offset: int
    first_offset: int

    @property
    def is_pinned(self) -> bool:
        """Whether an open transaction has written to the store."""
        return self.stable_offset < self.end_offset


class SegmentLifecycle(Protocol):
    """Create, terminate, trim and delete stores."""

    def create(self, *, incarnation: int, stores: Sequence[NewStore]) -> None:
        """Create the stores and cursors that do not exist yet. New cursors start at the earliest offset."""

    def terminate(self, key: SegmentKey) -> int:
        """Reject all further appends and return the final end offset."""

    def find_deletable(
        self,
        *,
        incarnation: int,
        ranges: Mapping[int, tuple[int, int]],
        max_batches: int,
        size_bytes: int = maxsize,
        spare: Spare = SPARE_NOTHING,
    ) -> Mapping[int, Ranges]:
        """Select a topic's oldest batches until they total `size_bytes` or reach `MAX_TRIM_BYTES`.

        Return their offsets by segment id. A batch qualifies only if its last message is within the offsets
        [first, end) that `ranges` lists for its segment, and is stable.
        """

    def delete_batches(
        self, *, incarnation: int, batches: Mapping[int, Ranges], queues: Sequence[str] = ()
    ) -> Mapping[int, Trimmed]:
        """Delete the result of `find_deletable`, and move the start offsets and cursors past it.

        Earlier batches are kept for the cursors named in `queues`. Deduplication state is preserved, and
        consumers are not interrupted. The caller holds the topic lock. Missing stores are ignored.
        """

    def trim(self, key: SegmentKey, *, before_offset: int, max_batches: int) -> int:
        """Find and delete up to `max_batches` batches below an offset. Return the new start offset."""

    def delete(self, *, incarnation: int, segment_ids: Sequence[int]) -> None:
        """Delete stores and all their contents, ignoring missing ones."""

    def keys(self, *, incarnation: int | None = None) -> Sequence[SegmentKey]:
        """Return the sorted keys of all stores, or of one topic's stores."""


class SegmentLog(Protocol):
    """Append and read messages."""

    def append(
        self,
        key: SegmentKey,
        batches: Sequence[bytes],
        *,
        producer: str | None,
        expiry: DeduplicationExpiry = "idle",
    ) -> list[AppendResult]:
        """Append encoded batches atomically and in order.

        A batch is deduplicated only if it has sequence numbers and `producer` is set.

        Raises BatchInvalid if a batch is corrupt or has keys outside the segment's range, and
        BatchPartlyDuplicate if the producer must rebuild it. Raises SegmentTerminated with epoch 0,
        because storage does not know the layout.
        """

    def append_group(self, requests: Sequence[AppendRequest], *, wait: LockWait) -> list[AppendOutcome]:
        """Store independent requests with one statement. The errors of `append` are returned, not raised.

        A request also fails if its transaction is unusable, or with TransactionSequenceUsed. `wait` applies
        to the transaction and the logs of the first request. The other requests never wait for either.
        Only `fully` waits for producers. A request that is not stored because of a lock gets LogLocked.
        """

    def read(
        self, key: SegmentKey, *, offset: int, max_bytes: int, max_batches: int, kept: bool = False
    ) -> ReadResult:
        """Read batches, starting with the one that contains `offset`. The first may exceed the limits.

        `kept` includes the batches below the start offset, one per page.
        """

    def read_many(
        self, *, incarnation: int, requests: Sequence[ReadRequest], max_bytes: int, max_batches: int
    ) -> list[ReadResult | None]:
        """Read a page per request from one snapshot. A missing store gives None.

        The limits apply to all pages together, and only the very first batch may exceed them. The result
        ends early once they are reached.

        Raises PulsarUnavailable or StoredBatchLost. See `scalable.storage.pulsar.payloads` for how it waits.
        """

    def read_index(
        self, *, incarnation: int, requests: Sequence[ReadRequest], max_bytes: int, max_batches: int
    ) -> list[ReadResult | None]:
        """Like `read_many`, but return the location of a batch in Pulsar instead of its payload."""

    def find_batch(self, key: SegmentKey, *, offset: int) -> StoredBatch | None:
        """Return the batch with an offset, even a hidden one, or None if it is missing or still uncommitted.

        A batch in Pulsar has a location instead of its payload.
        """

    def hide_batch(self, key: SegmentKey, *, base_offset: int) -> Mapping[str, int] | None:
        """Make all readers and cursors treat a committed batch as aborted. Return None if there is none.

        Otherwise return how many of its messages each subscription had not acknowledged. A key-shared
        subscription reports the count of its slowest entry bucket.
        """

    def find_ended(self, *, incarnation: int, positions: Mapping[int, int]) -> Sequence[int]:
        """Return the ids of the terminated segments whose given position is at their end."""

    def aborted_ranges(self, key: SegmentKey, *, first: int, end: int) -> Ranges:
        """Return the aborted parts of the retained offsets [first, end). A missing store has none."""

    def count_visible_many(self, *, incarnation: int, spans: Mapping[int, range]) -> Mapping[int, int]:
        """Count the stored offsets that are not aborted, by segment id. Spans must be stable."""

    def count_visible(self, key: SegmentKey, *, first: int, end: int) -> int:
        """Like `count_visible_many`, for the offsets [first, end) of one store."""
        if first >= end:
            return 0
        spans = {key.segment_id: range(first, end)}
        return self.count_visible_many(incarnation=key.incarnation, spans=spans)[key.segment_id]

    def list_batches(
        self, *, incarnation: int, positions: Mapping[int, int], backward: bool, limit: int
    ) -> Sequence[BatchSummary]:
        """List up to `limit` batches per segment, in reading order. Missing stores are ignored.

        The batches hold the messages from the segment's position onward, or those before it if `backward`.
        """

    def offsets_at(self, *, incarnation: int, time_ms: int, kept: bool = False) -> Mapping[int, int]:
        """Map each segment id to the first offset appended at or after `time_ms`, up to its stable offset.

        `time_ms` is Unix time on the database clock. `kept` allows results below the start offset.
        """

    def find_delayed(self, *, incarnation: int, due_after_ms: int) -> frozenset[int]:
        """Return the ids of the segments with a batch that is delayed until `due_after_ms` or later."""

    def producer_sequences(
        self, key: SegmentKey, *, producer: str, role: str = NO_ROLE
    ) -> Sequence[ProducerSequence]:
        """Return a producer's deduplication state as sorted, disjoint hash ranges."""


class CursorStore(Protocol):
    """Track which messages each subscription has acknowledged."""

    def create_cursor(self, key: SegmentKey, *, subscription: str, position: int | None) -> None:
        """Create a cursor unless it exists. A `position` of None means the earliest retained offset."""

    def delete_cursor(self, key: SegmentKey, *, subscription: str) -> None:
        """Delete a cursor. Do nothing if the cursor or the store is missing."""

    def cursors(self, key: SegmentKey, *, subscription: str | None = None) -> Sequence[CursorState]:
        """Return a store's cursors in name order, or only the one named `subscription`."""

    def cursor(self, key: SegmentKey, *, subscription: str) -> CursorState | None:
        """Return one cursor, or None if it does not exist. A shorthand for `cursors`."""
        return next(iter(self.cursors(key, subscription=subscription)), None)

    def advance_generations(self, *, incarnation: int, generations: Sequence[tuple[int, str, int]]) -> None:
        """Fence off the previous owners of cursors, given (segment id, cursor name, generation) triples.

        A generation never decreases. Missing cursors are ignored.
        """

    def acknowledge(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        generation: int,
        position: int,
        incarnation: int | None = None,
    ) -> CursorState:
        """Acknowledge all messages below `position`. The cursor never moves back.

        Raises GenerationSuperseded if the cursor has another generation, CursorReset if `incarnation` is
        set and differs from the cursor's, and PositionInvalid if the position is negative or past the end.
        """

    def try_acknowledge(self, *, incarnation: int, acks: Sequence[CumulativeAck]) -> list[int | None]:
        """Acknowledge on several cursors without waiting for locks, and return their new positions.

        None means that the cursor was locked or rejected the request. Pass that request to `acknowledge`.
        """

    def acknowledge_ranges(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        generation: int | None,
        ranges: Ranges,
        incarnation: int | None = None,
    ) -> CursorState:
        """Atomically acknowledge ranges [first, end), regardless of which session claimed them.

        `generation` and `incarnation` are checked as in `acknowledge` unless they are None. Raises
        PositionInvalid if a range is empty, ends past the log, or starts more than 1,000 batches after the
        last claimed or acknowledged message.
        """

    def count_unacknowledged(self, key: SegmentKey, *, subscription: str, before: int) -> int:
        """Lock a cursor and count its backlog below a stable offset. A missing cursor has none."""

    def seek(self, key: SegmentKey, *, subscription: str, position: int) -> CursorState:
        """Move a cursor in either direction and increment its incarnation.

        Only a queue may move below the start offset, to the kept batches. Raises PositionInvalid if the
        position is outside the retained offsets.
        """

    def skip(self, key: SegmentKey, *, subscription: str, count: int) -> CursorState:
        """Acknowledge up to `count` of the oldest unacknowledged messages.

        This increments the cursor's incarnation and revokes all claims. An unexpired claim does not count
        as a delivery. Raises ValueError if `count` is negative.
        """

    def skip_to(self, key: SegmentKey, *, subscription: str, position: int) -> CursorState:
        """Like `skip`, but acknowledge all messages below `position`. The cursor never moves back."""


class QueueDispatch(Protocol):
    """Distribute messages among consumers that share a cursor."""

    def claim(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        consumer: str,
        session: str,
        max_messages: int,
        max_bytes: int,
        lease_seconds: float,
    ) -> ClaimResult:
        """Lease messages exclusively to a session until they are acknowledged or the lease expires.

        Redeliveries and delayed messages come first, in the order they became due, followed by new
        messages. If any message is due, at least one is claimed despite the limits. No new messages are
        claimed while the cursor has `MAX_PENDING_RANGES` delivered but unacknowledged ranges.

        A batch in Pulsar has a location instead of its payload.
        """
        return self.claim_segments(
            [ClaimRequest(key.segment_id, session, max_messages, lease_seconds)],
            incarnation=key.incarnation,
            subscription=subscription,
            consumer=consumer,
            max_messages=max_messages,
            max_bytes=max_bytes,
        )[key.segment_id]

    def claim_segments(
        self,
        requests: Sequence[ClaimRequest],
        *,
        incarnation: int,
        subscription: str,
        consumer: str,
        max_messages: int,
        max_bytes: int,
    ) -> Mapping[int, ClaimResult]:
        """Like `claim`, for distinct segments in one commit. Return the results by segment id.

        The first request is always served, or raises its error. A later one is left out if its cursor is
        busy or missing, or once the total reaches `max_messages` or `max_bytes`.
        """

    def acknowledge_claims(
        self, acks: Sequence[ClaimAck], *, incarnation: int, subscription: str
    ) -> Sequence[int]:
        """Acknowledge messages of distinct segments in one commit. Return the ids of the written segments.

        A segment is left out if its cursor is missing or reset, or if a message was never dispatched. Use
        `acknowledge_ranges` for it. Any segment but the first can also be left out because of contention.
        """

    def renew(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        session: str,
        lease_seconds: float,
        ranges: Ranges | None = None,
        attempt: bool = False,
    ) -> int:
        """Restart the lease on a session's claims in `ranges` (default: all). Return the message count.

        `attempt` reports that the application is about to process the messages.
        """

    def return_claims(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        session: str,
        ranges: Ranges | None,
        delay_seconds: float = 0,
        count_delivery: bool = True,
        suspect: bool = False,
    ) -> int:
        """Release a session's claims in `ranges` (None: all) and return the message count.

        The messages can be claimed again after `delay_seconds`. If `count_delivery` is false, this
        delivery does not add to their delivery count. Otherwise, with `suspect` or without `ranges`, it
        counts as unreported, like an expired claim, unless `renew` has reported an attempt.
        """


class StorageStats(Protocol):
    """Report sizes and backlogs, with one query per call."""

    def stats(self, key: SegmentKey) -> SegmentStats:
        """Return the offsets and size of one store."""

    def segment_stats(self, *, incarnation: int) -> Mapping[int, SegmentStats]:
        """Return `stats` by segment id. They share a snapshot, so no transaction ends between two of them."""

    def sizes(self, *, incarnation: int) -> Mapping[int, int]:
        """Return the stored bytes of each of a topic's segments."""

    def topic_sizes(self, *, incarnations: Sequence[int] | None = None) -> Mapping[int, int]:
        """Return the stored bytes of these topics (default: all), largest first."""

    def backlogs(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorBacklog]:
        """Return the backlog of each of a topic's cursors, sorted by segment id and cursor name.

        `subscription` selects one subscription, including its entry bucket cursors (`name/...`).
        """

    def usage(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorUsage]:
        """Return byte backlogs and claim counts for the same cursors as `backlogs`."""

    def lags(self, *, incarnations: Sequence[int]) -> Sequence[SegmentLag]:
        """Return the lag of every subscription of these topics, in each segment."""


class ProducerStore(Protocol):
    """Inspect and delete a topic's deduplication state."""

    def producers(self, *, incarnation: int, limit: int, offset: int = 0) -> Sequence[ProducerRecord]:
        """Return a page of the producers that have deduplication state, sorted by name and role."""

    def last_sequence(self, *, incarnation: int, producer: str, role: str) -> int:
        """Return a producer's highest stored sequence, or -1."""

    def delete_producer(
        self, *, incarnation: int, producer: str, role: str | None, expiry: DeduplicationExpiry | None = None
    ) -> bool:
        """Delete a producer's state and return whether it had any. `role` and `expiry` filter unless None."""

    def transfer_producers(self, role: str, *, new_role: str | None) -> None:
        """Move a role's state in all topics to `new_role`, which keeps its own. None deletes the state."""

    def expire_producers(self, *, expiry: DeduplicationExpiry, idle_seconds: float, limit: int) -> int:
        """Delete the state of up to `limit` idle producers of any topic. Return the count."""


class SegmentStorage(
    ProducerStore,
    SegmentLifecycle,
    SegmentLog,
    CursorStore,
    QueueDispatch,
    StorageStats,
    TransactionStore,
    TransactionCatalog,
    HoldStore,
    ProgressStore,
    Protocol,
):
    """All storage roles combined."""
