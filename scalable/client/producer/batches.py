"""Pending messages and the rules for grouping them into batches."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import inf
from types import MappingProxyType
from typing import Any

import msgspec

from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import StreamBroken
from scalable.domain.keyspace import HashRange
from scalable.wire.frames import PARTS, Publish, SegmentFrame, count_parts, encode_publish
from scalable.wire.frames.data import MAX_PUBLISH_BATCHES, PUBLISH_OVERHEAD_BYTES
from scalable.wire.records.batch import NO_SEQUENCE, Codec, encode_batch
from scalable.wire.records.deduplication import SequenceRange, bounds
from scalable.wire.records.slices import sub_block_starts

# Batches

LENGTH_BYTES = 2
"""The length prefix of each property name and value."""
ENTRY_OVERHEAD_BYTES = 200
"""The estimated memory used by an entry in addition to its key, value and properties."""
MAX_SPAN = 2**32 - 1
"""The largest allowed difference between sequence ids in one batch."""
TRANSIENT_ERROR_CODES = frozenset(
    {
        "internal",
        "unavailable",
        "pulsar_unavailable",
        "too_many_requests",
        "segment_store_missing",
        "no_leader",
        "lease_lost",
    }
)
"""Transient errors after which a batch is retried with backoff."""


class MessageId(msgspec.Struct, frozen=True, order=True, gc=False, repr_omit_defaults=True):
    """The location of a stored message.

    Attributes:
        segment_id: The segment that holds the message.
        offset: The offset in the segment, or -1 for a duplicate whose original offset is unknown.
        index: The index of the message in its batch.
        duplicate: Whether this sequence id was already stored, so that nothing was written.
    """

    segment_id: int
    offset: int
    index: int
    duplicate: bool = False

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, MessageId):
            return NotImplemented
        return (
            self.offset == other.offset and self.segment_id == other.segment_id and self.index == other.index
        )

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((self.segment_id, self.offset, self.index))


NO_PROPERTIES: Mapping[str, str] = MappingProxyType({})


class Entry(msgspec.Struct, eq=False, gc=False):
    """A message that the server has not confirmed yet.

    Attributes:
        hash16: The hash that selects the segment.
        size: The estimated size in memory, in bytes. Also an upper bound on the encoded size.
        handle: The future or the `BatchResults` that receives the result.
        sequence: Assigned when the entry is first batched, unless `explicit_sequence` is set.
        maybe_stored: Whether the entry was sent with an unknown result.
        deliver_at_ms: The earliest delivery time on QUEUE subscriptions; 0 for no delay.
        result_index: The position of the message in its `submit_batch` call.
    """

    key: str | None
    value: bytes | None
    hash16: int
    size: int = ENTRY_OVERHEAD_BYTES
    handle: Any = None
    properties: Mapping[str, str] = NO_PROPERTIES
    event_time_ms: int = 0
    added_at: float = 0.0
    sequence: int = NO_SEQUENCE
    explicit_sequence: bool = False
    maybe_stored: bool = False
    deliver_at_ms: int = 0
    transaction: TransactionWork | None = None
    result_index: int = 0

    @property
    def is_new(self) -> bool:
        """Whether this message is neither a retry nor a deliberate repeat of an explicit sequence id.

        If the server reports such an entry as a duplicate, another producer has used its sequence id.
        """
        may_repeat = self.explicit_sequence and (self.transaction is None or self.transaction.is_joined)
        return not (self.maybe_stored or may_repeat)

    @property
    def keyless(self) -> bool:
        return self.key is None


@dataclass(slots=True, eq=False)
class Batch:
    """Entries sent together to one segment. `restart` resumes the stream after a send error."""

    segment_id: int
    entries: list[Entry]
    request_id: int = 0
    restart: bool = False

    def halves(self) -> list[Batch]:
        """Split the batch in two."""
        middle = len(self.entries) // 2
        if not middle:
            raise ValueError("Cannot split a batch with a single entry.")
        parts = self.entries[:middle], self.entries[middle:]
        return [Batch(self.segment_id, part) for part in parts]

    def mark_maybe_stored(self) -> None:
        for entry in self.entries:
            entry.maybe_stored = True

    def record_error(self, code: str, error: Mapping[str, Any]) -> None:
        """Mark the batch as possibly stored if the error may have occurred during the commit.

        The server commits batches in groups. It reports the cause for the first batch and `stream_broken`
        for the rest.
        """
        broken_by = error.get("fields", {}).get("problem") if code == StreamBroken.code else code
        if broken_by in TRANSIENT_ERROR_CODES:
            self.mark_maybe_stored()

    @property
    def deliver_at_ms(self) -> int:
        """The delivery time shared by all entries; 0 for no delay."""
        return self.entries[0].deliver_at_ms

    @property
    def first_sequence(self) -> int:
        return self.entries[0].sequence

    @property
    def keyless_hash(self) -> int | None:
        """The routing hash of a keyless batch, or None for a keyed one."""
        return self.entries[0].hash16 if self.entries[0].keyless else None


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Limits for the batches of a producer, which grow while it waits for the previous receipt.

    Attributes:
        max_records: The number of messages, at least 1.
        max_bytes: The uncompressed size, at least 1. A larger message is sent on its own.
        linger_seconds: How long the oldest message waits for the batch to fill, even if the producer is idle.

    Raises:
        ValueError: A limit is out of range.
    """

    max_records: int = 1_000
    max_bytes: int = 256 * 1024
    linger_seconds: float = 0.0

    def __post_init__(self) -> None:
        if min(self.max_records, self.max_bytes) < 1:
            raise ValueError("max_records and max_bytes must be at least 1.")
        if not 0 <= self.linger_seconds < inf:  # also rejects NaN
            raise ValueError(f"linger_seconds must be finite and at least 0, got {self.linger_seconds}.")


def batch_length(entries: Sequence[Entry], limits: BatchLimits) -> int:
    """Return how many of the leading unsent entries belong in the next batch."""
    first, length, size = entries[0], 0, 0
    for entry in islice(entries, limits.max_records):
        size += entry.size
        if length and (
            size > limits.max_bytes
            or entry.deliver_at_ms != first.deliver_at_ms
            or entry.transaction is not first.transaction
            or (entry.explicit_sequence and not _can_share_batch(first, entry))
        ):
            break
        length += 1
    return length


def fills_batch(entries: Sequence[Entry], limits: BatchLimits) -> bool:
    return len(entries) >= limits.max_records or sum([entry.size for entry in entries]) >= limits.max_bytes


def is_duplicate(entry: Entry, last_sequences: Sequence[SequenceRange]) -> bool:
    """Return whether the segment's deduplication state shows that the entry is stored."""
    point = HashRange(entry.hash16, entry.hash16)
    return entry.sequence <= bounds(last_sequences, point)[1]


def make_batches(
    entries: Iterable[Entry],
    segment_id: int,
    limits: BatchLimits,
    last_sequences: Sequence[SequenceRange] = (),
) -> Iterator[Batch]:
    """Group entries, sorted by sequence id, into batches that the server will accept.

    A batch is either keyed, or keyless with a single hash. Its hash span must not overlap a range in
    `last_sequences` that has reached its first sequence id, or it would be rejected as a partial
    duplicate.
    """
    batch: list[Entry] = []
    span = HashRange(0, 0)
    size = 0
    for entry in entries:
        full = len(batch) >= limits.max_records or size + entry.size > limits.max_bytes
        wider = _widen(span, entry) if batch else HashRange(entry.hash16, entry.hash16)
        if batch and (
            full or not _can_share_batch(batch[0], entry) or _overlaps_stored(batch[0], wider, last_sequences)
        ):
            yield Batch(segment_id, batch)
            batch, size, wider = [], 0, HashRange(entry.hash16, entry.hash16)
        batch.append(entry)
        size += entry.size
        span = wider
    if batch:
        yield Batch(segment_id, batch)


def _widen(span: HashRange, entry: Entry) -> HashRange:
    return HashRange(min(span.start, entry.hash16), max(span.end, entry.hash16))


def _can_share_batch(first: Entry, entry: Entry) -> bool:
    if first.deliver_at_ms != entry.deliver_at_ms or entry.sequence - first.sequence > MAX_SPAN:
        return False
    if first.transaction is not entry.transaction:
        return False
    if first.keyless or entry.keyless:
        return first.keyless and entry.keyless and first.hash16 == entry.hash16
    return True


def _overlaps_stored(first: Entry, span: HashRange, last_sequences: Sequence[SequenceRange]) -> bool:
    return bool(last_sequences) and bounds(last_sequences, span)[1] >= first.sequence


# Encode a producer's batches as publish frames

TARGET_FRAME_BYTES = 1024 * 1024


def encode_frames(
    batches: Iterator[Batch], segments: Mapping[int, SegmentFrame], *, codec: Codec, max_frame_bytes: int
) -> list[bytes]:
    """Consume batches until a frame is full. If the last one does not fit, it gets a second frame."""
    now_ms, size_bytes = time.time_ns() // 1_000_000, 0
    encoded: list[Publish] = []
    for batch in batches:
        publish = _encode(batch, segments[batch.segment_id], codec, now_ms)
        size_bytes += len(publish.batch) + PUBLISH_OVERHEAD_BYTES
        if encoded and size_bytes > max_frame_bytes:
            return [encode_publish(*encoded), encode_publish(publish)]
        encoded.append(publish)
        if size_bytes >= TARGET_FRAME_BYTES or len(encoded) == MAX_PUBLISH_BATCHES:
            break
    return [encode_publish(*encoded)] if encoded else []


def _encode(batch: Batch, segment: SegmentFrame, codec: Codec, now_ms: int) -> Publish:
    entries, keyless_hash = batch.entries, batch.keyless_hash
    data = encode_batch(
        entries,
        published_at_ms=now_ms,
        codec=codec,
        bucket_starts=sub_block_starts(segment.entryBucketSplits, len(entries)),
        keyless_hash=keyless_hash,
        deliver_at_ms=batch.deliver_at_ms,
    )
    if keyless_hash is None:
        parts = count_parts(HashRange(segment.start, segment.end), [entry.hash16 for entry in entries])
    else:
        per_part, remainder = divmod(len(entries), PARTS)
        parts = (per_part + 1,) * remainder + (per_part,) * (PARTS - remainder)
    if (work := entries[0].transaction) is not None:
        return Publish(
            batch.request_id, batch.segment_id, batch.restart, data, parts, transaction_id=work.id_bytes
        )
    return Publish(batch.request_id, batch.segment_id, batch.restart, data, parts)
