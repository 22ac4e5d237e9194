"""Usage and load in any kept period. A caller sees the topics that it may look up."""

from typing import Annotated, get_args

from msgspec import Meta

from scalable.api.rest.capacity import CAPACITY, DECIMALS, CapacityQuery, round_known, to_csv_file
from scalable.api.rest.common import Identifier, PageSize, find_next_offset
from scalable.api.rest.router import BinaryResponse, Router
from scalable.domain.access import Permission, Subject
from scalable.domain.reports.capacity_views import Grouping
from scalable.domain.reports.periods import PeriodMeasure, describe_days
from scalable.metadata.reports.periods import GroupName, PeriodRequest, Sums
from scalable.services.reports import periods
from scalable.services.reports.periods import PeriodReport
from scalable.wire import rest

api = Router("Load")

NAME_COLUMNS = {
    "tenant": ("tenant",),
    "namespace": ("tenant", "namespace"),
    "topic": ("tenant", "namespace", "topic", "deleted"),
    "property": ("property", "propertyValue", "propertyKnown"),
}
SUM_COLUMNS = ("topicCount", *get_args(PeriodMeasure), "trafficComplete", "loadComplete")


class PeriodExportQuery(CapacityQuery):
    """`period` is `last-month`, `this-month`, a month like `2027-01`, a day, or `FIRST_DAY..LAST_DAY`.

    `property` is the key of a property. It groups the topics by its value, instead of `groupBy`.
    """

    period: Annotated[str, Meta(max_length=100)] = "last-month"
    group_by: Grouping = "topic"
    property: Annotated[str, Meta(max_length=255, pattern=r"^[^\x00]*$")] = ""
    sort: PeriodMeasure = "bytesIn"
    descending: bool = True

    def to_request(self) -> PeriodRequest:
        return PeriodRequest(self.search, self.group_by, self.property, self.sort, self.descending)


class PeriodQuery(PeriodExportQuery):
    limit: PageSize = 100
    offset: Identifier = 0


@api.get(f"{CAPACITY}/period", Permission.AUTHENTICATED)
def get_period_report(query: PeriodQuery, subject: Subject) -> rest.PeriodReport:
    """Add up the usage and load of a period by tenant, namespace, topic or property."""
    report = periods.add_up(
        query.period,
        query.to_request(),
        subject=subject,
        within=query.to_scope(),
        limit=query.limit + 1,
        offset=query.offset,
    )

    return {
        "firstDay": str(report.period.first),
        "lastDay": str(report.period.last),
        "firstKeptDay": str(report.first_kept_day) if report.first_kept_day else None,
        **_serialize_gaps(report),
        "total": _serialize_sums(report.total) if report.total else None,
        "groups": [_serialize_group(name, sums) for name, sums in report.groups[: query.limit]],
        "nextOffset": find_next_offset(report.groups, limit=query.limit, offset=query.offset),
    }


@api.get(f"{CAPACITY}/period.csv", Permission.AUTHENTICATED)
def export_period_report(query: PeriodExportQuery, subject: Subject) -> BinaryResponse:
    """Download all groups of a period as CSV."""
    report = periods.add_up(query.period, query.to_request(), subject=subject, within=query.to_scope())
    first_day, last_day = map(str, report.period)

    # Each row names the gaps, because the file travels without the page that explains it.
    listed_gaps = _serialize_gaps(report)
    gaps = {
        "missingDays": describe_days(listed_gaps["missingDays"]),
        "partialDays": describe_days(listed_gaps["partialDays"]),
        "daysLackingLoad": describe_days(listed_gaps["daysLackingLoad"]),
    }
    shared = {"firstDay": first_day, "lastDay": last_day, "property": query.property, **gaps}

    grouping = "property" if query.property else query.group_by
    columns = ("firstDay", "lastDay", *NAME_COLUMNS[grouping], *SUM_COLUMNS, *gaps)
    rows = []
    for name, sums in report.groups:
        fields: dict[str, object] = {**shared, **_serialize_group(name, sums)}
        rows.append([fields[column] for column in columns])

    return to_csv_file(f"usage-by-{grouping}-{first_day}-to-{last_day}.csv", columns, rows)


def _serialize_gaps(report: PeriodReport) -> rest.PeriodGaps:
    recorded = {record.day for record in report.days}
    return {
        "missingDays": [str(day) for day in report.period.list_days() if day not in recorded],
        "partialDays": [str(record.day) for record in report.days if not record.is_complete],
        "daysLackingLoad": [str(record.day) for record in report.days if not record.is_load_complete],
    }


def _serialize_group(name: GroupName, sums: Sums) -> rest.PeriodGroup:
    namespace = f"{name.tenant}/{name.namespace}"
    return {
        "tenant": name.tenant,
        "namespace": namespace if name.namespace else None,
        "topic": f"{namespace}/{name.topic}" if name.topic else None,
        "deleted": name.is_deleted,
        "propertyValue": name.property_value,
        "propertyKnown": name.is_property_known,
        **_serialize_sums(sums),
    }


def _serialize_sums(sums: Sums) -> rest.PeriodSums:
    return {
        "topicCount": sums.topic_count,
        "messagesIn": sums.messages_in,
        "bytesIn": sums.bytes_in,
        "messagesOut": sums.messages_out,
        "bytesOut": sums.bytes_out,
        "storageBytes": sums.storage_bytes,
        "meanStorageBytes": sums.mean_storage_bytes,
        "segmentHours": round(sums.segment_hours, DECIMALS),
        "peakLoad": round_known(sums.peak_load),
        "overloadedMinutes": round_known(sums.overloaded_minutes),
        "trafficComplete": sums.is_traffic_complete,
        "loadComplete": sums.is_load_complete,
    }
