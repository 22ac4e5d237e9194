"""Where a reader resumes from a checkpoint, after retention has deleted some of its messages."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent, invalid_checkpoint


@dataclass(frozen=True, slots=True)
class PrunedExtent:
    """The end offset and children of a pruned segment."""

    end_offset: int
    child_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Skipped:
    """A segment whose unread messages were deleted. Reading continues at `successor_ids`.

    If only the start of the segment was deleted, the segment is its own successor.
    """

    segment_id: int
    successor_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LastRestore:
    """A group's latest restore: its generation, the digest of its checkpoint, and the gaps that it passed."""

    generation: int
    digest: str
    skipped: tuple[Skipped, ...]


@dataclass(frozen=True, slots=True)
class Resumption:
    """Where a reader continues from a checkpoint.

    Attributes:
        positions: The next offset to read, for every segment.
        ended: The segments that are fully read and need no owner. See `find_drained`.
        skipped: The segments whose unread messages were deleted.
    """

    positions: Mapping[int, int]
    ended: frozenset[int]
    skipped: tuple[Skipped, ...]


def resume(
    checkpoint: Checkpoint,
    extents: Mapping[int, SegmentExtent],
    pruned: Mapping[int, PrunedExtent],
    *,
    next_segment_id: int | None = None,
) -> Resumption:
    """Compute where a reader resumes from a checkpoint, allowing for data deleted since then.

    A segment without an entry counts as fully read if a descendant has an entry, and as unread otherwise.
    Raises InvalidParameter if a position is past its segment's end or an ID is not below
    `next_segment_id`.
    """
    for segment_id in checkpoint.positions:
        if next_segment_id is not None and segment_id >= next_segment_id:
            raise invalid_checkpoint(segment_id, "no segment with this ID has ever existed")

    implied_ids = _implicitly_read(checkpoint, extents, pruned)
    skipped, covered_ids = _find_skipped_segments(checkpoint, extents, pruned, implied_ids)
    # A segment with its own entry gets its own report, even if a pruned ancestor has one.
    covered_ids -= checkpoint.positions.keys()

    positions: dict[int, int] = {}
    for segment_id, extent in sorted(extents.items()):
        default_position = extent.end_offset if segment_id in implied_ids else 0
        position = checkpoint.positions.get(segment_id, default_position)
        if position > extent.end_offset:
            raise invalid_checkpoint(position, f"segment {segment_id} ends at {extent.end_offset}")

        # A trim has deleted unread messages. The report of a pruned ancestor may already cover that.
        if position < extent.start_offset and segment_id not in covered_ids:
            skipped.append(Skipped(segment_id, (segment_id,)))
        positions[segment_id] = max(position, extent.start_offset)

    ended = find_drained(replace(checkpoint, positions=positions), extents)
    return Resumption(positions, ended, tuple(skipped))


def pass_earlier_segments(
    checkpoint: Checkpoint, pruned: Mapping[int, PrunedExtent], lost_ids: Collection[int]
) -> Checkpoint:
    """Add an entry at the end of each pruned segment that a group had finished before its checkpoint.

    A group's checkpoint has an entry for every unfinished segment, or for one of that segment's ancestors. It
    has none for a segment that was finished and pruned before its members joined. `lost_ids` are known to be
    unread, and so is everything if the checkpoint is empty.
    """
    if not checkpoint.positions:
        return checkpoint

    ahead_ids = {*checkpoint.positions, *lost_ids}
    finished = {}
    for segment_id, extent in sorted(pruned.items()):  # Parents have lower IDs than their children.
        if segment_id in ahead_ids:
            ahead_ids.update(extent.child_ids)
        else:
            finished[segment_id] = extent.end_offset
    return replace(checkpoint, positions={**finished, **checkpoint.positions})


def find_drained(start: Checkpoint, extents: Mapping[int, SegmentExtent]) -> frozenset[int]:
    """Return the segments that a group can pass without an owner, if it starts at these positions.

    These are the parents of the readable segments, rather than all segments that are read to their end.

    Example: 1 and 2 have merged into 3, and only 1 is read to its end. Segment 1 still gets an owner. Members
    have entries only for the segments that they have owned, and 3 has no entry yet to imply that 1 was read.
    Without an owner, the next checkpoint would therefore lack 1, and restoring it would repeat that segment.
    """
    return frozenset(
        parent_id for segment_id in start.readable(extents) for parent_id in extents[segment_id].parent_ids
    )


def _find_skipped_segments(
    checkpoint: Checkpoint,
    extents: Mapping[int, SegmentExtent],
    pruned: Mapping[int, PrunedExtent],
    implied: Collection[int],
) -> tuple[list[Skipped], set[int]]:
    """Return the pruned segments that had unread messages, and the segment IDs that these reports cover.

    A report also covers the segment's descendants, unless they have their own checkpoint entry. `implied` has
    the segments that count as fully read because a descendant has an entry.
    """
    skipped: list[Skipped] = []
    covered: set[int] = set()
    for segment_id, extent in sorted(pruned.items()):  # Parents have lower IDs than their children.
        default_position = extent.end_offset if segment_id in implied or segment_id in covered else 0
        if checkpoint.positions.get(segment_id, default_position) < extent.end_offset:
            skipped.append(Skipped(segment_id, _successors(segment_id, extents, pruned)))
            covered.add(segment_id)
        if segment_id in covered:
            covered.update(extent.child_ids)
    return skipped, covered


def _implicitly_read(
    checkpoint: Checkpoint, extents: Mapping[int, SegmentExtent], pruned: Mapping[int, PrunedExtent]
) -> frozenset[int]:
    """Return the ancestors of all segments that have a checkpoint entry."""
    parents: dict[int, set[int]] = {
        segment_id: set(extent.parent_ids) for segment_id, extent in extents.items()
    }
    for parent_id, extent in pruned.items():
        for child_id in extent.child_ids:
            parents.setdefault(child_id, set()).add(parent_id)

    ancestor_ids: set[int] = set()
    stack = list(checkpoint.positions)
    while stack:
        new_ids = parents.get(stack.pop(), set()) - ancestor_ids
        ancestor_ids |= new_ids
        stack.extend(new_ids)
    return frozenset(ancestor_ids)


def _successors(
    segment_id: int, extents: Mapping[int, SegmentExtent], pruned: Mapping[int, PrunedExtent]
) -> tuple[int, ...]:
    """Return the nearest unpruned descendants of a pruned segment."""
    seen: set[int] = set()
    stack = [segment_id]
    while stack:
        unseen = set(pruned[stack.pop()].child_ids) - seen
        seen |= unseen
        stack += (child_id for child_id in unseen if child_id in pruned and child_id not in extents)
    return tuple(sorted(descendant_id for descendant_id in seen if descendant_id in extents))
