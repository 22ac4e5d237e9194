"""Builders for stored capacity reports. tests/system/spark checks the figures that Spark computes."""

from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from time import time_ns
from typing import Any

from scalable.domain.reports.capacity import (
    WEEK_DAYS,
    CapacityReport,
    Day,
    Outlook,
    Peak,
    Resource,
    ResourceKind,
    TopicUsage,
)
from scalable.domain.reports.usage_history import TopicDayUsage
from scalable.metadata.clock import milliseconds
from scalable.metadata.reports.periods import DayRecord
from scalable.models import Topic
from scalable.services.reports import capacity, daily, periods


def list_days(count: int, *, age_days: int = 1) -> list[date]:
    """Return the days of a report that is `age_days` old, oldest first."""
    last = daily.today() - timedelta(days=age_days)
    return [last - timedelta(days=back) for back in reversed(range(count))]


def resource(kind: ResourceKind, path: str = "", **fields: Any) -> Resource:
    """Build a resource of the cluster, or a quota of the tenant, namespace or topic at `path`."""
    names: dict[str, Any] = dict(
        zip(("tenant", "namespace", "name"), filter(None, path.split("/")), strict=False)
    )
    return Resource(kind=kind, **names, **fields)


def running_out(kind: ResourceKind, path: str = "", *, days_left: int = 9, **fields: Any) -> Outlook:
    """Build the outlook of a resource with a limit of 1,000,000."""
    peaks = (Peak(list_days(1)[0], 900_000, is_complete=True),)
    limited = resource(kind, path, limit=1_000_000, peaks=peaks, **fields)
    return Outlook(resource=limited, verdict="runs_out", used=900_000, days_left=days_left)


def store_capacity(
    days: Sequence[date], topics: Sequence[TopicUsage] = (), outlooks: Sequence[Outlook] = ()
) -> None:
    """Store a report in which every day before today is complete."""
    today = daily.today()
    report = CapacityReport(
        day=days[-1],
        created_at_ms=time_ns() // 1_000_000,
        days=tuple(Day(day, is_complete=day < today) for day in days),
        compared_days=WEEK_DAYS if len(days) >= 2 * WEEK_DAYS else 0,
        outlooks=tuple(outlooks),
        topics=tuple(topics),
    )
    capacity.store_report(report=report)


def store_recorded_day(
    day: date, messages: Mapping[str, int], owners: Mapping[str, str] | None = None
) -> None:
    """Store a complete day of existing topics, by path. Each message has 100 bytes."""
    topics = []
    for path, count in messages.items():
        tenant, namespace, name = path.split("/")
        topic = Topic.objects.get(namespace__tenant=tenant, namespace__name=namespace, name=name)
        owner = (owners or {}).get(path)
        topics.append(
            TopicDayUsage(
                topic.pk,
                tenant,
                namespace,
                name,
                created_at_ms=milliseconds(topic.created_at),
                is_watched=True,
                messages_in=count,
                bytes_in=100 * count,
                messages_out=0,
                bytes_out=0,
                segment_hours=24,
                hourly_storage_bytes=[1_000] * 24,
                properties={"owner": owner} if owner else {},
            )
        )
    periods.store_day(DayRecord(day, is_over=True, is_complete=True), topics)
