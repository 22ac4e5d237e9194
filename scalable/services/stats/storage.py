"""Cluster-wide storage and quota metrics."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from django.conf import settings

from scalable.domain.disk import DiskSpace
from scalable.domain.topics.quotas import QuotaUsage
from scalable.metadata.topics import quotas as metadata
from scalable.metadata.topics.quotas import QuotaRecord
from scalable.services.quotas.usage import TopicUsage, measure_topic
from scalable.storage.postgres import disk
from scalable.storage.registry import get_storage

SUBSCRIPTIONS_PER_TOPIC = 20


@dataclass(frozen=True, slots=True)
class StorageMetrics:
    """`disk` is None unless the database's volume is monitored."""

    storage_bytes: int
    counters: Mapping[str, int]
    topics: Sequence[tuple[QuotaRecord, TopicUsage]]
    namespaces: Mapping[str, QuotaUsage]
    disk: DiskSpace | None
    dead_rows: Mapping[str, int]
    losses: Sequence[tuple[str, str, int, int]]


def read_storage_metrics() -> StorageMetrics:
    """Read the totals, the largest topics, and the largest topics that have a quota."""
    sizes, count = get_storage().topic_sizes(), settings.SCALABLE_METRICS_TOPICS
    limited = set(metadata.limited_topic_ids())
    largest = [key for key, size_bytes in sizes.items() if size_bytes][:count]
    selected = metadata.read_many(largest + [key for key in sizes if key in limited][:count])
    return StorageMetrics(
        storage_bytes=sum(sizes.values()),
        counters=metadata.read_totals(),
        topics=[(topic, measure_topic(topic.incarnation)) for topic in selected],
        namespaces={
            name: QuotaUsage("total_storage", sum(sizes.get(key, 0) for key in metadata.topic_ids(pk)), limit)
            for pk, name, limit in metadata.limited_namespaces()
        },
        disk=disk.measure() if disk.is_monitored() else None,
        dead_rows=disk.count_dead_rows(),
        losses=metadata.list_losses(SUBSCRIPTIONS_PER_TOPIC * count),
    )
