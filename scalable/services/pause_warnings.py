"""Predict what a pause would cost, from the topic's limits and its last measured rate."""

from django.conf import settings

from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.pauses import PausePlan
from scalable.metadata import pauses as pause_metadata
from scalable.metadata import quotas as quota_metadata
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.quotas import QuotaRecord
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import quotas
from scalable.services.limits import measure_tenant
from scalable.services.stats.collector import measure
from scalable.services.stats.subscriptions import subscription_stats
from scalable.services.subscriptions.pauses import check_pause


def plan_pause(*, name: TopicName, subscription: str, until_ms: int | None, subject: Subject) -> PausePlan:
    """Describe a pause that would begin now. Raises the errors of `check_pause`."""
    record = check_pause(name=name, subscription=subscription, until_ms=until_ms, subject=subject)
    topic = quota_metadata.read(record.incarnation)
    now_ms = milliseconds(database_now())

    # The topic or the subscription may just have been deleted.
    measured = measure([record.incarnation], now_ms=now_ms).get(record.incarnation)
    levels = measured.subscriptions.get(record.subscription_id) if measured else None
    backlogs = quotas.measure_topic(record.incarnation).backlogs if topic.quota.limits_topic_size else {}

    return PausePlan(
        duration_seconds=None if until_ms is None else (until_ms - now_ms) / 1000,
        quota=topic.quota,
        lag_seconds=(levels.lag_ms or 0) / 1000 if levels else 0,
        backlog_bytes=backlogs.get(subscription, 0),
        byte_rate_in=measured.rates.byte_rate_in if measured and measured.rates else 0,
        shared_room_bytes=_measure_shared_room(topic),
        holds_pruning=record.holds_pruning,
        is_replicated=record.replicated,
        prefetched_messages=_estimate_prefetched(name, record),
    )


def _estimate_prefetched(name: TopicName, subscription: SubscriptionRecord) -> int | None:
    limit = pause_metadata.read_prefetch_limit(
        subscription.subscription_id, node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS
    )
    if not limit:
        return limit

    stats = subscription_stats(name=name, subscription=subscription.name)
    if subscription.type is SubscriptionType.QUEUE:  # Only a queue records which messages are with consumers.
        return sum(usage.claimed or 0 for usage in stats.usage.values())
    return min(limit, stats.backlog.messages)


def _measure_shared_room(topic: QuotaRecord) -> int | None:
    rooms_bytes = []
    if (limit_bytes := topic.namespace_limit_bytes) is not None:
        rooms_bytes.append(limit_bytes - sum(quotas.measure_namespace(topic.namespace_id).values()))
    if (limit_bytes := topic.tenant_limit_bytes) is not None:
        rooms_bytes.append(limit_bytes - sum(measure_tenant(topic.name.tenant).values()))
    return min(rooms_bytes, default=None)
