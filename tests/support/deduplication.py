"""Reference models of the deduplication rules in docs/reference/batch-format.md."""

from collections.abc import Iterable, Sequence
from enum import Enum

from scalable.domain.keyspace import MAX_HASH, HashRange, segment_hash
from scalable.wire.records.batch import Record
from scalable.wire.records.deduplication import SequenceRange, bounds, flatten


class Verdict(Enum):
    """The result of checking a batch for duplicates."""

    NEW = "new"
    DUPLICATE = "duplicate"
    PARTLY_DUPLICATE = "partly_duplicate"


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
        if record.sequence <= bounds(pieces, HashRange(hash16, hash16))[1]:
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
