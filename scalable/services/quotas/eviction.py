"""Delete messages ahead of retention, and count them.

Each function plans without a lock, which usually finds no work. It plans again under the topic lock, so
that it cannot race with a seek, a new subscription, a quota change or another eviction.
All of them raise TopicNotFound.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from sys import maxsize

from django.db import transaction

from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.topics import quotas as metadata
from scalable.metadata.topics import topics
from scalable.metadata.topics.quotas import QuotaRecord
from scalable.pulsar.config import is_configured
from scalable.services.quotas.usage import measure_topic
from scalable.services.retention import (
    Batches,
    count_key_shared_losses,
    delete_batches,
    queue_names,
    read_constraints,
)
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.base import MAX_TRIM_BYTES, SPARE_NOTHING, Spare
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

MAX_ROUNDS = 50
BATCHES_PER_ROUND = 1_000


def expire_messages(incarnation: int) -> None:
    """Delete the messages that have been deliverable for longer than the topic's TTL."""
    _evict(incarnation, _plan_expiry, counter="expired_messages")


def enforce_size(incarnation: int, *, max_rounds: int = MAX_ROUNDS) -> None:
    """Delete a topic's oldest messages to meet its storage and backlog quotas, if its settings allow that."""
    _evict(incarnation, _plan_size, counter="dropped_messages", max_rounds=max_rounds)


def trim_acknowledged(incarnation: int, *, target_bytes: int) -> None:
    """Shrink a topic towards a size, deleting only messages that no subscription needs."""
    _evict(incarnation, partial(_plan_shrink, target_bytes=target_bytes), counter="dropped_messages")


def _plan_expiry(topic: QuotaRecord) -> Batches:
    if topic.quota.message_ttl_seconds is None:
        return {}
    cutoff_ms = milliseconds(database_now()) - topic.quota.message_ttl_seconds * 1000
    ends = get_storage().offsets_at(incarnation=topic.incarnation, time_ms=cutoff_ms, kept=True)
    queues = queue_names(subscriptions.list_for_topic(topic.incarnation))
    return _oldest(topic, _below(ends), spare=Spare(queues=queues, due_after_ms=cutoff_ms))


def _plan_size(topic: QuotaRecord) -> Batches:
    usage, may_drop = measure_topic(topic.incarnation), topic.quota.action == "drop_oldest"
    for limit in usage.compare(topic.quota):
        if limit.is_reached and limit.quota == "storage":
            if acknowledged := _oldest_acknowledged(topic, limit.reclaim_bytes, despite_forever=may_drop):
                return acknowledged
            if may_drop:
                ends = dict.fromkeys(subscriptions.read_layout(topic.incarnation).segments, maxsize)
                return _oldest(topic, _below(ends), limit.reclaim_bytes)
        elif limit.is_reached and may_drop:
            return _oldest_in_backlog(topic, usage.largest_backlog.positions, limit.reclaim_bytes)
    return {}


def _plan_shrink(topic: QuotaRecord, *, target_bytes: int) -> Batches:
    size_bytes = sum(get_storage().sizes(incarnation=topic.incarnation).values())
    return _oldest_acknowledged(topic, size_bytes - target_bytes)


def _oldest_in_backlog(topic: QuotaRecord, positions: Mapping[int, int], size_bytes: int) -> Batches:
    """Select the start of a backlog, or first the messages before it that no other queue needs."""
    batches = _oldest(topic, {key: (start, maxsize) for key, start in positions.items()}, size_bytes)
    earlier = _below({key: positions[key] for key in batches})
    return _oldest(topic, earlier, spare=read_constraints(topic.incarnation).spare) or batches


def _oldest_acknowledged(topic: QuotaRecord, size_bytes: int, *, despite_forever: bool = False) -> Batches:
    constraints = read_constraints(topic.incarnation)
    if constraints.retention_seconds < 0 and not despite_forever:
        return {}
    if constraints.holders:
        unretained = replace(constraints, retention_seconds=0)
        segments = subscriptions.read_layout(topic.incarnation).segments
        ends = {segment_id: unretained.trim_point(segment) for segment_id, segment in segments.items()}
        return _oldest(topic, _below(ends), size_bytes, Spare(holders=constraints.spare.holders))
    if topic.unsubscribed_at_ms is None:
        return _oldest(topic, _below(constraints.expired_offsets), size_bytes, constraints.spare)
    # The topic has no subscriptions. Messages stored before the last one was deleted are no longer needed.
    # Later messages are kept for a future subscriber.
    unneeded = get_storage().offsets_at(incarnation=topic.incarnation, time_ms=topic.unsubscribed_at_ms)
    return _oldest(topic, _below(unneeded), size_bytes)


def _below(ends: Mapping[int, int]) -> dict[int, tuple[int, int]]:
    return {segment_id: (0, end) for segment_id, end in ends.items()}


def _oldest(
    topic: QuotaRecord,
    ranges: Mapping[int, tuple[int, int]],
    size_bytes: int = MAX_TRIM_BYTES,
    spare: Spare = SPARE_NOTHING,
) -> Batches:
    return get_storage().find_deletable(
        incarnation=topic.incarnation,
        ranges=ranges,
        size_bytes=min(size_bytes, MAX_TRIM_BYTES),
        max_batches=BATCHES_PER_ROUND,
        spare=spare,
    )


def _evict(
    incarnation: int, plan: Callable[[QuotaRecord], Batches], *, counter: str, max_rounds: int = MAX_ROUNDS
) -> None:
    for _ in range(max_rounds):
        if not (expected := plan(metadata.read(incarnation))):
            return
        with payloads.retain():
            if is_configured():  # Counting reads messages. The transaction cannot wait for Pulsar.
                count_key_shared_losses(incarnation, subscriptions.list_for_topic(incarnation), expected)
            with transaction.atomic():
                topics.lock_row(incarnation)
                topic = metadata.read(incarnation)
                deleted, unacknowledged = delete_batches(incarnation, plan(topic))
                metadata.increment(
                    incarnation, {counter: unacknowledged, "trimmed_messages": deleted - unacknowledged}
                )
        if unacknowledged:
            logger.warning(
                "Deleted %d unacknowledged messages of %s (%s)", unacknowledged, topic.name, counter
            )
            reconcile_subscriptions(topic_id=incarnation)  # A sealed segment may now be drained.
