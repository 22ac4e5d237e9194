"""The arguments, results and limits of the segment storage."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from sys import maxsize
from typing import Literal, NamedTuple
from uuid import UUID

import msgspec

from scalable.domain import ranges as offset_sets
from scalable.domain.access import Scope, Subject
from scalable.domain.commit_order import CommitOrderLog
from scalable.domain.keyspace import MAX_HASH, HashRange
from scalable.domain.producers import NO_ROLE, DeduplicationExpiry
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes, KeyRange
from scalable.domain.transactions import AbortReason, TransactionState
from scalable.wire.records.header import BatchHeader

MAX_ACKNOWLEDGED_RANGES = 1_000
"""The default limit on the length of `CursorState.acknowledged`."""

MAX_UNACKNOWLEDGED_RANGES = 100_000
"""A cursor with this many claimed ranges stops dispatching new messages."""

MAX_RESERVED_RANGES = 100_000
"""The most separate offset ranges that a transaction can reserve on one cursor."""

MAX_BATCHES_AHEAD = 1_000
"""How many batches past the first undispatched message one claim or acknowledgement may reach."""

STORE_BATCH_SIZE = 500
"""The batch size for creating or deleting all stores of a topic."""

MAX_TRIM_BYTES = 8 * 1024 * 1024
"""One step deletes or moves at most this much payload, plus one batch. This bounds its WAL and lock time."""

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


class TransactionRef(NamedTuple):
    """A transaction to write in, and the role that must own it. An owner of None matches every role."""

    transaction_id: UUID
    owner: str | None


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
    continues: bool = False
    """The batch has no sequence, and is a duplicate if the previous batch of its request is one."""
    target: str | None = None
    """The only subscription that gets the batch. It is not in the payload, so no producer can set it."""
    transaction: TransactionRef | None = None


class SequenceUse(NamedTuple):
    """The producer's batch that spans a sequence, if one is committed or in the same transaction.

    The match `is_exact` if the batch starts or ends with the sequence.
    The sequence `is_hidden` if a batch that covers it was aborted, or belongs to another open transaction.
    """

    segment_id: int | None
    base_offset: int | None
    is_exact: bool
    is_hidden: bool


class AppendRequest(msgspec.Struct, frozen=True):
    """One or more batches for the segments of one topic, to be stored atomically and in order.

    Deduplication state belongs to `producer` and `role` together. The server's own writes have no role.
    Only an exclusive producer has a `lease_id`. The batches can belong to different transactions.
    A pause of `role`, or of one of the writer's `mapped_roles`, refuses the new batches.

    Unless the request `may_omit_version`, a value needs a schema version if the topic's versions differ.
    """

    incarnation: int
    batches: Sequence[NewBatch]
    producer: str | None = None
    expiry: DeduplicationExpiry = "idle"
    role: str = NO_ROLE
    lease_id: int | None = None
    may_omit_version: bool = False
    mapped_roles: tuple[str, ...] = ()

    def lacks_version(self, batch: NewBatch) -> bool:
        return not self.may_omit_version and batch.header.attributes.schema_version is None


class AppendResult(msgspec.Struct, frozen=True):
    """The first offset of an appended batch, and whether it was dropped as a duplicate.

    A duplicate has offset -1 if the original was batched differently, trimmed or stored in an ancestor
    segment. `timestamp_us` is 0 in that case, and on a topic without commit timestamps (see
    `scalable.domain.entries`).
    """

    base_offset: int
    duplicate: bool
    timestamp_us: int = 0
    schema_version: int | None = None
    """The topic's version when the batch was stored."""


class LogLocked(Exception):
    """A request was skipped, because its producer, one of its logs or one of its transactions is locked."""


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
    timestamp_us: int = 0
    """As in `AppendResult`."""
    is_cut: bool = False
    """Whether this is only a part of the stored batch."""
    schema_version: int | None = None
    """As in `AppendResult`. `payloads.fill` writes it into a header that has none."""
    target: str | None = None
    """As in `NewBatch`. Only pages of `read_index` have it."""


class LogBounds(NamedTuple):
    """The offsets between which a log can be read."""

    start_offset: int
    stable_offset: int
    terminated: bool


class ReadRequest(NamedTuple):
    """A read request. Its page ends with the batch that brings it to `max_messages`, unless that is None."""

    segment_id: int
    offset: int
    max_messages: int | None = None


class CursorAck(msgspec.Struct, frozen=True):
    """An acknowledgement of all messages below `position`, and of `ranges`.

    A `generation` or `cursor_incarnation` of None is not checked. Those with the same `unit` are atomic.
    """

    incarnation: int
    segment_id: int
    subscription: str
    generation: int | None
    position: int
    hashes: Hashes = ALL_HASHES
    ranges: Sequence[tuple[int, int]] = ()
    cursor_incarnation: int | None = None
    unit: int | None = None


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


BatchOutcome = Literal["committed", "open", "aborted"]
"""The state of the transaction that wrote a batch. A batch without one is committed."""


class ListedBatch(NamedTuple):
    """A batch's payload, which readers may see only if it is committed."""

    payload: bytes
    outcome: BatchOutcome
    transaction_id: UUID | None
    target: str | None
    """The only subscription that receives the batch, if it was redriven for one."""


class Pin(NamedTuple):
    """The oldest open transaction of a store. Readers stop at its first offset."""

    offset: int
    transaction_id: UUID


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


class CommitOrderBatch(NamedTuple):
    """A batch and its offsets to deliver. One that is aborted or acknowledged has none, and no payload."""

    segment_id: int
    stored: StoredBatch
    unread: Ranges


class CommitOrderPage(NamedTuple):
    """A window's logs by segment id, and their next batches in the order of their entry ids."""

    logs: dict[int, CommitOrderLog]
    batches: list[CommitOrderBatch]
    seek_id: int | None
    """Identifies the subscription's last seek."""


@dataclass(frozen=True, slots=True)
class CursorState:
    """A subscription's position in one key range. All messages below `position` are acknowledged.

    `acknowledged` lists the lowest acknowledged ranges [first, end) above the position. Only `cursor` and
    `cursors` populate it. `incarnation` is less than 2**53 and unique across all cursors, including
    deleted ones.
    """

    subscription: str
    position: int
    incarnation: int
    generation: int
    acknowledged: tuple[tuple[int, int], ...] = ()
    hashes: Hashes = ALL_HASHES

    @property
    def unacknowledged(self) -> offset_sets.Ranges:
        """The other offsets from `position` on, with those of other key ranges. The last run is endless."""
        return offset_sets.subtract_ranges([(self.position, maxsize)], self.acknowledged)


class OffsetState(NamedTuple):
    """What a cursor knows about one message. Only a queue counts deliveries.

    A seek or a trim also makes a message acknowledged. `is_trimmed` means that it is below the start offset.
    `due_at_ms` is the end of a running claim or delay, and `reserved_by` an open transaction.
    A message that `is_excluded` was redriven for another subscription, and counts as acknowledged.
    """

    is_acknowledged: bool
    is_trimmed: bool
    deliveries: int
    claimant: str | None
    due_at_ms: int | None
    reserved_by: UUID | None
    is_excluded: bool


@dataclass(frozen=True, slots=True)
class CursorBacklog:
    """The offsets that determine a backlog.

    `acknowledged` counts the offsets above `position` that the cursor has dealt with, and `aborted` the other
    aborted ones below `stable_offset`. `next_offset` is the position moved past aborted messages. No message
    from `frontier` on was claimed or acknowledged. Only a queue's position can be below `start_offset`.
    Here, messages that were redriven for another subscription count as aborted.
    """

    segment_id: int
    subscription: str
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
    first_hash: int = 0
    last_hash: int = MAX_HASH
    set_aside: int = 0
    """The number of a stream's pending messages. All other messages below `passed` are acknowledged."""
    passed: int = 0

    @property
    def ordered_offset(self) -> int:
        """Like `next_offset`, but past the messages that are set aside."""
        return max(self.next_offset, self.passed)

    @property
    def ordered_backlog(self) -> int:
        return self.backlog - self.set_aside

    @property
    def hashes(self) -> Hashes:
        return self.first_hash, self.last_hash

    @property
    def key_range(self) -> KeyRange:
        return KeyRange(self.segment_id, self.hashes)

    @property
    def backlog(self) -> int:
        """The number of deliverable messages that are not acknowledged."""
        return max(0, self.stable_offset - self.position - self.acknowledged - self.aborted)


@dataclass(slots=True)
class CursorChange:
    """A change to the cursor of one key range.

    Attributes:
        passed: The offsets [first, end) that the owner has finished, or that belong to other ranges.
        set_aside: The messages that become pending, as key ids by offset.
        finished: The pending messages that their holder acknowledges, as key ids by offset.
    """

    passed: list[tuple[int, int]] = field(default_factory=list)
    set_aside: dict[int, int] = field(default_factory=dict)
    finished: dict[int, int] = field(default_factory=dict)


class Cursor(NamedTuple):
    """Identifies a subscription's cursor."""

    key: SegmentKey
    name: str
    hashes: Hashes = ALL_HASHES


class KeyScan(msgspec.Struct, frozen=True):
    """Asks for a key's pending messages `after` a segment id and an offset, or from the first."""

    key_id: int
    after: tuple[int, int] | None
    max_messages: int


class PendingMessage(NamedTuple):
    """A message's segment id and offset, the offset of its batch, and whether it is reserved."""

    location: tuple[int, int]
    base_offset: int
    is_reserved: bool


class GroupPositions(NamedTuple):
    """A checkpoint group's cursors.

    Attributes:
        offsets: The position in each segment.
        unfinished_ids: The terminated segments whose end it has not reached.
        trimmed_ids: The segments that start after it.
    """

    offsets: dict[int, int]
    unfinished_ids: list[int]
    trimmed_ids: list[int]


class CursorUsage(NamedTuple):
    """A cursor's backlog in bytes and its number of currently claimed messages.

    `bytes_ahead` counts complete stored batches, starting with the one at the frontier, which begins at
    `first_offset`. `unacknowledged` and `unacknowledged_bytes` count only messages below the frontier.
    """

    segment_id: int
    subscription: str
    first_offset: int
    bytes_ahead: int
    claimed: int
    unacknowledged: int
    unacknowledged_bytes: int
    first_hash: int = 0
    last_hash: int = MAX_HASH

    @property
    def hashes(self) -> Hashes:
        return self.first_hash, self.last_hash

    def estimate_bytes(self, messages: int, *, end_offset: int) -> int:
        """Return the size of a backlog with this many messages, in a store that ends at `end_offset`."""
        # The oldest messages of the backlog are the unacknowledged ones below the frontier.
        messages_behind = min(messages, self.unacknowledged)
        bytes_behind = self.unacknowledged_bytes * messages_behind // max(1, self.unacknowledged)

        # The others are assumed to have the average size of the messages stored from `first_offset` on.
        stored_ahead = max(1, end_offset - self.first_offset)
        messages_ahead = min(messages - messages_behind, stored_ahead)
        return bytes_behind + self.bytes_ahead * messages_ahead // stored_ahead


class Head(NamedTuple):
    """When a message was stored, and the size of its segment from there on, which a stream cursor retains."""

    stored_at_ms: int
    retained_bytes: int
    deliver_at_ms: int


class Block(NamedTuple):
    """An open transaction, and the number and age of the other messages that wait behind it."""

    transaction_id: str
    messages: int
    waiting_ms: int


class Held(NamedTuple):
    """A segment's confirmed messages behind an open transaction, and when the first was stored."""

    messages: int
    oldest_at_ms: int


class OriginCount(NamedTuple):
    """Retained messages from certain installations. Unless `is_exact`, the scan did not reach all batches.

    `last_due_at_ms` is the latest delivery time of the `delayed` ones, which are not due yet.
    """

    messages: int
    delayed: int
    last_due_at_ms: int | None
    is_exact: bool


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

    `missed` counts the unacknowledged messages that each subscription lost. In a divided segment, it has
    the most offsets that any one cursor lost.
    """

    messages: int
    visible: int
    missed: Mapping[str, int]


class CursorSummary(NamedTuple):
    """A subscription's cursors. `checksum` changes when one moves, and `stable_offsets` is a sum."""

    checksum: str = ""
    stable_offsets: int = 0


class SegmentLag(NamedTuple):
    """A subscription's backlog in one segment. If that `is_divided`, it assumes evenly spread keys.

    `oldest_at_ms` is when the first unacknowledged message was stored. `due_at_ms` respects delays, as a
    queue does: it is the earliest time at which an unacknowledged message was or will be deliverable.
    """

    incarnation: int
    subscription: str
    segment_id: int
    stable_offset: int
    backlog: int
    is_divided: bool
    oldest_at_ms: int | None
    due_at_ms: int | None
    ranges: Sequence[tuple[int, int, int | None]]
    """Each key range's first and last hash, and when the message at its frontier was stored."""
    set_aside: int


class Claimant(msgspec.Struct, frozen=True):
    """A consumer that claims up to `max_messages`. Each sequence has an item per segment of the request."""

    consumer: str
    max_messages: int
    sessions: Sequence[str]
    permits: Sequence[int]
    lease_seconds: Sequence[float]


class ClaimRequest(msgspec.Struct, frozen=True):
    """A claim from distinct segments, for consumers in the given order. The limits apply to their total."""

    incarnation: int
    subscription: str
    segment_ids: Sequence[int]
    claimants: Sequence[Claimant]
    max_messages: int
    max_bytes: int
    cached: Mapping[int, Mapping[int, int]] = {}
    """The batches whose payloads the caller has, by segment id and base offset. They are returned empty.

    Each of their claimed messages counts towards `max_bytes` with the given size.
    """


class CursorSnapshot(NamedTuple):
    """The last run of `unacknowledged` ends at `maxsize`. Only this subscription gets the `redriven`."""

    hashes: Hashes
    start_offset: int
    stable_offset: int
    unacknowledged: offset_sets.Ranges
    redriven: offset_sets.Ranges


class ClaimAck(NamedTuple):
    """Non-empty offset ranges to acknowledge, and the incarnation of the cursor that delivered them."""

    segment_id: int
    incarnation: int
    ranges: Sequence[tuple[int, int]]
    consumer: str = ""


class ClaimAcks(NamedTuple):
    """A subscription's acknowledgements, for distinct segments of the topic with this `incarnation`."""

    incarnation: int
    subscription: str
    acks: Sequence[ClaimAck]


class ClaimUpdate(NamedTuple):
    """A renewal or a release of a session's claims in one segment. Without `ranges`, it applies to all."""

    segment_id: int
    session: str
    ranges: Ranges | None
    due_in_seconds: float
    keeps_claims: bool
    is_reported: bool
    delivery_decrement: int = 0
    error: str | None = None
    may_run: bool | None = False
    """Whether a handler may still have the released messages during the delay, or None if that is unknown."""

    @classmethod
    def renewal(
        cls, segment_id: int, session: str, ranges: Ranges | None, *, lease_seconds: float, attempt: bool
    ) -> ClaimUpdate:
        """Restart the lease. `attempt` reports that the application is about to process the messages."""
        return cls(segment_id, session, ranges, lease_seconds, keeps_claims=True, is_reported=attempt)

    @classmethod
    def release(
        cls,
        segment_id: int,
        session: str,
        ranges: Ranges | None,
        *,
        delay_seconds: float,
        count_delivery: bool,
        suspect: bool,
    ) -> ClaimUpdate:
        """Let the messages be claimed again after `delay_seconds`.

        If `count_delivery` is false, this delivery does not add to their delivery count. Otherwise, with
        `suspect` or without `ranges`, it counts as unreported, like an expired claim, unless a renewal has
        reported an attempt.
        """
        return cls(
            segment_id,
            session,
            ranges,
            delay_seconds,
            keeps_claims=False,
            is_reported=(ranges is not None and not suspect) or not count_delivery,
            delivery_decrement=0 if count_delivery else 1,
        )


class ClaimedRange(NamedTuple):
    """A claimed offset range [first, end) and its delivery count.

    `unreported` counts the earlier deliveries that may never have reached the application.
    """

    first: int
    end: int
    deliveries: int
    unreported: int = 0


class ClaimedBatch(msgspec.Struct, frozen=True):
    """A complete batch, of which the consumer may process only the messages in `ranges`."""

    base_offset: int
    count: int
    payload: bytes
    ranges: tuple[ClaimedRange, ...]
    location: EntryLocation | None = None
    """Set if the payload is empty because it has yet to be read from Pulsar."""
    timestamp_us: int = 0
    claimant: int = 0
    """An index into the request's claimants. A batch is listed once for each that has a part of it."""
    schema_version: int | None = None


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """Claimed messages and the state of the cursor.

    Pass `incarnation` when acknowledging the messages. For a terminated segment, `at_end` means that every
    message was claimed or deferred at least once, and `drained` that every message is acknowledged. If
    nothing was claimed, `next_due_seconds` is the wait for the next one that is due, or None if there is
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


# Transactions


class TransactionRecord(NamedTuple):
    """A transaction's header. `incarnations` lists the topics that it used, once it has ended."""

    transaction_id: UUID
    owner: str
    state: TransactionState
    abort_reason: AbortReason | None
    label: str | None
    epoch: int | None
    attempt: int | None
    started_at: datetime
    expires_at: datetime
    ended_at: datetime | None
    incarnations: list[int] | None
    attempt_key: str | None = None
    subject: object = None
    """The caller who began it, as JSON."""


class TransactionAccess(NamedTuple):
    """What open transactions need: their subject must be valid, and may use `topic` unless that is None.

    `subscription_roles` is None for a write.
    """

    subject: Subject
    topic: Scope | None
    subscription_roles: list[str] | None
    transaction_ids: list[UUID]


class ResolvedReservation(NamedTuple):
    """A cursor whose reservation was applied or released, and its position afterwards."""

    subscription_id: int
    incarnation: int
    segment_id: int
    hashes: Hashes
    position: int
    reassigned: bool
    """Whether the cursor has a new owner, which waits for the reservation."""


class TransactionEnd(NamedTuple):
    """The result of a commit or abort. `segments` has the ids of the written segments by incarnation."""

    record: TransactionRecord
    changed: bool
    segments: dict[int, list[int]]
    reservations: list[ResolvedReservation]


class LabelState(NamedTuple):
    """A label's open attempt and last epoch. For a new label, `other_labels` counts the owner's labels."""

    open_id: UUID | None
    committed_epoch: int | None
    other_labels: int


class TopicUse(NamedTuple):
    """An open transaction's written segments in a topic, and the subscriptions that wait for it."""

    transaction_id: UUID
    incarnation: int
    segment_ids: list[int]
    blocked_subscriptions: list[str]
    acknowledged_subscriptions: list[str]


class TransactionStats(NamedTuple):
    """Cluster-wide counts. `aborted` counts the retained headers by reason."""

    open: int
    oldest_age_seconds: float
    overdue_seconds: float
    aborted: dict[str, int]


class ReservationRequest(NamedTuple):
    """Messages to reserve on one cursor. The frame `ReservedMessages` describes the fields."""

    segment_id: int
    subscription: str
    fence: int
    ranges: Sequence[tuple[int, int]]
    position: int
    acknowledged: int
    hashes: Hashes = ALL_HASHES
    restarts: bool = True
    """Whether an abort starts a new generation of a stream, even if the range has kept its owner."""
    consumer: str = ""
    """Who acknowledges. A queue refuses the messages that an operator has taken from this consumer."""


class NewReservation(NamedTuple):
    """Messages that a transaction reserves on distinct cursors, all or none. See `Hold` for the options."""

    transaction_id: UUID
    requests: Sequence[ReservationRequest]
    max_deliveries: int | None = None
    shared: bool = False


class StoredReservation(NamedTuple):
    transaction_id: UUID
    segment_id: int
    is_cumulative: bool
    offsets: offset_sets.Ranges


class Reservable(NamedTuple):
    """Offsets of one cursor that are neither acknowledged nor aborted."""

    cursor_incarnation: int
    generation: int
    offsets: offset_sets.Ranges


# Replicated subscriptions

Span = tuple[int, range]
"""A segment id and a non-empty range of offsets below the segment's stable offset."""


class BatchOrigin(NamedTuple):
    """A batch without its payload. A local batch has no `origin`."""

    segment_id: int
    base_offset: int
    end_offset: int
    origin: str | None
    origin_start: int
    first_sequence: int
    last_sequence: int
    hash_min: int
    hash_max: int
    aborted: bool
    hidden: bool
    """An operator skipped it. It also counts as aborted, but a peer may have a readable copy."""


class OriginRun(NamedTuple):
    """The source offsets [first, end) of adjoining batches. Without an `origin`, they are local offsets."""

    segment_id: int
    origin: str | None
    first: int
    end: int
