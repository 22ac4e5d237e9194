"""Read the stats of a local topic from its storage."""

from collections.abc import Iterable, Mapping

from django.conf import settings

from scalable.domain.autoscale.policy import AXES, EffectivePolicy
from scalable.domain.load import LoadRecord
from scalable.domain.names import TopicName
from scalable.domain.segments import place_segments
from scalable.domain.stats import Measurement, Rates
from scalable.metadata import controller, load, operations, presence, topics
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.clock import NOW, milliseconds
from scalable.metadata.controller import ControllerLeaseRecord
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.load import TopicLoads, load_known
from scalable.services.policies import resolve_auto_scale_policy
from scalable.services.stats.local_measurements import DividedCounter, measure_local
from scalable.services.stats.results import Activity, SubscriptionStats, TopicStats
from scalable.services.subscriptions.backlog import (
    build_backlogs,
    by_cursor,
    compute_usage,
    read_backlog,
)
from scalable.storage.postgres import stats as storage_stats
from scalable.storage.registry import get_storage

PRODUCERS_LIMIT = 1_000
_TOPIC_QUERIES = (
    NOW,
    controller.LEASE,
    controller.PLACEMENT_NODES,
    load.ACTIVE_LOADS,
    load.NEWEST_WATERMARK_MS,
    operations.NEWEST,
    presence.PRODUCERS,
    presence.CONSUMERS,
    subscription_metadata.OF_TOPIC,
    subscription_metadata.CONSUMERS,
    subscription_metadata.DRAINED_SEGMENTS,
    storage_stats.BACKLOGS,
    storage_stats.USAGE,
    storage_stats.SIZES,
    storage_stats.PRODUCERS,
)


class LocalStats:
    """The `StatsBackend` of local topics."""

    def measure(
        self, active_segments: Mapping[int, int], *, now_ms: int, counter: DividedCounter
    ) -> dict[int, Measurement]:
        return measure_local(active_segments, now_ms=now_ms, counter=counter)

    def read_topic(self, name: TopicName) -> TopicStats:
        """One statement reads the stats. Only a backlog in a divided segment needs more."""
        topic, results = topics.read_with(
            name,
            _TOPIC_QUERIES,
            node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS,
            subscription=None,
            subscription_id=None,
            limit=PRODUCERS_LIMIT,
            offset=0,
        )

        records = results[subscription_metadata.OF_TOPIC]
        consumers = results[subscription_metadata.CONSUMERS]
        lease = results[controller.LEASE]
        clients = results[presence.CONSUMERS]
        sizes = results[storage_stats.SIZES]
        usages = by_cursor(results[storage_stats.USAGE])
        backlogs = build_backlogs(
            topic, records, results[storage_stats.BACKLOGS], results[subscription_metadata.DRAINED_SEGMENTS]
        )

        policy = resolve_auto_scale_policy(topic=topic.auto_scale_policy, namespace=topic.namespace_policy)
        watermark_ms = results[load.NEWEST_WATERMARK_MS]
        is_known = load_known(
            watermark_ms=watermark_ms,
            now_ms=milliseconds(results[NOW]),
            rate_window_seconds=policy.policy.rate_window_seconds,
        )

        return TopicStats(
            topic=topic,
            term=lease.term,
            leader_url=_url(lease),
            policy=policy,
            loads=TopicLoads(results[load.ACTIVE_LOADS], watermark_ms, is_known),
            rates=_sum_rates(results[load.ACTIVE_LOADS].values()),
            are_rates_known=is_known,
            sizes=sizes,
            storage_bytes=sum(sizes.values()),
            node_urls=place_segments(
                topic.layout.segments.values(),
                results[controller.PLACEMENT_NODES],
                seed=topic.incarnation,
                leader=lease.url,
            ),
            last_sequences={
                producer.name: producer.last_sequence for producer in results[storage_stats.PRODUCERS]
            },
            connected_producers=results[presence.PRODUCERS],
            readers=clients.get(presence.NO_SUBSCRIPTION, ()),
            newest_operation=next(iter(results[operations.NEWEST]), None),
            subscriptions=tuple(
                SubscriptionStats(
                    subscription,
                    backlog,
                    compute_usage(subscription, backlog, usages),
                    consumers.get(subscription.subscription_id, ()),
                    clients.get(subscription.subscription_id, ()),
                    _url(lease),
                )
                for subscription, backlog in zip(records, backlogs, strict=True)
            ),
        )

    def read_subscription(self, topic: TopicRecord, record: SubscriptionRecord) -> SubscriptionStats:
        consumers = subscription_metadata.list_consumers(topic.incarnation)
        clients = presence.list_consumers(topic.incarnation, subscription_id=record.subscription_id)
        backlog = read_backlog(record, topic.layout)
        usages = get_storage().usage(incarnation=topic.incarnation, subscription=record.name)

        return SubscriptionStats(
            record,
            backlog,
            compute_usage(record, backlog, by_cursor(usages)),
            consumers.get(record.subscription_id, ()),
            clients.get(record.subscription_id, ()),
            _url(_lease(topic)),
        )

    def read_activity(self, incarnation: int) -> Activity:
        block = get_storage().find_blocks(incarnation=incarnation).get(incarnation)
        return Activity(presence.count_clients(incarnation).producers, block)

    def policy_in_force(self, incarnation: int, own: EffectivePolicy) -> EffectivePolicy:
        return own


def _sum_rates(loads: Iterable[LoadRecord]) -> Rates:
    by_segment = [record.rates.by_metric() for record in loads]
    return Rates(*(round(sum(rates[metric] for rates in by_segment), 3) for metric in AXES))


def _lease(topic: TopicRecord) -> ControllerLeaseRecord:
    return controller.read_lease(topic.incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def _url(lease: ControllerLeaseRecord) -> str | None:
    return lease.url if lease.alive else None
