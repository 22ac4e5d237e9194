"""Prometheus metrics for storage, quotas and the disk."""

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from scalable.services.quotas import admission
from scalable.services.stats.storage import StorageMetrics, read_storage_metrics
from scalable.storage.pulsar import metrics as pulsar_metrics
from scalable.storage.pulsar.catalog import stored_bytes

COUNTERS = {
    "dropped_messages": "Unacknowledged messages deleted to make space, and skipped corrupt ones.",
    "expired_messages": "Unacknowledged messages deleted by a TTL.",
    "trimmed_messages": "Acknowledged messages deleted ahead of retention.",
    "expired_subscriptions": "Subscriptions deleted because they had no consumer.",
}


def cluster_metrics() -> Iterator[Metric]:
    stats = read_storage_metrics()
    yield GaugeMetricFamily("scalable_storage_bytes", "Size of all messages.", value=stats.storage_bytes)
    yield GaugeMetricFamily(
        "scalable_pulsar_storage_bytes", "Size of the messages in Pulsar.", value=stored_bytes()
    )
    for name, text in COUNTERS.items():
        yield CounterMetricFamily(f"scalable_{name}", text, value=stats.counters[name])
    available = GaugeMetricFamily("scalable_disk_available_bytes", "Disk space left for messages.")
    if stats.disk is not None:
        available.add_metric([], stats.disk.available_bytes())
    yield available
    dead_rows = GaugeMetricFamily("scalable_dead_rows", "Rows that await vacuum.", labels=["table"])
    for table, count in stats.dead_rows.items():
        dead_rows.add_metric([table], count)
    yield dead_rows
    yield from _usage_metrics(stats)
    yield from _loss_metrics(stats)


def node_metrics() -> Iterator[Metric]:
    rejected = CounterMetricFamily(
        "scalable_rejected_appends", "Appends rejected for lack of space.", labels=["quota"]
    )
    for quota, count in admission.rejections.items():
        rejected.add_metric([quota], count)
    yield rejected
    for metric in pulsar_metrics.ALL:
        yield from metric.collect()


def _usage_metrics(stats: StorageMetrics) -> Iterator[Metric]:
    storage = GaugeMetricFamily("scalable_topic_storage_bytes", "Size of a topic.", labels=["topic"])
    backlog = GaugeMetricFamily(
        "scalable_topic_backlog_bytes", "A topic's largest backlog.", labels=["topic"]
    )
    ratio = GaugeMetricFamily(
        "scalable_quota_usage_ratio", "Used fraction of a quota.", labels=["resource", "quota", "action"]
    )
    for topic, usage in stats.topics:
        name = str(topic.name)
        storage.add_metric([name], usage.storage_bytes)
        backlog.add_metric([name], usage.largest_backlog.size_bytes)
        for limit in usage.compare(topic.quota):
            ratio.add_metric([name, limit.quota, topic.quota.action], limit.used_bytes / limit.limit_bytes)
    for name, limit in stats.namespaces.items():
        ratio.add_metric([name, limit.quota, "reject"], limit.used_bytes / limit.limit_bytes)
    yield from (storage, backlog, ratio)


def _loss_metrics(stats: StorageMetrics) -> Iterator[Metric]:
    labels = ["topic", "subscription"]
    missed = CounterMetricFamily(
        "scalable_subscription_missed_messages", "Unacknowledged messages that were deleted.", labels=labels
    )
    skipped = CounterMetricFamily(
        "scalable_subscription_skipped_messages", "Unacknowledged messages that were skipped.", labels=labels
    )
    for topic, subscription, missed_count, skipped_count in stats.losses:
        missed.add_metric([topic, subscription], missed_count)
        skipped.add_metric([topic, subscription], skipped_count)
    yield from (missed, skipped)
