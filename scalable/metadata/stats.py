"""Queries for the measured stats of topics and subscriptions, and their history."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, cast

from django.db import connection, transaction
from django.db.models import (
    Aggregate,
    BigIntegerField,
    Case,
    Count,
    Exists,
    F,
    Max,
    OuterRef,
    Q,
    QuerySet,
    Sum,
    TextField,
    Value,
    When,
)
from django.db.models.fields.json import KeyTextTransform
from django.db.models.functions import Cast, Coalesce, Concat

from scalable.db.rows import update_rows
from scalable.domain.autoscale.schedules import next_change_ms
from scalable.domain.diagnosis.problems import Thresholds
from scalable.domain.pace import Pace, judge_pace
from scalable.domain.replication import SUBSCRIPTION_PREFIX
from scalable.domain.sizing import estimate_clear_seconds
from scalable.domain.stats import (
    LAGGING_MS,
    MAX_WINDOW_MS,
    MIN_GAP_MS,
    RATE_WINDOW_MS,
    RETENTION_BY_STEP_MS,
    Levels,
    Measurement,
    Rates,
    Traffic,
    rewind,
)
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX, is_record
from scalable.domain.subscriptions.jobs import (
    INTERVALS_BEHIND,
    MAX_INTERVAL_MS,
    RUNNING_SECONDS,
    Engine,
    StreamJob,
)
from scalable.domain.subscriptions.pauses import Pause
from scalable.domain.subscriptions.standby import Sharing
from scalable.domain.suggestions import ConsumerLimits, Suggestion
from scalable.metadata import consumer_history, presence, sizing, subscriptions
from scalable.metadata.clock import milliseconds, seconds_from_now
from scalable.metadata.dead_letters import count_dead_letters
from scalable.metadata.name_search import match_subscription
from scalable.metadata.rate_limits import IS_AT_RATE_LIMIT
from scalable.metadata.replication import standby
from scalable.metadata.stats_schedule import next_due_ms
from scalable.models import (
    ConsumerRegistration,
    StatsGap,
    Subscription,
    SubscriptionDelta,
    SubscriptionStats,
    Topic,
    TopicDelta,
    TopicStats,
)

# History

Topics = QuerySet[Topic] | list[int]
"""A query for topics, or their incarnations."""

TRAFFIC_COLUMNS = tuple(column.name for column in fields(Traffic))
SUBSCRIPTION_LEVEL_COLUMNS = ("backlog", "lag_ms", "stalled_since_ms", "lacks_lag")
MAX_EXPIRED_ROWS = 50_000
_CURRENT = -1
"""The `start_ms` that marks the current values among the deltas."""

# ON CONFLICT would also log a lock for each row. The locks on the stats rows already exclude other writers.
_ADD_HISTORY = """
MERGE INTO scalable_{owner}delta AS delta
USING (SELECT step_ms, %s::bigint / step_ms * step_ms AS start_ms, given.*
       FROM unnest(%s::integer[]) AS step_ms, unnest({arrays}) AS given (id, {columns})) AS added
ON (delta.{owner}_id, delta.step_ms, delta.start_ms) = (added.id, added.step_ms, added.start_ms)
WHEN MATCHED THEN UPDATE SET {sums}
WHEN NOT MATCHED THEN INSERT (step_ms, start_ms, {owner}_id, {columns})
    VALUES (step_ms, start_ms, id, {columns})
"""
_EXPIRE_HISTORY = """
DELETE FROM {table} WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM {table} WHERE step_ms = %s AND start_ms < %s LIMIT %s FOR UPDATE SKIP LOCKED))
"""
_NO_END = 2**63 - 1
_RECORD_RUN = """
WITH expired AS (DELETE FROM scalable_statsgap WHERE to_ms < %(expired_ms)s),
ended AS (
    INSERT INTO scalable_statsgap (from_ms, to_ms)
    SELECT from_ms, %(now_ms)s FROM scalable_statsgap WHERE to_ms = %(no_end)s AND from_ms < %(late_ms)s
    ON CONFLICT DO NOTHING
)
INSERT INTO scalable_statsgap (from_ms, to_ms) VALUES (%(now_ms)s, %(no_end)s)
ON CONFLICT (to_ms) DO UPDATE SET from_ms = excluded.from_ms
"""


def record_run(now_ms: int) -> None:
    """Store the time of the collector's run, and the gap since the previous one if that was long."""
    times = {"now_ms": now_ms, "late_ms": now_ms - MIN_GAP_MS, "expired_ms": now_ms - MAX_WINDOW_MS}
    with connection.cursor() as cursor:
        cursor.execute(_RECORD_RUN, {**times, "no_end": _NO_END})


def find_unmeasured(steps: range, now_ms: int) -> set[int]:
    """Return the steps that lie wholly in a gap between the collector's runs."""
    rows = StatsGap.objects.filter(to_ms__gt=steps.start, from_ms__lt=min(steps.stop, now_ms - MIN_GAP_MS))
    gaps = rows.filter(from_ms__lt=F("to_ms") - steps.step).values_list("from_ms", "to_ms")

    unmeasured_steps: set[int] = set()
    for from_ms, to_ms in gaps:
        unmeasured_steps.update(start_ms for start_ms in steps if from_ms < start_ms <= to_ms - steps.step)
    return unmeasured_steps


def add_history(
    owner: str, columns: Sequence[str], deltas: Mapping[int, Sequence[int]], *, at_ms: int
) -> None:
    """Add `deltas` to the history rows that cover `at_ms`, one row for each time resolution.

    `owner` is "topic" or "subscription". `deltas` maps the owner's id to one value for each column. The
    caller must hold the locks on the topics' stats rows.
    """
    rows = [(key, *values) for key, values in deltas.items() if any(values)]
    if not rows:
        return

    statement = _ADD_HISTORY.format(
        owner=owner,
        columns=", ".join(columns),
        arrays=", ".join("%s::bigint[]" for _ in rows[0]),
        sums=", ".join(f"{column} = delta.{column} + added.{column}" for column in columns),
    )

    arrays = [list(column) for column in zip(*rows, strict=True)]
    with connection.cursor() as cursor:
        cursor.execute(statement, [at_ms, list(RETENTION_BY_STEP_MS), *arrays])


def expire_history(now_ms: int) -> None:
    """Delete steps that ended before the retention of their resolution."""
    with connection.cursor() as cursor:
        for model in (TopicDelta, SubscriptionDelta):
            statement = _EXPIRE_HISTORY.format(table=model._meta.db_table)
            for step_ms, retention_ms in RETENTION_BY_STEP_MS.items():
                cursor.execute(statement, [step_ms, now_ms - retention_ms - step_ms, MAX_EXPIRED_ROWS])


def sum_traffic(topics: Topics, steps: range, *, by: str) -> dict[int, Traffic]:
    """Return the traffic of topics during the steps, grouped by "topic_id" or "start_ms"."""
    rows = TopicDelta.objects.filter(
        topic__in=topics, step_ms=steps.step, start_ms__gte=steps.start, start_ms__lt=steps.stop
    )
    sums = rows.values_list(by).annotate(*(Sum(column) for column in TRAFFIC_COLUMNS))
    return {key: Traffic(*values) for key, *values in sums}


def read_levels(topics: Topics, steps: range) -> list[Levels]:
    """Return the topics' total backlog, storage and segment count at the end of each time step."""
    current = TopicStats.objects.filter(topic__in=topics)
    deltas = TopicDelta.objects.filter(topic__in=topics)
    sums = {column: Sum(column) for column in Levels._fields}
    return [Levels(*values) for values in _rewind(current, deltas, sums, steps)]


def read_subscription_levels(subscription_id: int, steps: range) -> list[tuple[int, int | None]]:
    """Return a subscription's backlog and lag at the end of each step. An unknown lag is None."""
    current = SubscriptionStats.objects.filter(pk=subscription_id)
    deltas = SubscriptionDelta.objects.filter(subscription_id=subscription_id)
    sums: dict[str, Aggregate] = {column: Sum(column) for column in SUBSCRIPTION_LEVEL_COLUMNS}
    sums["lacks_lag"] = Count("pk", filter=Q(has_lag=False))
    # A stalled subscription's lag is not stored. It follows from the time at which the stall began.
    sums["lag_ms"] = Sum("lag_ms", filter=Q(stalled_since_ms=0))
    stored_levels = _rewind(current, deltas, sums, steps)
    measured_at_ms = current.values_list("subscription__topic__stats__measured_at_ms", flat=True).first() or 0

    levels = []
    for start_ms, (backlog, lag_ms, stalled_since_ms, lacks_lag) in zip(steps, stored_levels, strict=True):
        if stalled_since_ms:
            end_ms = min(start_ms + steps.step, measured_at_ms)
            lag_ms = max(0, end_ms - stalled_since_ms)
        levels.append((backlog, None if lacks_lag else lag_ms))
    return levels


def _to_history(row: SubscriptionStats) -> tuple[int, int, int, int]:
    """Return the values of `SUBSCRIPTION_LEVEL_COLUMNS`. A stalled subscription's lag counts as 0."""
    lag_ms = 0 if row.stalled_since_ms else row.lag_ms
    return row.backlog, lag_ms, row.stalled_since_ms, int(not row.has_lag)


def _rewind(
    current: QuerySet[Any], deltas: QuerySet[Any], columns: Mapping[str, Aggregate], steps: range
) -> list[Sequence[int]]:
    """Return the levels at the end of each step, by subtracting the later deltas from the current levels.

    `columns` maps each column of `deltas` to the sum over `current` that gives the column's current level.
    """
    deltas = deltas.filter(step_ms=steps.step, start_ms__gte=steps.start)
    delta_sums = deltas.values_list("start_ms").annotate(*(Sum(column) for column in columns))

    current = current.annotate(start_ms=Value(_CURRENT, BigIntegerField()))
    aggregates = {f"sum_{column}": aggregate for column, aggregate in columns.items()}
    current_sums = current.values_list("start_ms").annotate(**aggregates)

    # Read both tables in one statement, so that the last measurement and the deltas are consistent.
    sums_by_start = {}
    for start_ms, *sums in delta_sums.union(current_sums, all=True):
        sums_by_start[start_ms] = [value or 0 for value in sums]

    current_levels = sums_by_start.pop(_CURRENT, [0] * len(columns))
    return rewind(current_levels, sums_by_start, steps)


# Subscription lists and totals

_SUMMARY_COLUMNS = {
    "name": "name",
    "rate": "stats__ack_rate",
    "backlog": "stats__backlog",
    "lag": "stats__lag_ms",
    "topic": "topic_path",
    "deadLetters": "dead_letters",
}
_TOPIC_PATH = Concat(
    "topic__namespace__tenant",
    Value("/"),
    "topic__namespace__name",
    Value("/"),
    "topic__name",
    output_field=TextField(),
)
_INTERNAL_PREFIXES = (SUBSCRIPTION_PREFIX, REDRIVE_PREFIX)
"""The backlog of these subscriptions is a replication problem or a count of dead letters, and not lag."""
_HAS_RUNNING_JOB = Q(job_seen_at__gt=seconds_from_now(-RUNNING_SECONDS))
_LAG_THRESHOLD_SECONDS = Coalesce(
    *(
        Cast(KeyTextTransform("lag_seconds", column), BigIntegerField())
        for column in ("thresholds", "topic__thresholds", "topic__namespace__thresholds")
    ),
    Value(Thresholds().lag_seconds, BigIntegerField()),
)


@dataclass(frozen=True, slots=True)
class SubscriptionFilter:
    """Filters and sort order. See `match_subscription` for `search`. `name` must match exactly.

    `topic_search` is a case-insensitive substring of `tenant/namespace/topic`.
    """

    search: str = ""
    lagging: bool = False
    sort: str = "name"
    descending: bool = False
    name: str = ""
    topic_search: str = ""
    topic_properties: Mapping[str, str] = field(default_factory=dict)
    without_consumers: bool = False


@dataclass(frozen=True, slots=True)
class SubscriptionSummary:
    """One entry in a subscription list. The stats are None until the first measurement.

    They are also None while they are unknown, as they all are if the topic `is_stale`.
    `sharing` is None unless the subscription is replicated.
    """

    subscription_id: int
    incarnation: int
    name: str
    topic: str
    type: str
    exclusive: bool
    consumers: int
    backlog: int | None
    backlog_exact: bool
    lag_ms: int | None
    ack_rate: float | None
    consumer_capacity: float
    suggestion: Suggestion
    msg_rate_in: float
    active_segments: int
    thresholds: Thresholds
    job: StreamJob | None
    is_stalled: bool
    failing_keys: int
    sharing: Sharing | None = None
    pause: Pause | None = None
    rate_limit: int | None = None
    is_at_rate_limit: bool = False
    consumers_seen_at_ms: int | None = None
    lag_exact: bool = True
    is_stale: bool = False
    counts_entries: bool = False
    is_backlog_known: bool = True
    roles: Sequence[str] = ()

    @property
    def suggested_consumers(self) -> int:
        return self.suggestion.consumers

    @property
    def lag_seconds(self) -> float | None:
        return None if self.lag_ms is None else self.lag_ms / 1000

    @property
    def clears_in_seconds(self) -> int | None:
        # The rates count messages, so they do not tell how fast entries are cleared.
        if not self.is_lagging or self._is_held_up or self.counts_entries:
            return None

        # The measured rate is a mean, which can still include the time before the limit.
        ack_rate = self.ack_rate or 0
        if self.rate_limit is not None:
            ack_rate = self.rate_limit if self.is_at_rate_limit else min(ack_rate, self.rate_limit)
        return estimate_clear_seconds(
            backlog=self.backlog or 0, ack_rate=ack_rate, msg_rate_in=self.msg_rate_in
        )

    @property
    def _is_held_up(self) -> bool:
        """Whether the oldest message stays while newer ones pass it.

        The acknowledgement rate then does not tell when the backlog will clear.
        """
        if not self.is_stalled:
            return False

        newer_messages = self.msg_rate_in * min(self.lag_ms or 0, RATE_WINDOW_MS) / 1000
        return self.failing_keys > 0 or (self.backlog or 0) < newer_messages

    @property
    def pace(self) -> Pace | None:
        """None while nothing reads the subscription, or its lag is unknown."""
        if self.pause or self.lag_ms is None or not (self.consumers or self.job):
            return None

        return judge_pace(
            lag_ms=self.lag_ms - (self.job.expected_lag_ms if self.job else 0),
            threshold_ms=self.thresholds.lag_seconds * 1000,
            need=self.suggestion.need,
            ack_rate=None if self.job else self.ack_rate,  # A job acknowledges a whole run at once.
            msg_rate_in=self.msg_rate_in,
        )

    @property
    def is_lagging(self) -> bool:
        if self.pause or (self.sharing and self.sharing.is_covered):
            return False

        expected_lag_ms = self.job.expected_lag_ms if self.job else 0
        excess_ms = (self.lag_ms or 0) - expected_lag_ms
        return self.thresholds.is_lagging(excess_ms) and not self.name.startswith(_INTERNAL_PREFIXES)


@dataclass(frozen=True, slots=True)
class Totals:
    """Sums over a set of topics. `measured_at_ms` is the time of the newest measurement.

    `rates` leaves out the `topics_without_rates`, and is None if that is all of them. `levels` has the last
    known values of the `stale_topics`.
    """

    topics: int
    subscriptions: int
    lagging_subscriptions: int
    rates: Rates | None
    levels: Levels
    measured_at_ms: int | None
    topics_without_rates: int
    stale_topics: int
    counts_entries: bool
    is_backlog_known: bool


def list_subscriptions(
    topics: Topics, criteria: SubscriptionFilter, *, limit: int | None, offset: int = 0
) -> list[SubscriptionSummary]:
    """Return a page of the topics' subscriptions, with a constant number of queries."""
    column = F(_SUMMARY_COLUMNS[criteria.sort])
    order = column.desc(nulls_last=True) if criteria.descending else column.asc(nulls_first=True)
    rows = _matching(topics, criteria).select_related("topic__namespace", "topic__stats", "stats")
    rows = rows.annotate(is_at_rate_limit=IS_AT_RATE_LIMIT)
    if criteria.sort == "deadLetters":
        rows = rows.alias(dead_letters=count_dead_letters(topics))
    rows = rows.order_by(order, "name", "pk").defer("stats__acknowledged")
    end = None if limit is None else offset + limit
    page = list(rows.annotate(is_running=_HAS_RUNNING_JOB)[offset:end])

    consumer_counts = count_consumers([row.pk for row in page], {row.topic_id for row in page})
    sharing_by_id = standby.read_sharing([row.pk for row in page if row.replicated])

    summaries = []
    for row in page:
        consumers = consumer_counts.get(row.pk, row.remote_consumers)
        job = _to_job(row, row.is_running)
        summaries.append(_to_summary(row, consumers, job, sharing_by_id.get(row.pk)))
    return summaries


def lagging_with_consumers(incarnations: list[int]) -> dict[int, dict[str, float]]:
    """Return the lag in seconds of the lagging subscriptions that have consumers, by topic and name.

    This is an input of the autoscaler, so it ignores the thresholds of problems. It includes paused
    subscriptions, whose consumers will need the segments to catch up.
    """
    lagging = Subscription.objects.filter(topic__in=incarnations, stats__lag_ms__gte=LAGGING_MS)
    rows = list(lagging.values_list("pk", "topic_id", "name", "stats__lag_ms"))

    lagging_ids = [subscription_id for subscription_id, *_ in rows]
    lagging_incarnations = {incarnation for _, incarnation, *_ in rows}
    consumer_counts = count_consumers(lagging_ids, lagging_incarnations)

    lags_by_topic: dict[int, dict[str, float]] = {}
    for subscription_id, incarnation, name, lag_ms in rows:
        if subscription_id in consumer_counts:
            lags_by_topic.setdefault(incarnation, {})[name] = lag_ms / 1000
    return lags_by_topic


def count_subscriptions(topics: Topics, criteria: SubscriptionFilter) -> int:
    return _matching(topics, criteria).count()


def sum_topics(topics: QuerySet[Topic]) -> Totals:
    sums = topics.aggregate(
        count=Count("pk"),
        newest=Max("stats__measured_at_ms"),
        without_rates=Count("pk", filter=Q(stats__has_rates=False)),
        stale=Count("pk", filter=Q(stats__is_stale=True)),
        unknown_backlogs=Count("pk", filter=Q(stats__is_backlog_known=False)),
        in_entries=Count("pk", filter=Q(stats__counts_entries=True)),
        **{f"total_{name}": Sum(f"stats__{name}") for name in (*Rates._fields, *Levels._fields)},
    )

    rates = Rates(*(round(sums[f"total_{name}"] or 0, 3) for name in Rates._fields))
    return Totals(
        topics=sums["count"],
        subscriptions=count_subscriptions(topics, SubscriptionFilter()),
        lagging_subscriptions=count_subscriptions(topics, SubscriptionFilter(lagging=True)),
        rates=None if 0 < sums["count"] == sums["without_rates"] else rates,
        levels=Levels(*(sums[f"total_{name}"] or 0 for name in Levels._fields)),
        measured_at_ms=sums["newest"],
        topics_without_rates=sums["without_rates"],
        stale_topics=sums["stale"],
        counts_entries=sums["in_entries"] > 0,
        is_backlog_known=sums["unknown_backlogs"] == 0,
    )


def _matching(topics: Topics, criteria: SubscriptionFilter) -> QuerySet[Subscription]:
    rows = Subscription.objects.filter(topic__in=topics)
    if criteria.topic_search or criteria.sort == "topic":
        rows = rows.alias(topic_path=_TOPIC_PATH).filter(topic_path__icontains=criteria.topic_search)
    if criteria.search:
        rows = rows.filter(match_subscription(criteria.search))
    if criteria.name:
        rows = rows.filter(name=criteria.name)
    if criteria.topic_properties:
        rows = rows.filter(topic__properties__contains=dict(criteria.topic_properties))
    if criteria.without_consumers:
        rows = filter_without_consumers(rows)
    return filter_lagging(rows) if criteria.lagging else rows


def filter_without_consumers(rows: QuerySet[Subscription]) -> QuerySet[Subscription]:
    """Keep the applications' subscriptions that have no consumer, even in its grace period, and no job."""
    connections = presence.live_connections().filter(
        incarnation=OuterRef("topic_id"), subscription_id=OuterRef("pk")
    )
    registrations = ConsumerRegistration.objects.filter(subscription=OuterRef("pk"))
    unused = exclude_internal(rows).filter(~Exists(connections), ~Exists(registrations), remote_consumers=0)
    return unused.exclude(_HAS_RUNNING_JOB)


def exclude_internal(rows: QuerySet[Subscription]) -> QuerySet[Subscription]:
    for prefix in _INTERNAL_PREFIXES:
        rows = rows.exclude(name__startswith=prefix)
    return rows


def filter_lagging(rows: QuerySet[Subscription]) -> QuerySet[Subscription]:
    """Keep the subscriptions whose last measured lag has reached their threshold.

    A standby's lag counts only at its active peer. The lag of a paused subscription is intended.
    """
    rows = exclude_internal(rows).filter(paused_at=None).alias(threshold=_LAG_THRESHOLD_SECONDS)
    interval_ms = Case(
        When(job_finished=True, then=MAX_INTERVAL_MS),
        When(_HAS_RUNNING_JOB, "job_interval_ms"),
        default=0,
        output_field=BigIntegerField(),
    )
    limit_ms = F("threshold") * 1000 + INTERVALS_BEHIND * interval_ms
    lagging = rows.filter(threshold__gt=0, stats__lag_ms__gte=limit_ms)

    sharing_by_id = standby.read_sharing(standby.list_replicated(lagging))
    return lagging.exclude(pk__in=[key for key, sharing in sharing_by_id.items() if sharing.is_covered])


def find_lagging_topics(incarnations: Collection[int]) -> set[int]:
    """Return those of the topics that have a lagging subscription."""
    lagging = filter_lagging(Subscription.objects.filter(topic__in=incarnations))
    return set(lagging.values_list("topic_id", flat=True).distinct())


def count_consumers(subscription_ids: Iterable[int], incarnations: Iterable[int]) -> dict[int, int]:
    """Count the consumers of subscriptions of these topics, including those in their grace period."""
    registered = ConsumerRegistration.objects.filter(subscription__in=subscription_ids)
    connected = presence.live_connections().filter(incarnation__in=incarnations)
    counts: dict[Any, int] = {}
    counts.update(registered.values_list("subscription_id").annotate(count=Count("*")))
    counts.update(
        connected.values_list("subscription_id").annotate(count=Count(presence.CLIENT, distinct=True))
    )
    return counts


def _to_job(row: Subscription, is_running: bool) -> StreamJob | None:
    if row.job_seen_at is None:
        return None

    engine = cast("Engine", row.job_engine)
    seen_at_ms = milliseconds(row.job_seen_at)
    if row.job_finished:
        return StreamJob(engine, seen_at_ms, row.job_interval_ms, "finished")
    return StreamJob(engine, seen_at_ms, row.job_interval_ms, "running" if is_running else "stopped")


def _to_summary(
    row: Subscription, consumers: int, job: StreamJob | None, sharing: Sharing | None
) -> SubscriptionSummary:
    stats: SubscriptionStats | None = getattr(row, "stats", None)
    topic_stats: TopicStats | None = getattr(row.topic, "stats", None)
    is_stale = bool(topic_stats and topic_stats.is_stale)

    if sharing:  # The stored flag can be a few seconds old.
        sharing = replace(sharing, has_consumers=consumers > 0)
    suggestion = sizing.read_record(stats).suggestion if stats else Suggestion(max(1, consumers))

    # The stored limits are those of the last measurement, and someone may just have changed them.
    overrides = row.consumer_limits, row.topic.consumer_limits, row.topic.namespace.consumer_limits
    limits = ConsumerLimits.resolve(*overrides, scheduled=suggestion.limits.scheduled)
    suggestion = Suggestion(suggestion.consumers, suggestion.reason, suggestion.need, limits)

    summary = SubscriptionSummary(
        subscription_id=row.pk,
        incarnation=row.topic_id,
        name=row.name,
        topic=str(row.topic),
        type=row.type,
        exclusive=row.exclusive,
        consumers=consumers,
        backlog=stats.backlog if stats and stats.is_backlog_known and not is_stale else None,
        is_backlog_known=stats.is_backlog_known if stats else True,
        backlog_exact=stats.backlog_exact if stats else True,
        lag_ms=stats.known_lag_ms if stats else None,
        lag_exact=stats.lag_exact if stats else True,
        ack_rate=stats.known_ack_rate if stats else None,
        consumer_capacity=stats.consumer_capacity if stats else 0,
        suggestion=suggestion if sharing is None or sharing.expects_consumers else suggestion.for_standby(),
        msg_rate_in=topic_stats.msg_rate_in if topic_stats else 0,
        active_segments=row.topic.active_segments,
        thresholds=Thresholds.resolve(row.thresholds, row.topic.thresholds, row.topic.namespace.thresholds),
        job=job,
        is_stalled=bool(stats and stats.stalled_since_ms),
        failing_keys=stats.failing_keys if stats else 0,
        sharing=sharing,
        pause=subscriptions.to_pause(row.paused_at, row.paused_until, row.paused_by),
        rate_limit=row.rate_limit,
        roles=row.roles,
        is_at_rate_limit=getattr(row, "is_at_rate_limit", False),
        consumers_seen_at_ms=stats.consumers_seen_at_ms if stats and not consumers else None,
        is_stale=is_stale,
        counts_entries=bool(topic_stats and topic_stats.counts_entries),
    )
    if is_record(row.name):
        return replace(summary, backlog=0, lag_ms=0, suggestion=Suggestion(0))
    return summary


# Measurements

_FLAG_COLUMNS = ("has_rates", "has_lag", "is_stale", "counts_entries", "is_backlog_known")
_MEASURED_COLUMNS = ("backlog", "lag_ms", "has_lag", "lag_exact", "backlog_exact", "acknowledged")
_COUNTED_COLUMNS = ("pending_messages", "blocked_keys", "failing_keys")
_STORED_COLUMNS = (
    *_MEASURED_COLUMNS,
    *sizing.COLUMNS,
    *_COUNTED_COLUMNS,
    "ack_rate",
    "has_ack_rate",
    "is_backlog_known",
    "stalled_since_ms",
    "consumers_seen_at_ms",
)
_PROTECT = "SELECT id FROM {table} WHERE id = ANY(%s::bigint[]) FOR KEY SHARE SKIP LOCKED"


def count_segments(incarnations: Collection[int]) -> list[tuple[int, str, int]]:
    """Return the incarnation, the tenant and the number of active segments of each topic that exists."""
    rows = Topic.objects.filter(pk__in=incarnations)
    return list(rows.values_list("pk", "namespace__tenant", "active_segments"))


def read_tenants(incarnations: Collection[int]) -> dict[int, str]:
    return dict(Topic.objects.filter(pk__in=incarnations).values_list("pk", "namespace__tenant"))


@transaction.atomic
def store_measurements(measurements: Mapping[int, Measurement], *, at_ms: int) -> None:
    """Store measurements by incarnation, unless a topic was deleted or has a newer measurement."""
    existing_incarnations = _protect(Topic, measurements)
    locked_rows = TopicStats.objects.select_for_update().filter(pk__in=existing_incarnations).order_by("pk")
    rows = [row for row in locked_rows if (row.measured_at_ms or 0) < at_ms]

    settings_by_topic = sizing.read_topic_settings([row.pk for row in rows])

    deltas = {}
    by_subscription = {}
    for row in rows:
        measurement = measurements[row.pk]
        elapsed_ms = at_ms - (row.measured_at_ms or 0)
        by_subscription.update(dict.fromkeys(measurement.subscriptions, (measurement, elapsed_ms)))

        previous_levels = Levels(row.backlog, row.storage_bytes, row.active_segments)
        deltas[row.pk] = _subtract(measurement.levels, previous_levels)

        # Consumers start and stop with a scaling window, even if the topic is idle.
        schedules = settings_by_topic[row.pk].schedules
        last_change_ms = next_change_ms(schedules, row.measured_at_ms or at_ms)
        if any(deltas[row.pk]) or (last_change_ms and last_change_ms <= at_ms):
            row.active_at_ms = at_ms
        due_at_ms = next_due_ms(measured_at_ms=at_ms, active_at_ms=row.active_at_ms)
        row.due_at_ms = min(due_at_ms, next_change_ms(schedules, at_ms) or due_at_ms)

        _assign_measurement(row, measurement)
        row.measured_at_ms = at_ms

    columns = [*Rates._fields, *Levels._fields, "lag_ms", "measured_at_ms", "active_at_ms", "due_at_ms"]
    update_rows(rows, [*columns, *_FLAG_COLUMNS])
    add_history("topic", Levels._fields, deltas, at_ms=at_ms)

    consumer_counts = count_consumers(list(by_subscription), list(measurements))
    _store_subscriptions(by_subscription, settings_by_topic, consumer_counts, at_ms)
    consumer_history.record([row.pk for row in rows], at_ms=at_ms)


def _assign_measurement(row: TopicStats, measurement: Measurement) -> None:
    row.msg_rate_in, row.byte_rate_in, row.msg_rate_out, row.byte_rate_out = measurement.rates or Rates()
    row.has_rates = measurement.rates is not None
    row.lag_ms = measurement.lag_ms or 0
    row.has_lag = measurement.lag_ms is not None

    row.backlog, row.storage_bytes, row.active_segments = measurement.levels
    row.is_stale = measurement.is_stale
    row.is_backlog_known = measurement.is_backlog_known
    row.counts_entries = measurement.counts_entries


def _store_subscriptions(
    measurements: Mapping[int, tuple[Measurement, int]],
    settings_by_topic: Mapping[int, sizing.TopicSettings],
    consumer_counts: Mapping[int, int],
    at_ms: int,
) -> None:
    """Store the stats of subscriptions, and add the changes to their history.

    `measurements` has, by subscription id, the measurement of the topic and the milliseconds since the
    topic's previous measurement.
    """
    subscription_ids = _protect(Subscription, measurements)
    is_sole = Exists(ConsumerRegistration.objects.filter(subscription=OuterRef("pk"), is_sole=True))
    rows = Subscription.objects.filter(pk__in=subscription_ids).select_related("stats")

    measured_rows = []
    for row in rows.annotate(is_sole=is_sole):
        topic, elapsed_ms = measurements[row.pk]
        first_stats = SubscriptionStats(acknowledged=topic.subscriptions[row.pk].acknowledged or {})
        measured = sizing.Measured(
            row=row,
            topic=topic,
            topic_settings=settings_by_topic[row.topic_id],
            previous=getattr(row, "stats", first_stats),
            consumers=consumer_counts.get(row.pk, row.remote_consumers),
            is_sole=row.is_sole,
            elapsed_ms=elapsed_ms,
        )
        measured_rows.append(measured)

    created_rows = []
    changed_rows = []
    deltas = {}
    for measured, sized in zip(measured_rows, sizing.size_all(measured_rows, at_ms=at_ms), strict=True):
        previous = measured.previous
        stats = _build_stats(measured, sized, at_ms)
        if not previous.pk:
            created_rows.append(stats)
        elif any(getattr(stats, column) != getattr(previous, column) for column in _STORED_COLUMNS):
            changed_rows.append(stats)
        deltas[stats.pk] = _subtract(_to_history(stats), _to_history(previous))

    SubscriptionStats.objects.bulk_create(created_rows, batch_size=1_000)
    update_rows(changed_rows, _STORED_COLUMNS)
    add_history("subscription", SUBSCRIPTION_LEVEL_COLUMNS, deltas, at_ms=at_ms)


def _build_stats(measured: sizing.Measured, sized: sizing.Sized, at_ms: int) -> SubscriptionStats:
    """Return the row that replaces the previous one, which has no primary key at the first measurement."""
    levels, previous, elapsed_ms = measured.levels, measured.previous, measured.elapsed_ms

    have_consumers_left = previous.pk and previous.consumers and not measured.consumers
    consumers_seen_at_ms = at_ms - elapsed_ms if have_consumers_left else previous.consumers_seen_at_ms

    # If the lag has grown by exactly the elapsed time, the oldest message is still the same.
    lag_ms = levels.lag_ms or 0
    is_stalled = previous.lag_ms > 0 and lag_ms == previous.lag_ms + elapsed_ms
    stalled_since_ms = at_ms - lag_ms if is_stalled else 0

    values = {column: getattr(levels.counts, column) for column in _COUNTED_COLUMNS}
    values |= sized.record.to_columns()
    return SubscriptionStats(
        pk=measured.row.pk,
        backlog=levels.backlog,
        backlog_exact=levels.backlog_exact,
        is_backlog_known=levels.is_backlog_known,
        lag_ms=lag_ms,
        has_lag=levels.lag_ms is not None,
        lag_exact=levels.lag_exact,
        acknowledged=levels.acknowledged or {},
        ack_rate=sized.ack_rate,
        has_ack_rate=levels.acknowledged is not None or levels.ack_rate is not None,
        stalled_since_ms=stalled_since_ms,
        consumers_seen_at_ms=consumers_seen_at_ms,
        **values,
    )


def _subtract(new_values: Sequence[int], old_values: Sequence[int]) -> list[int]:
    return [new - old for new, old in zip(new_values, old_values, strict=True)]


def _protect(model: type[Topic | Subscription], keys: Collection[int]) -> list[int]:
    """Block the deletion of rows until the commit, and return their ids. Skip rows being deleted."""
    with connection.cursor() as cursor:
        cursor.execute(_PROTECT.format(table=model._meta.db_table), [list(keys)])
        return [key for (key,) in cursor.fetchall()]
