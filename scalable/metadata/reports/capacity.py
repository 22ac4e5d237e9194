"""Queries for the capacity report. Each read takes the part that the caller may see."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from django.contrib.postgres.aggregates import ArrayAgg
from django.core.exceptions import EmptyResultSet
from django.db import connection
from django.db.models import BitOr, Case, CharField, Count, F, Max, Q, Sum, Value, When
from django.db.models.functions import Concat

from scalable import models
from scalable.domain.access import SYSTEM_TENANT, Scope
from scalable.domain.reports.capacity import (
    CLUSTER_KINDS,
    HISTORY_DAYS,
    Activity,
    CapacityReport,
    Day,
    Outlook,
    TopicUsage,
    Usage,
)
from scalable.domain.reports.capacity_views import MEASURES, Grouping, Measure, Ranking
from scalable.metadata.access import visible_topics, whole_namespaces
from scalable.metadata.reports.activity import exclude_doubtful
from scalable.metadata.reports.owners import Owners, match_names, whole_tenants
from scalable.models import CapacityOutlook, CapacityUsage, Topic

ROWS_PER_STATEMENT = 200
KEPT_REPORTS = 2
"""The previous report stays, so that a request that has started to read it gets all of it."""

_WEEKS = ("week", "compared_week", "previous_week")
_DAILY_SUMS = """
SELECT member.group_index, item.position - 1, sum(item.value)
FROM unnest(%s::bigint[], %s::int[]) AS member (id, group_index)
JOIN scalable_capacityusage u USING (id), unnest(u.days) WITH ORDINALITY AS item (value, position)
WHERE item.value <> 0 GROUP BY 1, 2
"""
_APPLICATION_SUMS = """
SELECT item.name, count(*), sum(consumer_hours), sum(peak_consumers), sum(peak_consumers * observed_hours),
       max(observed_hours)
FROM scalable_capacityusage, jsonb_to_recordset(subscriptions)
    AS item (name text, consumer_hours float8, observed_hours float8, peak_consumers integer)
WHERE id IN ({selected}) GROUP BY 1 ORDER BY 3 DESC, 1 LIMIT %s OFFSET %s
"""


class ReportRecord(NamedTuple):
    """The part of a report that is the same for all callers."""

    report_id: int
    day: date
    created_at_ms: int
    days: tuple[Day, ...]
    compared_days: int


@dataclass(frozen=True, slots=True)
class Selection:
    """The part of a report `within` one scope. It also lies in the caller's `scopes`, unless that is None."""

    scopes: Collection[Scope] | None
    within: Scope


class UsageGroup(NamedTuple):
    """The sum of some rows. `topic` is empty for deleted topics, and the last three fields need a topic.

    `incomplete_days` are the positions, among the report's days, of those on which traffic went uncounted.
    """

    tenant: str
    namespace: str
    topic: str
    topic_count: int
    week: Usage
    compared_week: Usage
    previous_week: Usage
    row_ids: list[int]
    incomplete_days: list[int]
    activity: Activity | None = None
    idle_days: int | None = None
    unread_days: int | None = None


class ApplicationUsage(NamedTuple):
    """The sum of the subscriptions of one name. `fixed_hours` sizes each of them for its own peak."""

    name: str
    subscription_count: int
    consumer_hours: float
    peak_consumers: int
    fixed_hours: float
    observed_hours: float


class Counts(NamedTuple):
    tenants: int
    namespaces: int


# Store a report


def add(report: CapacityReport) -> None:
    """Store a report as the latest, and delete old ones."""
    stored = models.CapacityReport.objects.create(
        day=report.day,
        created_at_ms=report.created_at_ms,
        days=msgspec.to_builtins(report.days),
        compared_days=report.compared_days,
    )
    owners = Owners()

    outlooks = _build_outlooks(stored, report.outlooks, owners)
    CapacityOutlook.objects.bulk_create(outlooks, batch_size=ROWS_PER_STATEMENT)

    rows = (_build_usage(stored, topic, report.days, owners) for topic in report.topics)
    while batch := list(islice(rows, ROWS_PER_STATEMENT)):
        CapacityUsage.objects.bulk_create(batch)

    newest_reports = models.CapacityReport.objects.order_by("-pk")[:KEPT_REPORTS]
    models.CapacityReport.objects.exclude(pk__in=newest_reports.values("pk")).delete()


def _build_outlooks(
    report: models.CapacityReport, outlooks: Sequence[Outlook], owners: Owners
) -> Iterator[CapacityOutlook]:
    for rank, outlook in enumerate(outlooks):
        resource = outlook.resource
        path = tuple(part for part in (resource.tenant, resource.namespace, resource.name) if part)
        owner_id = owners.ids.get(path)
        is_topic_gone = resource.name and owner_id != resource.incarnation
        if is_topic_gone:
            continue

        yield CapacityOutlook(
            report=report,
            rank=rank,
            kind=resource.kind,
            owner_id=owner_id,
            days_left=outlook.days_left,
            content=msgspec.json.encode(outlook).decode(),
        )


def _build_usage(
    report: models.CapacityReport, topic: TopicUsage, days: Sequence[Day], owners: Owners
) -> CapacityUsage:
    keys = owners.find_keys(
        topic.tenant,
        topic.namespace,
        topic.name or "",
        incarnation=topic.incarnation,
        created_at_ms=topic.created_at_ms,
    )

    by_day: Mapping[date, Usage] = {usage.day: usage for usage in topic.days}
    daily_values = []
    for day in days:
        daily_values += _to_values(by_day.get(day.day, Usage()))

    return CapacityUsage(
        report=report,
        tenant=topic.tenant,
        namespace=topic.namespace,
        name=topic.name or "",
        namespace_key=keys.namespace_key,
        incarnation=keys.topic_key,
        week=_to_values(topic.week),
        compared_week=_to_values(topic.compared_week),
        previous_week=_to_values(topic.previous_week),
        days=daily_values,
        activity=topic.activity or "",
        idle_days=topic.idle_days,
        unread_days=topic.unread_days,
        incomplete_days=sum(1 << index for index, day in enumerate(days) if day.day in topic.incomplete_days),
        subscriptions=msgspec.to_builtins(topic.subscriptions),
    )


def _to_values(usage: Usage) -> list[float]:
    return [float(getattr(usage, name)) for name in Usage.__struct_fields__]


def _to_usage(values: Sequence[float | None]) -> Usage:
    fields: dict[str, Any] = {
        name: (value or 0.0) if name == "segment_hours" else round(value or 0)
        for name, value in zip(Usage.__struct_fields__, values, strict=True)
    }
    return Usage(**fields)


def read_latest() -> ReportRecord | None:
    row = models.CapacityReport.objects.order_by("-pk").first()
    if row is None:
        return None
    days = msgspec.convert(row.days, tuple[Day, ...])
    return ReportRecord(row.pk, row.day, row.created_at_ms, days, row.compared_days)


# What runs out


def list_outlooks(
    report: ReportRecord,
    selection: Selection,
    *,
    with_cluster: bool,
    fewer_days_than: int | None = None,
    limit: int | None = None,
    offset: int = 0,
) -> list[Outlook]:
    """Return the outlooks of the quotas whose whole scope the caller may see, most urgent first.

    The quotas around the selected scope are included, because they also limit it.
    """
    within = selection.within
    tenants = whole_tenants(selection.scopes).filter(match_names(name=within.tenant))
    namespaces = whole_namespaces(selection.scopes).filter(
        match_names(tenant=within.tenant, name=within.namespace)
    )
    topics = visible_topics(selection.scopes).filter(
        match_names(namespace__tenant=within.tenant, namespace__name=within.namespace, name=within.topic)
    )

    rows = CapacityOutlook.objects.filter(
        Q(kind__in=CLUSTER_KINDS if with_cluster else ())
        | Q(kind="tenant_storage", owner_id__in=tenants.values("pk"))
        | Q(kind="total_storage", owner_id__in=namespaces.values("pk"))
        | Q(kind="storage", owner_id__in=topics.values("pk")),
        report_id=report.report_id,
    )
    if fewer_days_than is not None:
        rows = rows.filter(days_left__lt=fewer_days_than)

    contents = rows.order_by("rank").values_list("content", flat=True)[offset:][:limit]
    return [msgspec.json.decode(content, type=Outlook) for content in contents]


# Who uses what


def add_up(report: ReportRecord, selection: Selection, *, search: str) -> tuple[UsageGroup, Counts]:
    """Return the total of the selected usage, and how many owners it has."""
    totals = _select_usage(report, selection, search).aggregate(
        **_sums(),
        tenant_count=Count("tenant", distinct=True),
        namespace_count=Count(Concat("tenant", Value("/"), "namespace"), distinct=True),
    )

    counts = Counts(totals["tenant_count"], totals["namespace_count"])
    return _to_group(totals), counts


def list_usage(
    report: ReportRecord,
    selection: Selection,
    *,
    search: str,
    activity: Activity | None,
    group_by: Grouping,
    sort: Measure,
    rank_by: Ranking,
    descending: bool,
    limit: int | None,
    offset: int,
) -> list[UsageGroup]:
    rows = _select_usage(report, selection, search)
    if activity:
        unchanged = exclude_doubtful(Topic.objects.all(), activity, report_day=report.day)
        rows = rows.filter(activity=activity, incarnation__in=unchanged.values("pk"))

    if group_by == "tenant":
        names = ["tenant"]
    elif group_by == "namespace":
        names = ["tenant", "namespace"]
    else:
        names = ["tenant", "namespace", "topic"]
    groups = rows.values(*names).annotate(
        **_sums(),
        topic_activity=Max("activity"),
        topic_idle_days=Max("idle_days"),
        topic_unread_days=Max("unread_days"),
    )

    index = MEASURES.index(sort)
    growth = F(f"sum_compared_week_{index}") - F(f"sum_previous_week_{index}")
    key = growth if rank_by == "growth" else F(f"sum_week_{index}")
    ordered = groups.order_by(key.desc() if descending else key.asc(), *names)
    return [_to_group(group) for group in ordered[offset:][:limit]]


def add_up_days(report: ReportRecord, groups: Sequence[UsageGroup]) -> list[list[Usage]]:
    """Return each group's usage on each of the report's days."""
    row_ids = []
    group_indexes = []
    for index, group in enumerate(groups):
        row_ids += group.row_ids
        group_indexes += [index] * len(group.row_ids)

    sums = [[[0.0] * len(MEASURES) for _ in report.days] for _ in groups]
    with connection.cursor() as cursor:
        cursor.execute(_DAILY_SUMS, [row_ids, group_indexes])
        for group_index, position, value in cursor.fetchall():
            day_index, measure_index = divmod(position, len(MEASURES))
            sums[group_index][day_index][measure_index] = value

    return [[_to_usage(values) for values in days] for days in sums]


def list_applications(
    report: ReportRecord, selection: Selection, *, limit: int | None, offset: int
) -> list[ApplicationUsage]:
    """Return the applications that consumed the selected topics, those with the most consumer-hours first."""
    try:
        selected, values = _select_usage(report, selection, search="").values("pk").query.sql_with_params()
    except EmptyResultSet:
        return []

    with connection.cursor() as cursor:
        cursor.execute(_APPLICATION_SUMS.format(selected=selected), [*values, limit, offset])
        return [ApplicationUsage(*row) for row in cursor.fetchall()]


def _select_usage(report: ReportRecord, selection: Selection, search: str) -> Any:
    """Select the rows, and add `topic`: the name if the topic still exists, and else an empty text."""
    is_visible_topic = Q(incarnation__in=visible_topics(selection.scopes).values("pk"))
    topic = Case(When(is_visible_topic, then="name"), default=Value(""), output_field=CharField())
    rows: Any = CapacityUsage.objects.filter(report_id=report.report_id).exclude(tenant=SYSTEM_TENANT)
    rows = rows.annotate(topic=topic)

    if selection.scopes is not None:
        # Whoever may look up a whole namespace also sees what its deleted topics have used.
        rows = rows.filter(
            is_visible_topic | Q(namespace_key__in=whole_namespaces(selection.scopes).values("pk"))
        )
    if search:
        path = Concat("tenant", Value("/"), "namespace", Value("/"), "topic")
        rows = rows.alias(path=path).filter(path__icontains=search)

    within = selection.within
    return rows.filter(match_names(tenant=within.tenant, namespace=within.namespace, topic=within.topic))


def _sums() -> dict[str, Any]:
    """Return the aggregates that `_to_group` reads."""
    sums: dict[str, Any] = {}
    for week in _WEEKS:
        for index in range(len(MEASURES)):
            sums[f"sum_{week}_{index}"] = Sum(f"{week}__{index}")

    sums["incomplete_bits"] = BitOr("incomplete_days", default=0)
    return {**sums, "topic_count": Count("pk", filter=~Q(topic="")), "row_ids": ArrayAgg("pk")}


def _read_week(row: Mapping[str, Any], week: str) -> Usage:
    return _to_usage([row[f"sum_{week}_{index}"] for index in range(len(MEASURES))])


def _to_group(row: Mapping[str, Any]) -> UsageGroup:
    group = UsageGroup(
        tenant=row.get("tenant", ""),
        namespace=row.get("namespace", ""),
        topic=row.get("topic", ""),
        topic_count=row["topic_count"],
        week=_read_week(row, "week"),
        compared_week=_read_week(row, "compared_week"),
        previous_week=_read_week(row, "previous_week"),
        row_ids=row["row_ids"] or [],
        incomplete_days=[index for index in range(HISTORY_DAYS) if row["incomplete_bits"] >> index & 1],
    )
    if not group.topic:
        return group

    return group._replace(
        activity=row["topic_activity"] or None,
        idle_days=row["topic_idle_days"],
        unread_days=row["topic_unread_days"],
    )
