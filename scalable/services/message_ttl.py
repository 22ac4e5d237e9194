"""Delete the messages that are older than their topic's TTL, whether they are acknowledged or not."""

import math
from collections.abc import Sequence
from functools import partial

from scalable.metadata import subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.quotas import QuotaRecord
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.eviction import EXTRA_SEARCH_STEPS, Among, evict, search_ranges, select_oldest
from scalable.services.retention import (
    Batches,
    queue_names,
)
from scalable.storage.postgres.trim_search import TrimSearch
from scalable.storage.registry import get_storage
from scalable.storage.types import Spare


def expire_messages(incarnation: int, *, seconds: float = math.inf) -> None:
    """Delete the messages that have been deliverable for longer than the topic's TTL."""
    search = TrimSearch(incarnation, "ttl", extra_steps=EXTRA_SEARCH_STEPS)
    evict(incarnation, lambda _: partial(_plan_expiry, search), counter="expired_messages", seconds=seconds)


def _plan_expiry(search: TrimSearch, topic: QuotaRecord, among: Among) -> Batches:
    if topic.quota.message_ttl_seconds is None:
        return {}

    cutoff_ms = milliseconds(database_now()) - topic.quota.message_ttl_seconds * 1000
    ends = get_storage().offsets_at(
        incarnation=topic.incarnation, time_ms=cutoff_ms, kept=True, segment_ids=among
    )

    spare = spare_unexpired(subscriptions.list_for_topic(topic.incarnation), cutoff_ms)
    return select_oldest(topic, search_ranges(search, among, ends, spare), spare=spare)


def spare_unexpired(records: Sequence[SubscriptionRecord], cutoff_ms: int) -> Spare:
    """The TTL of a delayed message starts when the message is due."""
    return Spare(queues=queue_names(records), due_after_ms=cutoff_ms)
