"""Convert Pulsar's layouts, and compare two of them that may be many epochs apart."""

from dataclasses import replace

from scalable.domain.topics.layout import Layout, LayoutChange, PlannedSegment, Segment
from scalable.domain.topics.operations import OperationKind
from scalable.domain.topics.segment import NOT_SEALED_EPOCH


def find_epoch_offset(remote: Layout) -> int:
    """Return 1 for a migrated topic. Pulsar seals its partitions at epoch 0, which means "active" here."""
    return int(any(map(_is_partition, remote.segments.values())))


def to_local(remote: Layout, epoch_offset: int) -> Layout:
    """Renumber the epochs of one of Pulsar's layouts."""
    segments = {
        key: replace(
            segment,
            created_epoch=0 if _is_partition(segment) else segment.created_epoch + epoch_offset,
            sealed_epoch=NOT_SEALED_EPOCH if segment.is_active else segment.sealed_epoch + epoch_offset,
        )
        for key, segment in remote.segments.items()
    }
    return Layout(remote.epoch + epoch_offset, remote.next_segment_id, segments)


def _is_partition(segment: Segment) -> bool:
    return not segment.is_active and segment.sealed_epoch == 0


def is_same_topic(first: Layout, second: Layout) -> bool:
    """Return whether two layouts, in either order, can belong to one incarnation of a topic.

    Pulsar has no topic ids, but a segment keeps its creation time, and newer segments have higher ids.
    """
    if shared := first.segments.keys() & second.segments.keys():
        return all(first.segments[key].created_at_ms == second.segments[key].created_at_ms for key in shared)
    older, newer = sorted((first, second), key=lambda each: each.segments[max(each.segments)].created_at_ms)
    return newer.epoch > older.epoch and min(newer.segments) >= older.next_segment_id


def with_missed_seals(known: Layout, current: Layout) -> Layout:
    """Add to `current` the segments that were pruned since `known`, sealing those last seen active.

    The time of a missed seal is estimated from the oldest surviving descendant.
    """
    added = [segment for key, segment in sorted(current.segments.items()) if key not in known.segments]
    segments = {**known.segments, **current.segments}
    for segment in known.active:
        if segment.segment_id not in current.segments:
            heirs = [each for each in added if each.hash_range.overlaps(segment.hash_range)]
            heir_ids = {each.segment_id for each in heirs}
            segments[segment.segment_id] = segment.sealed(
                child_ids=tuple(each.segment_id for each in heirs if heir_ids.isdisjoint(each.parent_ids)),
                epoch=heirs[0].created_epoch,
                now_ms=heirs[0].created_at_ms,
            )
    return replace(current, segments=segments)


def last_changes_ms(layout: Layout, *, after_epoch: int) -> dict[OperationKind, int]:
    """Return the time of the last split, merge and rebucket after an epoch, which start the cooldowns."""
    times_ms = {}
    for parent in sorted(layout.segments.values(), key=lambda segment: segment.sealed_epoch):
        if parent.sealed_epoch > after_epoch and parent.child_ids:
            growth = layout.segments[parent.child_ids[0]].hash_range.size - parent.hash_range.size
            resized = OperationKind.MERGE if growth > 0 else OperationKind.SPLIT
            times_ms[resized if growth else OperationKind.REBUCKET] = parent.sealed_at_ms
    return times_ms


def find_result(plan: LayoutChange, layout: Layout) -> LayoutChange | None:
    """Return the plan with the children that Pulsar created for it, or None if it has not been applied.

    Children are matched by range, because Pulsar chooses their ids and may have pruned the parents.
    """
    oldest_by_range = {
        segment.hash_range: PlannedSegment(key, segment.hash_range, segment.entry_bucket_splits)
        for key, segment in sorted(layout.segments.items(), reverse=True)
        if key >= min(plan.child_ids)
    }
    if any(child.hash_range not in oldest_by_range for child in plan.children):
        return None
    result = replace(plan, children=tuple(oldest_by_range[child.hash_range] for child in plan.children))
    bucket_counts = {len(each.children[0].entry_bucket_splits) for each in (plan, result)}
    return None if plan.kind is OperationKind.REBUCKET and len(bucket_counts) > 1 else result
