"""Prometheus metrics for component health, restarts, the load pipeline and periodic tasks."""

from collections.abc import Iterator
from typing import get_args

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from scalable.services.cluster import health, schedules

MAX_LABEL_CHARACTERS = 200


def cluster_metrics() -> Iterator[Metric]:
    checked = health.check_health()
    yield from _pipeline_metrics(checked)
    yield from _restart_metrics(checked)
    kinds = [component.kind for component in checked.components if component.status != "healthy"]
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


def _restart_metrics(checked: health.Health) -> Iterator[Metric]:
    count = CounterMetricFamily(
        "scalable_process_restarts", "Restarts of a process after a failure.", labels=["kind", "name"]
    )
    last = GaugeMetricFamily(
        "scalable_process_last_restart_timestamp_seconds",
        "Time and cause of a process's last restart.",
        labels=["kind", "name", "error"],
    )
    for process in checked.restarts:
        count.add_metric([process.kind, process.name], process.count)
        error = process.last_error[:MAX_LABEL_CHARACTERS]
        last.add_metric([process.kind, process.name, error], process.last_restart_at_ms / 1000)
    yield from (count, last)


def _pipeline_metrics(checked: health.Health) -> Iterator[Metric]:
    lag = GaugeMetricFamily(
        "scalable_load_pipeline_lag_seconds", "Age of a query's watermark.", labels=["query"]
    )
    duration = GaugeMetricFamily(
        "scalable_load_pipeline_batch_seconds", "Duration of the last micro-batch.", labels=["query"]
    )
    skipped = CounterMetricFamily(
        "scalable_load_pipeline_skipped", "Unusable samples and missing messages.", labels=["query", "reason"]
    )
    for query in checked.pipeline:
        if query.lag_ms is not None:
            lag.add_metric([query.query], query.lag_ms / 1000)
        duration.add_metric([query.query], query.batch_duration_ms / 1000)
        for reason in ("malformed", "late", "future", "missing"):
            skipped.add_metric([query.query, reason], getattr(query, reason))
    yield from (lag, duration, skipped)
