"""The capacity report. A caller sees the topics that it may look up, and a superuser also the cluster."""

from collections.abc import Iterable, Sequence
from datetime import date
from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Query
from scalable.api.rest.common import FilterText, Identifier, NamespaceText, find_next_offset
from scalable.api.rest.openapi import BINARY_TYPE
from scalable.api.rest.router import BinaryResponse, Router
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import CapacityReportNotFound
from scalable.domain.names import NamespaceName, TopicName, validate_part
from scalable.domain.reports import capacity_views
from scalable.domain.reports.capacity import WEEK, Activity, Outlook, Usage, weekly_change
from scalable.domain.reports.capacity_views import MAX_PAGE_SIZE, MEASURES, Grouping, Measure, Ranking
from scalable.metadata.reports.capacity import ApplicationUsage, ReportRecord, UsageGroup
from scalable.services.reports import capacity
from scalable.services.reports.capacity import UsageRequest
from scalable.wire import rest
from scalable.wire.spreadsheets import encode_csv

api = Router("Load")

CAPACITY = "admin/v2/scalable-capacity"
DECIMALS = 4
OUTLOOK_COLUMNS = (
    *("kind", "owner", "verdict", "used", "limit", "weeklyGrowth"),
    *("daysLeft", "earliestDays", "latestDays", "runsOutOn", "provisional"),
)
USAGE_COLUMNS = (
    *("day", "tenant", "namespace", "topic", "topicCount"),
    *MEASURES,
    *(f"{measure}Change" for measure in MEASURES),
    *("activity", "idleDays", "unreadDays", "weekIncomplete"),
)
CONSUMER_COLUMNS = tuple(rest.ConsumerHours.__annotations__)
TRAFFIC_MEASURES = ("messagesIn", "bytesIn", "messagesOut", "bytesOut")

PageSize = Annotated[int, Meta(ge=1, le=MAX_PAGE_SIZE)]


class CapacityScopeQuery(Query):
    """`topic` takes precedence over `namespace`, and `namespace` over `tenant`."""

    tenant: NamespaceText = ""
    namespace: NamespaceText = ""
    topic: FilterText = ""

    def to_scope(self) -> Scope:
        if self.topic:
            topic = TopicName.resolve(self.topic)
            return Scope(topic.tenant, topic.namespace, topic.name)
        if self.namespace:
            namespace = NamespaceName.parse(self.namespace)
            return Scope(namespace.tenant, namespace.namespace)
        return Scope(validate_part(self.tenant, "tenant") if self.tenant else "")


class CapacityQuery(CapacityScopeQuery):
    """`search` matches part of `tenant/namespace/topic`."""

    search: FilterText = ""


@api.get(CAPACITY, Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def get_capacity_report(query: CapacityQuery, subject: Subject) -> rest.CapacityReport:
    """Get the latest capacity report, with the total usage of the caller's topics."""
    report = capacity.get_report()
    total, counts = capacity.add_up(report, subject=subject, within=query.to_scope(), search=query.search)
    (days,) = capacity.add_up_days(report, [total])

    return {
        "day": str(report.day),
        "createdAtMs": report.created_at_ms,
        "stale": capacity.is_stale(report),
        "recordedDays": [{"day": str(day.day), "complete": day.is_complete} for day in report.days],
        "comparedDays": report.compared_days,
        "tenantCount": counts.tenants,
        "namespaceCount": counts.namespaces,
        **_serialize_history(report, total, days),
    }


# What runs out first


class OutlooksQuery(CapacityScopeQuery):
    """The quotas around the selected scope are listed too, and so are the cluster's resources."""

    limit: PageSize = MAX_PAGE_SIZE
    offset: Identifier = 0


@api.get(f"{CAPACITY}/outlooks", Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def list_outlooks(query: OutlooksQuery, subject: Subject) -> rest.OutlookPage:
    """List what runs out first: the caller's storage quotas, and for a superuser the cluster's resources."""
    report = capacity.get_report()
    outlooks = capacity.list_outlooks(
        report, subject=subject, within=query.to_scope(), limit=query.limit + 1, offset=query.offset
    )

    return {
        "day": str(report.day),
        "outlooks": [_serialize_outlook(outlook, report.day) for outlook in outlooks[: query.limit]],
        "nextOffset": find_next_offset(outlooks, limit=query.limit, offset=query.offset),
    }


@api.get(f"{CAPACITY}/outlooks.csv", Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def export_outlooks(query: CapacityScopeQuery, subject: Subject) -> BinaryResponse:
    """Download all of the caller's outlooks as CSV."""
    report = capacity.get_report()

    rows = []
    for outlook in capacity.list_outlooks(report, subject=subject, within=query.to_scope()):
        fields: dict[str, object] = dict(_serialize_outlook(outlook, report.day))
        rows.append([str(report.day), *(fields[column] for column in OUTLOOK_COLUMNS)])

    return to_csv_file(f"outlooks-{report.day}.csv", ("day", *OUTLOOK_COLUMNS), rows)


def _serialize_outlook(outlook: Outlook, report_day: date) -> rest.ResourceOutlook:
    resource = outlook.resource
    runs_out_on = capacity_views.add_days(report_day, outlook.days_left)

    return {
        "kind": resource.kind,
        "owner": capacity_views.owner_path(resource) or None,
        "verdict": outlook.verdict,
        "summary": capacity_views.summarize(outlook, report_day),
        "fix": capacity_views.advise(outlook),
        "used": round_known(outlook.used),
        "limit": round_known(resource.limit),
        "weeklyGrowth": round_known(outlook.weekly_growth),
        "daysLeft": outlook.days_left,
        "runsOutOn": str(runs_out_on) if runs_out_on else None,
        "earliestDays": outlook.earliest_days,
        "latestDays": outlook.latest_days,
        "urgent": outlook.is_urgent,
        "provisional": outlook.is_provisional,
        "completeDays": outlook.complete_days,
        "growingNamespaces": list(outlook.growing_namespaces),
        "peaks": [
            {"day": str(peak.day), "complete": peak.is_complete, "value": round(peak.value, DECIMALS)}
            for peak in resource.peaks
        ],
        "nodes": resource.nodes,
        "busiestNode": resource.busiest_node,
        "busiestNodeRatio": round_known(resource.busiest_node_ratio),
    }


# Who uses what


class UsageExportQuery(CapacityQuery):
    """`activity` keeps only such topics. `rankBy=growth` sorts by the week's increase of `sort`."""

    group_by: Grouping = "topic"
    activity: Activity | None = None
    sort: Measure = "storageBytes"
    rank_by: Ranking = "size"
    descending: bool = True

    def to_request(self) -> UsageRequest:
        return UsageRequest(
            within=self.to_scope(),
            search=self.search,
            activity=self.activity,
            group_by=self.group_by,
            sort=self.sort,
            rank_by=self.rank_by,
            descending=self.descending,
        )


class UsageQuery(UsageExportQuery):
    limit: PageSize = MAX_PAGE_SIZE
    offset: Identifier = 0


@api.get(f"{CAPACITY}/usage", Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def list_usage(query: UsageQuery, subject: Subject) -> rest.UsagePage:
    """List the usage of the caller's topics by tenant, namespace or topic."""
    report = capacity.get_report()
    groups = capacity.list_usage(
        report, query.to_request(), subject=subject, limit=query.limit + 1, offset=query.offset
    )
    page = groups[: query.limit]
    days_of_groups = capacity.add_up_days(report, page)

    usage = [_serialize_usage(report, group, days) for group, days in zip(page, days_of_groups, strict=True)]
    return {
        "day": str(report.day),
        "usage": usage,
        "nextOffset": find_next_offset(groups, limit=query.limit, offset=query.offset),
    }


@api.get(f"{CAPACITY}/usage.csv", Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def export_usage(query: UsageExportQuery, subject: Subject) -> BinaryResponse:
    """Download the week's usage of all of the caller's tenants, namespaces or topics as CSV."""
    report = capacity.get_report()

    rows = []
    for group in capacity.list_usage(report, query.to_request(), subject=subject):
        usage = _serialize_usage(report, group, days=())
        changes = {f"{measure}Change": change for measure, change in usage["weeklyChange"].items()}
        fields: dict[str, object] = {"day": str(report.day), **usage, **usage["week"], **changes}
        rows.append([fields[column] for column in USAGE_COLUMNS])

    name = f"{query.activity or 'usage'}-by-{query.group_by}-{report.day}.csv"
    return to_csv_file(name, USAGE_COLUMNS, rows)


def _serialize_usage(report: ReportRecord, group: UsageGroup, days: Sequence[Usage]) -> rest.OwnerUsage:
    namespace = f"{group.tenant}/{group.namespace}"
    return {
        "tenant": group.tenant,
        "namespace": namespace if group.namespace else None,
        "topic": f"{namespace}/{group.topic}" if group.topic else None,
        "activity": group.activity,
        "idleDays": group.idle_days,
        "unreadDays": group.unread_days,
        **_serialize_history(report, group, days),
    }


def _serialize_history(report: ReportRecord, group: UsageGroup, days: Sequence[Usage]) -> rest.UsageHistory:
    incomplete_days = [report.days[index].day for index in group.incomplete_days]
    last_incomplete_day = max(incomplete_days, default=date.min)

    changes: dict[str, float | None] = {}
    for measure, name in zip(MEASURES, Usage.__struct_fields__, strict=True):
        change = weekly_change(getattr(group.compared_week, name), getattr(group.previous_week, name))
        changes[measure] = round_known(change)
    if last_incomplete_day > report.day - 2 * WEEK:
        changes |= dict.fromkeys(TRAFFIC_MEASURES)

    return {
        "topicCount": group.topic_count,
        "incompleteDays": [str(day) for day in incomplete_days],
        "weekIncomplete": last_incomplete_day > report.day - WEEK,
        "week": _serialize_amounts(group.week),
        "weeklyChange": changes,
        "days": [
            {"day": str(day.day), **_serialize_amounts(usage)}
            for day, usage in zip(report.days, days, strict=False)
        ],
    }


def _serialize_amounts(usage: Usage) -> rest.UsageAmounts:
    return {
        "messagesIn": usage.messages_in,
        "bytesIn": usage.bytes_in,
        "messagesOut": usage.messages_out,
        "bytesOut": usage.bytes_out,
        "storageBytes": usage.storage_bytes,
        "segmentHours": round(usage.segment_hours, DECIMALS),
    }


# What the consumers used


class ConsumerHoursQuery(CapacityScopeQuery):
    limit: PageSize = MAX_PAGE_SIZE
    offset: Identifier = 0


@api.get(f"{CAPACITY}/consumers", Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def list_consumer_hours(query: ConsumerHoursQuery, subject: Subject) -> rest.ConsumerHoursPage:
    """List each application's consumer-hours in the caller's topics, beside those of a fixed size."""
    report = capacity.get_report()
    applications = capacity.list_applications(
        report, subject=subject, within=query.to_scope(), limit=query.limit + 1, offset=query.offset
    )

    return {
        "day": str(report.day),
        "applications": [_serialize_application(usage) for usage in applications[: query.limit]],
        "nextOffset": find_next_offset(applications, limit=query.limit, offset=query.offset),
    }


@api.get(f"{CAPACITY}/consumers.csv", Permission.AUTHENTICATED, errors=[CapacityReportNotFound])
def export_consumer_hours(query: CapacityScopeQuery, subject: Subject) -> BinaryResponse:
    """Download the consumer-hours of all of the caller's applications as CSV."""
    report = capacity.get_report()

    rows = []
    for usage in capacity.list_applications(report, subject=subject, within=query.to_scope()):
        fields: dict[str, object] = dict(_serialize_application(usage))
        rows.append([str(report.day), *(fields[column] for column in CONSUMER_COLUMNS)])

    return to_csv_file(f"consumers-{report.day}.csv", ("day", *CONSUMER_COLUMNS), rows)


def _serialize_application(usage: ApplicationUsage) -> rest.ConsumerHours:
    return {
        "application": usage.name,
        "subscriptionCount": usage.subscription_count,
        "consumerHours": round(usage.consumer_hours, DECIMALS),
        "peakConsumers": usage.peak_consumers,
        "fixedConsumerHours": round(usage.fixed_hours, DECIMALS),
        "savedRatio": round(max(0, 1 - usage.consumer_hours / usage.fixed_hours), DECIMALS),
        "observedHours": round(usage.observed_hours, DECIMALS),
    }


def round_known(value: float | None) -> float | None:
    return None if value is None else round(value, DECIMALS)


def to_csv_file(name: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> BinaryResponse:
    headers = {"Content-Disposition": f'attachment; filename="{name}"'}
    return BinaryResponse(encode_csv(columns, rows), content_type=BINARY_TYPE, headers=headers)
