"""The history of each subscription's consumers and of the suggestion, as periods without a change.

The other stats keep one net change per step. That would hide a peak within an hour from the consumer-hours.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence

from django.conf import settings

from scalable.db import prepared
from scalable.domain.reports.usage_history import SubscriptionUsage
from scalable.domain.stats import HOUR_MS, ConsumerCounts
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.metadata.replication import standby
from scalable.models import ConsumerPeriod, Subscription

MAX_EXPIRED_PERIODS = 50_000
MAX_CHANGED_TOPICS = 5_000

# Periods lie in the future only after the clock was set back. They are cut off, so that none overlap.
_RECORD = """
WITH measured AS (
    SELECT subscription.id, topic_id, subscription.name, stats.consumers, CASE
        WHEN EXISTS (SELECT FROM scalable_attachedtopic WHERE topic_id = subscription.topic_id) THEN NULL
        WHEN subscription.id = ANY(%(standbys)s::bigint[]) THEN 0
        ELSE stats.suggested_consumers END AS suggested
    FROM scalable_subscription subscription
    JOIN scalable_subscriptionstats stats ON stats.subscription_id = subscription.id
    JOIN scalable_topicstats topic USING (topic_id)
    WHERE topic_id = ANY(%(topics)s) AND NOT topic.is_stale
), changed AS (
    SELECT measured.*, period.id AS period_id
    FROM measured FULL JOIN (
        SELECT * FROM scalable_consumerperiod WHERE incarnation = ANY(%(topics)s) AND to_ms IS NULL
    ) AS period ON period.subscription_key = measured.id
    WHERE (measured.consumers, measured.suggested) IS DISTINCT FROM (period.consumers, period.suggested)
       OR period.from_ms > %(at_ms)s
), ended AS (
    UPDATE scalable_consumerperiod SET from_ms = least(from_ms, %(at_ms)s), to_ms = %(at_ms)s
    WHERE id = ANY(ARRAY(SELECT period_id FROM changed))
       OR (incarnation = ANY(%(topics)s) AND to_ms > %(at_ms)s)
)
INSERT INTO scalable_consumerperiod (subscription_key, incarnation, name, consumers, suggested, from_ms)
SELECT id, topic_id, name, consumers, suggested, %(at_ms)s FROM changed WHERE id IS NOT NULL
"""
# This counts as `stats.count_consumers` does.
_FIND_CHANGED = """
SELECT DISTINCT subscription.topic_id FROM scalable_subscription subscription
JOIN scalable_subscriptionstats stats ON stats.subscription_id = subscription.id
LEFT JOIN (
    SELECT subscription_id, count(DISTINCT (client.name, client.client_id))
    FROM scalable_clientconnection client
    JOIN scalable_node node ON node.id = client.node_id
    WHERE node.heartbeat_at >= statement_timestamp() - make_interval(secs => %s) GROUP BY 1
) AS connected USING (subscription_id)
LEFT JOIN (
    SELECT subscription_id, count(*) FROM scalable_consumerregistration GROUP BY 1
) AS registered USING (subscription_id)
WHERE stats.consumers <> coalesce(connected.count, registered.count, subscription.remote_consumers)
LIMIT %s
"""
_READ = """
SELECT period.consumers, period.suggested
FROM unnest(%s::bigint[]) WITH ORDINALITY AS point (time_ms, position) LEFT JOIN LATERAL (
    SELECT * FROM scalable_consumerperiod WHERE subscription_key = %s AND from_ms <= time_ms
    ORDER BY from_ms DESC, id DESC LIMIT 1
) AS period ON period.to_ms IS NULL OR period.to_ms > time_ms
ORDER BY position
"""
_ADD_UP = """
SELECT period.incarnation, period.name, sum(consumers * duration_ms), sum(duration_ms), max(consumers)
FROM unnest(%(topics)s::bigint[], %(ends)s::bigint[]) AS topic (incarnation, end_ms)
JOIN scalable_consumerperiod period USING (incarnation),
     unnest(%(starts)s::bigint[], %(stops)s::bigint[]) AS observed (start_ms, stop_ms),
     LATERAL (SELECT least(to_ms, stop_ms, end_ms) - greatest(from_ms, start_ms) AS duration_ms) AS overlap
WHERE duration_ms > 0 AND NOT starts_with(period.name, %(redrive_prefix)s)
GROUP BY 1, 2 ORDER BY 1, 2
"""


def record(incarnations: list[int], *, at_ms: int) -> None:
    """Start a period for each subscription whose stored counts have changed, and end its previous one.

    The period of a deleted subscription or a stale topic just ends. The caller must hold the locks on the
    topics' stats rows.
    """
    if not incarnations:
        return

    replicated_ids = standby.list_replicated(Subscription.objects.filter(topic__in=incarnations))
    sharing_by_id = standby.read_sharing(replicated_ids)
    standby_ids = [key for key, sharing in sharing_by_id.items() if not sharing.expects_consumers]
    prepared.run(_RECORD, {"topics": incarnations, "standbys": standby_ids, "at_ms": at_ms}, prepare=False)


def find_changed_topics() -> list[int]:
    """Return the topics whose consumers have come or gone since their last measurement."""
    values = [settings.SCALABLE_NODE_TIMEOUT_SECONDS, MAX_CHANGED_TOPICS]
    return [incarnation for (incarnation,) in prepared.execute(_FIND_CHANGED, values, prepare=False)]


def read_counts(subscription_id: int, steps: range) -> list[ConsumerCounts]:
    """Return a subscription's counts at the end of each step."""
    times_ms = [start_ms + steps.step - 1 for start_ms in steps]
    rows = prepared.execute(_READ, [times_ms, subscription_id], prepare=False)
    return [ConsumerCounts(*row) for row in rows]


def add_up(
    deletion_times_ms: dict[int, int | None], observed: Sequence[range]
) -> dict[int, list[SubscriptionUsage]]:
    """Return the usage of the topics' subscriptions during the `observed` times.

    `deletion_times_ms` and the result are keyed by incarnation. The time of an existing topic is None.
    """
    values = {
        "topics": list(deletion_times_ms),
        "ends": list(deletion_times_ms.values()),
        "starts": [period.start for period in observed],
        "stops": [period.stop for period in observed],
        "redrive_prefix": REDRIVE_PREFIX,
    }

    by_topic = defaultdict(list)
    for incarnation, name, consumer_ms, observed_ms, peak in prepared.execute(_ADD_UP, values, prepare=False):
        usage = SubscriptionUsage(name, int(consumer_ms) / HOUR_MS, int(observed_ms) / HOUR_MS, peak)
        by_topic[incarnation].append(usage)
    return by_topic


def expire(*, before_ms: int, deleted_incarnations: Collection[int]) -> None:
    """Delete the periods that ended before a time, and all those of some deleted topics."""
    expired = ConsumerPeriod.objects.filter(to_ms__lt=before_ms)[:MAX_EXPIRED_PERIODS]
    ConsumerPeriod.objects.filter(pk__in=expired.values("pk")).delete()
    ConsumerPeriod.objects.filter(incarnation__in=deleted_incarnations).delete()
