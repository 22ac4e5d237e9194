"""Measure the backlog of each link and enforce its quota.

Workers do this, so that it also happens while a link is paused or no replicator is running.
"""

import logging
import time
from contextlib import suppress
from sys import maxsize

from django.db import transaction

from scalable.domain.errors import TopicNotFound
from scalable.domain.peers import GapCause
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.peers import links
from scalable.metadata.peers.gaps import record_gap
from scalable.metadata.peers.links import LinkRecord
from scalable.metadata.topics import topics
from scalable.services.peers.links import apply_rules
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

MAX_LINKS = 1_000
MAX_DROPPED_BATCHES = 100_000


def sweep_links(*, seconds: float) -> None:
    """Finish applying changed rules, then check the links in turn. Each step takes about `seconds`."""
    apply_rules(seconds=seconds)
    deadline = time.monotonic() + seconds
    for link in links.list_unmeasured(limit=MAX_LINKS):
        # Measure first, so that a link that fails below moves to the end of the line.
        if _measure(link) > link.backlog_quota_bytes:
            with suppress(TopicNotFound):
                _enforce_quotas(link.incarnation)
        if time.monotonic() >= deadline:
            return


def _measure(link: LinkRecord) -> int:
    """Store a link's backlog and lag, and return the backlog in bytes."""
    storage = get_storage()
    lags = [
        lag for lag in storage.lags(incarnations=[link.incarnation]) if lag.subscription == link.subscription
    ]
    now_ms = milliseconds(database_now())
    oldest_ms = min([now_ms, *(lag.oldest_at_ms for lag in lags if lag.oldest_at_ms is not None)])
    usage = storage.usage(incarnation=link.incarnation, subscription=link.subscription)
    pending = {lag.segment_id for lag in lags if lag.backlog}  # `usage` counts a drained log's last batch.
    size_bytes = sum(cursor.bytes_ahead for cursor in usage if cursor.segment_id in pending)
    links.write_backlog(
        link.link_id,
        messages=sum(lag.backlog for lag in lags),
        size_bytes=size_bytes,
        lag_seconds=(now_ms - oldest_ms) / 1000,
    )
    return size_bytes


@transaction.atomic
def _enforce_quotas(incarnation: int) -> None:
    topic = topics.lock_incarnation(incarnation)
    for link in links.lock_for_topic(incarnation):
        excess_bytes = _measure(link) - link.backlog_quota_bytes
        if excess_bytes > 0 and (dropped := _skip_oldest(link, excess_bytes)):
            detail = f"The backlog exceeded its quota of {link.backlog_quota_bytes} bytes."
            record_gap(link.link_id, GapCause.DROPPED, messages=dropped, detail=detail)
            logger.warning("%d messages of %s will not reach %s. %s", dropped, topic.name, link.peer, detail)
            _measure(link)


def _skip_oldest(link: LinkRecord, size_bytes: int) -> int:
    """Move a link past its oldest messages and return their number. Other subscriptions keep them."""
    storage = get_storage()
    cursors = storage.backlogs(incarnation=link.incarnation, subscription=link.subscription)
    starts = {cursor.segment_id: max(cursor.position, cursor.start_offset) for cursor in cursors}
    oldest = storage.find_deletable(
        incarnation=link.incarnation,
        ranges={segment_id: (start, maxsize) for segment_id, start in starts.items()},
        size_bytes=size_bytes,
        max_batches=MAX_DROPPED_BATCHES,
    )
    skipped = 0
    for segment_id, ranges in sorted(oldest.items()):
        key, end = SegmentKey(link.incarnation, segment_id), ranges[-1][1]
        skipped += storage.count_visible(key, first=starts[segment_id], end=end)
        storage.skip_to(key, subscription=link.subscription, position=end)
    return skipped
