"""Offsets, load and subscription backlogs of a single segment."""

from collections.abc import Mapping
from dataclasses import dataclass

from scalable.domain.load.rates import LoadRecord, SegmentRates
from scalable.domain.names import TopicName
from scalable.domain.topics.layout import Segment
from scalable.metadata import presence
from scalable.metadata.subscriptions import assignments, subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import topics
from scalable.services.controller.placement import current_placement
from scalable.services.load.reports import topic_loads
from scalable.services.subscriptions.backlog import SegmentBacklog, read_backlogs
from scalable.storage.base import SegmentKey, SegmentStats
from scalable.storage.registry import get_storage

_NO_LOAD = LoadRecord(SegmentRates(), 0)


@dataclass(frozen=True, slots=True)
class SegmentSubscription:
    """A subscription's backlog and consumers in one segment.

    `backlog_bytes` is estimated from the mean stored message size.
    """

    subscription: SubscriptionRecord
    backlog: SegmentBacklog
    backlog_bytes: int
    consumers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SegmentDetails:
    """A segment's stats. `load` is the last reported value, and is stale unless `load_known` is True."""

    topic: TopicName
    segment: Segment
    store: SegmentStats
    load: LoadRecord
    load_known: bool
    subscriptions: tuple[SegmentSubscription, ...]
    node_url: str | None


def get_segment_details(*, name: TopicName, segment_id: int) -> SegmentDetails:
    """Return a segment's stats. Raises TopicNotFound, SegmentNotFound or SegmentStoreMissing."""
    topic, loads = topics.read(name), topic_loads(name=name)
    segment = topic.layout.get(segment_id)
    store = get_storage().stats(SegmentKey(topic.incarnation, segment_id))
    records = subscriptions.list_for_topic(topic.incarnation)
    consumers = assignments.list_consumers(topic.incarnation)
    queue_consumers = presence.list_queue_consumers(topic.incarnation)
    subscription_stats = tuple(
        SegmentSubscription(
            subscription,
            backlog.segments[segment_id],
            _estimate_bytes(store, backlog.segments[segment_id].messages),
            _readers(consumers, subscription, segment_id)
            + tuple(each.name for each in queue_consumers.get(subscription.subscription_id, ())),
        )
        for subscription, backlog in zip(records, read_backlogs(topic, records), strict=True)
        if segment_id in backlog.segments
    )
    return SegmentDetails(
        name,
        segment,
        store,
        loads.loads.get(segment_id, _NO_LOAD),
        loads.known,
        subscription_stats,
        current_placement(topic).get(segment_id),
    )


def _estimate_bytes(store: SegmentStats, messages: int) -> int:
    stored = max(1, store.end_offset - store.start_offset)
    return round(store.bytes_stored * min(1.0, messages / stored))


def _readers(
    consumers: Mapping[int, tuple[assignments.AssignedConsumer, ...]],
    subscription: SubscriptionRecord,
    segment_id: int,
) -> tuple[str, ...]:
    attendants = consumers.get(subscription.subscription_id, ())
    return tuple(consumer.name for consumer in attendants if segment_id in consumer.segment_ids)
