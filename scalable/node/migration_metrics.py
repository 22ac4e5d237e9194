"""Prometheus metrics for unfinished migrations of Pulsar topics."""

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from scalable.services.migration.requests import list_unfinished


def cluster_metrics() -> Iterator[Metric]:
    copied = GaugeMetricFamily(
        "scalable_migration_copied_messages", "Messages copied from Pulsar.", labels=["topic"]
    )
    remaining = GaugeMetricFamily(
        "scalable_migration_remaining_entries", "Pulsar entries still to copy.", labels=["topic"]
    )
    failing = GaugeMetricFamily(
        "scalable_migration_failing", "1 if the migration reports an error.", labels=["topic"]
    )
    for migration in list_unfinished():
        labels, partitions = [str(migration.topic)], migration.details.partitions
        copied.add_metric(labels, sum(progress.copied_messages for progress in partitions))
        remaining.add_metric(labels, sum(progress.remaining_entries for progress in partitions))
        failing.add_metric(labels, int(migration.details.error is not None))
    yield from (copied, remaining, failing)
