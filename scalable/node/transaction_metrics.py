"""Prometheus metrics for transactions."""

from collections.abc import Iterator
from typing import get_args

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from scalable.domain.transactions import AbortReason
from scalable.services.transactions import catalog, lifecycle


def cluster_metrics() -> Iterator[Metric]:
    stats = catalog.read_stats()
    yield GaugeMetricFamily("scalable_transactions_open", "Open transactions.", value=stats.open)
    yield GaugeMetricFamily(
        "scalable_transaction_oldest_open_seconds",
        "Age of the oldest open transaction.",
        value=stats.oldest_age_seconds,
    )
    yield GaugeMetricFamily(
        "scalable_transaction_overdue_seconds",
        "Longest time that an open transaction is past its deadline.",
        value=stats.overdue_seconds,
    )
    aborted = GaugeMetricFamily(
        "scalable_transactions_recently_aborted",
        "Aborted transactions that are still retained.",
        labels=["reason"],
    )
    for reason in get_args(AbortReason):
        aborted.add_metric([reason], stats.aborted.get(reason, 0))
    yield aborted


def node_metrics() -> Iterator[Metric]:
    ended = CounterMetricFamily(
        "scalable_transactions_ended", "Transactions that this node ended.", labels=["outcome"]
    )
    for state, count in lifecycle.outcomes.items():
        ended.add_metric([state.lower()], count)
    yield ended
