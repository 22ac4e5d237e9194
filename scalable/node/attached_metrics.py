"""Prometheus metrics for attached Pulsar clusters."""

from collections.abc import Callable, Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from scalable.metadata.attached.clusters import ClusterRecord
from scalable.services.attached.clusters import list_clusters


def cluster_metrics() -> Iterator[Metric]:
    clusters = list_clusters()

    def gauge(name: str, description: str, value: Callable[[ClusterRecord], float]) -> Metric:
        family = GaugeMetricFamily(name, description, labels=["pulsar_cluster"])
        for cluster in clusters:
            family.add_metric([cluster.name], value(cluster))
        return family

    yield gauge(
        "scalable_attached_cluster_up",
        "1 if the cluster is connected.",
        lambda each: each.state == "CONNECTED",
    )
    yield gauge("scalable_attached_topics", "Mirrored topics.", lambda each: each.topics)
    yield gauge(
        "scalable_attached_stale_topics", "Topics without a current poll.", lambda each: each.stale_topics
    )
    yield gauge(
        "scalable_attached_managed_topics",
        "Topics taken over from Pulsar's autoscaler.",
        lambda each: each.managed_topics,
    )
