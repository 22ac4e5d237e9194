"""Find the segments of an attached topic in which a subscription lacks a cursor.

Pulsar keeps no backlog for the subscription there, and a consumer with default settings starts at the
segment's end. It therefore skips the messages, while the stats show a backlog of zero. Migrating a classic
topic with Pulsar's own request leaves subscriptions like this, and so did splits before Pulsar 5.0.2.
"""

from collections.abc import Mapping

from scalable.domain.attached.topics import (
    HOLD,
    MissingCursors,
    RemoteStats,
    RemoteSubscription,
    user_subscriptions,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Layout

CONFIRMATION_MS = 10_000
"""A starting consumer creates its cursors within this time."""


def list_missing_ids(subscription: RemoteSubscription, layout: Layout) -> list[int]:
    """Return the segments without a cursor that are active, or descend from a segment with a cursor.

    Older segments do not count, because a subscription may have been created after them.
    """
    covered_ids = subscription.segments.keys() & layout.segments.keys()
    missing_ids = set(subscription.uncovered_segment_ids or ()) & layout.segments.keys()

    # A child has a higher id than its parents.
    reached_ids = set(covered_ids)
    for segment_id, segment in sorted(layout.segments.items()):
        if not reached_ids.isdisjoint(segment.parent_ids):
            reached_ids.add(segment_id)
    return sorted((missing_ids | reached_ids) - covered_ids)


def follow_missing_cursors(
    stats: RemoteStats, layout: Layout, *, known: Mapping[str, MissingCursors], at_ms: int
) -> dict[str, MissingCursors]:
    """Return the missing cursors by subscription, given a direct reading and the result of the last one."""
    if stats.layout.segments.keys() != layout.segments.keys():
        return {name: missing for name, missing in known.items() if name in stats.subscriptions}

    found = {}
    for name, subscription in user_subscriptions(stats).items():
        if needs_cursors(name, subscription) and (segment_ids := list_missing_ids(subscription, layout)):
            earlier = known.get(name)
            is_same_gap = earlier is not None and not set(earlier.segment_ids).isdisjoint(segment_ids)
            since_ms = earlier.since_ms if earlier and is_same_gap else at_ms
            found[name] = MissingCursors(tuple(segment_ids), since_ms, at_ms - since_ms >= CONFIRMATION_MS)
    return found


def needs_cursors(name: str, subscription: RemoteSubscription) -> bool:
    """A connected queue consumer creates its cursors at once. Readers have none, and look like queues."""
    is_connected_queue = subscription.type is SubscriptionType.QUEUE and bool(subscription.consumers)
    return not is_connected_queue and not HOLD.fullmatch(name)
