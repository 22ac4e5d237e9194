"""Validate storage requests and build the errors for rejected ones."""

from collections.abc import Iterable, Sequence

from scalable.domain.errors import (
    BatchInvalid,
    BatchPartlyDuplicate,
    CursorReset,
    GenerationSuperseded,
    PositionInvalid,
    ScalableError,
)
from scalable.domain.keyspace import HashRange
from scalable.storage.base import CursorState, NewBatch, SegmentKey
from scalable.wire.records.batch import BatchHeader
from scalable.wire.records.deduplication import SequenceRange, flatten
from scalable.wire.records.validation import validate_batch

MAX_BATCHES_PER_APPEND = 1_000
MAX_BATCHES_AHEAD = 1_000
"""How many batches past the first undispatched message one claim or acknowledgement may reach."""


def validate_batches(segment_id: int, batches: Sequence[bytes]) -> list[NewBatch]:
    """Verify the batches of one append. Raises BatchInvalid or BatchTooLarge."""
    if not 1 <= len(batches) <= MAX_BATCHES_PER_APPEND:
        raise BatchInvalid(
            problem=f"an append must contain 1 to {MAX_BATCHES_PER_APPEND} batches, not {len(batches)}"
        )
    return [NewBatch(segment_id, batch, validate_batch(batch)) for batch in batches]


def outside_range_error(header: BatchHeader, hash_range: HashRange) -> BatchInvalid:
    bounds = f"{header.hash_min:04x}-{header.hash_max:04x}"
    return BatchInvalid(problem=f"its keys hash to {bounds}, but the segment covers {hash_range.hex}")


def partly_duplicate_error(
    key: SegmentKey, header: BatchHeader, sequences: Iterable[SequenceRange]
) -> BatchPartlyDuplicate:
    return BatchPartlyDuplicate(
        segment_id=key.segment_id,
        sequence=header.first_sequence,
        sequence_ranges=[list(entry) for entry in flatten(sequences)],
    )


def find_ack_error(
    key: SegmentKey,
    cursor: CursorState,
    *,
    generation: int,
    position: int,
    incarnation: int | None,
    end_offset: int,
) -> ScalableError | None:
    error = find_fencing_error(key, cursor, generation=generation, incarnation=incarnation)
    return error or find_position_error(key, position=position, low=0, high=end_offset)


def find_fencing_error(
    key: SegmentKey, cursor: CursorState, *, generation: int | None, incarnation: int | None
) -> ScalableError | None:
    """Return the error for a stale generation or incarnation. A value of None is not checked."""
    if generation is not None and generation != cursor.generation:
        return GenerationSuperseded(
            segment_id=key.segment_id, generation=generation, current_generation=cursor.generation
        )
    if incarnation is not None and incarnation != cursor.incarnation:
        return CursorReset(
            segment_id=key.segment_id,
            subscription=cursor.subscription,
            incarnation=incarnation,
            current=cursor.incarnation,
        )
    return None


def find_range_error(
    key: SegmentKey, ranges: Iterable[tuple[int, int]], *, end_offset: int
) -> PositionInvalid | None:
    """Return the error for the first range that is empty or outside the log, if any."""
    for first, end in ranges:
        error = find_position_error(key, position=end, low=max(0, first) + 1, high=end_offset)
        if error or first < 0:
            return error or find_position_error(key, position=first, low=0, high=end_offset)
    return None


def too_far_ahead_error(key: SegmentKey, position: int) -> PositionInvalid:
    problem = f"it is more than {MAX_BATCHES_AHEAD} batches past the last delivered message"
    return PositionInvalid(segment_id=key.segment_id, position=position, problem=problem)


def find_position_error(key: SegmentKey, *, position: int, low: int, high: int) -> PositionInvalid | None:
    if low <= position <= high:
        return None
    problem = f"it must be between {low} and {high}"
    return PositionInvalid(segment_id=key.segment_id, position=position, problem=problem)
