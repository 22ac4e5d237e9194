"""Delete subscriptions that have had no consumer for the topic's expiry period."""

import logging

from django.db import transaction

from scalable import events
from scalable.domain.peers import is_reserved
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.metadata import presence
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import activity, subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import quotas, topics
from scalable.metadata.topics.quotas import QuotaRecord
from scalable.services.audit import log as audit_log
from scalable.services.subscriptions.backlog import read_backlog
from scalable.services.subscriptions.cursors import delete_cursors

logger = logging.getLogger(__name__)

ACTOR = "subscription-expiry"


def expire_subscriptions(topic: QuotaRecord) -> None:
    """Start or reset each subscription's idle clock, and delete the expired ones. Raises TopicNotFound."""
    if topic.quota.subscription_expiry_seconds is None:
        return
    for subscription in subscriptions.list_for_topic(topic.incarnation):
        if is_reserved(subscription.name):
            continue
        if subscription.name.startswith(REDRIVE_PREFIX) and not subscription.holds_pruning:
            continue  # This subscription keeps the next redrive from publishing duplicates.
        if subscription.replicated or _has_consumers(subscription):  # The consumers may be on a peer.
            activity.mark_active(subscription.subscription_id)
        elif _is_overdue(subscription, topic):
            _expire(subscription)
        else:
            activity.mark_idle(subscription.subscription_id)


def _has_consumers(subscription: SubscriptionRecord) -> bool:
    connected = presence.count_clients(subscription.incarnation, subscription_id=subscription.subscription_id)
    return bool(connected.queue_consumers or subscriptions.consumers(subscription.subscription_id))


def _is_overdue(subscription: SubscriptionRecord, topic: QuotaRecord) -> bool:
    since_ms = activity.idle_since_ms(subscription.subscription_id)
    expiry_seconds = topic.quota.subscription_expiry_seconds
    if since_ms is None or expiry_seconds is None:
        return False
    return milliseconds(database_now()) - since_ms >= expiry_seconds * 1000


@transaction.atomic
def _expire(subscription: SubscriptionRecord) -> None:
    topic = topics.lock_incarnation(subscription.incarnation)
    subscriptions.lock_many([subscription.subscription_id])
    if not _is_overdue(subscription, quotas.read(topic.incarnation)):  # A consumer has just connected.
        return
    target = f"{topic.name}/subscriptions/{subscription.name}"
    backlog = read_backlog(subscription, topic.layout).messages
    subscriptions.delete(subscription.subscription_id)
    delete_cursors(subscription, topic.layout)
    before = {"type": subscription.type.value, "backlogMessages": backlog}
    audit_log.record("subscription.expire", target, actor=ACTOR, before=before)
    quotas.increment(topic.incarnation, {"expired_subscriptions": 1})
    events.publish(events.AssignmentChanged(subscription.subscription_id, topic.incarnation))
    logger.warning("Expired %s with a backlog of %d messages", target, backlog)
