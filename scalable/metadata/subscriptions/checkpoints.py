"""Queries for the read positions of CHECKPOINT groups."""

from collections.abc import Collection, Mapping

from django.db.models import F

from scalable.domain.subscriptions.checkpoint import PrunedExtent
from scalable.models import Assignment, PrunedSegment, Subscription


def positions(subscription_id: int) -> dict[int, int]:
    """Return the offset at which each segment's last owner stopped, where one was recorded."""
    rows = Assignment.objects.filter(subscription_id=subscription_id, position__isnull=False)
    return {segment_id: position or 0 for segment_id, position in rows.values_list("segment_id", "position")}


def drained_segments(subscription_ids: Collection[int]) -> Mapping[int, frozenset[int]]:
    """Return the segments that each group has read to the end."""
    found: dict[int, set[int]] = {}
    rows = Assignment.objects.filter(subscription_id__in=subscription_ids, drained=True)
    for subscription_id, segment_id in rows.values_list("subscription_id", "segment_id"):
        found.setdefault(subscription_id, set()).add(segment_id)
    return {subscription_id: frozenset(segment_ids) for subscription_id, segment_ids in found.items()}


def write_position(subscription_id: int, segment_id: int, position: int) -> None:
    """Record where a segment's owner stopped. The caller must hold the subscription lock."""
    rows = Assignment.objects.filter(subscription_id=subscription_id, segment_id=segment_id)
    rows.update(position=position)


def clear_positions(subscription_id: int) -> None:
    """Clear a group's recorded positions. The caller must hold the subscription lock."""
    Assignment.objects.filter(subscription_id=subscription_id).update(position=None)


def record_restore(subscription_id: int) -> int:
    """Start and return a new generation, and record that a checkpoint restore caused it.

    The caller must hold the subscription lock.
    """
    rows = Subscription.objects.filter(pk=subscription_id)
    rows.update(
        assignment_generation=F("assignment_generation") + 1,
        restored_generation=F("assignment_generation") + 1,
    )
    return rows.values_list("restored_generation", flat=True).get()


def pruned_extents(incarnation: int) -> Mapping[int, PrunedExtent]:
    """Return the end offset and the children of each pruned segment."""
    rows = PrunedSegment.objects.filter(topic_id=incarnation)
    found = rows.values_list("segment_id", "end_offset", "child_ids")
    return {segment_id: PrunedExtent(end, tuple(child_ids)) for segment_id, end, child_ids in found}
