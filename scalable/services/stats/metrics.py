"""Read the values of the cluster-wide Prometheus metrics."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import nlargest

from django.conf import settings

from scalable.domain.payload_tables import PayloadTable
from scalable.domain.quotas import DiskSpace, QuotaUsage
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange, find_readable
from scalable.metadata import attached, quotas, subscriptions, topics
from scalable.metadata import metrics as metric_metadata
from scalable.metadata.metrics import ClusterCounters, SubscriptionLag, SuggestedConsumers, Totals
from scalable.metadata.quotas import QuotaRecord
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.decoding import Scan
from scalable.services.quotas import TopicUsage, measure_topics
from scalable.services.subscriptions.backlog import count_backlogs
from scalable.storage.postgres import disk, payload_tables
from scalable.storage.registry import get_storage

# Topics and subscriptions
#
# Every node reports the same values.

__all__ = [
    "ClusterCounters",
    "ClusterMetrics",
    "SubscriptionMetrics",
    "TopicMetrics",
    "Totals",
    "read_metrics",
]

SUBSCRIPTIONS_PER_TOPIC = 20
SCAN_SECONDS = 1.0
"""How long a scrape reads the keys of divided segments. The remaining backlogs are estimates."""


@dataclass(frozen=True, slots=True)
class SubscriptionMetrics:
    """A figure is None if it is unknown. An attached topic's backlog is in entries instead of messages."""

    name: str
    type: str
    consumers: int
    assignable_segments: int | None
    backlog_messages: int | None
    backlog_entries: int | None = None


@dataclass(frozen=True, slots=True)
class TopicMetrics:
    name: str
    active_segments: int
    evaluated_seconds_ago: float | None
    counted: Mapping[str, int]
    is_split_capped: bool
    is_merge_capped: bool
    rates: Mapping[int, tuple[float | None, ...]]
    subscriptions: Sequence[SubscriptionMetrics]


@dataclass(frozen=True, slots=True)
class ClusterMetrics:
    totals: Totals
    counted: ClusterCounters
    running_operations: Mapping[str, int]
    topics: Sequence[TopicMetrics]


def read_metrics() -> ClusterMetrics:
    """Read the cluster totals and the metrics of the busiest SCALABLE_METRICS_TOPICS topics."""
    selected = metric_metadata.topics(limit=settings.SCALABLE_METRICS_TOPICS)

    rates: dict[int, dict[int, tuple[float | None, ...]]] = {record.incarnation: {} for record in selected}
    attachments = attached.read_mirrors(list(rates))
    current = [key for key in rates if key not in attachments or not attachments[key].stale]

    segment_rates = metric_metadata.segment_rates(current, limit=settings.SCALABLE_METRICS_SEGMENTS)
    for incarnation, segment_id, values in segment_rates:
        rates[incarnation][segment_id] = values

    by_topic = _read_subscriptions([key for key in current if key not in attachments])
    by_topic |= _read_attached_subscriptions([key for key in current if key in attachments])

    return ClusterMetrics(
        totals=metric_metadata.read_totals(),
        counted=metric_metadata.read_counters(),
        running_operations=metric_metadata.running_operations(),
        topics=[
            TopicMetrics(
                record.name,
                record.active_segments,
                record.evaluated_seconds_ago,
                record.counters,
                record.is_split_capped,
                record.is_merge_capped,
                rates[record.incarnation],
                by_topic.get(record.incarnation, ()),
            )
            for record in selected
        ],
    )


def _read_subscriptions(incarnations: Sequence[int]) -> dict[int, list[SubscriptionMetrics]]:
    """Measure the first subscriptions of each topic. Only divided backlogs need queries of their own."""
    topic_records = topics.read_many(incarnations)
    selected: dict[int, list[SubscriptionRecord]] = {topic.incarnation: [] for topic in topic_records}
    for record in sorted(subscriptions.list_for_topics(selected), key=lambda record: record.name):
        if len(selected[record.incarnation]) < SUBSCRIPTIONS_PER_TOPIC:
            selected[record.incarnation].append(record)

    subscription_ids: list[int] = []
    for topic_subscriptions in selected.values():
        subscription_ids += [record.subscription_id for record in topic_subscriptions]
    consumer_counts = metric_metadata.count_registrations(subscription_ids)
    drained = subscriptions.read_drained(subscription_ids)
    cursors = get_storage().backlogs_by_topic(incarnations=list(selected))
    scan = Scan(elapsed_seconds=SCAN_SECONDS)

    def measure(topic: TopicRecord) -> Iterator[SubscriptionMetrics]:
        records = selected[topic.incarnation]
        names = {record.name for record in records}
        rows = [cursor for cursor in cursors[topic.incarnation] if cursor.subscription in names]
        backlogs = count_backlogs(topic.incarnation, topic.layout, rows, scan)

        for record in records:
            if record.type is SubscriptionType.QUEUE:
                assignable_count = len(topic.layout.active)
            else:
                undrained_ids = topic.layout.segments.keys() - drained.get(record.subscription_id, ())
                undrained = [KeyRange(segment_id) for segment_id in undrained_ids]
                assignable_count = len(find_readable(topic.layout, undrained))

            consumer_count = consumer_counts.get(record.subscription_id, 0)
            yield SubscriptionMetrics(
                record.name, record.type.value, consumer_count, assignable_count, backlogs[record.name]
            )

    return {topic.incarnation: list(measure(topic)) for topic in topic_records}


def _read_attached_subscriptions(incarnations: Sequence[int]) -> dict[int, list[SubscriptionMetrics]]:
    by_topic = {}
    for incarnation, observation in attached.read_observations(incarnations).items():
        first = sorted(observation.stats.subscriptions.items())[:SUBSCRIPTIONS_PER_TOPIC]
        by_topic[incarnation] = [
            SubscriptionMetrics(
                name,
                remote.type.value,
                remote.consumer_count,
                assignable_segments=None,
                backlog_messages=None,
                backlog_entries=None if name in observation.missing_cursors else remote.msg_backlog,
            )
            for name, remote in first
        ]
    return by_topic


def read_lags() -> list[SubscriptionLag]:
    """Return the last measurements of the subscriptions with the highest lag."""
    return metric_metadata.most_lagging(limit=settings.SCALABLE_METRICS_TOPICS * SUBSCRIPTIONS_PER_TOPIC)


def read_suggestions() -> list[SuggestedConsumers]:
    """Return all suggestions, because an autoscaler needs its own also while the consumers keep up."""
    return metric_metadata.list_suggestions() if settings.SCALABLE_METRICS_TOPICS else []


# Storage and quotas


@dataclass(frozen=True, slots=True)
class StorageMetrics:
    """`disk` is None unless the database's volume is monitored."""

    storage_bytes: int
    counters: Mapping[str, int]
    topics: Sequence[tuple[QuotaRecord, TopicUsage]]
    namespaces: Mapping[str, QuotaUsage]
    disk: DiskSpace | None
    dead_rows: Mapping[str, int]
    payload_tables: Sequence[PayloadTable]
    losses: Sequence[tuple[str, str, int, int]]


def read_storage_metrics() -> StorageMetrics:
    """Read the totals, the largest topics, and those that are largest in relation to their quota."""
    max_topics = settings.SCALABLE_METRICS_TOPICS
    sizes = get_storage().topic_sizes()
    limits = quotas.read_size_limits()

    largest = [incarnation for incarnation, size_bytes in sizes.items() if size_bytes][:max_topics]
    fullest = nlargest(
        max_topics, limits, key=lambda incarnation: sizes.get(incarnation, 0) / limits[incarnation]
    )
    selected = quotas.read_many(largest + fullest)
    usages = measure_topics([topic.incarnation for topic in selected])
    counters = quotas.read_totals()

    namespaces = {}
    for namespace_id, name, limit_bytes in quotas.limited_namespaces():
        used_bytes = sum(sizes.get(incarnation, 0) for incarnation in quotas.topic_ids(namespace_id))
        namespaces[name] = QuotaUsage("total_storage", used_bytes, limit_bytes)

    return StorageMetrics(
        storage_bytes=sum(sizes.values()),
        counters=counters,
        topics=[(topic, usages[topic.incarnation]) for topic in selected if topic.incarnation in usages],
        namespaces=namespaces,
        disk=disk.measure() if disk.is_monitored() else None,
        dead_rows=disk.count_dead_rows(),
        payload_tables=payload_tables.read_all(),
        losses=quotas.list_losses(SUBSCRIPTIONS_PER_TOPIC * max_topics),
    )
