"""Store the daily reports that Spark computes, and show each caller the part that it may see."""

from collections.abc import Mapping
from datetime import date
from io import BytesIO
from typing import Any, NamedTuple

from django.conf import settings
from django.db import transaction
from msgspec import json, structs

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import ReportNotFound
from scalable.domain.names import TopicName
from scalable.domain.reports.daily import Order, TopicDay
from scalable.metadata import load
from scalable.metadata.access import TopicSelector
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.reports import advice, daily, periods
from scalable.metadata.reports.daily import ReportRecord, Totals
from scalable.services.access import authorization
from scalable.services.reports.keys import KeySearch

KEPT_REPORTS = 31
MIN_NAMED_SHARE = 0.01
"""A rarer key is unlikely to be among the messages that a search reads."""


class Summary(NamedTuple):
    """A report, with the totals of the caller's topics."""

    report: ReportRecord
    totals: Totals


def is_complete(report: ReportRecord) -> bool:
    """Return whether the job ran after the day's end, and had all of the day's samples and files."""
    is_over = daily.to_day(report.created_at_ms) > report.day
    return is_over and not report.unreadable_files and not report.lacks_samples


def read_recorded_until_ms() -> int | None:
    """Return how far the load reporter has written the history, or None if none has ever run."""
    watermark_ms = load.read_query_watermark_ms("minutes")
    if not watermark_ms:
        return watermark_ms
    return min(watermark_ms, milliseconds(database_now()))


def record_gap(*, from_ms: int, to_ms: int) -> None:
    """Record that load samples were lost between these times."""
    daily.add_gap(from_ms=from_ms, to_ms=to_ms)


def today() -> date:
    """Return the current day of the load history."""
    return database_now().astimezone(settings.SCALABLE_HISTORY_ZONE).date()


@transaction.atomic
def store_report(*, result: Mapping[str, Any], topics: bytes, verdicts: bytes = b"") -> None:
    """Replace a day's report with a job's result and its two files. Raises msgspec.DecodeError."""
    day = date.fromisoformat(result["day"])
    until_ms = result.get("recordedUntilMs")
    report = ReportRecord(
        day=day,
        created_at_ms=result["createdAtMs"],
        from_ms=result["fromMs"],
        to_ms=result["toMs"],
        step_ms=result["stepMs"],
        unreadable_files=len(result["unreadable"]),
        lacks_samples=daily.has_gap(day) or (until_ms is not None and daily.to_day(until_ms) <= day),
        replayed_from_ms=result.get("replayedFromMs"),
    )
    daily.replace(report, BytesIO(topics))
    advice.replace(day, BytesIO(verdicts))
    periods.write_load(
        day,
        map(json.Decoder(TopicDay).decode, BytesIO(topics)),
        report_ms=report.created_at_ms,
        is_complete=is_complete(report),
        has_deleted_topics=True,
    )

    daily.delete_old(keep=KEPT_REPORTS)
    advice.delete_without_report()


def list_reports(*, subject: Subject, selector: TopicSelector) -> list[Summary]:
    """Return the stored reports, oldest day first."""
    return _summarize(daily.list_reports(), subject, selector)


def get_report(*, subject: Subject, selector: TopicSelector, day: date) -> Summary:
    """Raises ReportNotFound."""
    return _summarize([_find(day)], subject, selector)[0]


def list_topics(
    *,
    subject: Subject,
    selector: TopicSelector,
    day: date,
    sort: Order,
    descending: bool,
    limit: int,
    offset: int,
) -> tuple[ReportRecord, list[TopicDay]]:
    """Return a report and a page of its topics. Raises ReportNotFound."""
    report = _find(day)
    topics = selector.select(authorization.visible_scopes(subject=subject))
    page = daily.page(topics, day, sort=sort, descending=descending, limit=limit, offset=offset)

    search = KeySearch()
    return report, [_name_keys(_hide_keys(topic, subject), report, search) for topic in page]


def _find(day: date) -> ReportRecord:
    for report in daily.list_reports():
        if report.day == day:
            return report
    raise ReportNotFound(day=str(day))


def _summarize(records: list[ReportRecord], subject: Subject, selector: TopicSelector) -> list[Summary]:
    topics = selector.select(authorization.visible_scopes(subject=subject))
    totals = daily.add_up(topics, (report.day for report in records))
    return [Summary(report, totals.get(report.day, Totals())) for report in records]


def _hide_keys(topic: TopicDay, subject: Subject) -> TopicDay:
    return topic if may_see_keys(subject, topic.topic) else structs.replace(topic, keys=())


def _name_keys(topic: TopicDay, report: ReportRecord, search: KeySearch) -> TopicDay:
    digests = [share.key for share in topic.keys if share.share_at_least >= MIN_NAMED_SHARE]
    if not digests:
        return topic

    keys = search.find(topic.incarnation, digests, list_search_times(topic, report))
    shares = (structs.replace(share, key=keys.get(share.key, share.key)) for share in topic.keys)
    return structs.replace(topic, keys=tuple(shares))


def list_search_times(topic: TopicDay | None, report: ReportRecord) -> list[int]:
    """Return the likeliest times to find a topic's busiest keys: its peak, the day's end and now."""
    peak = max(topic.points, key=lambda point: point.peak_load, default=None) if topic else None
    peak_times_ms = [int(peak.at_ms) + report.step_ms] if peak else []
    return [*peak_times_ms, report.to_ms, milliseconds(database_now()) + 1]


def may_see_keys(subject: Subject, topic: str) -> bool:
    name = TopicName.parse(topic)
    scope = Scope(name.tenant, name.namespace, name.name)
    return authorization.has_permission(subject=subject, permission=Permission.READ, scope=scope)
