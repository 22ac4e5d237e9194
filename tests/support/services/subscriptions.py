"""Create subscriptions and inspect their cursors."""

from collections.abc import Sequence

from django.db import transaction

from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.stats import subscriptions as subscription_stats
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.cursors import Start
from scalable.services.subscriptions.reconcile import change_assignment
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from tests.support.topology import append, append_everywhere, drive, request
from tests.support.values import non_null

STREAM, QUEUE, CHECKPOINT = SubscriptionType
QUARTERS = [(start, start + 0x3FFF) for start in range(0, 0x10000, 0x4000)]


def create(
    topic: TopicRecord,
    name: str = "s",
    *,
    kind: SubscriptionType = STREAM,
    start: Start = "earliest",
    divided: bool = False,
) -> SubscriptionRecord:
    created = subscriptions.create_subscription(name=topic.name, subscription=name, kind=kind, start=start)
    if divided:
        divide(topic, name)
    return created


@transaction.atomic
def divide(topic: TopicRecord, name: str = "s", starts: Sequence[int] = (0x4000, 0x8000, 0xC000)) -> None:
    """Start a new key range at each of these hashes, in all segments that are not drained."""
    found = non_null(subscription_metadata.find(topic.incarnation, name))
    with change_assignment(subscription_metadata.lock(found.subscription_id), everything=True) as plan:
        for key in list(plan.owned):
            plan.divide(key, key.divide(starts))


def backlog(topic: TopicRecord, name: str = "s") -> dict[int, int]:
    return subscription_stats.subscription_stats(name=topic.name, subscription=name).backlog.unacknowledged


def waits(topic: TopicRecord, name: str = "s") -> dict[int, list[tuple[int, int]]]:
    """Return (ancestor id, unacknowledged count) pairs for each blocked segment."""
    found = subscription_stats.subscription_stats(name=topic.name, subscription=name).backlog
    return {
        key: [(each, found.segments[each].messages) for each in blockers.oldest_ids]
        for key, blockers in found.blockers.items()
    }


def grow(topic: TopicRecord) -> None:
    """Append ten messages to segment 0, split it into 1 and 2, and append five to each child."""
    for number in range(10):
        append(topic, 0, f"first {number}")
    drive(request(OperationKind.SPLIT, topic))
    for number in range(5):
        append_everywhere(topic, f"second {number}")


def positions(topic: TopicRecord) -> dict[int, list[int]]:
    """Return all cursor positions by segment."""
    return {
        key.segment_id: [cursor.position for cursor in get_storage().cursors(key)]
        for key in get_storage().keys(incarnation=topic.incarnation)
    }
