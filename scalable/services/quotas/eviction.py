"""Delete messages ahead of retention, and count them.

Each function plans without a lock, which usually finds no work. It plans again under the topic lock, so
that it cannot race with a seek, a new subscription, a quota change or another eviction.
All of them raise TopicNotFound.
"""

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from sys import maxsize

from django.db import transaction

from scalable import events
from scalable.domain.peers import GapCause
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.peers import gaps, links
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.topics import quotas as metadata
from scalable.metadata.topics import topics
from scalable.metadata.topics.quotas import QuotaRecord
from scalable.services.progress.collect import preserve
from scalable.services.quotas.usage import measure_topic
from scalable.services.retention import read_constraints
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.base import MAX_TRIM_BYTES, SegmentKey
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

MAX_ROUNDS = 50
BATCHES_PER_ROUND = 1_000

Offsets = Mapping[int, int]
"""The offset below which to delete, by segment id."""


def expire_messages(incarnation: int) -> None:
    """Delete the messages that are older than the topic's TTL."""
    _evict(incarnation, _plan_expiry, counter="expired_messages")


def enforce_size(incarnation: int, *, max_rounds: int = MAX_ROUNDS) -> None:
    """Delete a topic's oldest messages to meet its storage and backlog quotas, if its settings allow that."""
    _evict(incarnation, _plan_size, counter="dropped_messages", max_rounds=max_rounds)


def trim_acknowledged(incarnation: int, *, target_bytes: int) -> None:
    """Shrink a topic towards a size, deleting only messages that no subscription needs."""
    _evict(incarnation, partial(_plan_shrink, target_bytes=target_bytes), counter="dropped_messages")


def _plan_expiry(topic: QuotaRecord) -> Offsets:
    if topic.quota.message_ttl_seconds is None:
        return {}
    cutoff_ms = milliseconds(database_now()) - topic.quota.message_ttl_seconds * 1000
    ends = get_storage().offsets_at(incarnation=topic.incarnation, time_ms=cutoff_ms)
    return _oldest(topic, {segment_id: (0, end) for segment_id, end in ends.items()}, maxsize)


def _plan_size(topic: QuotaRecord) -> Offsets:
    usage = measure_topic(topic.incarnation)
    for limit in usage.compare(topic.quota):
        if not limit.is_reached:
            continue
        starts = usage.largest_backlog.positions
        if limit.quota == "storage":
            if acknowledged := _oldest_acknowledged(topic, limit.reclaim_bytes):
                return acknowledged
            starts = dict.fromkeys(subscriptions.read_layout(topic.incarnation).segments, 0)
        if topic.quota.action == "drop_oldest":
            ranges = {segment_id: (start, maxsize) for segment_id, start in starts.items()}
            return _oldest(topic, ranges, limit.reclaim_bytes)
    return {}


def _plan_shrink(topic: QuotaRecord, *, target_bytes: int) -> Offsets:
    size_bytes = sum(get_storage().sizes(incarnation=topic.incarnation).values())
    return _oldest_acknowledged(topic, size_bytes - target_bytes)


def _oldest_acknowledged(topic: QuotaRecord, size_bytes: int) -> Offsets:
    constraints = read_constraints(topic.incarnation)
    if constraints.retention_seconds < 0:
        return {}
    ends: Offsets = constraints.expired_offsets
    if constraints.holders:
        unretained = replace(constraints, retention_seconds=0)
        segments = subscriptions.read_layout(topic.incarnation).segments
        ends = {segment_id: unretained.trim_point(segment) for segment_id, segment in segments.items()}
    elif topic.unsubscribed_at_ms is not None:
        # The topic has no subscriptions. Messages stored before the last one was deleted are no longer
        # needed. Later messages are kept for a future subscriber.
        ends = get_storage().offsets_at(incarnation=topic.incarnation, time_ms=topic.unsubscribed_at_ms)
    return _oldest(topic, {segment_id: (0, end) for segment_id, end in ends.items()}, size_bytes)


def _oldest(topic: QuotaRecord, ranges: Mapping[int, tuple[int, int]], size_bytes: int) -> Offsets:
    return get_storage().oldest_batches(
        incarnation=topic.incarnation,
        ranges=ranges,
        size_bytes=min(size_bytes, MAX_TRIM_BYTES),
        max_batches=BATCHES_PER_ROUND,
    )


def _evict(
    incarnation: int, plan: Callable[[QuotaRecord], Offsets], *, counter: str, max_rounds: int = MAX_ROUNDS
) -> None:
    for _ in range(max_rounds):
        if not plan(metadata.read(incarnation)):
            return
        with transaction.atomic():
            topics.lock_row(incarnation)
            topic = metadata.read(incarnation)
            unacknowledged = _delete(incarnation, plan(topic), counter)
        if unacknowledged:
            logger.warning(
                "Deleted %d unacknowledged messages of %s (%s)", unacknowledged, topic.name, counter
            )
            reconcile_subscriptions(topic_id=incarnation)  # A sealed segment may now be drained.


def _delete(incarnation: int, offsets: Offsets, counter: str) -> int:
    """Delete and count messages of a locked topic. Return how many were unacknowledged."""
    storage, records = get_storage(), subscriptions.list_for_topic(incarnation)
    subscriptions.lock_many([record.subscription_id for record in records])
    replicated = links.lock_for_topic(incarnation)
    preserve(records)
    trimmed = {}
    for segment_id, offset in sorted(offsets.items()):  # Lock every log before any cursor.
        key = SegmentKey(incarnation, segment_id)
        start = storage.stats(key).start_offset
        aborted = storage.aborted_ranges(key, first=start, end=offset)
        end = storage.trim(key, before_offset=offset, max_batches=BATCHES_PER_ROUND)
        trimmed[key] = start, end, [(low, min(high, end)) for low, high in aborted if low < end]
        events.publish(events.SegmentTrimmed(key.incarnation, key.segment_id))
    missed: Counter[str] = Counter()
    unacknowledged = 0
    for key, (start, end, aborted) in trimmed.items():
        in_segment = storage.discard_trimmed(key, count_from=start, aborted=aborted)
        missed += Counter(in_segment)
        visible = end - start - sum(high - low for low, high in aborted)
        unacknowledged += max(in_segment.values(), default=visible)
    deleted = sum(end - start for start, end, _ in trimmed.values())
    metadata.add_missed(incarnation, missed)
    for link in replicated:
        if count := missed[link.subscription]:
            detail = "The topic's quota or message TTL deleted messages before they were replicated."
            gaps.record_gap(link.link_id, GapCause.DROPPED, messages=count, detail=detail)
    metadata.increment(incarnation, {counter: unacknowledged, "trimmed_messages": deleted - unacknowledged})
    return unacknowledged
