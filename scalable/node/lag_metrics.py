"""Prometheus metrics for scaling consumers."""

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from scalable.domain.names import TOPIC_SCHEME
from scalable.services.stats.summaries import most_lagging_subscriptions

LABELS = ["topic", "subscription", "type"]


def cluster_metrics() -> Iterator[Metric]:
    lag = GaugeMetricFamily(
        "scalable_subscription_lag_seconds", "Age of the oldest unacknowledged message.", labels=LABELS
    )
    suggested = GaugeMetricFamily(
        "scalable_subscription_suggested_consumers", "Consumers needed to keep up.", labels=LABELS
    )
    for summary in most_lagging_subscriptions():
        if summary.lag_seconds is not None:
            labels = [TOPIC_SCHEME + summary.topic, summary.name, summary.type]
            lag.add_metric(labels, summary.lag_seconds)
            suggested.add_metric(labels, summary.suggested_consumers)
    yield from (lag, suggested)
