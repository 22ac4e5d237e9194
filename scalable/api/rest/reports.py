"""The daily reports. A caller sees the topics that it may look up, and the keys of those that it may read."""

from datetime import date
from functools import partial
from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Query
from scalable.api.rest.common import NamespaceText, TopicSelectorQuery
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.autoscale.policy import AXES
from scalable.domain.days import parse_day
from scalable.domain.errors import InvalidParameter, ReportNotFound
from scalable.domain.reports.advice import Advice, Replayed
from scalable.domain.reports.daily import DECIMALS, MAX_PAGE_SIZE, Order, TopicDay, is_load_known
from scalable.metadata.access import TopicSelector
from scalable.metadata.reports.daily import Totals
from scalable.services.reports import advice, daily
from scalable.services.reports.daily import Summary
from scalable.services.reports.keys import is_digest
from scalable.wire import rest

api = Router("Load")

REPORTS = "admin/v2/scalable-reports"
REPORT = f"{REPORTS}/<str:day>"


class ReportQuery(Query):
    """`topic` takes precedence over `namespace`."""

    topic: Annotated[str, Meta(max_length=1024)] = ""
    namespace: NamespaceText = ""

    def to_selector(self) -> TopicSelector:
        return TopicSelectorQuery(topic=self.topic, namespace=self.namespace).to_selector()


@api.get(REPORTS, Permission.AUTHENTICATED)
def list_daily_reports(query: ReportQuery, subject: Subject) -> rest.DailyReports:
    """List the stored daily reports, with the totals of the caller's topics."""
    summaries = daily.list_reports(subject=subject, selector=query.to_selector())
    return {"today": str(daily.today()), "reports": [_serialize_summary(summary) for summary in summaries]}


@api.get(REPORT, Permission.AUTHENTICATED, errors=[ReportNotFound])
def get_daily_report(day: str, query: ReportQuery, subject: Subject) -> rest.DailyReport:
    """Get a day's totals and recommendations for the caller's topics."""
    selector = query.to_selector()
    summary = daily.get_report(subject=subject, selector=selector, day=_parse_day(day))
    verdicts = advice.list_verdicts(subject=subject, selector=selector, report=summary.report)

    return {
        **_serialize_summary(summary),
        "replayedFromMs": summary.report.replayed_from_ms,
        "recommendations": [
            _serialize_advice(topic, recommendation) for topic, recommendation in verdicts.advice
        ],
        "withoutAdvice": [{"topic": topic, "reason": reason} for topic, reason in verdicts.reasons],
        "outdatedTopics": verdicts.outdated,
    }


class TopicReportsQuery(TopicSelectorQuery):
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_SIZE)] = MAX_PAGE_SIZE
    sort: Order = "messages"
    descending: bool = True


@api.get(f"{REPORT}/topics", Permission.AUTHENTICATED, errors=[ReportNotFound])
def list_topic_reports(day: str, query: TopicReportsQuery, subject: Subject) -> rest.TopicReportPage:
    """List a day's load, capacity and busiest keys for each of the caller's topics."""
    report, topic_days = daily.list_topics(
        subject=subject,
        selector=query.to_selector(),
        day=_parse_day(day),
        sort=query.sort,
        descending=query.descending,
        limit=query.fetch_limit,
        offset=query.offset,
    )

    serialize = partial(_serialize_topic, is_complete=daily.is_complete(report))
    return {"topics": query.page(topic_days, serialize), "nextOffset": query.next_offset(topic_days)}


def _parse_day(text: str) -> date:
    try:
        return parse_day(text)
    except ValueError:
        raise InvalidParameter(parameter="day", value=text[:100], problem="it must be YYYY-MM-DD") from None


def _serialize_summary(summary: Summary) -> rest.ReportSummary:
    report, totals = summary
    return {
        "day": str(report.day),
        "createdAtMs": report.created_at_ms,
        "complete": daily.is_complete(report),
        "fromMs": report.from_ms,
        "toMs": report.to_ms,
        "stepMs": report.step_ms,
        "unreadableFiles": report.unreadable_files,
        "topicCount": totals.topics,
        "overloadedTopicCount": totals.overloaded_topics,
        **_serialize_measures(totals),
    }


def _serialize_advice(topic: str, recommendation: Advice) -> rest.Recommendation:
    return {
        "topic": topic,
        "cause": recommendation.cause,
        "advice": recommendation.advice,
        "finding": recommendation.finding,
        "changes": recommendation.changes,
        "key": recommendation.key,
        "replayedMinutes": recommendation.replayed_minutes,
        "before": _serialize_replayed(recommendation.before) if recommendation.before else None,
        "after": _serialize_replayed(recommendation.after) if recommendation.after else None,
    }


def _serialize_replayed(replayed: Replayed) -> rest.ReplayedPolicy:
    return {
        "overloadedMinutes": round(replayed.overloaded_minutes, DECIMALS),
        "segmentHours": round(replayed.segment_hours, DECIMALS),
    }


def _serialize_measures(measured: Totals | TopicDay) -> rest.ReportMeasures:
    is_known = is_load_known(measured.peak_load, measured.unjudged_minutes)
    return {
        "messages": round(measured.messages),
        "bytesIn": None if measured.bytes_in is None else round(measured.bytes_in),
        "bytesOut": None if measured.bytes_out is None else round(measured.bytes_out),
        "peakLoad": round(measured.peak_load, DECIMALS) if is_known else None,
        "overloadedMinutes": round(measured.overloaded_minutes, DECIMALS) if is_known else None,
        "unjudgedMinutes": measured.unjudged_minutes,
    }


def _serialize_topic(day: TopicDay, *, is_complete: bool) -> rest.TopicReport:
    has_thresholds = day.unjudged_minutes < day.minutes
    return {
        "topic": day.topic,
        "complete": is_complete,
        **_serialize_measures(day),
        "messagesExact": day.is_counted,
        "minutes": day.minutes,
        "peakRate": round(day.peak_rate, DECIMALS),
        "skew": None if day.skew is None else round(day.skew, DECIMALS),
        "fewestSegments": day.fewest_segments,
        "mostSegments": day.most_segments,
        "splitThresholds": dict(zip(AXES, day.thresholds, strict=True)) if has_thresholds else {},
        "thresholdsChanged": day.thresholds_changed,
        "keys": [
            {
                "key": top_key.key,
                "digest": is_digest(top_key.key),
                "shareAtLeast": top_key.share_at_least,
                "shareAtMost": top_key.share_at_most,
            }
            for top_key in day.keys
        ],
        "points": [
            {
                "atMs": int(point.at_ms),
                "meanRate": point.mean_rate,
                "peakRate": point.peak_rate,
                "capacity": point.capacity if point.judged_minutes else None,
                "segments": point.segments,
                "peakLoad": point.peak_load if point.judged_minutes else None,
            }
            for point in day.points
        ],
    }
