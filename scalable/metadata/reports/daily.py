"""Queries for the daily reports. Each read takes the topics that the caller may see."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import date, datetime, timedelta
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from django.conf import settings
from django.db.models import Count, Max, Q, QuerySet, Sum

from scalable.domain.reports.daily import Order, TopicDay
from scalable.models import DailyReport, LoadGap, Topic, TopicReport

ROWS_PER_STATEMENT = 200
KEPT_GAP_DAYS = 1_000
_SUMMED = ("messages", "overloaded_minutes", "unjudged_minutes")
_BYTES = ("bytes_in", "bytes_out")
_ORDERS: Mapping[Order, str] = {
    "messages": "messages",
    "peakLoad": "peak_load",
    "overloadedMinutes": "overloaded_minutes",
}
_decode = msgspec.json.Decoder(TopicDay).decode


class ReportRecord(NamedTuple):
    """The part of a report that is the same for all callers."""

    day: date
    created_at_ms: int
    from_ms: int
    to_ms: int
    step_ms: int
    unreadable_files: int
    lacks_samples: bool
    replayed_from_ms: int | None


class Totals(NamedTuple):
    """Some topics' share of a report."""

    topics: int = 0
    overloaded_topics: int = 0
    peak_load: float = 0
    messages: float = 0
    overloaded_minutes: float = 0
    unjudged_minutes: int = 0
    bytes_in: float | None = 0
    bytes_out: float | None = 0


def replace(report: ReportRecord, lines: Iterable[bytes]) -> None:
    """Store a day's report, without the topics that no longer exist. Raises msgspec.DecodeError."""
    DailyReport.objects.filter(day=report.day).delete()
    stored = DailyReport.objects.create(**report._asdict())

    topic_names = read_topic_names()
    rows = (
        TopicReport(
            report=stored,
            topic_id=day.incarnation,
            content=msgspec.json.encode(day).decode(),
            **{name: getattr(day, name) for name in ("peak_load", *_SUMMED, *_BYTES)},
        )
        for day in map(_decode, lines)
        if topic_names.get(day.incarnation) == day.topic
    )
    while batch := list(islice(rows, ROWS_PER_STATEMENT)):
        TopicReport.objects.bulk_create(batch)


def read_topic_names() -> dict[int, str]:
    """Return each topic's name by incarnation.

    After a restore from a backup, another topic can have an incarnation that is in the history.
    """
    names = Topic.objects.values_list("pk", "namespace__tenant", "namespace__name", "name")
    return {key: f"topic://{tenant}/{namespace}/{name}" for key, tenant, namespace, name in names}


def delete_old(*, keep: int) -> None:
    """Delete all but the most recently created reports."""
    newest_reports = DailyReport.objects.order_by("-created_at_ms")[:keep]
    DailyReport.objects.exclude(day__in=newest_reports.values("day")).delete()


def to_day(time_ms: int) -> date:
    return datetime.fromtimestamp(time_ms / 1000, settings.SCALABLE_HISTORY_ZONE).date()


def add_gap(*, from_ms: int, to_ms: int) -> None:
    """Record that the days of this period lack samples, and forget very old gaps."""
    first, last = to_day(from_ms), to_day(to_ms)
    count = min((last - first).days + 1, KEPT_GAP_DAYS)
    days = (last - timedelta(days=days_back) for days_back in range(count))
    LoadGap.objects.bulk_create((LoadGap(day=day) for day in days), ignore_conflicts=True)
    LoadGap.objects.filter(day__lte=last - timedelta(days=KEPT_GAP_DAYS)).delete()


def has_gap(day: date) -> bool:
    return LoadGap.objects.filter(day=day).exists()


def list_gaps() -> list[date]:
    return list(LoadGap.objects.order_by("day").values_list("day", flat=True))


def list_reports() -> list[ReportRecord]:
    return [
        ReportRecord(*row) for row in DailyReport.objects.order_by("day").values_list(*ReportRecord._fields)
    ]


def list_days_without_bytes() -> set[date]:
    """Return the days whose report was made by version 0.9 or older."""
    return set(TopicReport.objects.filter(bytes_in=None).values_list("report", flat=True).distinct())


def add_up(topics: QuerySet[Topic], days: Iterable[date]) -> dict[date, Totals]:
    """Return the totals of those days on which one of the topics had load."""
    aggregates = {
        "topics": Count("pk"),
        "overloaded_topics": Count("pk", filter=Q(overloaded_minutes__gt=0)),
        "peak_load": Max("peak_load"),
        # A report has the bytes of all its topics or of none, so a sum is complete or null.
        **{name: Sum(name) for name in (*_SUMMED, *_BYTES)},
    }

    rows: Any = TopicReport.objects.filter(topic__in=topics, report__in=list(days)).values_list("report")
    totals = rows.annotate(**{f"total_{name}": aggregates[name] for name in Totals._fields})
    return {day: Totals(*values) for day, *values in totals}


def page(
    topics: QuerySet[Topic], day: date, *, sort: Order, descending: bool, limit: int, offset: int
) -> list[TopicDay]:
    sign = "-" if descending else ""
    rows = _rows(topics, day).order_by(sign + _ORDERS[sort], "topic_id")
    return [_decode(content) for content in rows.values_list("content", flat=True)[offset : offset + limit]]


def find_topic_day(incarnation: int, day: date) -> TopicDay | None:
    rows = TopicReport.objects.filter(topic_id=incarnation, report_id=day)
    return next(map(_decode, rows.values_list("content", flat=True)), None)


def iterate_topic_days(day: date) -> Iterator[TopicDay]:
    contents = TopicReport.objects.filter(report_id=day).values_list("content", flat=True)
    return map(_decode, contents.iterator(ROWS_PER_STATEMENT))


def _rows(topics: QuerySet[Topic], day: date) -> QuerySet[TopicReport]:
    return TopicReport.objects.filter(topic__in=topics, report_id=day)
