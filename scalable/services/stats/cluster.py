"""Cluster-wide Prometheus metrics. Every node reports the same values."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from django.conf import settings

from scalable.domain.subscriptions.assignment import SubscriptionType, assignable
from scalable.metadata import metrics as metadata
from scalable.metadata.metrics import ClusterCounters, Totals
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import topics
from scalable.metadata.topics.topics import TopicRecord
from scalable.services.subscriptions.backlog import read_backlogs

__all__ = [
    "ClusterCounters",
    "ClusterMetrics",
    "SubscriptionMetrics",
    "TopicMetrics",
    "Totals",
    "read_metrics",
]

SUBSCRIPTIONS_PER_TOPIC = 20
MAX_LAYOUT_SEGMENTS = 4_096


@dataclass(frozen=True, slots=True)
class SubscriptionMetrics:
    """A subscription's metrics. `backlog_messages` is None if it is key-shared."""

    name: str
    type: str
    consumers: int
    assignable_segments: int
    backlog_messages: int | None


@dataclass(frozen=True, slots=True)
class TopicMetrics:
    name: str
    active_segments: int
    evaluated_seconds_ago: float | None
    counted: Mapping[str, int]
    is_split_capped: bool
    is_merge_capped: bool
    rates: Mapping[int, tuple[float, ...]]
    subscriptions: Sequence[SubscriptionMetrics]


@dataclass(frozen=True, slots=True)
class ClusterMetrics:
    totals: Totals
    counted: ClusterCounters
    running_operations: Mapping[str, int]
    topics: Sequence[TopicMetrics]


def read_metrics() -> ClusterMetrics:
    """Read the cluster totals and the metrics of the busiest SCALABLE_METRICS_TOPICS topics."""
    selected = metadata.topics(limit=settings.SCALABLE_METRICS_TOPICS)
    rates: dict[int, dict[int, tuple[float, ...]]] = {record.incarnation: {} for record in selected}
    for incarnation, segment_id, values in metadata.segment_rates(
        list(rates), limit=settings.SCALABLE_METRICS_SEGMENTS
    ):
        rates[incarnation][segment_id] = values
    records = {record.incarnation: record for record in topics.read_many(list(rates))}
    return ClusterMetrics(
        totals=metadata.read_totals(),
        counted=metadata.read_counters(),
        running_operations=metadata.running_operations(),
        topics=[
            TopicMetrics(
                record.name,
                record.active_segments,
                record.evaluated_seconds_ago,
                record.counters,
                record.is_split_capped,
                record.is_merge_capped,
                rates[record.incarnation],
                tuple(_subscriptions(records[record.incarnation])) if record.incarnation in records else (),
            )
            for record in selected
        ],
    )


def _subscriptions(topic: TopicRecord) -> Iterator[SubscriptionMetrics]:
    if len(topic.layout.segments) > MAX_LAYOUT_SEGMENTS:
        return
    selected = subscriptions.list_for_topic(topic.incarnation)[:SUBSCRIPTIONS_PER_TOPIC]
    # A key-shared backlog can require scanning messages, which is too slow for every scrape.
    counted = [record for record in selected if not record.key_shared]
    backlogs = dict(zip(counted, read_backlogs(topic, counted), strict=True))
    for record in selected:
        yield SubscriptionMetrics(
            record.name,
            record.type.value,
            len(subscriptions.consumers(record.subscription_id)),
            _assignable(topic, record),
            backlogs[record].messages if record in backlogs else None,
        )


def _assignable(topic: TopicRecord, subscription: SubscriptionRecord) -> int:
    """Count the readable segments. A QUEUE subscription does not wait for ancestors."""
    if subscription.type is SubscriptionType.QUEUE:
        return len(topic.layout.active)
    drained = subscriptions.ownerships(subscription.subscription_id).drained
    return len(assignable(topic.layout, drained))
