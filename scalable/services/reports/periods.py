"""Keep each topic's daily usage and load, and add up the part of a period that a caller may see.

The usage comes from the export for Spark, and the load from Spark's daily report.
"""

from collections.abc import Sequence
from datetime import date
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import Scope, Subject
from scalable.domain.reports.periods import KEPT_DAYS, DayRange, parse_period
from scalable.domain.reports.usage_history import TopicDayUsage
from scalable.metadata.reports import daily as daily_metadata
from scalable.metadata.reports import periods
from scalable.metadata.reports.capacity import Selection
from scalable.metadata.reports.daily import ReportRecord
from scalable.metadata.reports.periods import DayRecord, GroupName, PeriodRequest, Sums
from scalable.services.access import authorization
from scalable.services.reports import daily


class PeriodReport(NamedTuple):
    """`days` are those of the period that have results. Without any, `total` is None."""

    period: DayRange
    days: list[DayRecord]
    first_kept_day: date | None
    total: Sums | None
    groups: list[tuple[GroupName, Sums]]


def list_finished_days() -> set[date]:
    """Return the days that need not be stored again."""
    return {record.day for record in periods.list_days() if record.is_over}


@transaction.atomic
def store_day(record: DayRecord, topics: Sequence[TopicDayUsage]) -> None:
    """Store or replace a day's usage. Safe to repeat."""
    periods.replace_day(record, topics)


def list_uncopied_reports() -> list[ReportRecord]:
    """Return the reports whose load their day lacks. They are older than its stored usage.

    Those of version 0.9 are left out. One of their false peaks would become the peak of a whole month.
    """
    copied_ms = {record.day: record.load_report_ms for record in periods.list_days()}
    wanted_days = copied_ms.keys() - daily_metadata.list_days_without_bytes()

    reports = [report for report in daily_metadata.list_reports() if report.day in wanted_days]
    return [report for report in reports if copied_ms[report.day] != report.created_at_ms]


@transaction.atomic
def copy_load(report: ReportRecord) -> None:
    """Add a stored report's load to its day. The load of the topics that were deleted stays unknown."""
    periods.write_load(
        report.day,
        daily_metadata.iterate_topic_days(report.day),
        report_ms=report.created_at_ms,
        is_complete=daily.is_complete(report),
        has_deleted_topics=False,
    )


@transaction.atomic
def delete_old_days() -> None:
    periods.delete_old(keep=KEPT_DAYS)


def add_up(
    period: str,
    request: PeriodRequest,
    *,
    subject: Subject,
    within: Scope,
    limit: int | None = None,
    offset: int = 0,
) -> PeriodReport:
    """Add up the topics that the subject may look up, including deleted ones. Raises InvalidParameter."""
    wanted = parse_period(period, today=daily.today())
    kept = periods.list_days()
    days = [record for record in kept if wanted.first <= record.day <= wanted.last]
    first_kept_day = kept[0].day if kept else None
    if not days:
        return PeriodReport(wanted, days, first_kept_day, total=None, groups=[])

    selection = Selection(authorization.visible_scopes(subject=subject), within)
    dates = [record.day for record in days]
    total, groups = periods.add_up(dates, selection, request, limit=limit, offset=offset)
    return PeriodReport(wanted, days, first_kept_day, total, groups)
