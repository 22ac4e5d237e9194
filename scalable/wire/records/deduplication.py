"""Track which of a producer's sequence numbers are stored, per hash range (see docs/design/producers.md).

Child segments inherit this state: a split clips the ranges and a merge concatenates them. A single maximum
per segment would lose messages after a merge, because the parent that is ahead would make unsent messages
for the other parent look like duplicates. Where ranges overlap, the highest sequence number wins.
"""

from collections.abc import Iterable
from itertools import groupby, pairwise
from typing import NamedTuple

from scalable.domain.keyspace import HashRange
from scalable.wire.records.batch import NO_SEQUENCE


class SequenceRange(NamedTuple):
    """An inclusive hash range in which all of a producer's messages up to `last_sequence` are stored."""

    hash_start: int
    hash_end: int
    last_sequence: int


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
