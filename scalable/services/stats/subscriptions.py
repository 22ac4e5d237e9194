"""Topic and subscription stats: backlogs, blocked segments and assignments."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.backlog import NO_BLOCKERS
from scalable.domain.subscriptions.key_ranges import count_spare_divisions
from scalable.domain.subscriptions.lag import RangeProgress
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.controller.assignment import Membership, membership
from scalable.services.limits import count_free_cursors
from scalable.services.stats.backends import stats_backend_for
from scalable.services.stats.results import SubscriptionStats, TopicStats
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.backlog import (
    Backlog,
    read_heads,
)


@dataclass(frozen=True, slots=True)
class Assignments:
    subscription: SubscriptionRecord
    membership: Membership


def topic_stats(*, name: TopicName) -> TopicStats:
    """Return a topic's stats. Raises TopicNotFound."""
    return stats_backend_for(name.tenant).read_topic(name)


def subscription_stats(*, name: TopicName, subscription: str) -> SubscriptionStats:
    """Return a subscription's stats. Raises TopicNotFound, InvalidName or SubscriptionNotFound."""
    topic, record = _find(name, subscription)
    return stats_backend_for(name.tenant).read_subscription(topic, record)


def list_key_ranges(stats: SubscriptionStats) -> list[RangeProgress]:
    """Like `read_progress`, but with the owners that Pulsar reports for an attached topic."""
    return [
        progress._replace(owner=stats.reported_owners.get(progress.key.segment_id, progress.owner))
        for progress in read_progress(stats.subscription, stats.backlog)
    ]


def read_progress(subscription: SubscriptionRecord, backlog: Backlog) -> list[RangeProgress]:
    """Add the owner and the age to each key range of a backlog."""
    owned = subscription_metadata.ownerships(subscription.subscription_id).owned
    heads = {}
    # A queue's oldest message may not be due yet, and retains only its own batch.
    if subscription.type is not SubscriptionType.QUEUE:
        heads = read_heads(subscription.incarnation, backlog)
    now_ms = milliseconds(database_now())

    progress = []
    for range_backlog in chain.from_iterable(segment.ranges for segment in backlog.segments.values()):
        key = range_backlog.key
        ownership = owned.get(key, Ownership())
        blockers = NO_BLOCKERS if ownership.owner or range_backlog.is_drained else backlog.find_blockers(key)

        lag_ms = retained_bytes = None
        if head := heads.get(key):
            due_at_ms = head.deliver_at_ms if subscription.has_deferred else 0
            lag_ms = max(0, now_ms - max(head.stored_at_ms, due_at_ms))
            retained_bytes = head.retained_bytes

        progress.append(
            RangeProgress(
                key=key,
                owner=ownership.owner,
                next_owner=ownership.next_owner or None,
                messages=range_backlog.messages - range_backlog.set_aside,
                set_aside=range_backlog.set_aside,
                position=range_backlog.position,
                lag_ms=lag_ms,
                retained_bytes=retained_bytes,
                is_drained=range_backlog.is_drained,
                is_sealed=not backlog.segments[key.segment_id].segment.is_active,
                blockers=blockers,
            )
        )
    return progress


def is_at_range_limit(subscription: SubscriptionRecord, ranges: Sequence[RangeProgress]) -> bool:
    """Return whether a subscription that shares segments has no room for another key range."""
    if not subscription.shares_segments:
        return False
    spare = count_spare_divisions([progress.key for progress in ranges])
    return min(spare, count_free_cursors(subscription.incarnation)) < 1


def assignments(*, name: TopicName, subscription: str) -> Assignments:
    """Return a subscription's consumers and their segments.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    _, record = _find(name, subscription)
    return Assignments(record, membership(subscription_id=record.subscription_id))


def _find(name: TopicName, subscription: str) -> tuple[TopicRecord, SubscriptionRecord]:
    topic = topics.read(name)
    record = access_subscription(name, subscription, None, incarnation=topic.incarnation, allow_reserved=True)
    return topic, record
