"""Queries behind the cluster-wide Prometheus metrics."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any, NamedTuple

from django.db import connection
from django.db.models import Count, F
from django.db.models.lookups import IsNull

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.moves import MoveReason
from scalable.domain.names import TOPIC_SCHEME, TopicName
from scalable.domain.operations import OperationKind, Outcome
from scalable.domain.segments import SegmentState
from scalable.metadata.autoscale import COUNTERS
from scalable.metadata.clock import database_now
from scalable.metadata.replication import standby
from scalable.models import ConsumerRegistration, Operation, Segment, SegmentLoad, Subscription, Topic

_TOTALS = """
SELECT
    (SELECT count(*) FROM scalable_topic),
    (SELECT coalesce(sum(active_segments), 0) FROM scalable_topic),
    (SELECT coalesce(sum(sealed_segments), 0) FROM scalable_topic),
    (SELECT count(*) FROM scalable_consumerregistration),
    (SELECT count(*) FROM scalable_assignment WHERE owner IS NOT NULL),
    (SELECT extract(epoch FROM clock_timestamp() - min(created_at)) FROM scalable_operation
      WHERE outcome IS NULL),
    (SELECT extract(epoch FROM clock_timestamp() - max(watermark)) FROM scalable_loadwatermark),
    (SELECT extract(epoch FROM clock_timestamp() - min(due_at)) FROM scalable_evaluation
      WHERE due_at <= clock_timestamp()),
    (SELECT count(*) FROM scalable_evaluation
      WHERE evaluated_at IS NOT NULL AND stale_after_seconds < (
            SELECT coalesce(extract(epoch FROM clock_timestamp() - max(watermark))::float, 'infinity')
              FROM scalable_loadwatermark)),
    (SELECT count(*) FROM scalable_evaluation WHERE failures > 0)
"""
# A single snapshot counts a concurrently deleted row exactly once: in its own table or in RetiredCount.
_COUNTERS = """
SELECT name, sum(count) FROM (
    SELECT 'flaps' AS name, coalesce(sum(flaps), 0) AS count FROM scalable_evaluation
    UNION ALL
    SELECT 'seals', coalesce(sum(sealed_segments), 0) FROM scalable_topic
    UNION ALL
    SELECT 'seals', count(*) FROM scalable_prunedsegment
    UNION ALL
    SELECT 'assignment_changes', coalesce(sum(assignment_generation), 0) FROM scalable_subscription
    UNION ALL
    SELECT 'failovers', coalesce(sum(greatest(term - 1, 0)), 0) FROM scalable_controllerlease
    UNION ALL
    SELECT 'operations.' || kind || '.' || outcome, count(*) FROM scalable_operation
     WHERE outcome IS NOT NULL GROUP BY kind, outcome
    UNION ALL
    SELECT name, count FROM scalable_retiredcount
) AS counters GROUP BY name
"""


@dataclass(frozen=True, slots=True)
class Totals:
    """Cluster-wide gauges. An age is None if there is nothing to measure."""

    topics: int
    active_segments: int
    sealed_segments: int
    consumers: int
    assignments: int
    oldest_operation_seconds: float | None
    watermark_age_seconds: float | None
    overdue_seconds: float | None
    load_unknown_topics: int
    failing_topics: int


@dataclass(frozen=True, slots=True)
class TopicMetricsRecord:
    """The autoscaler metrics of one topic."""

    incarnation: int
    name: str
    active_segments: int
    evaluated_seconds_ago: float | None
    counters: Mapping[str, int]
    is_split_capped: bool
    is_merge_capped: bool


@dataclass(frozen=True, slots=True)
class ClusterCounters:
    """Monotonic counters that include deleted rows. `operations` is keyed by (kind, outcome)."""

    flaps: int
    seals: int
    assignment_changes: int
    failovers: int
    moves: Mapping[str, int]
    operations: Mapping[tuple[str, str], int]


class SubscriptionLag(NamedTuple):
    topic: str
    name: str
    type: str
    lag_ms: int
    pending_messages: int
    blocked_keys: int
    failing_keys: int
    is_paused: bool
    counts_entries: bool


class SuggestedConsumers(NamedTuple):
    topic: str
    name: str
    type: str
    consumers: int


def read_totals() -> Totals:
    with connection.cursor() as cursor:
        cursor.execute(_TOTALS)
        row: tuple[Any, ...] = cursor.fetchone()

    counts = [int(value) for value in row[:5]]
    ages_seconds = [None if value is None else float(value) for value in row[5:8]]
    load_unknown_topics, failing_topics = row[8:]
    columns: list[Any] = [*counts, *ages_seconds, load_unknown_topics, failing_topics]
    return Totals(*columns)


def read_counters() -> ClusterCounters:
    """Return the cluster-wide counters, with a zero for operation outcomes that have not occurred."""
    with connection.cursor() as cursor:
        cursor.execute(_COUNTERS)
        counts = {name: int(count) for name, count in cursor.fetchall()}

    operations = {
        (kind.value, outcome.value): counts.get(f"operations.{kind.value}.{outcome.value}", 0)
        for kind, outcome in product(OperationKind, Outcome)
    }
    moves = {reason.value: counts.get(f"moves.{reason}", 0) for reason in MoveReason}
    return ClusterCounters(
        flaps=counts["flaps"],
        seals=counts["seals"],
        assignment_changes=counts["assignment_changes"],
        failovers=counts["failovers"] - sum(moves.values()),  # Both begin a new term.
        moves=moves,
        operations=operations,
    )


def running_operations() -> dict[str, int]:
    """Count unfinished operations by kind."""
    rows = Operation.objects.filter(outcome=None).values_list("kind").annotate(count=Count("pk"))
    return {kind.value: 0 for kind in OperationKind} | dict(rows)


def topics(*, limit: int) -> list[TopicMetricsRecord]:
    """Return metrics for the `limit` busiest non-system topics. Older topics win ties."""
    rows = Topic.objects.filter(evaluation__isnull=False).select_related("namespace", "evaluation")
    now = database_now()

    records = []
    for row in rows.order_by("-msg_rate_in", "pk")[:limit]:
        evaluation = row.evaluation
        evaluated_at = evaluation.evaluated_at
        record = TopicMetricsRecord(
            incarnation=row.pk,
            name=str(TopicName(row.namespace.tenant, row.namespace.name, row.name)),
            active_segments=row.active_segments,
            evaluated_seconds_ago=(now - evaluated_at).total_seconds() if evaluated_at else None,
            counters={name: getattr(evaluation, name) for name in COUNTERS},
            is_split_capped=evaluation.is_split_capped,
            is_merge_capped=evaluation.is_merge_capped,
        )
        records.append(record)
    return records


def count_registrations(subscription_ids: Collection[int]) -> dict[int, int]:
    rows = ConsumerRegistration.objects.filter(subscription__in=subscription_ids)
    return dict(rows.values_list("subscription_id").annotate(count=Count("*")))


def most_lagging(*, limit: int) -> list[SubscriptionLag]:
    """Return the subscriptions with the highest known lag, excluding those of system topics."""
    rows = Subscription.objects.filter(stats__has_lag=True).exclude(topic__namespace__tenant=SYSTEM_TENANT)
    columns: Any = rows.order_by("-stats__lag_ms", "name", "pk").values_list(
        "topic__namespace__tenant",
        "topic__namespace__name",
        "topic__name",
        "name",
        "type",
        "stats__lag_ms",
        "stats__pending_messages",
        "stats__blocked_keys",
        "stats__failing_keys",
        IsNull(F("paused_at"), False),
        "topic__stats__counts_entries",
    )
    return [
        SubscriptionLag(f"{TOPIC_SCHEME}{tenant}/{namespace}/{topic}", *values)
        for tenant, namespace, topic, *values in columns[:limit]
    ]


def list_suggestions() -> list[SuggestedConsumers]:
    """Return the suggestions of all subscriptions whose messages are counted, except for system topics."""
    rows = Subscription.objects.filter(stats__has_lag=True).exclude(topic__namespace__tenant=SYSTEM_TENANT)
    path = "topic__namespace__tenant", "topic__namespace__name", "topic__name"
    columns: Any = rows.exclude(topic__stats__counts_entries=True).values_list(
        *path, "name", "type", "stats__suggested_consumers", "pk", "replicated"
    )

    measured = list(columns)
    sharing_by_id = standby.read_sharing([key for *_, key, replicated in measured if replicated])

    suggestions = []
    for tenant, namespace, topic, name, kind, consumers, subscription_id, _ in measured:
        sharing = sharing_by_id.get(subscription_id)
        is_standby = sharing is not None and not sharing.expects_consumers
        topic_name = f"{TOPIC_SCHEME}{tenant}/{namespace}/{topic}"
        suggestions.append(SuggestedConsumers(topic_name, name, kind, 0 if is_standby else consumers))
    return suggestions


def segment_rates(
    incarnations: Collection[int], *, limit: int
) -> Iterator[tuple[int, int, tuple[float | None, ...]]]:
    """Yield (incarnation, segment id, rates and node share) for the `limit` busiest active segments."""
    active_segments = Segment.objects.filter(topic_id__in=incarnations, state=SegmentState.ACTIVE)
    active_keys = set(active_segments.values_list("topic_id", "segment_id"))
    rows = SegmentLoad.objects.filter(topic_id__in=incarnations).order_by(F("msg_rate_in").desc(), "pk")
    fields = ("topic_id", "segment_id", "msg_rate_in", "bytes_rate_in", "msg_rate_out", "bytes_rate_out")

    count = 0
    for topic_id, segment_id, *rates in rows.values_list(*fields, "node_share"):
        if (topic_id, segment_id) in active_keys and count < limit:
            count += 1
            yield topic_id, segment_id, tuple(rates)
