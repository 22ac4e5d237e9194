"""Prometheus metrics for component health and periodic tasks."""

from collections.abc import Iterator
from typing import get_args

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from scalable.services.cluster import health, schedules


def cluster_metrics() -> Iterator[Metric]:
    kinds = [
        component.kind for component in health.check_health().components if component.status != "healthy"
    ]
    unhealthy = GaugeMetricFamily("scalable_unhealthy_components", "Unhealthy components.", labels=["kind"])
    for kind in get_args(health.Kind):
        unhealthy.add_metric([kind], kinds.count(kind))
    failures = CounterMetricFamily(
        "scalable_schedule_failures", "Failed runs of a periodic task.", labels=["schedule"]
    )
    paused = GaugeMetricFamily("scalable_schedule_paused", "1 if the task is paused.", labels=["schedule"])
    for task in schedules.list_schedules():
        failures.add_metric([task.name], task.failures)
        paused.add_metric([task.name], task.paused)
    yield from (unhealthy, failures, paused)
