"""Maintain the coarser tiers of the load history, and delete expired rollups."""

import time

from django.db import transaction

from scalable.domain.load.rollups import COARSER, MINUTE_MS, TEN_MINUTES
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.load import rollups

WORK_SECONDS = 8.0
TOPICS_PER_ROUND = 200
DELETED_PER_ROUND = 5_000
GRACE_MS = 2 * MINUTE_MS
"""The time allowed for reports that are still on their way."""
SMALL_BLOCK_ENTRIES = 2_000
"""A block with few new rollups is aggregated at once. A larger one is aggregated after it has ended."""


def roll_up_history(*, seconds: float = WORK_SECONDS) -> None:
    """Aggregate new minutes, then delete expired rollups, for about `seconds`."""
    deadline = time.monotonic() + seconds
    now_ms = milliseconds(database_now()) - GRACE_MS
    # Aggregation comes first, because it needs all the minutes of a block.
    while _roll_up_next(now_ms) or rollups.trim(now_ms=now_ms, limit=DELETED_PER_ROUND):
        if time.monotonic() >= deadline:
            return


@transaction.atomic
def _roll_up_next(now_ms: int) -> bool:
    pending = rollups.take_pending(
        until_ms=now_ms - TEN_MINUTES.width_ms, max_entries=SMALL_BLOCK_ENTRIES, limit=TOPICS_PER_ROUND
    )
    if pending is None:
        return False
    block_ms, incarnations = pending
    for tier, finer in COARSER:
        rollups.roll_up(incarnations, at_ms=block_ms, tier=tier, finer=finer)
    return True
