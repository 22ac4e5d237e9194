"""Topic and subscription stats: backlogs, blocked segments and assignments."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from django.conf import settings

from scalable.domain.attached import RemoteStats, is_attached
from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.errors import SubscriptionNotFound
from scalable.domain.names import TopicName, validate_part
from scalable.metadata import attached, controller, presence, topics
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.controller import ControllerLeaseRecord
from scalable.metadata.presence import ConnectedClient
from scalable.metadata.subscriptions import AssignedConsumer, SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.controller.assignment import Membership, current_placement, membership
from scalable.services.load import TopicLoads, loads_for_decision
from scalable.services.policies import resolve_auto_scale_policy
from scalable.services.stats import collector
from scalable.services.subscriptions.backlog import (
    Backlog,
    SegmentUsage,
    by_cursor,
    compute_usage,
    read_backlog,
    read_backlogs,
)
from scalable.storage.registry import get_storage

PRODUCERS_LIMIT = 1_000


@dataclass(frozen=True, slots=True)
class SubscriptionStats:
    """A subscription's backlog and consumers. Only the leader knows which `consumers` are connected."""

    subscription: SubscriptionRecord
    backlog: Backlog
    usage: Mapping[int, SegmentUsage]
    consumers: tuple[AssignedConsumer, ...]
    queue_consumers: Sequence[ConnectedClient]
    leader_url: str | None


@dataclass(frozen=True, slots=True)
class Assignments:
    subscription: SubscriptionRecord
    membership: Membership


@dataclass(frozen=True, slots=True)
class TopicStats:
    """A topic's leader, segment rates and sizes, and subscriptions.

    `last_sequences` and `connected_producers` cover the first 1,000 producers by name.
    """

    topic: TopicRecord
    term: int
    leader_url: str | None
    policy: EffectivePolicy
    loads: TopicLoads
    sizes: Mapping[int, int]
    storage_bytes: int
    node_urls: Mapping[int, str]
    last_sequences: Mapping[str, int]
    connected_producers: Sequence[ConnectedClient]
    subscriptions: tuple[SubscriptionStats, ...]


def topic_stats(*, name: TopicName) -> TopicStats:
    """Return a topic's stats, using a constant number of queries. Raises TopicNotFound."""
    topic = topics.read(name)
    found = subscription_metadata.list_for_topic(topic.incarnation)
    consumers = subscription_metadata.list_consumers(topic.incarnation)
    queue_consumers = presence.list_queue_consumers(topic.incarnation)
    lease = _lease(topic)
    storage = get_storage()
    usages = by_cursor(storage.usage(incarnation=topic.incarnation))
    policy = resolve_auto_scale_policy(topic=topic.auto_scale_policy, namespace=topic.namespace_policy)
    sizes = storage.sizes(incarnation=topic.incarnation)
    stats = TopicStats(
        topic=topic,
        term=lease.term,
        leader_url=_url(lease),
        policy=policy,
        loads=loads_for_decision(
            incarnation=topic.incarnation,
            rate_window_seconds=policy.policy.rate_window_seconds,
            now_ms=milliseconds(database_now()),
        ),
        sizes=sizes,
        storage_bytes=sum(sizes.values()),
        node_urls=current_placement(topic),
        last_sequences={
            producer.name: producer.last_sequence
            for producer in storage.producers(incarnation=topic.incarnation, limit=PRODUCERS_LIMIT)
        },
        connected_producers=presence.list_producers(topic.incarnation),
        subscriptions=tuple(
            SubscriptionStats(
                subscription,
                backlog,
                compute_usage(subscription, backlog, usages),
                consumers.get(subscription.subscription_id, ()),
                queue_consumers.get(subscription.subscription_id, ()),
                _url(lease),
            )
            for subscription, backlog in zip(found, read_backlogs(topic, found), strict=True)
        ),
    )
    return _with_pulsar_stats(stats) if is_attached(name.tenant) else stats


def _with_pulsar_stats(stats: TopicStats) -> TopicStats:
    remote = attached.read_observation(stats.topic.incarnation).stats
    return replace(
        stats,
        storage_bytes=remote.storage_size,
        node_urls={},
        connected_producers=[ConnectedClient(each.producer_name, 0) for each in remote.producers],
        subscriptions=tuple(
            _from_pulsar(stats.topic, each.subscription, remote) for each in stats.subscriptions
        ),
    )


def _from_pulsar(topic: TopicRecord, record: SubscriptionRecord, stats: RemoteStats) -> SubscriptionStats:
    remote = collector.find_attached_subscription(stats, record)
    backlog = collector.to_backlog(remote, topic.layout)
    return SubscriptionStats(
        record, backlog, collector.to_usage(remote), collector.to_consumers(remote), (), None
    )


def subscription_stats(*, name: TopicName, subscription: str) -> SubscriptionStats:
    """Return a subscription's stats. Raises TopicNotFound, InvalidName or SubscriptionNotFound."""
    topic, found = _find(name, subscription)
    if is_attached(name.tenant):
        return _from_pulsar(topic, found, attached.read_observation(topic.incarnation).stats)
    consumers = subscription_metadata.list_consumers(topic.incarnation)
    queue_consumers = presence.list_queue_consumers(topic.incarnation, subscription_id=found.subscription_id)
    backlog = read_backlog(found, topic.layout)
    usages = get_storage().usage(incarnation=topic.incarnation, subscription=found.name)
    return SubscriptionStats(
        found,
        backlog,
        compute_usage(found, backlog, by_cursor(usages)),
        consumers.get(found.subscription_id, ()),
        queue_consumers.get(found.subscription_id, ()),
        _url(_lease(topic)),
    )


def assignments(*, name: TopicName, subscription: str) -> Assignments:
    """Return a subscription's consumers and their segments.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    _, found = _find(name, subscription)
    return Assignments(found, membership(subscription_id=found.subscription_id))


def _find(name: TopicName, subscription: str) -> tuple[TopicRecord, SubscriptionRecord]:
    validate_part(subscription, "subscription")
    topic = topics.read(name)
    found = subscription_metadata.find(topic.incarnation, subscription)
    if found is None:
        raise SubscriptionNotFound(subscription=subscription)
    return topic, found


def _lease(topic: TopicRecord) -> ControllerLeaseRecord:
    return controller.read_lease(topic.incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def _url(lease: ControllerLeaseRecord) -> str | None:
    return lease.url if lease.alive else None
