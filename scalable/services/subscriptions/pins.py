"""Let a consumer continue past sealed ranges that it has not acknowledged. See docs/design/key-ranges.md."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from django.db import transaction

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.segments import Segment
from scalable.domain.subscriptions.assignment import find_owned_parts
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.reconcile import build_plan, change_assignment, unowned
from scalable.storage.registry import get_storage


class Pin(NamedTuple):
    """A sealed range that its owner has received in full. `held` has its unacknowledged hashes, if known."""

    key: KeyRange
    generation: int
    held: Collection[int]


@transaction.atomic
def pin(*, subscription_id: int, consumer: str, pins: Sequence[Pin]) -> None:
    """Let a consumer continue in the descendants of the ranges that it still owns.

    Raises SubscriptionNotFound.
    """
    with change_assignment(subscriptions.lock(subscription_id)) as plan:
        for key, generation, held in pins:
            with suppress(GenerationSuperseded, SegmentNotOwned):
                for part in find_owned_parts(plan.owned, key, consumer=consumer, generation=generation):
                    plan.pin(part, held)


@transaction.atomic
def unpin(subscription: SubscriptionRecord, consumer: str) -> None:
    """Make the descendants wait for a consumer's ranges again. Raises SubscriptionNotFound."""
    with change_assignment(subscriptions.lock(subscription.subscription_id)) as plan:
        own = {key: each for key, each in plan.owned.items() if each.owner == consumer}
        plan.owned |= {key: replace(each, is_pinned=False) for key, each in own.items()}


class EarlierRead(NamedTuple):
    """A segment that a V5 consumer may have read as a whole, or shared with others."""

    segment: Segment
    generation: int
    is_shared: bool


def resume(subscription: SubscriptionRecord, consumer: str) -> list[EarlierRead]:
    """Remove a returning consumer's pins, because it may be a new process. Raises SubscriptionNotFound.

    Returns its segments, and their descendants that have lost their owner.
    """
    stored = subscriptions.ownerships(subscription.subscription_id)
    own = {key for key, each in stored.owned.items() if each.owner == consumer}
    if not own:
        return []
    if any(stored.owned[key].is_pinned for key in own):
        unpin(subscription, consumer)
    layout = subscriptions.read_layout(subscription.incarnation)
    read_whole = subscriptions.list_delivered(subscription.subscription_id)
    segment_ids = layout.segments.keys() & {key.segment_id for key in own}
    later = {each for segment_id in segment_ids for each in layout.descendants(segment_id)} - segment_ids
    return [
        EarlierRead(
            layout.get(key.segment_id),
            each.generation,
            is_shared=not key.is_whole and (key.segment_id, each.generation) not in read_whole,
        )
        for key, each in stored.owned.items()
        if (key in own and key.segment_id in segment_ids)
        or (key.segment_id in later and each.owner is None and each != unowned(subscription))
    ]


def find_deadlocked(subscription: SubscriptionRecord, consumer: str) -> Collection[KeyRange]:
    """Return a consumer's pinned ranges that hold up messages together with those of another consumer."""
    stored = subscriptions.ownerships(subscription.subscription_id)
    plan = build_plan(subscription, subscriptions.read_layout(subscription.incarnation), stored, ())
    return plan.find_deadlocks(consumer, _list_unread(subscription)).keys()


@transaction.atomic
def revoke_deadlocked(subscription: SubscriptionRecord, consumer: str) -> None:
    """Give the ranges of `find_deadlocked` to the other consumer. Raises SubscriptionNotFound."""
    with change_assignment(subscriptions.lock(subscription.subscription_id)) as plan:
        for key, other in plan.find_deadlocks(consumer, _list_unread(subscription)).items():
            plan.owned[key] = plan.owned[key].granted(other)


def _list_unread(subscription: SubscriptionRecord) -> list[KeyRange]:
    cursors = get_storage().backlogs(incarnation=subscription.incarnation, subscription=subscription.name)
    return [each.key_range for each in cursors if each.backlog]
