"""Defer a stream subscription's messages until their delivery time. See docs/design/key-ranges.md."""

from collections.abc import Mapping
from dataclasses import replace

from django.db import transaction

from scalable.domain.ranges import Ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.reconcile import change_assignment
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, DeferredMessage, SegmentKey


@transaction.atomic
def defer(*, subscription_id: int, key: KeyRange, generation: int, messages: Mapping[int, int]) -> None:
    """`messages` has the bucket hashes by ascending offset. Raises SubscriptionNotFound."""
    locked = subscriptions.lock(subscription_id)
    if not locked.has_deferred:
        subscriptions.set_deferred(subscription_id, has_deferred=True)
    get_storage().defer(
        SegmentKey(locked.incarnation, key.segment_id),
        subscription=locked.name,
        hashes=key.hashes,
        generation=generation,
        messages=messages,
    )


def restore_order(locked: SubscriptionRecord) -> SubscriptionRecord:
    """Make the descendants wait for deferred messages again, for consumers that ignore delivery times."""
    unfinished = {each.key_range for each in read_cursors(locked.subscription_id) if each.deferral}
    subscriptions.set_deferred(locked.subscription_id, has_deferred=False)
    locked = replace(locked, has_deferred=False)
    with change_assignment(locked) as plan:
        plan.drained -= unfinished
    return locked


def read_cursors(subscription_id: int) -> list[CursorBacklog]:
    """Return a subscription's cursors, if it `has_deferred`."""
    found = subscriptions.get(subscription_id)
    if not found.has_deferred:
        return []
    return list(get_storage().backlogs(incarnation=found.incarnation, subscription=found.name))


def list_next(
    subscription: SubscriptionRecord, wanted: Mapping[KeyRange, Ranges], *, limit: int
) -> dict[KeyRange, list[DeferredMessage]]:
    """Return each range's deferred messages that are due first, among the `wanted` offsets."""
    return {
        key: get_storage().list_deferred(
            SegmentKey(subscription.incarnation, key.segment_id),
            subscription=subscription.name,
            hashes=key.hashes,
            wanted=offsets,
            limit=limit,
        )
        for key, offsets in wanted.items()
    }
