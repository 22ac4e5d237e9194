"""Prometheus metrics for replicated subscriptions."""

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from scalable.metadata.subscriptions.progress import list_stalest

LABELS = ["topic", "subscription"]
MAX_SUBSCRIPTIONS = 200


def cluster_metrics() -> Iterator[Metric]:
    exchanged = GaugeMetricFamily(
        "scalable_replicated_subscription_exchange_timestamp_seconds",
        "Unix time of the last exchange of progress with a peer, or 0.",
        labels=LABELS,
    )
    conflict = GaugeMetricFamily(
        "scalable_replicated_subscription_conflict", "1 if a peer ignores the subscription.", labels=LABELS
    )
    for topic, name, exchanged_at_ms, has_conflict in list_stalest(limit=MAX_SUBSCRIPTIONS):
        exchanged.add_metric([str(topic), name], (exchanged_at_ms or 0) / 1000)
        conflict.add_metric([str(topic), name], has_conflict)
    yield from (exchanged, conflict)
