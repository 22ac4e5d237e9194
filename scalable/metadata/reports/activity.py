"""Select the topics that are known to be unused or unread now.

The capacity report judges the time up to its day, and the stats history must agree for the time since then.
"""

from datetime import date, timedelta

from django.conf import settings
from django.db.models import Exists, OuterRef, Q, QuerySet

from scalable.domain.attached.topics import STALE_AFTER_SECONDS
from scalable.domain.errors import ActivityUnknown
from scalable.domain.reports.capacity import COMPLETE_SHARE, WEEK_DAYS, Activity
from scalable.domain.reports.capacity_views import is_stale
from scalable.domain.reports.usage_history import DAY_MS, day_start_ms
from scalable.domain.stats import HOUR_MS
from scalable.metadata.clock import ClockTimestamp, database_now, milliseconds
from scalable.metadata.dead_letters import IS_DEAD_LETTER_TOPIC
from scalable.metadata.reports.daily import to_day
from scalable.metadata.reports.usage_history import list_observed
from scalable.models import (
    AttachedTopic,
    CapacityReport,
    CapacityUsage,
    ReplicationLink,
    ReplicationSource,
    SubscriptionStats,
    Topic,
    TopicDelta,
    TopicGap,
)

MAX_UNOBSERVED_MS = (1 - COMPLETE_SHARE) * DAY_MS


def filter_by_activity(topics: QuerySet[Topic], activity: Activity) -> QuerySet[Topic]:
    """Raises ActivityUnknown if there is no evidence about any topic."""
    report = CapacityReport.objects.order_by("-pk").first()
    if report is None:
        raise ActivityUnknown(problem="there is no capacity report yet")
    _check_evidence(report)

    reported = CapacityUsage.objects.filter(report=report, activity=activity)
    topics = topics.filter(pk__in=reported.values("incarnation"))
    return exclude_doubtful(topics, activity, report_day=report.day)


def _check_evidence(report: CapacityReport) -> None:
    now_ms = milliseconds(database_now())
    if is_stale(report.day, today=to_day(now_ms)):
        raise ActivityUnknown(problem=f"the latest capacity report is that of {report.day}")

    complete_days = sum(day["is_complete"] for day in report.days)
    if complete_days < WEEK_DAYS:
        raise ActivityUnknown(problem=f"that needs {WEEK_DAYS} complete days, and there are {complete_days}")

    since_ms = day_start_ms(report.day + timedelta(days=1), settings.SCALABLE_HISTORY_ZONE)
    observed_ms = sum(map(len, list_observed(from_ms=since_ms, to_ms=now_ms)))
    if now_ms - since_ms - observed_ms > MAX_UNOBSERVED_MS:
        raise ActivityUnknown(problem="the stats have a gap since the latest capacity report")


def exclude_doubtful(topics: QuerySet[Topic], activity: Activity, *, report_day: date) -> QuerySet[Topic]:
    """Leave out the topics that have been used since a report, or may have been."""
    since_ms = day_start_ms(report_day, settings.SCALABLE_HISTORY_ZONE)
    was_used = Q(messages_out__gt=0)
    if activity == "unused":
        was_used |= Q(messages_in__gt=0)
        topics = _exclude_waiting(topics)

    topic = OuterRef("pk")
    is_polled = Q(polled_at__gt=ClockTimestamp() - timedelta(seconds=STALE_AFTER_SECONDS))
    return topics.filter(
        ~Exists(TopicDelta.objects.filter(was_used, topic=topic, step_ms=HOUR_MS, start_ms__gte=since_ms)),
        ~Exists(TopicGap.objects.filter(incarnation=topic, to_ms__gt=since_ms)),
        ~Exists(AttachedTopic.objects.filter(topic=topic).exclude(is_polled)),
        # The clients of a replicated topic may run on a peer.
        ~Exists(ReplicationLink.objects.filter(topic=topic)),
        ~Exists(ReplicationSource.objects.filter(topic=topic)),
    )


def _exclude_waiting(topics: QuerySet[Topic]) -> QuerySet[Topic]:
    """Leave out the topics that are in use without traffic. They wait for a failure, a time or a message."""
    # A backlog has no lag while all of its messages are delayed.
    has_delayed_messages = Q(backlog__gt=0, lag_ms=0, has_lag=True)
    # The consumer of a whole namespace also joins the topics that nobody needs.
    has_own_consumers = Q(consumers__gt=0, subscription__multi_topic=False)

    waiting = SubscriptionStats.objects.filter(
        has_delayed_messages | has_own_consumers, subscription__topic=OuterRef("pk")
    )
    return topics.exclude(IS_DEAD_LETTER_TOPIC).filter(~Exists(waiting))
