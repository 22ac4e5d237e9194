"""Measure topics, and keep the history of their stats."""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from functools import cache
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.attached import (
    STALE_AFTER_SECONDS,
    Observation,
    RemoteStats,
    RemoteSubscription,
    find_ack_rate,
    is_attached,
)
from scalable.domain.attached_lag import measure_lag
from scalable.domain.errors import SegmentStoreMissing, SubscriptionNotFound, TopicNotFound
from scalable.domain.names import NamespaceName, TopicName, validate_part
from scalable.domain.sizing import BEHIND_MS
from scalable.domain.stats import (
    RATE_WINDOW_MS,
    STEP_MS,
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
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import drained_segments
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout
from scalable.metadata import access, attached, gaps, presence, stats, stats_schedule, subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.pending import list_due
from scalable.metadata.stats import SubscriptionFilter, SubscriptionSummary, Totals
from scalable.metadata.subscriptions import AssignedConsumer, SubscriptionRecord
from scalable.services.access.authorization import visible_scopes
from scalable.services.controller.blocked_keys import read_counts
from scalable.services.decoding import Scan
from scalable.services.subscriptions.backlog import (
    Backlog,
    SegmentBacklog,
    SegmentUsage,
    read_backlog,
    read_lags,
)
from scalable.services.subscriptions.counting import RangeBacklog
from scalable.services.subscriptions.due import count_messages, group_by_range
from scalable.storage.registry import get_storage
from scalable.storage.types import Block, CursorBacklog, SegmentLag

# Measurements

TOPICS_PER_BATCH = 200
WORK_SECONDS = 5.0
TENANT_SCAN_SECONDS = 2.0
"""How long one run counts a tenant's divided backlogs. The rest are estimates."""


class DividedCounter:
    """Counts divided backlogs within a budget per topic, and a time limit per tenant."""

    def __init__(self) -> None:
        self._spent_seconds: dict[str, float] = defaultdict(float)

    def count(
        self, tenant: str, incarnation: int, records: Sequence[SubscriptionRecord]
    ) -> dict[int, Backlog]:
        """Count a topic's backlogs until the budget or the tenant's time is spent. Return them by id."""
        deadline = time.monotonic() + TENANT_SCAN_SECONDS - self._spent_seconds[tenant]
        scan = Scan(elapsed_seconds=deadline - time.monotonic())
        read_layout = cache(subscriptions.read_layout)

        backlogs = {}
        with suppress(TopicNotFound, SegmentStoreMissing):
            for record in records:
                if scan.is_spent:
                    break
                started_at = time.monotonic()
                if started_at >= deadline:
                    break

                backlogs[record.subscription_id] = read_backlog(record, read_layout(incarnation), scan)
                self._spent_seconds[tenant] += time.monotonic() - started_at
        return backlogs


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
    started_at_ms = milliseconds(database_now())
    stats.expire_history(started_at_ms)
    gaps.expire(started_at_ms)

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
    """Measure the topics that exist. Only divided backlogs and blocked keys need queries of their own."""
    until_ms = reported_until_ms(now_ms)
    traffic = stats.sum_traffic(
        incarnations, range(until_ms - RATE_WINDOW_MS, until_ms, STEP_MS), by="topic_id"
    )
    sizes = get_storage().topic_sizes(incarnations=incarnations)
    records = subscriptions.list_for_topics(incarnations)

    lags = defaultdict(list)
    for lag in read_lags(incarnations):
        lags[lag.incarnation, lag.subscription].append(lag)

    divided = [record for record in records if _has_divided_backlog(lags[record.incarnation, record.name])]
    counted = _count_divided(divided, counter or DividedCounter()) if divided else {}

    by_subscription: dict[int, dict[int, SubscriptionLevels]] = defaultdict(dict)
    for record in records:
        segments = lags[record.incarnation, record.name]
        by_subscription[record.incarnation][record.subscription_id] = _subscription_levels(
            record, segments, counted.get(record.subscription_id), now_ms
        )

    segment_counts, attached_segment_counts = stats.count_segments(incarnations)
    measurements = measure_attached(attached_segment_counts, records, now_ms=now_ms)
    for incarnation, active_segments in segment_counts.items():
        subscription_levels = by_subscription[incarnation]
        backlog = sum(levels.backlog for levels in subscription_levels.values() if not levels.is_redrive)
        measurements[incarnation] = Measurement(
            traffic.get(incarnation, Traffic()).rates(RATE_WINDOW_MS),
            Levels(backlog, sizes.get(incarnation, 0), active_segments),
            subscription_levels,
        )
    return measurements


def _has_divided_backlog(segments: Sequence[SegmentLag]) -> bool:
    return any(segment.is_divided and segment.backlog for segment in segments)


def _count_divided(records: Sequence[SubscriptionRecord], counter: DividedCounter) -> dict[int, Backlog]:
    by_topic = defaultdict(list)
    for record in records:
        by_topic[record.incarnation].append(record)

    backlogs: dict[int, Backlog] = {}
    for incarnation, tenant in stats.read_tenants(list(by_topic)).items():
        backlogs |= counter.count(tenant, incarnation, by_topic[incarnation])
    return backlogs


def _subscription_levels(
    record: SubscriptionRecord, segments: Sequence[SegmentLag], counted: Backlog | None, now_ms: int
) -> SubscriptionLevels:
    """`counted` has the backlog of divided segments, if there was time to count it."""
    unacknowledged = {segment.segment_id: segment.backlog for segment in segments}
    is_exact = not _has_divided_backlog(segments)
    if counted is not None:
        unacknowledged |= counted.unacknowledged
        is_exact = counted.exact
    acknowledged = {
        str(segment.segment_id): segment.stable_offset - unacknowledged[segment.segment_id]
        for segment in segments
    }

    honours_delays = record.type == SubscriptionType.QUEUE or record.has_deferred
    ages_ms = {}
    for segment in segments:
        waiting_since_ms = segment.due_at_ms if honours_delays else segment.oldest_at_ms
        if unacknowledged[segment.segment_id] and waiting_since_ms:
            ages_ms[segment.segment_id] = now_ms - waiting_since_ms
    lag_ms = max([0, *ages_ms.values()])

    behind = []
    for segment in segments:
        segment_age_ms = ages_ms.get(segment.segment_id, 0)
        for first_hash, last_hash, since_ms in segment.ranges:
            if since_ms and min(now_ms - since_ms, segment_age_ms) >= BEHIND_MS:
                behind.append(KeyRange(segment.segment_id, (first_hash, last_hash)))

    counts = read_counts(record, sum(segment.set_aside for segment in segments))
    due = _count_due(record) if counts.pending_messages and lag_ms >= BEHIND_MS else {}
    return SubscriptionLevels(
        sum(unacknowledged.values()),
        lag_ms,
        acknowledged,
        is_exact,
        [*behind, *due],
        counts,
        sum(due.values()),
        is_paused=record.pause is not None,
        is_redrive=record.name.startswith(REDRIVE_PREFIX),
    )


def _count_due(record: SubscriptionRecord) -> dict[KeyRange, int]:
    """Count the pending messages that are due, by key range.

    A range with only one such key is left out, because another consumer could not help with it.
    """
    due_keys = list_due([record.subscription_id])[record.subscription_id]
    keys = [key for key in due_keys if not key.attempt]
    if not keys:
        return {}

    owned = subscriptions.current_ownerships(record.subscription_id).owned
    counts_by_range = count_messages(record, group_by_range(record, owned, keys))
    return {key_range: counts.total() for key_range, counts in counts_by_range.items() if len(counts) > 1}


# Attached topics
#
# Pulsar reports no offsets or registration times, so those are 0. Its backlogs count entries, each of which
# can be a batch, so they are not exact.

_NO_CURSOR = CursorBacklog(
    segment_id=0,
    subscription="",
    position=0,
    acknowledged=0,
    start_offset=0,
    end_offset=0,
    terminated=False,
    stable_offset=0,
    aborted=0,
    next_offset=0,
    frontier=0,
    first_offset=0,
)


def measure_attached(
    active_segments: Mapping[int, int], records: Sequence[SubscriptionRecord], *, now_ms: int
) -> dict[int, Measurement]:
    """Measure attached topics, given their segment counts by incarnation. A stale topic has no rates."""
    observations = attached.read_observations(list(active_segments))
    records_by_topic = defaultdict(list)
    for record in records:
        records_by_topic[record.incarnation].append(record)

    measured = {}
    for incarnation, attachment in attached.read_mirrors(list(observations)).items():
        stats = observations[incarnation].stats
        by_subscription = {
            record.subscription_id: _attached_levels(
                observations[incarnation], record, is_stale=attachment.stale, now_ms=now_ms
            )
            for record in records_by_topic[incarnation]
        }

        backlog = sum(subscription.backlog for subscription in by_subscription.values())
        levels = Levels(backlog, max(0, stats.storage_size), active_segments[incarnation])
        rates = None if attachment.stale else observations[incarnation].rates
        measured[incarnation] = Measurement(
            rates, levels, by_subscription, is_stale=attachment.stale, counts_entries=True
        )
    return measured


def _attached_levels(
    observation: Observation, record: SubscriptionRecord, *, is_stale: bool, now_ms: int
) -> SubscriptionLevels:
    remote = find_attached_subscription(observation.stats, record)
    has_all_cursors = record.name not in observation.missing_cursors
    levels = SubscriptionLevels(
        max(0, remote.msg_backlog), None, None, backlog_exact=False, is_backlog_known=has_all_cursors
    )
    if is_stale:
        return levels

    lag = measure_lag(observation.waits.get(record.name, {}), now_ms=now_ms)
    has_ack_rate = observation.has_rates or not remote.consumers
    return levels._replace(
        lag_ms=lag.lag_ms if has_all_cursors or lag.lag_ms else None,
        lag_exact=has_all_cursors and lag.is_exact and bool(lag.lag_ms or not levels.backlog),
        ack_rate=find_ack_rate(remote) if has_ack_rate else None,
    )


def find_attached_subscription(stats: RemoteStats, record: SubscriptionRecord) -> RemoteSubscription:
    return stats.subscriptions.get(record.name, RemoteSubscription())


def to_backlog(remote: RemoteSubscription, layout: Layout) -> Backlog:
    unacknowledged = {
        segment_id: segment.msg_backlog
        for segment_id, segment in remote.segments.items()
        if segment_id in layout.segments
    }
    drained = drained_segments(layout, unacknowledged)
    segments = {
        segment_id: SegmentBacklog(
            layout.segments[segment_id],
            (_NO_CURSOR,),
            count,
            (RangeBacklog(KeyRange(segment_id), count, 0, segment_id in drained),),
            exact=False,
        )
        for segment_id, count in unacknowledged.items()
    }

    if remote.type is not SubscriptionType.STREAM:
        return Backlog(segments)
    ordered_segments = [segment for _, segment in sorted(layout.segments.items())]
    return Backlog(segments, ordered_segments, frozenset(unacknowledged) - drained)


def to_usage(remote: RemoteSubscription) -> dict[int, SegmentUsage]:
    return {
        segment_id: SegmentUsage(segment.backlog_size, segment.unacked_messages)
        for segment_id, segment in remote.segments.items()
    }


def to_consumers(remote: RemoteSubscription) -> tuple[AssignedConsumer, ...]:
    return tuple(
        AssignedConsumer(
            consumer.consumer_name,
            0,
            tuple(KeyRange(segment_id) for segment_id in consumer.segment_ids),
            not consumer.segment_ids,
        )
        for consumer in remote.consumers
    )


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
    """Points, oldest first. `subscriptions` has a (backlog, lag in milliseconds) pair for each point."""

    step_ms: int
    points: Sequence[Point]
    subscriptions: Mapping[str, Sequence[tuple[int, int | None]]] = field(default_factory=dict)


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
    return History(steps.step, points, levels)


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
        has_levels = is_measured and (has_other_traffic or not is_unpolled)
        points.append(Point(end_ms, rates, levels if has_levels else None, is_partial=uncounted_ms > 0))
    return points


class _Coverage(NamedTuple):
    """When some of the topics' traffic was not counted, and when not even their levels were read."""

    reported_until_ms: int
    uncounted: list[range]
    unpolled: list[range]


def _read_coverage(topics: stats.Topics, steps: range, now_ms: int) -> _Coverage:
    until_ms = reported_until_ms(now_ms)
    poll_ms = gaps.read_oldest_poll_ms(topics)
    if poll_ms is None:
        return _Coverage(until_ms, [], [])

    all_gaps = gaps.list_ended(topics, from_ms=steps.start, to_ms=steps.stop + steps.step)
    if poll_ms > now_ms - STALE_AFTER_SECONDS * 1000:
        until_ms = min(until_ms, step_start(poll_ms))  # The next poll counts the rest.
    else:
        all_gaps.append(Gap(step_start(poll_ms), now_ms))
    return _Coverage(until_ms, join_gaps(all_gaps), join_gaps(gap for gap in all_gaps if not gap.has_levels))


# Summaries
#
# Their size does not depend on the number of segments.

MAX_SUMMARY_SUBSCRIPTIONS = 1_000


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
    stored = stats.list_subscriptions([incarnation], criteria, limit=MAX_SUMMARY_SUBSCRIPTIONS)
    measured = measure([incarnation], now_ms=milliseconds(database_now())).get(incarnation)
    if measured is None:
        raise TopicNotFound(topic=str(name))

    current = [
        replace(
            summary,
            backlog=levels.backlog if levels.is_backlog_known and not measured.is_stale else None,
            is_backlog_known=levels.is_backlog_known,
            backlog_exact=levels.backlog_exact,
            lag_ms=levels.lag_ms,
            lag_exact=levels.lag_exact,
            ack_rate=None if measured.is_stale else summary.ack_rate,
            is_stale=measured.is_stale,
            counts_entries=measured.counts_entries,
        )
        for summary in stored
        if (levels := measured.subscriptions.get(summary.subscription_id))
    ]

    if is_attached(name.tenant):
        attached.request_reading(incarnation)
        producers = len(attached.read_observation(incarnation).stats.producers)
        return StatsSummary(measured, producers, current)
    block = get_storage().find_blocks(incarnation=incarnation).get(incarnation)
    return StatsSummary(measured, presence.count_clients(incarnation).producers, current, block)


def lagging_subscriptions(*, incarnation: int) -> dict[str, SubscriptionSummary]:
    """Return the last measurement of a topic's lagging subscriptions, by name."""
    criteria = SubscriptionFilter(lagging=True)
    summaries = stats.list_subscriptions([incarnation], criteria, limit=MAX_SUMMARY_SUBSCRIPTIONS)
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
