"""Track which of a producer's sequence numbers are stored, per hash range (see docs/design/producers.md).

Child segments inherit this state: a split clips the ranges and a merge concatenates them. A single maximum
per segment would lose messages after a merge, because the parent that is ahead would make unsent messages
for the other parent look like duplicates. Where ranges overlap, the highest sequence number wins.
"""

from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import groupby, pairwise
from typing import NamedTuple

from scalable.domain.keyspace import MAX_HASH, HashRange, segment_hash
from scalable.wire.records.batch import NO_SEQUENCE, Record


class SequenceRange(NamedTuple):
    """An inclusive hash range in which all of a producer's messages up to `last_sequence` are stored."""

    hash_start: int
    hash_end: int
    last_sequence: int


class Verdict(Enum):
    """The result of checking a batch for duplicates."""

    NEW = "new"
    DUPLICATE = "duplicate"
    PARTLY_DUPLICATE = "partly_duplicate"


def flatten(ranges: Iterable[SequenceRange]) -> list[SequenceRange]:
    """Return equivalent ranges that are sorted, disjoint and coalesced."""
    entries = list(ranges)
    starts = sorted({entry.hash_start for entry in entries} | {entry.hash_end + 1 for entry in entries})
    pieces = [
        SequenceRange(start, end - 1, highest)
        for start, end in pairwise(starts)
        if (highest := _highest_at(entries, start)) > NO_SEQUENCE
    ]
    return _coalesce(pieces)


def clip(ranges: Iterable[SequenceRange], hash_range: HashRange) -> list[SequenceRange]:
    """Restrict the ranges to `hash_range`."""
    return [
        SequenceRange(
            max(entry.hash_start, hash_range.start), min(entry.hash_end, hash_range.end), entry.last_sequence
        )
        for entry in ranges
        if entry.hash_start <= hash_range.end and hash_range.start <= entry.hash_end
    ]


def bounds(ranges: Iterable[SequenceRange], hash_range: HashRange) -> tuple[int, int]:
    """Return the minimum and maximum last sequence within `hash_range`. Uncovered hashes count as -1."""
    pieces = flatten(clip(ranges, hash_range))
    covered = sum(piece.hash_end - piece.hash_start + 1 for piece in pieces)
    sequences = [piece.last_sequence for piece in pieces] or [NO_SEQUENCE]
    return (min(sequences) if covered == hash_range.size else NO_SEQUENCE), max(sequences)


def classify_batch(
    ranges: Iterable[SequenceRange], hash_range: HashRange, first_sequence: int, last_sequence: int
) -> Verdict:
    """Classify a batch within `hash_range` as new, duplicate or partly duplicate."""
    lowest, highest = bounds(ranges, hash_range)
    if first_sequence > highest:
        return Verdict.NEW
    return Verdict.DUPLICATE if last_sequence <= lowest else Verdict.PARTLY_DUPLICATE


def rebatch_unstored(
    records: Sequence[Record], ranges: Iterable[Sequence[int]], *, keyless_hash: int | None = None
) -> list[list[Record]]:
    """Drop the stored records and group the rest into batches that the segment will accept in order.

    `records` must be sorted by sequence number. `ranges` are the (start, end, last sequence) triples from
    `BatchPartlyDuplicate`. Sequence numbers keep increasing across batches, because an accepted batch
    advances the last sequence for the segment's whole range. Keyless records require `keyless_hash`.
    """
    pieces = flatten(SequenceRange(*entry) for entry in ranges)
    batches: list[list[Record]] = []
    span = HashRange(0, 0)
    for record in records:
        hash16 = _routing_hash(record, keyless_hash)
        if record.sequence <= _highest_at(pieces, hash16):
            continue
        wider = (
            HashRange(min(span.start, hash16), max(span.end, hash16))
            if batches
            else HashRange(hash16, hash16)
        )
        if batches and batches[-1][0].sequence > bounds(pieces, wider)[1]:
            batches[-1].append(record)
            span = wider
        else:
            batches.append([record])
            span = HashRange(hash16, hash16)
    return batches


def _routing_hash(record: Record, keyless_hash: int | None) -> int:
    if record.key_hash is not None:
        return segment_hash(record.key_hash)
    if keyless_hash is None or not 0 <= keyless_hash <= MAX_HASH:
        raise ValueError("keyless records require the keyless_hash that routed them")
    return keyless_hash


def _highest_at(ranges: Iterable[SequenceRange], hash16: int) -> int:
    return max(
        (entry.last_sequence for entry in ranges if entry.hash_start <= hash16 <= entry.hash_end),
        default=NO_SEQUENCE,
    )


def _coalesce(pieces: Iterable[SequenceRange]) -> list[SequenceRange]:
    joined: list[SequenceRange] = []
    for last_sequence, group in groupby(pieces, key=lambda piece: piece.last_sequence):
        for piece in group:
            if (
                joined
                and joined[-1].last_sequence == last_sequence
                and joined[-1].hash_end + 1 == piece.hash_start
            ):
                joined[-1] = SequenceRange(joined[-1].hash_start, piece.hash_end, last_sequence)
            else:
                joined.append(piece)
    return joined
