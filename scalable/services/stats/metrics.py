"""Read the values of the cluster-wide Prometheus metrics."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from django.conf import settings

from scalable.domain.payload_tables import PayloadTable
from scalable.domain.quotas import DiskSpace, QuotaUsage
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange, find_readable
from scalable.metadata import metrics as metric_metadata
from scalable.metadata import quotas, subscriptions, topics
from scalable.metadata.metrics import ClusterCounters, SubscriptionLag, Totals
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
    name: str
    type: str
    consumers: int
    assignable_segments: int
    backlog_messages: int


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
    for incarnation, segment_id, values in metric_metadata.segment_rates(
        list(rates), limit=settings.SCALABLE_METRICS_SEGMENTS
    ):
        rates[incarnation][segment_id] = values
    by_topic = _read_subscriptions(list(rates))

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
    found = topics.read_many(incarnations)
    selected: dict[int, list[SubscriptionRecord]] = {topic.incarnation: [] for topic in found}
    for record in sorted(subscriptions.list_for_topics(selected), key=lambda each: each.name):
        if len(selected[record.incarnation]) < SUBSCRIPTIONS_PER_TOPIC:
            selected[record.incarnation].append(record)

    ids = [record.subscription_id for records in selected.values() for record in records]
    consumers, drained = metric_metadata.count_registrations(ids), subscriptions.read_drained(ids)
    cursors = get_storage().backlogs_by_topic(incarnations=list(selected))
    scan = Scan(elapsed_seconds=SCAN_SECONDS)

    def measure(topic: TopicRecord) -> Iterator[SubscriptionMetrics]:
        records = selected[topic.incarnation]
        names = {record.name for record in records}
        rows = [each for each in cursors[topic.incarnation] if each.subscription in names]
        backlogs = count_backlogs(topic.incarnation, topic.layout, rows, scan)

        for record in records:
            key, is_queue = record.subscription_id, record.type is SubscriptionType.QUEUE
            undrained = map(KeyRange, topic.layout.segments.keys() - drained.get(key, ()))
            readable = topic.layout.active if is_queue else find_readable(topic.layout, list(undrained))
            yield SubscriptionMetrics(
                record.name, record.type.value, consumers.get(key, 0), len(readable), backlogs[record.name]
            )

    return {topic.incarnation: list(measure(topic)) for topic in found}


def read_lags() -> list[SubscriptionLag]:
    """Return the last measurements of the subscriptions with the highest lag."""
    return metric_metadata.most_lagging(limit=settings.SCALABLE_METRICS_TOPICS * SUBSCRIPTIONS_PER_TOPIC)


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
    """Read the totals, the largest topics, and the largest topics that have a quota."""
    sizes, count = get_storage().topic_sizes(), settings.SCALABLE_METRICS_TOPICS
    limited = set(quotas.limited_topic_ids())
    largest = [key for key, size_bytes in sizes.items() if size_bytes][:count]
    selected = quotas.read_many(largest + [key for key in sizes if key in limited][:count])
    usages = measure_topics([topic.incarnation for topic in selected])

    return StorageMetrics(
        storage_bytes=sum(sizes.values()),
        counters=quotas.read_totals(),
        topics=[(topic, usages[topic.incarnation]) for topic in selected if topic.incarnation in usages],
        namespaces={
            name: QuotaUsage("total_storage", sum(sizes.get(key, 0) for key in quotas.topic_ids(pk)), limit)
            for pk, name, limit in quotas.limited_namespaces()
        },
        disk=disk.measure() if disk.is_monitored() else None,
        dead_rows=disk.count_dead_rows(),
        payload_tables=payload_tables.read_all(),
        losses=quotas.list_losses(SUBSCRIPTIONS_PER_TOPIC * count),
    )
