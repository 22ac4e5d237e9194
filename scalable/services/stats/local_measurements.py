"""Measure the rates, sizes, backlogs and lags of many local topics at once."""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache

from scalable.domain.errors import SegmentStoreMissing, TopicNotFound
from scalable.domain.sizing import BEHIND_MS, MIN_TRIGGER_MS
from scalable.domain.stats import (
    RATE_WINDOW_MS,
    STEP_MS,
    Levels,
    Measurement,
    Rates,
    SubscriptionLevels,
    Traffic,
    reported_until_ms,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import stats, subscriptions
from scalable.metadata.pending import list_due
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.controller.blocked_keys import read_counts
from scalable.services.decoding import Scan
from scalable.services.subscriptions.backlog import (
    Backlog,
    read_backlog,
    read_lags,
)
from scalable.services.subscriptions.due import count_messages, group_by_range
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentLag

TENANT_SCAN_SECONDS = 2.0
"""How long one run counts a tenant's divided backlogs. The rest are estimates."""
LAG_LOOK_AHEAD = 100
"""A lag is found only among this many unread batches of a segment."""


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


def measure_local(
    active_segments: Mapping[int, int], *, now_ms: int, counter: DividedCounter
) -> dict[int, Measurement]:
    """Only divided backlogs and blocked keys need queries of their own."""
    incarnations = list(active_segments)
    rates = measure_rates(incarnations, now_ms=now_ms)
    sizes = get_storage().topic_sizes(incarnations=incarnations)
    records = subscriptions.list_for_topics(incarnations)

    lags = defaultdict(list)
    for lag in read_lags(incarnations):
        lags[lag.incarnation, lag.subscription].append(lag)

    divided = [record for record in records if _has_divided_backlog(lags[record.incarnation, record.name])]
    counted = _count_divided(divided, counter) if divided else {}

    by_subscription: dict[int, dict[int, SubscriptionLevels]] = defaultdict(dict)
    for record in records:
        segments = lags[record.incarnation, record.name]
        by_subscription[record.incarnation][record.subscription_id] = _subscription_levels(
            record, segments, counted.get(record.subscription_id), now_ms
        )

    measurements = {}
    for incarnation, segment_count in active_segments.items():
        subscription_levels = by_subscription[incarnation]
        backlog = sum(levels.backlog for levels in subscription_levels.values() if not levels.is_redrive)
        measurements[incarnation] = Measurement(
            rates[incarnation],
            Levels(backlog, sizes.get(incarnation, 0), segment_count),
            subscription_levels,
        )
    return measurements


def measure_rates(incarnations: list[int], *, now_ms: int) -> dict[int, Rates]:
    until_ms = reported_until_ms(now_ms)
    traffic = stats.sum_traffic(
        incarnations, range(until_ms - RATE_WINDOW_MS, until_ms, STEP_MS), by="topic_id"
    )
    return {
        incarnation: traffic.get(incarnation, Traffic()).rates(RATE_WINDOW_MS) for incarnation in incarnations
    }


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

    waits = []
    may_have_due = False
    for segment in segments:
        for first_hash, last_hash, since_ms in segment.ranges:
            if not since_ms:
                continue

            may_have_due |= unacknowledged[segment.segment_id] > LAG_LOOK_AHEAD
            waited_ms = min(now_ms - since_ms, ages_ms.get(segment.segment_id, 0))
            if waited_ms >= MIN_TRIGGER_MS:
                waits.append((KeyRange(segment.segment_id, (first_hash, last_hash)), waited_ms))

    counts = read_counts(record, sum(segment.set_aside for segment in segments))
    due = _count_due(record) if counts.pending_messages and lag_ms >= BEHIND_MS else {}
    return SubscriptionLevels(
        sum(unacknowledged.values()),
        lag_ms,
        acknowledged,
        is_exact,
        [*waits, *((key_range, lag_ms) for key_range in due)],
        counts,
        sum(due.values()),
        is_paused=record.pause is not None,
        is_redrive=record.name.startswith(REDRIVE_PREFIX),
        passed_messages=record.skipped_messages + record.missed_messages,
        may_have_due=may_have_due,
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
