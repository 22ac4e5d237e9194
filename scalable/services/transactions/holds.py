"""Acknowledge messages in a transaction, and update their subscriptions when it ends."""

from collections.abc import Mapping, Sequence

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import FrameInvalid
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.domain.transactions import parse_transaction_id
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.reconcile import (
    find_cursor_name,
    reconcile_after_abort,
    reconcile_subscription,
)
from scalable.storage.holds import HoldRequest
from scalable.storage.registry import get_storage
from scalable.storage.transactions import ResolvedHold
from scalable.wire.frames import HeldMessages, Hold


def add_holds(*, subject: Subject, subscription: SubscriptionRecord, request: Hold) -> None:
    """Hold all the messages or none. The caller has verified the permission and a stream's ownership.

    Raises FrameInvalid, TransactionConflict, or the error that explains why the transaction is unusable.
    """
    requests = [_build_request(subscription, each) for each in request.cursors]
    if len({(each.segment_id, each.cursor) for each in requests}) < len(requests):
        raise FrameInvalid(problem="a hold must list each segment or bucket only once")
    get_storage().add_holds(
        requests,
        transaction_id=parse_transaction_id(request.transaction_id),
        owner=None if subject.superuser else subject.role,
        incarnation=subscription.incarnation,
        subscription_id=subscription.subscription_id,
        is_queue=subscription.type is SubscriptionType.QUEUE,
        max_deliveries=request.max_deliveries,
        shared=request.shared,
    )


def _build_request(subscription: SubscriptionRecord, held: HeldMessages) -> HoldRequest:
    if subscription.type is SubscriptionType.QUEUE:
        if held.position or held.acknowledged:
            raise FrameInvalid(problem="a queue only supports individual acknowledgements")
    elif not subscription.key_shared and held.position != held.ranges[-1][1]:
        raise FrameInvalid(problem="this subscription only supports cumulative acknowledgements")
    cursor = find_cursor_name(subscription, held.segment_id, held.bucket)
    return HoldRequest(held.segment_id, cursor, held.fence, held.ranges, held.position, held.acknowledged)


def redeliver_owned(
    *, subscription: SubscriptionRecord, consumer: str, generations: Mapping[BucketKey, int]
) -> None:
    """Restart delivery wherever the consumer still owns the generation. Raises SubscriptionNotFound."""
    with transaction.atomic():
        locked = metadata.lock(subscription.subscription_id)
        cursors = {
            (key.segment_id, find_cursor_name(locked, *key))
            for key, ownership in metadata.ownerships(locked.subscription_id).owned.items()
            if (ownership.owner, ownership.generation) == (consumer, generations.get(key))
        }
        if cursors:
            reconcile_after_abort(locked, cursors=cursors)


def redeliver(subscription: SubscriptionRecord, released: Sequence[ResolvedHold]) -> None:
    """Deliver released messages again. This is part of the abort, which has locked the subscription."""
    if subscription.type is SubscriptionType.QUEUE:
        for each in released:
            events.publish(events.QueueChanged(subscription.subscription_id, each.segment_id))
    else:
        reconcile_after_abort(subscription, cursors={(each.segment_id, each.cursor) for each in released})


def after_commit(applied: Sequence[ResolvedHold]) -> None:
    """Wake the new owners that waited for a durable commit, and unblock the children of drained segments."""
    for waiting in {(each.subscription_id, each.incarnation) for each in applied if each.reassigned}:
        events.publish(events.AssignmentChanged(*waiting))
    reached: dict[tuple[int, int], dict[int, int]] = {}
    for hold in applied:
        positions = reached.setdefault((hold.incarnation, hold.subscription_id), {})
        positions[hold.segment_id] = max(hold.position, positions.get(hold.segment_id, 0))
    for (incarnation, subscription_id), positions in reached.items():
        drained = get_storage().find_ended(incarnation=incarnation, positions=positions)
        if drained and subscription_id in metadata.list_assignable_ids(incarnation):
            reconcile_subscription(subscription_id=subscription_id)
        else:
            for segment_id in drained:
                events.publish(events.QueueChanged(subscription_id, segment_id))
