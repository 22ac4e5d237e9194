"""Update subscriptions when a transaction that acknowledged messages ends."""

from collections.abc import Sequence

from scalable import events
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.reconcile import reconcile_after_seek, reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.storage.transactions import ResolvedHold


def redeliver(subscription: SubscriptionRecord, released: Sequence[ResolvedHold]) -> None:
    """Deliver released messages again. This is part of the abort, which has locked the subscription."""
    segment_ids = {hold.segment_id for hold in released}
    if subscription.type is SubscriptionType.QUEUE:
        for segment_id in segment_ids:
            events.publish(events.QueueChanged(subscription.subscription_id, segment_id))
    else:
        reconcile_after_seek(subscription, segment_ids=segment_ids)


def after_commit(applied: Sequence[ResolvedHold]) -> None:
    """Unblock the children of the sealed segments that a durable commit has drained."""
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
