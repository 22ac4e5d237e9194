"""Queries for the daily reports. Each read takes the topics that the caller may see."""

from collections.abc import Iterable, Mapping
from datetime import date, timedelta
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from django.db.models import Count, F, Max, Q, QuerySet, Sum

from scalable.domain.reports import Order, TopicDay
from scalable.models import DailyReport, LoadGap, Topic, TopicReport

ROWS_PER_STATEMENT = 200
KEPT_GAP_DAYS = 1_000
_SUMMED = ("messages", "overloaded_minutes", "segment_hours", "needed_hours", "saved_hours")
_ORDERS: Mapping[Order, str] = {
    "messages": "messages",
    "peakLoad": "peak_load",
    "overloadedMinutes": "overloaded_minutes",
    "segmentHours": "segment_hours",
    "savedHours": "saved_hours",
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


class Totals(NamedTuple):
    """Some topics' share of a report."""

    topics: int = 0
    overloaded_topics: int = 0
    peak_load: float = 0
    messages: float = 0
    overloaded_minutes: float = 0
    segment_hours: float = 0
    needed_hours: float = 0
    saved_hours: float = 0


def replace(report: ReportRecord, lines: Iterable[bytes]) -> None:
    """Store a day's report, without the topics that no longer exist. Raises msgspec.DecodeError."""
    DailyReport.objects.filter(day=report.day).delete()
    stored = DailyReport.objects.create(**report._asdict())
    # After a restore from a backup, another topic can have an incarnation that is in the history.
    names = Topic.objects.values_list("pk", "namespace__tenant", "namespace__name", "name")
    existing = {key: f"topic://{tenant}/{namespace}/{name}" for key, tenant, namespace, name in names}
    rows = (
        TopicReport(
            report=stored,
            topic_id=day.incarnation,
            content=msgspec.json.encode(day).decode(),
            **{name: getattr(day, name) for name in ("peak_load", *_SUMMED)},
        )
        for day in map(_decode, lines)
        if existing.get(day.incarnation) == day.topic
    )
    while batch := list(islice(rows, ROWS_PER_STATEMENT)):
        TopicReport.objects.bulk_create(batch)


def delete_old(*, keep: int) -> None:
    """Delete all but the most recently created reports."""
    kept = DailyReport.objects.order_by("-created_at_ms")[:keep]
    DailyReport.objects.exclude(day__in=kept.values("day")).delete()


def add_gap(*, first: date, last: date) -> None:
    """Record that these days lack samples, and forget very old gaps."""
    count = min((last - first).days + 1, KEPT_GAP_DAYS)
    days = (last - timedelta(days=back) for back in range(count))
    LoadGap.objects.bulk_create((LoadGap(day=day) for day in days), ignore_conflicts=True)
    LoadGap.objects.filter(day__lte=last - timedelta(days=KEPT_GAP_DAYS)).delete()


def has_gap(day: date) -> bool:
    return LoadGap.objects.filter(day=day).exists()


def list_reports() -> list[ReportRecord]:
    return [
        ReportRecord(*row) for row in DailyReport.objects.order_by("day").values_list(*ReportRecord._fields)
    ]


def add_up(topics: QuerySet[Topic], days: Iterable[date]) -> dict[date, Totals]:
    """Return the totals of those days on which one of the topics had load."""
    aggregates = {
        "topics": Count("pk"),
        "overloaded_topics": Count("pk", filter=Q(overloaded_minutes__gt=0)),
        "peak_load": Max("peak_load"),
        **{name: Sum(name) for name in _SUMMED},
    }
    rows: Any = TopicReport.objects.filter(topic__in=topics, report__in=list(days)).values_list("report")
    totals = rows.annotate(**{f"total_{name}": aggregates[name] for name in Totals._fields})
    return {day: Totals(*values) for day, *values in totals}


def page(
    topics: QuerySet[Topic], day: date, *, sort: Order, descending: bool, limit: int, offset: int
) -> list[TopicDay]:
    rows = _rows(topics, day).order_by(f"{'-' if descending else ''}{_ORDERS[sort]}", "topic_id")
    return [_decode(content) for content in rows.values_list("content", flat=True)[offset : offset + limit]]


def list_worst(topics: QuerySet[Topic], day: date, *, limit: int) -> list[tuple[TopicDay, Any, Any]]:
    """Return up to `limit` of the most overloaded topics, and then as many of the most oversized.

    Each comes with its policy override and its namespace's.
    """
    rows = _rows(topics, day).values_list(
        "content", "topic__auto_scale_policy", "topic__namespace__auto_scale_policy"
    )
    overloaded = rows.filter(overloaded_minutes__gt=0).order_by("-overloaded_minutes", "topic_id")
    oversized = rows.filter(overloaded_minutes=0).order_by(F("needed_hours") - F("segment_hours"), "topic_id")
    found = (*overloaded[:limit], *oversized[:limit])
    return [(_decode(content), own, inherited) for content, own, inherited in found]


def list_policies() -> list[tuple[int, Any, Any]]:
    """Return each topic's incarnation, its policy override and its namespace's."""
    return list(Topic.objects.values_list("pk", "auto_scale_policy", "namespace__auto_scale_policy"))


def _rows(topics: QuerySet[Topic], day: date) -> QuerySet[TopicReport]:
    return TopicReport.objects.filter(topic__in=topics, report_id=day)
