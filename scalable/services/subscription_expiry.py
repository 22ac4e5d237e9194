"""Delete the subscriptions that have had no consumers for longer than their topic allows."""

import logging
from collections.abc import Callable, Collection, Iterator
from functools import partial

from django.db import transaction

from scalable import events
from scalable.domain.quotas import Quota
from scalable.domain.replication import is_reserved
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.metadata import quotas as quota_metadata
from scalable.metadata import sizing, stats, subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.subscriptions.backlog import read_backlog
from scalable.services.subscriptions.cursors import delete_cursors

logger = logging.getLogger(__name__)

EXPIRY_ACTOR = "subscription-expiry"
SUBSCRIPTIONS_PER_SWEEP = 2_000


def plan_subscription_expiry() -> Iterator[Callable[[], None]]:
    """Yield the steps that start or reset the idle clocks of subscriptions, and delete the expired ones."""
    candidates = quota_metadata.find_expiry_candidates(limit=SUBSCRIPTIONS_PER_SWEEP)
    quotas = {topic.incarnation: topic.quota for topic in quota_metadata.read_many(candidates)}
    if not quotas:
        return

    records = subscriptions.list_for_topics(list(quotas))
    subscription_ids = [record.subscription_id for record in records]
    idle_ms = subscriptions.read_idle_ms(subscription_ids)
    served_ids = list_served(subscription_ids, list(quotas))

    for subscription_id, subscription in zip(subscription_ids, records, strict=True):
        if not can_expire(subscription):
            continue

        if is_in_use(subscription, served_ids):
            if subscription_id in idle_ms:
                yield partial(subscriptions.mark_active, subscription_id)
        elif subscription_id not in idle_ms:
            yield partial(subscriptions.mark_idle, subscription_id)
        elif is_overdue(idle_ms[subscription_id], quotas[subscription.incarnation]):
            yield partial(_expire_subscription, subscription)


def can_expire(subscription: SubscriptionRecord) -> bool:
    # A redrive's subscription keeps the next redrive from publishing duplicates.
    is_redrive = subscription.name.startswith(REDRIVE_PREFIX) and not subscription.holds_pruning
    return not (is_redrive or is_reserved(subscription.name))


def list_served(subscription_ids: Collection[int], incarnations: Collection[int]) -> set[int | None]:
    """Return the subscriptions that have consumers, or have scaled to zero.

    One that has scaled to zero stops counting when a message waits, so an abandoned one still expires.
    """
    return {
        *stats.count_consumers(subscription_ids, incarnations),
        *sizing.list_scaled_to_zero(subscription_ids),
    }


def is_in_use(subscription: SubscriptionRecord, served_ids: Collection[int | None]) -> bool:
    # The consumers of a replicated subscription may be on a peer.
    has_consumers = subscription.replicated or subscription.subscription_id in served_ids
    return has_consumers or subscription.pause is not None


def is_overdue(idle_ms: int, quota: Quota) -> bool:
    if not quota.subscription_expiry_seconds:
        return False
    return idle_ms >= quota.subscription_expiry_seconds * 1000


@transaction.atomic
def _expire_subscription(subscription: SubscriptionRecord) -> None:
    topic = topics.lock_incarnation(subscription.incarnation)
    subscriptions.lock_many([subscription.subscription_id])
    idle_ms = subscriptions.read_idle_ms([subscription.subscription_id]).get(subscription.subscription_id, 0)
    if not is_overdue(idle_ms, quota_metadata.read(topic.incarnation).quota):
        return  # A consumer has just connected.
    if sizing.list_scaled_to_zero([subscription.subscription_id]):
        return

    target = f"{topic.name}/subscriptions/{subscription.name}"
    backlog = read_backlog(subscription, topic.layout).messages
    subscriptions.delete(subscription.subscription_id)
    delete_cursors(subscription, topic.layout)

    before = {"type": subscription.type.value, "backlogMessages": backlog}
    audit.record("subscription.expire", target, actor=EXPIRY_ACTOR, before=before)
    quota_metadata.increment(topic.incarnation, {"expired_subscriptions": 1})
    events.publish(events.AssignmentChanged(subscription.subscription_id, topic.incarnation))
    logger.warning("Expired %s with a backlog of %d messages", target, backlog)
