"""Measure topics and write the stats history."""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple

from django.db import transaction

from scalable.domain.errors import SegmentStoreMissing, TopicNotFound
from scalable.domain.stats import (
    RATE_WINDOW_MS,
    STEP_MS,
    Levels,
    Measurement,
    Progress,
    Traffic,
    reported_until_ms,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import stats_schedule
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.stats import history, measurements
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.stats import attached
from scalable.services.subscriptions.backlog import read_backlog
from scalable.storage.base import SegmentLag
from scalable.storage.registry import get_storage

BATCH_SIZE = 200
WORK_SECONDS = 5.0


@transaction.atomic
def record_traffic(*, traffic: Mapping[int, Traffic], at_ms: int) -> None:
    """Add one node's counts, by incarnation, to the step that contains `at_ms`."""
    deltas = {key: astuple(traffic[key]) for key in stats_schedule.mark_active(traffic)}
    history.add("topic", history.TRAFFIC_COLUMNS, deltas, at_ms=at_ms)


def collect_stats(*, seconds: float = WORK_SECONDS) -> int:
    """Expire old history, then measure the due topics for about `seconds`. Return their number."""
    stats_schedule.discover()
    started_at_ms = milliseconds(database_now())
    history.expire(started_at_ms)
    deadline, count = time.monotonic() + seconds, 0
    while batch := stats_schedule.claim(now_ms=started_at_ms, limit=BATCH_SIZE):
        now_ms = milliseconds(database_now())
        measurements.store(measure(batch, now_ms=now_ms), at_ms=now_ms)
        count += len(batch)
        if time.monotonic() >= deadline:
            break
    return count


def measure(incarnations: list[int], *, now_ms: int) -> dict[int, Measurement]:
    """Measure the topics that exist. Only key-shared backlogs need queries of their own."""
    until_ms = reported_until_ms(now_ms)
    traffic = history.sum_traffic(
        incarnations, range(until_ms - RATE_WINDOW_MS, until_ms, STEP_MS), by="topic_id"
    )
    sizes = get_storage().topic_sizes(incarnations=incarnations)
    records = subscriptions.list_for_topics(incarnations)
    lags = defaultdict(list)
    for lag in get_storage().lags(incarnations=incarnations):
        lags[lag.incarnation, lag.subscription].append(lag)
    progress: dict[int, dict[int, Progress]] = defaultdict(dict)
    for record in records:
        segments = lags[record.incarnation, record.name]
        progress[record.incarnation][record.subscription_id] = _progress(record, segments, now_ms)
    counts, attached_counts = measurements.count_segments(incarnations)
    return attached.measure(attached_counts, records) | {
        key: Measurement(
            traffic.get(key, Traffic()).rates(RATE_WINDOW_MS),
            Levels(sum(each.backlog for each in progress[key].values()), sizes.get(key, 0), active_segments),
            progress[key],
        )
        for key, active_segments in counts.items()
    }


def _progress(record: SubscriptionRecord, segments: Sequence[SegmentLag], now_ms: int) -> Progress:
    pending = {segment.segment_id: segment.backlog for segment in segments}
    if record.key_shared and any(pending.values()):
        # The cursors of entry buckets give only an upper bound, because the buckets share offsets.
        with suppress(TopicNotFound, SegmentStoreMissing):
            pending |= read_backlog(record, subscriptions.read_layout(record.incarnation)).pending
    is_queue = record.type == SubscriptionType.QUEUE
    ages_ms = [
        now_ms - since_ms
        for each in segments
        if pending[each.segment_id] and (since_ms := each.due_at_ms if is_queue else each.oldest_at_ms)
    ]
    acknowledged = {str(each.segment_id): each.stable_offset - pending[each.segment_id] for each in segments}
    return Progress(sum(pending.values()), max([0, *ages_ms]), acknowledged)
