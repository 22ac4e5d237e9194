"""A producer's unconfirmed messages and the rules for grouping them into batches.

* An `Entry` is one message. A `Run` holds many plain messages of one call, without an object for each.
* The server recognizes a retry by its *sequence id*. An *explicit* id is one that the application has set.
* `last_sequences` is the producer's last stored id in each hash range. After a merge, the ranges of one
  segment can differ. If one range has reached id 10 and another id 5, a batch with ids 6 to 8 for both is a
  *partial duplicate*, which the server rejects.

See docs/design/storage.md#producers.
"""

import random
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, count, islice, repeat
from math import inf
from operator import itemgetter
from types import MappingProxyType
from typing import Any, ClassVar

import msgspec

from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import StreamBroken
from scalable.domain.keyspace import HashRange, segment_hash
from scalable.wire.frames import PARTS, Publish, SegmentFrame, count_parts
from scalable.wire.records.batch import MAX_RECORDS, NO_SEQUENCE, Codec, encode_batch, encode_pairs
from scalable.wire.records.deduplication import SequenceRange, bounds
from scalable.wire.records.header import NO_ATTRIBUTES, BatchAttributes

# Batches

LENGTH_BYTES = 2
"""The length prefix of each property name and value."""
ENTRY_OVERHEAD_BYTES = 200
"""The estimated memory used by an entry in addition to its key, value and properties."""
MIN_RUN_MESSAGES = 4
"""Fewer messages cost less as entries than as a run."""
MAX_RUN_MESSAGES = 1_000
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
    schema_version: int | None = None

    @property
    def is_new(self) -> bool:
        """Whether this message is neither a retry nor a deliberate repeat of an explicit sequence id.

        If the server reports such an entry as a duplicate, another producer has used its sequence id.
        """
        # A transaction that began here has checked that its explicit ids are unused. In a joined one, which
        # began elsewhere, another process may already have sent the message.
        may_repeat = self.explicit_sequence and (self.transaction is None or self.transaction.is_joined)
        return not (self.maybe_stored or may_repeat)

    @property
    def keyless(self) -> bool:
        return self.key is None


class Run(msgspec.Struct, eq=False):
    """Keyed messages without options from one `submit_batch` call, as columns instead of entries.

    A run serves only the first attempt to send its messages. Any retry or rerouting expands it to entries.
    The other attributes are those of `Entry`, and `sequence` belongs to the first message.

    Attributes:
        hashes: The full hash of each key.
        sizes: The `Entry.size` of each message.
        result_indexes: The position of each message in the call.
    """

    keys: Sequence[bytes]
    values: Sequence[bytes]
    hashes: Sequence[int]
    sizes: Sequence[int]
    result_indexes: Sequence[int]
    size: int
    handle: Any = None
    added_at: float = 0.0
    transaction: TransactionWork | None = None
    sequence: int = NO_SEQUENCE

    explicit_sequence: ClassVar[bool] = False

    def select(self, choose: Callable[[Sequence[Any]], Sequence[Any]]) -> Run:
        """Return a run with the items that `choose` takes from each column."""
        columns = self.keys, self.values, self.hashes, self.sizes, self.result_indexes
        keys, values, hashes, sizes, indexes = map(choose, columns)
        return Run(
            keys, values, hashes, sizes, indexes, sum(sizes), self.handle, self.added_at, self.transaction
        )

    def pieces(self) -> list[Run]:
        """Cut a long run, so that taking a batch from it does not copy all the remaining messages."""
        if len(self.keys) <= MAX_RUN_MESSAGES:
            return [self]

        starts = range(0, len(self.keys), MAX_RUN_MESSAGES)
        slices = [slice(start, start + MAX_RUN_MESSAGES) for start in starts]
        return [self.select(itemgetter(piece)) for piece in slices]

    def expand(self) -> list[Entry]:
        """Return an entry for each message."""
        sequences = repeat(NO_SEQUENCE) if self.sequence == NO_SEQUENCE else count(self.sequence)
        columns = self.keys, self.values, self.hashes, self.sizes, self.result_indexes, sequences

        # `sequences` is endless, so the zip cannot be strict.
        return [
            Entry(
                key.decode(),
                value,
                segment_hash(hash32),
                size,
                self.handle,
                added_at=self.added_at,
                sequence=sequence,
                transaction=self.transaction,
                result_index=index,
            )
            for key, value, hash32, size, index, sequence in zip(*columns, strict=False)
        ]


Submitted = Sequence[Entry] | tuple[Run]
"""The messages of one call."""


class Batch:
    """Messages sent together to one segment.

    After a send error, the node rejects the segment's further batches until one has `restart` set.

    A batch has either `runs` or entries. Reading `entries` expands the runs.
    """

    __slots__ = ("_entries", "request_id", "restart", "runs", "segment_id")

    def __init__(self, segment_id: int, entries: list[Entry], runs: Sequence[Run] = ()) -> None:
        self.segment_id = segment_id
        self._entries = entries
        self.runs = runs
        self.request_id = 0
        self.restart = False

    @property
    def entries(self) -> list[Entry]:
        if self.runs:
            self._entries = []
            for run in self.runs:
                self._entries += run.expand()
            self.runs = ()
        return self._entries

    def clear(self) -> None:
        self._entries = []
        self.runs = ()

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
        cause = code
        if code == StreamBroken.code:
            cause = error.get("fields", {}).get("problem")

        if cause in TRANSIENT_ERROR_CODES:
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
    """Return how many of the leading unsent entries belong in the next batch.

    A batch ends at the limits, or at an entry that differs in something that a batch states only once.
    """
    if len(entries) == 1:
        return 1

    first = entries[0]
    length = size_bytes = 0
    for entry in islice(entries, limits.max_records):
        size_bytes += entry.size
        needs_own_batch = (
            (entry.key is None) is not (first.key is None)
            or entry.deliver_at_ms != first.deliver_at_ms
            or entry.transaction is not first.transaction
            or entry.schema_version != first.schema_version
            or (entry.explicit_sequence and not _can_share_batch(first, entry))
        )
        # The first entry always goes, even if it exceeds the size limit alone.
        if length and (needs_own_batch or size_bytes > limits.max_bytes):
            break
        length += 1
    return length


def fills_batch(entries: Sequence[Entry], limits: BatchLimits) -> bool:
    return len(entries) >= limits.max_records or sum([entry.size for entry in entries]) >= limits.max_bytes


def runs_fill_batch(runs: Iterable[Run], limits: BatchLimits) -> bool:
    messages = size_bytes = 0
    for run in runs:
        messages += len(run.keys)
        size_bytes += run.size
        if messages >= limits.max_records or size_bytes >= limits.max_bytes:
            return True
    return False


def take_runs(runs: deque[Run], limits: BatchLimits) -> list[Run]:
    """Remove the leading messages that belong in the next batch, dividing a run if necessary."""
    taken: list[Run] = []
    free_records = min(limits.max_records, MAX_RECORDS)
    free_bytes = limits.max_bytes

    # A batch belongs to at most one transaction.
    while runs and (not taken or runs[0].transaction is taken[0].transaction):
        run = runs[0]
        length = min(len(run.keys), free_records)
        if run.size > free_bytes:
            # Count the leading messages whose total size still fits.
            length = bisect_right(list(accumulate(run.sizes[:length])), free_bytes)
        if not taken:  # The first message always goes, even if it exceeds the size limit alone.
            length = max(length, 1)

        if length < len(run.keys):
            if length:
                taken.append(run.select(itemgetter(slice(length))))
                runs[0] = run.select(itemgetter(slice(length, None)))
            break

        taken.append(runs.popleft())
        free_records -= length
        free_bytes -= run.size
    return taken


def is_duplicate(entry: Entry, last_sequences: Sequence[SequenceRange]) -> bool:
    """Return whether the segment's deduplication state shows that the entry is stored."""
    point = HashRange(entry.hash16, entry.hash16)
    _, highest_sequence = bounds(last_sequences, point)
    return entry.sequence <= highest_sequence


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
    size_bytes = 0

    for entry in entries:
        if batch:
            span = _widen(span, entry)
            is_full = len(batch) >= limits.max_records or size_bytes + entry.size > limits.max_bytes
            first = batch[0]
            if is_full or not _can_share_batch(first, entry) or _overlaps_stored(first, span, last_sequences):
                yield Batch(segment_id, batch)
                batch = []

        if not batch:
            span = HashRange(entry.hash16, entry.hash16)
            size_bytes = 0
        batch.append(entry)
        size_bytes += entry.size

    if batch:
        yield Batch(segment_id, batch)


def _widen(span: HashRange, entry: Entry) -> HashRange:
    return HashRange(min(span.start, entry.hash16), max(span.end, entry.hash16))


def _can_share_batch(first: Entry, entry: Entry) -> bool:
    """Return whether an entry with a sequence id may join the batch that starts with `first`.

    A batch has one delivery time, transaction and schema version. A keyless batch also has only one hash.
    """
    if first.deliver_at_ms != entry.deliver_at_ms or entry.sequence - first.sequence > MAX_SPAN:
        return False
    if first.transaction is not entry.transaction or first.schema_version != entry.schema_version:
        return False
    if first.keyless or entry.keyless:
        return first.keyless and entry.keyless and first.hash16 == entry.hash16
    return True


def _overlaps_stored(first: Entry, span: HashRange, last_sequences: Sequence[SequenceRange]) -> bool:
    """Return whether a batch that starts with `first` and covers `span` would be a partial duplicate."""
    if not last_sequences:
        return False
    _, highest_sequence = bounds(last_sequences, span)
    return highest_sequence >= first.sequence


# Encoding


def make_publish(batch: Batch, segment: SegmentFrame, codec: Codec, now_ms: int, producer_id: int) -> Publish:
    """Encode a batch, and return the request that publishes it."""
    if batch.runs:
        work = batch.runs[0].transaction
        data, parts = _encode_runs(batch.runs, segment, codec, now_ms)
    else:
        work = batch.entries[0].transaction
        data, parts = _encode_entries(batch, segment, codec, now_ms)

    transaction_id = work.id_bytes if work else None
    return Publish(
        batch.request_id, batch.segment_id, batch.restart, data, parts, transaction_id, producer_id
    )


Encoded = tuple[bytes, tuple[int, ...] | None]
"""An encoded batch, and its `Publish.parts`: a histogram of its messages over the segment's hash range.

The histogram has `PARTS` equal parts, and shows the server where in the segment the load is.
"""


def _encode_runs(runs: Sequence[Run], segment: SegmentFrame, codec: Codec, now_ms: int) -> Encoded:
    keys: list[bytes] = []
    values: list[bytes] = []
    hashes: list[int] = []
    for run in runs:
        keys += run.keys
        values += run.values
        hashes += run.hashes

    data = encode_pairs(
        keys,
        values,
        hashes,
        first_sequence=runs[0].sequence,
        published_at_ms=now_ms,
        codec=codec,
    )

    # The upper 16 bits of a key's hash are its position in the segments' hash ranges.
    segment_hashes = [hash32 >> 16 for hash32 in hashes]
    return data, count_parts(HashRange(segment.start, segment.end), segment_hashes)


def _spread_evenly(count: int) -> tuple[int, ...]:
    """Return a flat histogram. Small batches that always filled one part would look like a hot key."""
    per_part, remainder = divmod(count, PARTS)
    parts = (per_part + 1,) * remainder + (per_part,) * (PARTS - remainder)

    # Rotate the histogram, so that the remainder does not always fall on the first parts.
    shift = random.randrange(PARTS)
    return parts[shift:] + parts[:shift]


def _encode_entries(batch: Batch, segment: SegmentFrame, codec: Codec, now_ms: int) -> Encoded:
    """Encode a batch of entries. The first entry supplies the settings that all of them share."""
    entries = batch.entries
    keyless_hash = batch.keyless_hash
    version = entries[0].schema_version
    data = encode_batch(
        entries,
        published_at_ms=now_ms,
        codec=codec,
        keyless_hash=keyless_hash,
        deliver_at_ms=batch.deliver_at_ms,
        attributes=NO_ATTRIBUTES if version is None else BatchAttributes(schema_version=version),
    )

    if keyless_hash is not None:
        return data, _spread_evenly(len(entries))
    if len(entries) == 1:  # The header has the message's hash, so a histogram would add nothing.
        return data, None
    return data, count_parts(HashRange(segment.start, segment.end), [entry.hash16 for entry in entries])
