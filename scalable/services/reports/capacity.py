"""Store the capacity report that Spark computes, and show each caller the part that it may see."""

from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import Scope, Subject
from scalable.domain.errors import CapacityReportNotFound
from scalable.domain.reports import capacity_views
from scalable.domain.reports.capacity import Activity, CapacityReport, Outlook, Usage
from scalable.domain.reports.capacity_views import Grouping, Measure, Ranking
from scalable.metadata.reports import capacity
from scalable.metadata.reports.capacity import ApplicationUsage, Counts, ReportRecord, Selection, UsageGroup
from scalable.services.access import authorization
from scalable.services.reports.daily import today


class UsageRequest(NamedTuple):
    """Which usage to list. `search` matches part of `tenant/namespace/topic`."""

    within: Scope
    search: str
    activity: Activity | None
    group_by: Grouping
    sort: Measure
    rank_by: Ranking
    descending: bool


@transaction.atomic
def store_report(*, report: CapacityReport) -> None:
    """Replace the stored report, unless that is about a later day. Safe to repeat."""
    stored = capacity.read_latest()
    # A report of a future day was made while the clock was wrong.
    if stored and report.day < stored.day <= today():
        return

    capacity.add(report)


def get_report() -> ReportRecord:
    """Return the latest report. Raises CapacityReportNotFound."""
    report = capacity.read_latest()
    if report is None:
        raise CapacityReportNotFound
    return report


def is_stale(report: ReportRecord) -> bool:
    return capacity_views.is_stale(report.day, today=today())


def list_outlooks(
    report: ReportRecord, *, subject: Subject, within: Scope, limit: int | None = None, offset: int = 0
) -> list[Outlook]:
    """Return what runs out, most urgent first. Only a superuser gets the cluster's resources."""
    selection = _select(subject, within)
    return capacity.list_outlooks(
        report, selection, with_cluster=subject.superuser, limit=limit, offset=offset
    )


def list_dated_outlooks(
    report: ReportRecord, *, fewer_days_than: int, limit: int | None = None
) -> list[Outlook]:
    """Return what runs out soonest in the whole installation."""
    everything = Selection(None, Scope())
    return capacity.list_outlooks(
        report, everything, with_cluster=True, fewer_days_than=fewer_days_than, limit=limit
    )


def add_up(
    report: ReportRecord, *, subject: Subject, within: Scope, search: str
) -> tuple[UsageGroup, Counts]:
    """Return the total usage of the topics that the subject may look up."""
    return capacity.add_up(report, _select(subject, within), search=search)


def list_usage(
    report: ReportRecord,
    request: UsageRequest,
    *,
    subject: Subject,
    limit: int | None = None,
    offset: int = 0,
) -> list[UsageGroup]:
    """Return the usage of the topics that the subject may look up, added up by tenant, namespace or topic."""
    return capacity.list_usage(
        report,
        _select(subject, request.within),
        search=request.search,
        activity=request.activity,
        group_by=request.group_by,
        sort=request.sort,
        rank_by=request.rank_by,
        descending=request.descending,
        limit=limit,
        offset=offset,
    )


def add_up_days(report: ReportRecord, groups: list[UsageGroup]) -> list[list[Usage]]:
    """Return each group's usage on each of the report's days."""
    return capacity.add_up_days(report, groups)


def list_applications(
    report: ReportRecord, *, subject: Subject, within: Scope, limit: int | None = None, offset: int = 0
) -> list[ApplicationUsage]:
    """Return each application's consumer-hours in the topics that the subject may look up."""
    return capacity.list_applications(report, _select(subject, within), limit=limit, offset=offset)


def _select(subject: Subject, within: Scope) -> Selection:
    return Selection(authorization.visible_scopes(subject=subject), within)
