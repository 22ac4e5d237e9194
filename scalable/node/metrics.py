"""Prometheus metrics for this node and for the cluster.

Every node reports the same cluster metrics, so aggregate them with `max`. Per-topic metrics cover only the
busiest topics.
"""

import logging
from collections.abc import Iterator
from dataclasses import replace
from threading import Lock
from time import monotonic, thread_time

from django.conf import settings
from django.db import Error as DatabaseError
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from scalable.node import appender, cluster_metrics, cursor_writer, fairness, pubsub, usage
from scalable.node.connections import connection_registry
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.node.tail_cache import tail_cache
from scalable.services.access.provider import provider
from scalable.services.stats.metrics import (
    ClusterMetrics,
    SubscriptionMetrics,
    TopicMetrics,
    Totals,
    read_metrics,
)
from scalable.storage.postgres import optimistic

logger = logging.getLogger(__name__)

TOPIC_COUNTERS = {
    "auto_splits": ("pulsar_scalable_topic_auto_splits", "Splits started by the autoscaler."),
    "auto_merges": ("pulsar_scalable_topic_auto_merges", "Merges started by the autoscaler."),
    "splits_capped": (
        "pulsar_scalable_topic_split_suppressed_max_segments",
        "Evaluations in which maxSegments prevented a split.",
    ),
    "merges_capped": (
        "pulsar_scalable_topic_merge_suppressed_max_depth",
        "Evaluations in which maxDagDepth prevented a merge.",
    ),
    "auto_rebuckets": ("scalable_topic_auto_rebuckets", "Rebuckets started by the autoscaler."),
    "flaps": ("scalable_topic_flaps", "Splits and merges that were reversed soon afterwards."),
}
RATES = {
    "msg_rate_in": "Messages per second written to",
    "bytes_rate_in": "Bytes per second written to",
    "msg_rate_out": "Messages per second delivered from",
    "bytes_rate_out": "Bytes per second delivered from",
    "node_share": "The fraction of a node that is used by",
}
GAUGES = {
    "topics": ("scalable_topics", "Topics."),
    "active_segments": ("scalable_segments_active", "Active segments."),
    "sealed_segments": ("scalable_segments_sealed", "Retained sealed segments."),
    "consumers": ("scalable_consumers", "Registered consumers."),
    "assignments": ("scalable_assignments", "Assigned segments and entry buckets."),
    "oldest_operation_seconds": (
        "scalable_operation_oldest_unfinished_seconds",
        "Age of the oldest unfinished operation.",
    ),
    "watermark_age_seconds": (
        "scalable_load_watermark_age_seconds",
        "Lag of the load pipeline.",
    ),
    "overdue_seconds": ("scalable_autoscale_overdue_seconds", "Delay of the most overdue evaluation."),
    "load_unknown_topics": ("scalable_autoscale_topics_load_unknown", "Topics whose load is unknown."),
    "failing_topics": ("scalable_autoscale_topics_failing", "Topics whose last evaluation failed."),
}
COUNTERS = {
    "seals": ("scalable_segment_seals", "Segments that were sealed."),
    "assignment_changes": ("scalable_assignment_changes", "Assignment changes."),
    "failovers": ("scalable_leader_failovers", "Topic leader failovers."),
    "flaps": ("scalable_autoscale_flaps", "Quickly reversed splits and merges, across all topics."),
}
CAPPED = {
    "is_split_capped": ("scalable_topic_split_capped", "1 while maxSegments prevents a split."),
    "is_merge_capped": ("scalable_topic_merge_capped", "1 while maxDagDepth prevents a merge."),
}

REGISTRY = CollectorRegistry()
BUCKETS_SECONDS = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)

REQUESTS = Counter(
    "scalable_http_requests", "Completed HTTP requests.", ["method", "route", "status"], registry=REGISTRY
)
REQUEST_SECONDS = Histogram(
    "scalable_http_request_seconds",
    "HTTP request duration.",
    ["method", "route"],
    buckets=BUCKETS_SECONDS,
    registry=REGISTRY,
)
CONSUMER_STALLS = Counter(
    "scalable_consumer_stalls", "Consumers removed for missing their progress deadline.", registry=REGISTRY
)
REDRIVEN = Counter("scalable_redriven_messages", "Dead letters that were published again.", registry=REGISTRY)
SOCKETS = Gauge("scalable_sockets", "Open WebSockets.", ["socket"], registry=REGISTRY)
RELAYED_SOCKETS = Gauge(
    "scalable_relayed_sockets", "Consumers that this node relays to a topic's leader.", registry=REGISTRY
)
SOCKET_CLOSES = Counter(
    "scalable_socket_closes", "Closed WebSockets, by close code.", ["socket", "code"], registry=REGISTRY
)
BINARY_CONNECTIONS = Gauge(
    "scalable_binary_connections", "Open connections of Pulsar clients.", registry=REGISTRY
)
BINARY_DISCONNECTS = Counter(
    "scalable_binary_disconnects", "Pulsar clients that the node disconnected.", ["error"], registry=REGISTRY
)
BINARY_REFUSALS = Counter(
    "scalable_binary_refusals", "The errors that were sent to Pulsar clients.", ["error"], registry=REGISTRY
)
Gauge(
    "scalable_identity_provider_failing",
    "1 if the identity provider's keys could not be downloaded.",
    registry=REGISTRY,
).set_function(lambda: bool(settings.SCALABLE_OIDC_ISSUER) and not provider.is_reachable)


MAX_CPU_FRACTION = 0.02
MAX_PAUSE_SECONDS = 60


class ClusterCollector(Collector):
    """Reads the cluster metrics from the database on a scrape, and caches their text."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._expires_at: float | None = None
        self._text = b""

    def render(self) -> bytes:
        """Return the text. The more CPU time it took from the node's clients, the longer it is reused."""
        with self._lock:
            if self._expires_at is None or monotonic() >= self._expires_at:
                started_at_cpu = thread_time()
                self._text = generate_latest(self)
                cpu_seconds = thread_time() - started_at_cpu

                pause_seconds = min(cpu_seconds / MAX_CPU_FRACTION, MAX_PAUSE_SECONDS)
                self._expires_at = monotonic() + max(settings.SCALABLE_METRICS_CACHE_SECONDS, pause_seconds)
            return self._text

    def collect(self) -> list[Metric]:
        """Return the cluster metrics, or nothing if the database is unavailable."""
        try:
            return [
                *_metrics(read_metrics()),
                *cluster_metrics.storage_metrics(),
                *cluster_metrics.capacity_metrics(),
                *cluster_metrics.limit_metrics(),
                *cluster_metrics.transaction_metrics(),
                *cluster_metrics.token_metrics(),
                *cluster_metrics.migration_metrics(),
                *cluster_metrics.attached_metrics(),
                *cluster_metrics.webhook_metrics(),
                *cluster_metrics.replicated_subscription_metrics(),
                *cluster_metrics.replication_metrics(),
                *cluster_metrics.expiry_metrics(),
                *cluster_metrics.health_metrics(),
                *cluster_metrics.lag_metrics(),
            ]
        except DatabaseError:
            logger.warning("Could not read the cluster metrics", exc_info=True)
            return []


def _metrics(stats: ClusterMetrics) -> Iterator[Metric]:
    yield from _totals(stats.totals)
    for attribute, (name, text) in COUNTERS.items():
        yield CounterMetricFamily(name, text, value=getattr(stats.counted, attribute))
    yield from _operation_metrics(stats)
    yield from _topic_metrics(stats)
    yield from _segment_metrics(stats)
    yield from _subscription_metrics(stats)


def _totals(totals: Totals) -> Iterator[Metric]:
    if settings.SCALABLE_READ_ONLY:  # The autoscaler does not run in read-only mode.
        totals = replace(totals, overdue_seconds=None)

    for attribute, (name, text) in GAUGES.items():
        value = getattr(totals, attribute)
        yield GaugeMetricFamily(name, text, value=value or 0)

    has_pipeline_reported = totals.watermark_age_seconds is not None
    yield GaugeMetricFamily(
        "scalable_load_pipeline_seen", "1 once a load pipeline has reported.", value=has_pipeline_reported
    )


def _operation_metrics(stats: ClusterMetrics) -> Iterator[Metric]:
    ended = CounterMetricFamily(
        "scalable_operations", "Finished operations, by outcome.", labels=["kind", "outcome"]
    )
    for labels, count in stats.counted.operations.items():
        ended.add_metric(labels, count)

    running = GaugeMetricFamily("scalable_operations_running", "Unfinished operations.", labels=["kind"])
    for kind, count in stats.running_operations.items():
        running.add_metric([kind], count)

    moves = CounterMetricFamily("scalable_topic_moves", "Moves of topics to another node.", labels=["reason"])
    for reason, count in stats.counted.moves.items():
        moves.add_metric([reason], count)

    yield from (ended, running, moves)


def _topic_metrics(stats: ClusterMetrics) -> Iterator[Metric]:
    active = GaugeMetricFamily(
        "pulsar_scalable_topic_active_segments", "Active segments of a topic.", labels=["topic"]
    )
    age = GaugeMetricFamily(
        "scalable_topic_evaluation_age_seconds", "Time since the topic's last evaluation.", labels=["topic"]
    )
    counters = {
        key: CounterMetricFamily(*definition, labels=["topic"]) for key, definition in TOPIC_COUNTERS.items()
    }
    cap_gauges = {key: GaugeMetricFamily(*definition, labels=["topic"]) for key, definition in CAPPED.items()}

    for topic in stats.topics:
        active.add_metric([topic.name], topic.active_segments)
        if topic.evaluated_seconds_ago is not None:
            age.add_metric([topic.name], topic.evaluated_seconds_ago)
        for key, family in counters.items():
            family.add_metric([topic.name], topic.counted[key])
        for key, gauge in cap_gauges.items():
            gauge.add_metric([topic.name], getattr(topic, key))

    yield from (active, age, *counters.values(), *cap_gauges.values())


def _segment_metrics(stats: ClusterMetrics) -> Iterator[Metric]:
    families = [
        GaugeMetricFamily(
            f"scalable_segment_{name}", f"{text} an active segment.", labels=["topic", "segment"]
        )
        for name, text in RATES.items()
    ]

    for topic in stats.topics:
        for segment_id, rates in topic.rates.items():
            for family, rate in zip(families, rates, strict=True):
                if rate is not None:
                    family.add_metric([topic.name, str(segment_id)], rate)

    yield from families


def _subscription_metrics(stats: ClusterMetrics) -> Iterator[Metric]:
    labels = ["topic", "subscription", "type"]
    consumers = GaugeMetricFamily("scalable_subscription_consumers", "Registered consumers.", labels=labels)
    assignable = GaugeMetricFamily(
        "scalable_subscription_assignable_segments", "Segments that can be read now.", labels=labels
    )
    backlog = GaugeMetricFamily(
        "scalable_subscription_backlog_messages", "Messages in the subscription's backlog.", labels=labels
    )
    entries = GaugeMetricFamily(
        "scalable_subscription_backlog_entries", "Entries in the backlog of an attached topic.", labels=labels
    )

    for topic in stats.topics:
        for label_values, subscription in _labelled(topic):
            consumers.add_metric(label_values, subscription.consumers)
            for family, value in (
                (assignable, subscription.assignable_segments),
                (backlog, subscription.backlog_messages),
                (entries, subscription.backlog_entries),
            ):
                if value is not None:
                    family.add_metric(label_values, value)

    yield from (consumers, assignable, backlog, entries)


def _labelled(topic: TopicMetrics) -> Iterator[tuple[list[str], SubscriptionMetrics]]:
    return (
        ([topic.name, subscription.name, subscription.type], subscription)
        for subscription in topic.subscriptions
    )


class NodeCollector(Collector):
    """Reports the state and traffic of this node."""

    def collect(self) -> Iterator[Metric]:
        yield from _gauges()
        yield from _pool_gauges()
        yield from _usage_metrics()
        yield from cluster_metrics.node_storage_metrics()
        yield from cluster_metrics.node_limit_metrics()
        yield from cluster_metrics.node_transaction_metrics()

        for metric in (
            appender.GROUP_BATCHES,
            appender.GROUP_SECONDS,
            appender.LOCK_WAITS,
            cursor_writer.GROUP_REQUESTS,
            optimistic.GROUPS,
            fairness.PAUSED_SECONDS,
            fairness.REFUSALS,
            usage.LOOP_DELAY_SECONDS,
        ):
            yield from metric.collect()

        totals = sampler.totals
        for name, text, value in (
            ("scalable_messages_in", "Messages stored by this node.", totals.messages_in),
            ("scalable_bytes_in", "Bytes of batches stored by this node.", totals.bytes_in),
            ("scalable_messages_out", "Messages delivered by this node.", totals.messages_out),
            ("scalable_bytes_out", "Bytes of batches delivered by this node.", totals.bytes_out),
        ):
            yield CounterMetricFamily(name, text, value=value)


def _usage_metrics() -> Iterator[Metric]:
    latest = node.usage.latest
    yield GaugeMetricFamily(
        "scalable_node_saturated",
        "1 while the node is saturated.",
        value=bool(latest and latest.is_saturated),
    )
    yield GaugeMetricFamily(
        "scalable_node_cpu_limit_cores",
        "The cores that the node can use.",
        value=latest.cpu_limit_cores if latest else None,
    )
    yield GaugeMetricFamily(
        "scalable_node_load_ratio",
        "The fraction of the node's capacity that is in use.",
        value=latest.load_ratio if latest else None,
    )
    yield GaugeMetricFamily(
        "scalable_node_connections",
        "Connections that count towards the node's limit.",
        value=len(connection_registry),
    )

    counters = node.usage.database_counters
    commits = CounterMetricFamily("scalable_database_commits", "The database's commits, including reads.")
    wal = CounterMetricFamily("scalable_database_wal_bytes", "Write-ahead log of the database server.")

    if counters and counters.commits is not None:
        commits.add_metric([], counters.commits)
    if counters and counters.wal_bytes is not None:
        wal.add_metric([], counters.wal_bytes)
    yield from (commits, wal)


def _pool_gauges() -> Iterator[Metric]:
    used = GaugeMetricFamily("scalable_pool_used", "Threads, joins or bytes in use.", labels=["pool"])
    size = GaugeMetricFamily("scalable_pool_size", "The size of the pool.", labels=["pool"])
    waiting = GaugeMetricFamily("scalable_pool_waiting", "Calls and connections that wait.", labels=["pool"])

    for pool in tuple(fairness.pools.values()):
        used.add_metric([pool.name], pool.used)
        size.add_metric([pool.name], pool.total)
        waiting.add_metric([pool.name], pool.waiting)

    yield from (used, size, waiting)


def _gauges() -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "scalable_node_ready", "1 while the node is ready.", value=node.not_ready_reason is None
    )

    is_subscribed = pubsub.status.error is None
    yield GaugeMetricFamily(
        "scalable_pubsub_connected", "1 while subscribed to notifications.", value=is_subscribed
    )
    yield GaugeMetricFamily(
        "scalable_node_heartbeat_age_seconds",
        "Time since the last heartbeat.",
        value=node.heartbeat_age_seconds,
    )
    yield GaugeMetricFamily(
        "scalable_timeline_start_seconds",
        "Unix time of the last database restart, restore or failover.",
        value=node.timeline / 1e6,
    )

    yield GaugeMetricFamily(
        "scalable_tail_cache_bytes", "Size of the tail cache.", value=tail_cache.size_bytes
    )
    yield CounterMetricFamily(
        "scalable_tail_cache_hits", "Batches that stream readers took from memory.", value=tail_cache.hits
    )
    yield CounterMetricFamily(
        "scalable_tail_cache_misses",
        "Batches that stream readers took from the database.",
        value=tail_cache.misses,
    )

    yield GaugeMetricFamily("scalable_node_led_topics", "Topics led by this node.", value=node.leader.led)
    yield GaugeMetricFamily(
        "scalable_executor_pending_calls", "Running and queued service calls.", value=node.pending_calls
    )


REGISTRY.register(NodeCollector())
ProcessCollector(registry=REGISTRY)
PlatformCollector(registry=REGISTRY)
_cluster = ClusterCollector()


def exposition() -> bytes:
    """Render all metrics in the Prometheus text format."""
    return generate_latest(REGISTRY) + _cluster.render()
