"""Prometheus metrics for the cluster's health and for each of its features."""

from collections.abc import Callable, Iterator, Sequence
from typing import get_args

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from scalable.domain.credential_expiry import MIN_TOKEN_LIFETIME_MS
from scalable.domain.diagnosis.problems import KINDS, Severity
from scalable.domain.payload_tables import PayloadTable, State
from scalable.domain.replication import LinkState
from scalable.domain.reports.capacity import HORIZON_DAYS
from scalable.domain.reports.capacity_views import owner_path
from scalable.domain.transactions import AbortReason
from scalable.metadata.attached import ClusterRecord
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.replication import links as link_metadata
from scalable.metadata.replication import peers
from scalable.metadata.replication.progress import list_stalest
from scalable.metadata.reports import capacity as capacity_metadata
from scalable.node.limits import throttled
from scalable.services import audit, certificates, cluster, limits, quotas, transactions
from scalable.services.access import tokens
from scalable.services.attached.clusters import list_clusters
from scalable.services.diagnosis.reports import get_cluster_diagnosis
from scalable.services.in_place_migration import requests as in_place_requests
from scalable.services.migration.requests import list_unfinished
from scalable.services.replication.failover import measure_source_lags
from scalable.services.replication.remote import read_token_validity
from scalable.services.reports import capacity
from scalable.services.stats.metrics import StorageMetrics, read_lags, read_storage_metrics, read_suggestions
from scalable.services.webhooks.lifecycle import list_webhooks
from scalable.storage.pulsar import cluster as pulsar_cluster
from scalable.storage.pulsar.catalog import stored_bytes
from scalable.wire import rest

# Health

MAX_LABEL_CHARACTERS = 200
MAX_PROBLEM_SERIES = 200


def health_metrics() -> Iterator[Metric]:
    health = cluster.check_health()
    yield from _pipeline_metrics(health)
    yield from _restart_metrics(health)
    yield from _problem_metrics(health)

    # A saturated node and an autoscaler that is behind have metrics of their own, with less urgent alerts.
    failed_kinds = [
        component.kind for component in health.components if component.has_failed and not component.is_busy
    ]
    unhealthy = GaugeMetricFamily("scalable_unhealthy_components", "Unhealthy components.", labels=["kind"])
    for kind in get_args(rest.ComponentKind):
        unhealthy.add_metric([kind], failed_kinds.count(kind))

    failures = CounterMetricFamily(
        "scalable_schedule_failures", "Failed runs of a periodic task.", labels=["schedule"]
    )
    paused = GaugeMetricFamily("scalable_schedule_paused", "1 if the task is paused.", labels=["schedule"])
    for task in cluster.list_schedules():
        failures.add_metric([task.name], task.failures)
        paused.add_metric([task.name], task.paused)

    yield from (unhealthy, failures, paused)


def _problem_metrics(health: cluster.Health) -> Iterator[Metric]:
    diagnosis = get_cluster_diagnosis(health, limit=MAX_PROBLEM_SERIES)

    counts = GaugeMetricFamily(
        "scalable_problems", "Problems that need attention.", labels=["kind", "severity"]
    )
    omitted = GaugeMetricFamily(
        "scalable_problems_omitted", "Problems without series of their own.", labels=["kind", "severity"]
    )
    omitted_counts = diagnosis.omitted
    for kind in KINDS:
        for severity in get_args(Severity):
            counts.add_metric([kind, severity], diagnosis.counts.get((kind, severity), 0))
            omitted.add_metric([kind, severity], omitted_counts.get((kind, severity), 0))

    starts = GaugeMetricFamily(
        "scalable_problem_start_timestamp_seconds",
        "Start of each of the most urgent problems.",
        labels=["kind", "severity", "resource", "subject"],
    )
    for problem in diagnosis.problems:
        starts.add_metric(
            [problem.kind, problem.severity, problem.path, problem.subject], problem.started_at_ms / 1000
        )

    causes = GaugeMetricFamily(
        "scalable_problem_cause_info",
        "Cause of each of the most urgent problems.",
        labels=["kind", "resource", "subject", "cause"],
    )
    for problem in diagnosis.problems:
        causes.add_metric([problem.kind, problem.path, problem.subject, problem.details["cause"]], 1)

    silenced = GaugeMetricFamily(
        "scalable_problem_silence_end_timestamp_seconds",
        "End of the silence of each of the most urgent problems that has one.",
        labels=["kind", "resource", "subject"],
    )
    for problem in diagnosis.problems:
        if problem.silenced_until_ms:
            labels = [problem.kind, problem.path, problem.subject]
            silenced.add_metric(labels, problem.silenced_until_ms / 1000)

    yield from (counts, omitted, starts, causes, silenced)
    yield GaugeMetricFamily(
        "scalable_diagnosis_stale", "1 if the problems of topics are out of date.", value=diagnosis.is_stale
    )


def _restart_metrics(health: cluster.Health) -> Iterator[Metric]:
    count = CounterMetricFamily(
        "scalable_process_restarts", "Restarts of a process after a failure.", labels=["kind", "name"]
    )
    last = GaugeMetricFamily(
        "scalable_process_last_restart_timestamp_seconds",
        "Time and cause of a process's last restart.",
        labels=["kind", "name", "error"],
    )

    for process in health.restarts:
        count.add_metric([process.kind, process.name], process.count)
        error = process.last_error[:MAX_LABEL_CHARACTERS]
        last.add_metric([process.kind, process.name, error], process.last_restart_at_ms / 1000)
    yield from (count, last)


def _pipeline_metrics(health: cluster.Health) -> Iterator[Metric]:
    lag = GaugeMetricFamily(
        "scalable_load_pipeline_lag_seconds", "Age of a query's watermark.", labels=["query"]
    )
    duration = GaugeMetricFamily(
        "scalable_load_pipeline_batch_seconds", "Duration of the last micro-batch.", labels=["query"]
    )
    skipped = CounterMetricFamily(
        "scalable_load_pipeline_skipped", "Unusable samples and missing messages.", labels=["query", "reason"]
    )

    for query in health.pipeline:
        if query.lag_ms is not None:
            lag.add_metric([query.query], query.lag_ms / 1000)
        duration.add_metric([query.query], query.batch_duration_ms / 1000)
        for reason in ("malformed", "late", "future", "missing"):
            skipped.add_metric([query.query, reason], getattr(query, reason))
    yield from (lag, duration, skipped)


# Webhooks


def webhook_metrics() -> Iterator[Metric]:
    labels = ["webhook"]
    finished = CounterMetricFamily(
        "scalable_webhook_deliveries", "Finished deliveries.", labels=[*labels, "state"]
    )
    pending = GaugeMetricFamily("scalable_webhook_pending", "Deliveries that wait.", labels=labels)
    failing = GaugeMetricFamily("scalable_webhook_failing", "1 if the last attempt failed.", labels=labels)
    muted = GaugeMetricFamily("scalable_webhook_muted", "1 if the webhook is muted.", labels=labels)

    for webhook, count in list_webhooks():
        finished.add_metric([webhook.name, "delivered"], webhook.delivered)
        finished.add_metric([webhook.name, "failed"], webhook.failed)
        pending.add_metric([webhook.name], count)
        failing.add_metric([webhook.name], webhook.last_error is not None)
        muted.add_metric([webhook.name], webhook.muted_until_ms is not None)
    yield from (finished, pending, failing, muted)


# Certificates and the tokens for peers


def expiry_metrics() -> Iterator[Metric]:
    certificate_expiry = GaugeMetricFamily(
        "scalable_certificate_expiry_timestamp_seconds",
        "Expiry of a certificate that a node has in service.",
        labels=["node_url", "use"],
    )
    for url, statuses in certificates.list_statuses().items():
        for status in statuses:
            if status.certificate:
                expires_at_ms = status.certificate.validity.expires_at_ms
                certificate_expiry.add_metric([url, status.use], expires_at_ms / 1000)

    token_expiry = GaugeMetricFamily(
        "scalable_peer_token_expiry_timestamp_seconds", "Expiry of the token for a peer.", labels=["peer"]
    )
    for peer in peers.read_all():
        if validity := read_token_validity(peer):
            token_expiry.add_metric([peer.name], validity.expires_at_ms / 1000)

    yield from (certificate_expiry, token_expiry)


# Consumer lag

LAG_LABELS = ["topic", "subscription", "type"]
PENDING_GAUGES = {
    "pending_messages": "Unacknowledged messages that their key ranges have passed.",
    "blocked_keys": "Keys whose messages wait for a retry or for a consumer.",
    "failing_keys": "Blocked keys whose oldest message has failed.",
}


def lag_metrics() -> Iterator[Metric]:
    lag = GaugeMetricFamily(
        "scalable_subscription_lag_seconds",
        "Age of the oldest unacknowledged message, or its lower bound in Pulsar.",
        labels=LAG_LABELS,
    )
    suggested = GaugeMetricFamily(
        "scalable_subscription_suggested_consumers", "Consumers to keep up and catch up.", labels=LAG_LABELS
    )
    paused = GaugeMetricFamily(
        "scalable_subscription_paused", "1 if the subscription is paused, otherwise 0.", labels=LAG_LABELS
    )
    pending = {
        name: GaugeMetricFamily(f"scalable_subscription_{name}", text, labels=LAG_LABELS)
        for name, text in PENDING_GAUGES.items()
    }

    for subscription in read_lags():
        labels = [subscription.topic, subscription.name, subscription.type]
        lag.add_metric(labels, subscription.lag_ms / 1000)
        paused.add_metric(labels, int(subscription.is_paused))
        if subscription.counts_entries:  # The other figures need counts of messages.
            continue

        if subscription.type == "STREAM":
            for name, gauge in pending.items():
                gauge.add_metric(labels, getattr(subscription, name))

    for suggestion in read_suggestions():
        suggested.add_metric([suggestion.topic, suggestion.name, suggestion.type], suggestion.consumers)
    yield from (lag, suggested, paused, *pending.values())


# Storage and quotas

LOSS_COUNTERS = {
    "dropped_messages": "Unacknowledged messages deleted to make space, and skipped corrupt ones.",
    "expired_messages": "Unacknowledged messages deleted by a TTL.",
    "trimmed_messages": "Acknowledged messages deleted ahead of retention.",
    "expired_subscriptions": "Subscriptions deleted because they had no consumer.",
}


def storage_metrics() -> Iterator[Metric]:
    stats = read_storage_metrics()
    yield GaugeMetricFamily("scalable_storage_bytes", "Size of all messages.", value=stats.storage_bytes)
    yield GaugeMetricFamily(
        "scalable_pulsar_storage_bytes", "Size of the messages in Pulsar.", value=stored_bytes()
    )

    for name, text in LOSS_COUNTERS.items():
        yield CounterMetricFamily(f"scalable_{name}", text, value=stats.counters[name])

    available = GaugeMetricFamily("scalable_disk_available_bytes", "Disk space left for messages.")
    if stats.disk is not None:
        available.add_metric([], stats.disk.available_bytes())
    yield available

    dead_rows = GaugeMetricFamily("scalable_dead_rows", "Rows that await vacuum.", labels=["table"])
    for table, count in stats.dead_rows.items():
        dead_rows.add_metric([table], count)
    yield dead_rows

    yield from _payload_table_metrics(stats.payload_tables)
    yield from _usage_metrics(stats)
    yield from _loss_metrics(stats)


def _payload_table_metrics(tables: Sequence[PayloadTable]) -> Iterator[Metric]:
    counts = GaugeMetricFamily("scalable_payload_tables", "Payload tables.", labels=["state"])
    sizes = GaugeMetricFamily("scalable_payload_table_bytes", "Size of the payload tables.", labels=["state"])
    for state in get_args(State):
        tables_in_state = [table for table in tables if table.state == state]
        counts.add_metric([state], len(tables_in_state))
        sizes.add_metric([state], sum(table.size_bytes for table in tables_in_state))
    yield from (counts, sizes)

    yield CounterMetricFamily(
        "scalable_payload_table_truncations",
        "Payload tables that were emptied.",
        value=sum(table.truncations for table in tables),
    )
    yield CounterMetricFamily(
        "scalable_moved_payload_bytes",
        "Payloads that were copied to free their table.",
        value=sum(table.moved_bytes for table in tables),
    )


def node_storage_metrics() -> Iterator[Metric]:
    rejected = CounterMetricFamily(
        "scalable_rejected_appends", "Appends rejected for lack of space.", labels=["quota"]
    )
    for quota, count in quotas.rejections.items():
        rejected.add_metric([quota], count)
    yield rejected

    for metric in pulsar_cluster.ALL:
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
        backlog.add_metric([name], usage.largest_backlog_bytes)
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


# The capacity report

MAX_OUTLOOK_SERIES = 200


def capacity_metrics() -> Iterator[Metric]:
    created = GaugeMetricFamily(
        "scalable_capacity_report_timestamp_seconds", "Creation of the latest capacity report."
    )
    days_left = GaugeMetricFamily(
        "scalable_capacity_days_left", "Days until a resource runs out.", labels=["kind", "resource"]
    )

    report = capacity_metadata.read_latest()
    if report:
        created.add_metric([], report.created_at_ms / 1000)
    if report and not capacity.is_stale(report):
        outlooks = capacity.list_dated_outlooks(
            report, fewer_days_than=HORIZON_DAYS + 1, limit=MAX_OUTLOOK_SERIES
        )
        for outlook in outlooks:
            days_left.add_metric(
                [outlook.resource.kind, owner_path(outlook.resource)], outlook.days_left or 0
            )

    yield from (created, days_left)


# Transactions


def transaction_metrics() -> Iterator[Metric]:
    stats = transactions.read_stats()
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


def node_transaction_metrics() -> Iterator[Metric]:
    ended = CounterMetricFamily(
        "scalable_transactions_ended", "Transactions that this node ended.", labels=["outcome"]
    )
    for state, count in transactions.outcomes.items():
        ended.add_metric([state.lower()], count)
    yield ended


# Replication, by peer

_PEER_GAUGES = {
    "links_with_gaps": ("scalable_replication_links_with_gaps", "Topics with an unacknowledged gap."),
    "msg_rate": ("scalable_replication_messages_per_second", "Messages sent to the peer per second."),
    "byte_rate": ("scalable_replication_bytes_per_second", "Bytes sent to the peer per second."),
    "backlog_messages": ("scalable_replication_backlog_messages", "Messages that wait for the peer."),
    "backlog_bytes": ("scalable_replication_backlog_bytes", "Size of the messages that wait for the peer."),
    "lag_seconds": ("scalable_replication_lag_seconds", "Age of the oldest message that waits for the peer."),
    "quota_ratio": ("scalable_replication_quota_ratio", "Highest share of a backlog quota in use."),
}


def replication_metrics() -> Iterator[Metric]:
    totals_by_peer_id = link_metadata.summarize_peers(None)
    totals = {peer.name: totals_by_peer_id[peer.peer_id] for peer in peers.read_all()}

    links = GaugeMetricFamily("scalable_replication_links", "Replicated topics.", labels=["peer", "state"])
    for peer, total in totals.items():
        for state in LinkState:
            links.add_metric([peer, state.value], total.links.get(state, 0))
    yield links

    for attribute, (name, description) in _PEER_GAUGES.items():
        gauge = GaugeMetricFamily(name, description, labels=["peer"])
        for peer, total in totals.items():
            gauge.add_metric([peer], getattr(total, attribute))
        yield gauge

    source_lag = GaugeMetricFamily(
        "scalable_replication_source_lag_seconds",
        "Time since this installation had all messages of another one.",
        labels=["source"],
    )
    for source, lag_seconds in measure_source_lags().items():
        source_lag.add_metric([source], lag_seconds)
    yield source_lag


# Replicated subscriptions

REPLICATED_SUBSCRIPTION_LABELS = ["topic", "subscription"]
MAX_REPLICATED_SUBSCRIPTIONS = 200


def replicated_subscription_metrics() -> Iterator[Metric]:
    exchanged = GaugeMetricFamily(
        "scalable_replicated_subscription_exchange_timestamp_seconds",
        "Unix time of the last exchange of progress with a peer, or 0.",
        labels=REPLICATED_SUBSCRIPTION_LABELS,
    )
    conflict = GaugeMetricFamily(
        "scalable_replicated_subscription_conflict",
        "1 if a peer ignores the subscription.",
        labels=REPLICATED_SUBSCRIPTION_LABELS,
    )

    for topic, name, exchanged_at_ms, has_conflict in list_stalest(limit=MAX_REPLICATED_SUBSCRIPTIONS):
        exchanged.add_metric([str(topic), name], (exchanged_at_ms or 0) / 1000)
        conflict.add_metric([str(topic), name], has_conflict)
    yield from (exchanged, conflict)


# Service tokens

MAX_TOKEN_SERIES = 200


def token_metrics() -> Iterator[Metric]:
    expiry = GaugeMetricFamily(
        "scalable_token_expiry_timestamp_seconds",
        "Expiry of the latest token that a role uses.",
        labels=["token"],
    )

    for token in tokens.list_latest_in_use(now_ms=milliseconds(database_now())):
        validity = token.validity
        if validity and validity.lifetime_ms >= MIN_TOKEN_LIFETIME_MS:
            expiry.add_metric([token.token_id], validity.expires_at_ms / 1000)
        if len(expiry.samples) == MAX_TOKEN_SERIES:
            break
    yield expiry


# Migrations


def migration_metrics() -> Iterator[Metric]:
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
        labels = [str(migration.topic)]
        partitions = migration.details.partitions
        copied.add_metric(labels, sum(copy.copied_messages for copy in partitions))
        remaining.add_metric(labels, sum(copy.remaining_entries for copy in partitions))
        failing.add_metric(labels, int(migration.details.error is not None))
    for in_place in in_place_requests.list_unfinished():
        failing.add_metric([str(in_place.topic)], int(in_place.details.error is not None))
    yield from (copied, remaining, failing)


# Attached clusters


def attached_metrics() -> Iterator[Metric]:
    clusters = list_clusters()

    def gauge(name: str, description: str, value: Callable[[ClusterRecord], float]) -> Metric:
        family = GaugeMetricFamily(name, description, labels=["pulsar_cluster"])
        for record in clusters:
            family.add_metric([record.name], value(record))
        return family

    yield gauge(
        "scalable_attached_cluster_up",
        "1 if the cluster is connected.",
        lambda record: record.state == "CONNECTED",
    )
    yield gauge("scalable_attached_topics", "Mirrored topics.", lambda record: record.topics)
    yield gauge(
        "scalable_attached_stale_topics", "Topics without a current poll.", lambda record: record.stale_topics
    )
    yield gauge(
        "scalable_attached_managed_topics",
        "Topics taken over from Pulsar's autoscaler.",
        lambda record: record.managed_topics,
    )


# Limits of tenants and namespaces

MAX_LIMIT_SERIES = 200


def limit_metrics() -> Iterator[Metric]:
    labels = ["resource", "limit"]
    used = GaugeMetricFamily("scalable_limit_used", "Use of a tenant's or namespace's limit.", labels=labels)
    ratio = GaugeMetricFamily("scalable_limit_usage_ratio", "Used fraction of a limit.", labels=labels)

    for usage in limits.list_fullest(MAX_LIMIT_SERIES):
        used.add_metric([usage.path, usage.name], usage.used)
        ratio.add_metric([usage.path, usage.name], usage.ratio)
    yield from (used, ratio)


def node_limit_metrics() -> Iterator[Metric]:
    hits = CounterMetricFamily("scalable_limit_hits", "Refusals and waits at a limit.", labels=["limit"])
    counts = {**limits.refusals, **throttled, "auditBytesPerDay": audit.budgets.refusals["changes"]}
    for name, count in counts.items():
        hits.add_metric([name], count)
    yield hits

    yield CounterMetricFamily(
        "scalable_audit_omitted_denials",
        "Denied requests that the audit log only counted.",
        value=audit.budgets.refusals["denials"],
    )
