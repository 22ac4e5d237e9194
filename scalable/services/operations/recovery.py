"""Periodic sweeps that requeue stalled operations and delete orphaned segment stores."""

import logging
from itertools import groupby
from operator import attrgetter

from django.conf import settings

from scalable import events
from scalable.metadata.topics import migration, operations, topics
from scalable.services.topics.provisioning import delete_stores
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

MAX_REQUEUED = 500
TOPICS_PER_PAGE = 500


def sweep_operations() -> list[str]:
    """Requeue operations whose lease expired or was never taken, and return their ids.

    This recovers from a lost event, a lost Celery task and a crashed worker.
    """
    waiting = operations.list_stalled(
        idle_seconds=settings.SCALABLE_OPERATION_SWEEP_SECONDS, limit=MAX_REQUEUED
    )
    for operation_id in waiting:
        events.publish(events.OperationRequested(operation_id))
    return waiting


def sweep_stores() -> list[SegmentKey]:
    """Delete the stores of segments that no longer exist, and return their keys.

    Topic deletion and pruning delete stores after their commit, so a crash can leave some behind. A store is
    created in the same transaction as its segment. Listing the stores first therefore never mistakes a new
    store for an orphan.
    """
    keys = set(get_storage().keys(incarnation=None))
    # A migration's stores have no segments yet. Read migrations first, in case one completes meanwhile.
    staged = {each.incarnation for each in migration.unfinished()}
    keys = {key for key in keys if key.incarnation not in staged}
    incarnations = sorted({key.incarnation for key in keys})
    for start in range(0, len(incarnations), TOPICS_PER_PAGE):
        page = incarnations[start : start + TOPICS_PER_PAGE]
        keys -= {SegmentKey(*pair) for pair in topics.segment_ids(page)}
    orphans = sorted(keys)
    for incarnation, group in groupby(orphans, key=attrgetter("incarnation")):
        segment_ids = [key.segment_id for key in group]
        delete_stores(incarnation, segment_ids)
        # Not a warning, because the sweep can overlap with a deletion that is still running.
        logger.info("Deleted %d orphaned stores of topic %s", len(segment_ids), incarnation)
    return orphans
