"""Delete a topic's oldest messages ahead of its retention, for a quota or a TTL.

A round measures the topic and selects batches without a lock, which usually finds no work. Under the topic
lock, it selects again `among` the segments that it has found, so that it cannot race with a seek, a new
subscription, a quota change or another eviction.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Mapping

from django.db import transaction

from scalable.domain.ranges import clip_ranges
from scalable.metadata import quotas as quota_metadata
from scalable.metadata import topics
from scalable.metadata.quotas import QuotaRecord
from scalable.pulsar.client import is_configured
from scalable.services.retention import (
    Batches,
    count_divided_losses,
    delete_batches,
)
from scalable.services.subscriptions.pending import end_evicted_retry_delays
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.postgres.trim_search import TrimSearch
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_TRIM_BYTES, SPARE_NOTHING, Spare

logger = logging.getLogger(__name__)

Among = Collection[int] | None
"""The ids of the segments to select from under the lock. It is None for the selection without the lock."""
Plan = Callable[[QuotaRecord, Among], Batches]
"""Selects the batches that one round deletes."""

MAX_EVICTION_ROUNDS = 50
BATCHES_PER_ROUND = 1_000
EXTRA_SEARCH_STEPS = 10


def search_ranges(search: TrimSearch, among: Among, ends: Mapping[int, int], spare: Spare) -> Batches:
    """Return the ranges to select from. Under the lock, they are those that were found without it."""
    if among is None:
        search.advance(ends, spare)
    return search.list_found(ends)


def select_oldest(
    topic: QuotaRecord,
    ranges: Batches,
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


def evict(
    incarnation: int,
    measure: Callable[[QuotaRecord], Plan],
    *,
    counter: str,
    max_rounds: int = MAX_EVICTION_ROUNDS,
    seconds: float = math.inf,
) -> None:
    """Delete batches in rounds. `measure` measures the topic, and returns the function that selects them.

    The unacknowledged messages among the deleted ones are added to the topic's `counter`. Raises
    TopicNotFound.
    """
    has_dropped = False
    deadline = time.monotonic() + seconds
    for _ in range(max_rounds):
        topic = quota_metadata.read(incarnation)
        plan = measure(topic)
        expected = plan(topic, None)
        if not expected:
            break

        with payloads.retain():
            if is_configured():  # Counting reads messages. The transaction cannot wait for Pulsar.
                count_divided_losses(incarnation, expected)

            # Another deletion may have made space before the selection, so measure again. One that comes
            # later takes the same oldest batches, so never go beyond those.
            plan = measure(topic)
            with transaction.atomic():
                topics.lock_row(incarnation)
                topic = quota_metadata.read(incarnation)
                batches = _limit_to(plan(topic, expected), expected)
                deleted, unacknowledged = delete_batches(incarnation, batches)
                quota_metadata.increment(
                    incarnation, {counter: unacknowledged, "trimmed_messages": deleted - unacknowledged}
                )

        if unacknowledged:
            logger.warning(
                "Deleted %d unacknowledged messages of %s (%s)", unacknowledged, topic.name, counter
            )
            reconcile_subscriptions(topic_id=incarnation)  # A sealed segment may now be drained.
            has_dropped = True
        if time.monotonic() >= deadline:
            break

    if has_dropped:
        end_evicted_retry_delays(incarnation)


def _limit_to(batches: Batches, expected: Batches) -> Batches:
    """Leave out the batches that follow a segment's last expected batch."""
    limited = {}
    for segment_id, ranges in batches.items():
        _, expected_end = expected[segment_id][-1]
        if clipped := clip_ranges(tuple(ranges), 0, expected_end):
            limited[segment_id] = clipped
    return limited
