"""Topic and subscription stats: backlogs, blocked segments and assignments."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from django.conf import settings

from scalable.domain.attached import Attachment, Observation, is_attached
from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.errors import SubscriptionNotFound
from scalable.domain.names import TopicName, validate_part
from scalable.domain.segments import place_segments
from scalable.domain.stats import Rates
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.backlog import NO_BLOCKERS
from scalable.domain.subscriptions.key_ranges import count_spare_divisions
from scalable.domain.subscriptions.lag import RangeProgress
from scalable.metadata import attached, controller, load, operations, presence, topics
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.clock import NOW, database_now, milliseconds
from scalable.metadata.controller import ControllerLeaseRecord
from scalable.metadata.presence import ConnectedClient
from scalable.metadata.subscriptions import AssignedConsumer, SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.controller.assignment import Membership, membership
from scalable.services.limits import count_free_cursors
from scalable.services.load import TopicLoads, load_known
from scalable.services.policies import policy_in_force, resolve_auto_scale_policy
from scalable.services.stats import attached_clients, collector
from scalable.services.subscriptions.backlog import (
    Backlog,
    SegmentUsage,
    build_backlogs,
    by_cursor,
    compute_usage,
    read_backlog,
    read_heads,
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


@dataclass(frozen=True, slots=True)
class SubscriptionStats:
    """A subscription's backlog and consumers. Only the leader knows which `consumers` are connected."""

    subscription: SubscriptionRecord
    backlog: Backlog
    usage: Mapping[int, SegmentUsage]
    consumers: tuple[AssignedConsumer, ...]
    clients: Sequence[ConnectedClient]
    """The connected queue consumers, or those of `consumers` that are Pulsar clients."""
    leader_url: str | None
    attachment: Attachment | None = None
    is_backlog_known: bool = True

    @property
    def queue_consumers(self) -> Sequence[ConnectedClient]:
        return self.clients if self.subscription.type is SubscriptionType.QUEUE else ()

    def list_queue_readers(self, segment_id: int) -> list[str]:
        """Name a segment's queue consumers. One without segment ids reads the whole topic."""
        return [
            client.name
            for client in self.queue_consumers
            if not client.segment_ids or segment_id in client.segment_ids
        ]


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
    readers: Sequence[ConnectedClient]
    newest_operation: operations.NewestOperation | None
    attachment: Attachment | None = None
    pulsar_rates: Rates | None = None
    """The rates of an attached topic, if they are known. Pulsar's total is newer than its segments' loads."""
    brokers: Mapping[int, str | None] = field(default_factory=dict)
    """The Pulsar broker of each segment of an attached topic."""

    @property
    def is_backlog_known(self) -> bool:
        return all(subscription.is_backlog_known for subscription in self.subscriptions)


def topic_stats(*, name: TopicName) -> TopicStats:
    """Return a topic's stats. Raises TopicNotFound.

    One statement reads them. Only a backlog in a divided segment needs more.
    """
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

    stats = TopicStats(
        topic=topic,
        term=lease.term,
        leader_url=_url(lease),
        policy=policy,
        loads=TopicLoads(results[load.ACTIVE_LOADS], watermark_ms, is_known),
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
    return _with_pulsar_stats(stats) if is_attached(name.tenant) else stats


def _with_pulsar_stats(stats: TopicStats) -> TopicStats:
    topic = stats.topic
    attached.request_reading(topic.incarnation)
    attachment = attached.read_mirror(topic.incarnation)
    observation = attached.read_observation(topic.incarnation)
    remote = observation.stats

    return replace(
        stats,
        attachment=attachment,
        policy=policy_in_force(topic.name, topic.incarnation, stats.policy),
        loads=replace(stats.loads, loads={}, known=False) if attachment.stale else stats.loads,
        pulsar_rates=None if attachment.stale else observation.rates,
        storage_bytes=remote.storage_size,
        node_urls={},
        brokers={key: segment.owner_broker for key, segment in remote.layout.segments.items()},
        connected_producers=attached_clients.list_producers(remote),
        subscriptions=tuple(
            replace(_from_pulsar(topic, entry.subscription, observation), attachment=attachment)
            for entry in stats.subscriptions
        ),
    )


def _from_pulsar(
    topic: TopicRecord, record: SubscriptionRecord, observation: Observation
) -> SubscriptionStats:
    remote = collector.find_attached_subscription(observation.stats, record)
    backlog = collector.to_backlog(remote, topic.layout)
    assigned = () if record.type is SubscriptionType.QUEUE else collector.to_consumers(remote)
    clients = attached_clients.list_consumers(remote)
    stats = SubscriptionStats(record, backlog, collector.to_usage(remote), assigned, clients, None)
    return replace(stats, is_backlog_known=record.name not in observation.missing_cursors)


def subscription_stats(*, name: TopicName, subscription: str) -> SubscriptionStats:
    """Return a subscription's stats. Raises TopicNotFound, InvalidName or SubscriptionNotFound."""
    topic, record = _find(name, subscription)
    if is_attached(name.tenant):
        attached.request_reading(topic.incarnation)
        stats = _from_pulsar(topic, record, attached.read_observation(topic.incarnation))
        return replace(stats, attachment=attached.read_mirror(topic.incarnation))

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
    validate_part(subscription, "subscription")
    topic = topics.read(name)
    record = subscription_metadata.find(topic.incarnation, subscription)
    if record is None:
        raise SubscriptionNotFound(subscription=subscription)
    return topic, record


def _lease(topic: TopicRecord) -> ControllerLeaseRecord:
    return controller.read_lease(topic.incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def _url(lease: ControllerLeaseRecord) -> str | None:
    return lease.url if lease.alive else None
