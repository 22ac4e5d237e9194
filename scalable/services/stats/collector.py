"""Measure topics, and keep the history of their stats."""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.attached.topics import STALE_AFTER_SECONDS
from scalable.domain.errors import SubscriptionNotFound, TopicNotFound
from scalable.domain.names import NamespaceName, TopicName, validate_part
from scalable.domain.stats import (
    STEP_MS,
    ConsumerCounts,
    Gap,
    Levels,
    Measurement,
    Rates,
    SubscriptionLevels,
    TimeRange,
    Traffic,
    history_steps,
    join_gaps,
    overlap_ms,
    reported_until_ms,
    step_start,
)
from scalable.domain.suggestions import Suggestion
from scalable.metadata import access, attached_gaps, consumer_history, stats, stats_schedule, subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.stats import SubscriptionFilter, SubscriptionSummary, Totals
from scalable.services.access.authorization import visible_scopes
from scalable.services.stats.backends import StatsBackend, stats_backend_for
from scalable.services.stats.local_measurements import DividedCounter
from scalable.storage.types import Block

# Measurements

TOPICS_PER_BATCH = 200
WORK_SECONDS = 5.0


@transaction.atomic
def record_traffic(*, traffic: Mapping[int, Traffic], at_ms: int) -> None:
    """Add one node's counts, by incarnation, to the step that contains `at_ms`."""
    deltas = {
        incarnation: astuple(traffic[incarnation])
        for incarnation in stats_schedule.schedule_measurement(traffic)
    }
    stats.add_history("topic", stats.TRAFFIC_COLUMNS, deltas, at_ms=at_ms)


def collect_stats(*, seconds: float = WORK_SECONDS) -> int:
    """Expire old history, then measure the due topics for about `seconds`. Return their number."""
    stats_schedule.discover_topics()
    if changed_topics := consumer_history.find_changed_topics():  # An idle topic is rarely due.
        stats_schedule.schedule_measurement(changed_topics)

    started_at_ms = milliseconds(database_now())
    stats.expire_history(started_at_ms)
    attached_gaps.expire(started_at_ms)

    deadline = time.monotonic() + seconds
    measured_count = 0
    counter = DividedCounter()
    due = stats_schedule.list_due(now_ms=started_at_ms)
    while batch := due[measured_count : measured_count + TOPICS_PER_BATCH]:
        now_ms = milliseconds(database_now())
        try:
            stats.store_measurements(measure(batch, now_ms=now_ms, counter=counter), at_ms=now_ms)
        except Exception:
            stats_schedule.postpone(batch, until_ms=now_ms + STEP_MS)  # The other topics go first next time.
            raise
        measured_count += len(batch)
        if time.monotonic() >= deadline:
            break

    stats.record_run(milliseconds(database_now()))
    return measured_count


def measure(
    incarnations: list[int], *, now_ms: int, counter: DividedCounter | None = None
) -> dict[int, Measurement]:
    """Measure the topics that exist, with one call for each kind of topic."""
    by_backend: dict[StatsBackend, dict[int, int]] = defaultdict(dict)
    for incarnation, tenant, active_segments in stats.count_segments(incarnations):
        by_backend[stats_backend_for(tenant)][incarnation] = active_segments

    measurements: dict[int, Measurement] = {}
    for backend, segment_counts in by_backend.items():
        measurements |= backend.measure(segment_counts, now_ms=now_ms, counter=counter or DividedCounter())
    return measurements


# History

MAX_HISTORY_SUBSCRIPTIONS = 6


class Point(NamedTuple):
    """One point of a chart: the mean rates during a time step, and the topics' size at its end.

    `rates` is None until the nodes have reported their traffic for the step. If the collector did not run
    during the step, `levels` is None, and so is `rates` unless a node reported some. The same holds if
    an attached topic was not polled. A point `is_partial` if it lacks some of its time or of its topics.
    """

    time_ms: int
    rates: Rates | None
    levels: Levels | None
    is_partial: bool = False


@dataclass(frozen=True, slots=True)
class History:
    """Points, oldest first.

    For each point, `subscriptions` has a (backlog, lag in milliseconds) pair, and `consumers` has the counts.
    """

    step_ms: int
    points: Sequence[Point]
    subscriptions: Mapping[str, Sequence[tuple[int, int | None]]] = field(default_factory=dict)
    consumers: Mapping[str, Sequence[ConsumerCounts]] = field(default_factory=dict)


def topic_history(*, name: TopicName, window: TimeRange, subscription: str | None = None) -> History:
    """Return the history of a topic, and of one subscription or those with the largest backlogs.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    incarnation = subscriptions.get_incarnation(name)
    selected = _select_subscriptions(incarnation, subscription)

    now_ms = milliseconds(database_now())
    steps = history_steps(now_ms, window)
    points = _read_points([incarnation], steps, now_ms, is_one_topic=True)

    steps = steps[len(steps) - len(points) :]  # The points omit the steps before the first data.
    levels = {
        subscription_name: stats.read_subscription_levels(subscription_id, steps)
        for subscription_name, subscription_id in selected.items()
    }
    consumers = {
        subscription_name: consumer_history.read_counts(subscription_id, steps)
        for subscription_name, subscription_id in selected.items()
    }
    return History(steps.step, points, levels, consumers)


def cluster_history(*, subject: Subject, namespace: NamespaceName | None, window: TimeRange) -> History:
    """Return the summed history of the topics that the subject can look up."""
    now_ms = milliseconds(database_now())
    steps = history_steps(now_ms, window)
    topics = access.visible_topics(visible_scopes(subject=subject), namespace)
    return History(steps.step, _read_points(topics, steps, now_ms, is_one_topic=False))


def _select_subscriptions(incarnation: int, name: str | None) -> dict[str, int]:
    if name is None:
        criteria = stats.SubscriptionFilter(sort="backlog", descending=True)
        largest = stats.list_subscriptions([incarnation], criteria, limit=MAX_HISTORY_SUBSCRIPTIONS)
        return dict(sorted((summary.name, summary.subscription_id) for summary in largest))

    validate_part(name, "subscription")
    record = subscriptions.find(incarnation, name)
    if record is None:
        raise SubscriptionNotFound(subscription=name)
    return {name: record.subscription_id}


def _read_points(topics: stats.Topics, steps: range, now_ms: int, *, is_one_topic: bool) -> list[Point]:
    traffic = stats.sum_traffic(topics, steps, by="start_ms")
    unmeasured = stats.find_unmeasured(steps, now_ms)
    coverage = _read_coverage(topics, steps, now_ms)

    points: list[Point] = []
    has_first_levels = False
    for start_ms, levels in zip(steps, stats.read_levels(topics, steps), strict=True):
        has_data = any(levels) or start_ms in traffic
        if not points and not has_data:  # Omit the steps before the first data.
            continue

        end_ms = min(start_ms + steps.step, now_ms)
        reported_end_ms = min(end_ms, coverage.reported_until_ms)
        reported_ms = reported_end_ms - start_ms
        uncounted_ms = overlap_ms(coverage.uncounted, start_ms, reported_end_ms)
        is_measured = start_ms not in unmeasured
        counts = traffic.get(start_ms, Traffic() if is_measured else None)

        # In a sum, the traffic of the other topics is worth showing. Without any, zero would be a guess.
        has_other_traffic = not is_one_topic and counts not in (None, Traffic())
        counted_ms = reported_ms if has_other_traffic else reported_ms - uncounted_ms
        rates = counts.rates(counted_ms) if counts and counted_ms > 0 else None

        is_unpolled = 0 < overlap_ms(coverage.unpolled, start_ms, end_ms) == end_ms - start_ms
        # Traffic can precede the first measurement. Every topic has a segment, so only zeros mean none yet.
        has_first_levels = has_first_levels or any(levels)
        has_levels = has_first_levels and is_measured and (has_other_traffic or not is_unpolled)
        points.append(Point(end_ms, rates, levels if has_levels else None, is_partial=uncounted_ms > 0))
    return points


class _Coverage(NamedTuple):
    """When some of the topics' traffic was not counted, and when not even their levels were read."""

    reported_until_ms: int
    uncounted: list[range]
    unpolled: list[range]


def _read_coverage(topics: stats.Topics, steps: range, now_ms: int) -> _Coverage:
    until_ms = reported_until_ms(now_ms)
    poll_ms = attached_gaps.read_oldest_poll_ms(topics)
    if poll_ms is None:
        return _Coverage(until_ms, [], [])

    all_gaps = attached_gaps.list_ended(topics, from_ms=steps.start, to_ms=steps.stop + steps.step)
    if poll_ms > now_ms - STALE_AFTER_SECONDS * 1000:
        until_ms = min(until_ms, step_start(poll_ms))  # The next poll counts the rest.
    else:
        all_gaps.append(Gap(step_start(poll_ms), now_ms))
    return _Coverage(until_ms, join_gaps(all_gaps), join_gaps(gap for gap in all_gaps if not gap.has_levels))


# Summaries
#
# Their size does not depend on the number of segments.

MAX_LAGGING_SUBSCRIPTIONS = 1_000


@dataclass(frozen=True, slots=True)
class StatsSummary:
    measurement: Measurement
    producers: int
    subscriptions: Sequence[SubscriptionSummary]
    block: Block | None = None


def topic_summary(*, name: TopicName) -> StatsSummary:
    """Measure a topic now, without waiting for the collector. Raises TopicNotFound."""
    incarnation = subscriptions.get_incarnation(name)
    criteria = SubscriptionFilter(sort="backlog", descending=True)
    # Autoscalers read their suggestion here, so no subscription may be left out.
    stored = stats.list_subscriptions([incarnation], criteria, limit=None)
    measured = measure([incarnation], now_ms=milliseconds(database_now())).get(incarnation)
    if measured is None:
        raise TopicNotFound(topic=str(name))

    current = [
        summary
        if levels.is_redrive
        else replace(
            summary,
            backlog=levels.backlog if levels.is_backlog_known and not measured.is_stale else None,
            is_backlog_known=levels.is_backlog_known,
            backlog_exact=levels.backlog_exact,
            lag_ms=levels.lag_ms,
            lag_exact=levels.lag_exact,
            suggestion=_wake_if_due(summary, levels),
            ack_rate=None if measured.is_stale else summary.ack_rate,
            is_stale=measured.is_stale,
            counts_entries=measured.counts_entries,
        )
        for summary in stored
        if (levels := measured.subscriptions.get(summary.subscription_id))
    ]

    activity = stats_backend_for(name.tenant).read_activity(incarnation)
    return StatsSummary(measured, activity.producers, current, activity.block)


def _wake_if_due(summary: SubscriptionSummary, levels: SubscriptionLevels) -> Suggestion:
    has_work = levels.lag_ms or levels.may_have_due
    return summary.suggestion.wake() if has_work and not summary.pause else summary.suggestion


def lagging_subscriptions(*, incarnation: int) -> dict[str, SubscriptionSummary]:
    """Return the last measurement of a topic's lagging subscriptions, by name."""
    criteria = SubscriptionFilter(lagging=True)
    summaries = stats.list_subscriptions([incarnation], criteria, limit=MAX_LAGGING_SUBSCRIPTIONS)
    return {summary.name: summary for summary in summaries}


def cluster_totals(*, subject: Subject, namespace: NamespaceName | None) -> Totals:
    """Sum the last measurements of the topics that the subject can look up."""
    return stats.sum_topics(access.visible_topics(visible_scopes(subject=subject), namespace))


def search_subscriptions(
    *,
    subject: Subject,
    namespace: NamespaceName | None,
    criteria: SubscriptionFilter,
    limit: int,
    offset: int,
) -> tuple[list[SubscriptionSummary], int]:
    """Return a page of the subscriptions that the subject can look up, and the number of matches."""
    topics = access.visible_topics(visible_scopes(subject=subject), namespace)
    page = stats.list_subscriptions(topics, criteria, limit=limit, offset=offset)
    return page, stats.count_subscriptions(topics, criteria)
