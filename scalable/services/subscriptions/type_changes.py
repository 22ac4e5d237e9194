"""Turn an idle STREAM subscription into a QUEUE, or back. See docs/design/ordered-delivery.md."""

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import KeyRangesApart, TypeChangeBlocked
from scalable.domain.names import TopicName, validate_part
from scalable.domain.replication import reject_reserved
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.metadata import subscriptions, topics
from scalable.metadata.pending import delete_suspects
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.subscriptions import key_ranges, pending
from scalable.services.subscriptions.access import access_subscription, admit
from scalable.services.subscriptions.cursors import Move, lock_cursors, move_cursors
from scalable.services.subscriptions.lifecycle import describe_clients
from scalable.services.subscriptions.reconcile import reconcile_after_seek
from scalable.storage.registry import get_storage
from scalable.storage.types import Cursor, SegmentKey

REVOKE_CLAIMS = Move(0, forward_only=True)
"""This move leaves the position as it is. Like any skip, it takes a queue's messages back from consumers."""


def change_type(*, name: TopicName, subscription: str, kind: SubscriptionType, subject: Subject) -> None:
    """Give a subscription this type, if it exists. It keeps exactly its unacknowledged messages.

    Raises SubscriptionTypeMismatch if it has consumers. Also raises InvalidName, SubscriptionReserved,
    SubscriptionForbidden, KeyRangesApart, TypeChangeBlocked, or NotFound after a concurrent deletion.
    """
    reject_reserved(validate_part(subscription, "subscription"))
    record = subscriptions.find_by_name(name, subscription)
    if record is None or record.type is kind:
        return
    _check_subscription(admit(record, name, subscription, subject), kind)

    # A queue has one cursor per segment, so a stream's key ranges are joined first. That can read messages,
    # and so happens before the locks are taken.
    try:
        if kind is SubscriptionType.QUEUE:
            key_ranges.make_whole(record)
    except KeyRangesApart:
        # If nothing is divided any more, a concurrent request has joined the ranges first.
        if key_ranges.list_divided(record.subscription_id):
            raise

    with transaction.atomic():
        topic = topics.lock(name)
        before = access_subscription(
            name, subscription, subject, lock=True, subscription_id=record.subscription_id
        )
        if before.type is kind:
            return

        _check_subscription(before, kind)
        lock_cursors(before, topic.layout)
        _check_cursors(before)

        # Whatever consumers have left unfinished becomes ordinary backlog: a stream's pending messages, which
        # its key ranges have read past, and a queue's claimed messages.
        pending.restore_order(before)
        segment_ids = list(topic.layout.segments)
        cursors = [
            Cursor(SegmentKey(topic.incarnation, segment_id), subscription) for segment_id in segment_ids
        ]
        move_cursors(dict.fromkeys(cursors, REVOKE_CLAIMS))

        after = subscriptions.write_type(before.subscription_id, kind)
        # Forget which messages may have crashed a consumer, and give every segment a new generation.
        delete_suspects(after.subscription_id, segment_ids)
        reconcile_after_seek(after, segment_ids=segment_ids)

        audit.record(
            "subscription.type",
            f"{name}/subscriptions/{subscription}",
            before={"type": before.type.value, "exclusive": before.exclusive},
            after={"type": kind.value, "exclusive": after.exclusive},
        )
        events.publish(events.AssignmentChanged(after.subscription_id, topic.incarnation))


def _check_subscription(subscription: SubscriptionRecord, kind: SubscriptionType) -> None:
    """Raise an error if the subscription's use forbids the change."""
    if describe_clients(subscription.incarnation, subscription_id=subscription.subscription_id):
        # A subscription with consumers keeps its type, so this normally raises SubscriptionTypeMismatch. The
        # type is read again, because those consumers may just have made the same change.
        subscriptions.check_type(subscriptions.get(subscription.subscription_id), kind)

    if subscription.type is SubscriptionType.CHECKPOINT or subscription.name.startswith(REDRIVE_PREFIX):
        raise TypeChangeBlocked(
            subscription=subscription.name,
            problem="it records checkpoints or redrives",
            remedy="Use another subscription.",
        )
    if subscription.replicated:
        raise TypeChangeBlocked(
            subscription=subscription.name,
            problem="it is replicated",
            remedy="Disable its replication, change the type in each installation, and enable it again.",
        )


def _check_cursors(locked: SubscriptionRecord) -> None:
    """Raise an error if the cursors have state that the other type cannot take over."""
    if divided := key_ranges.list_divided(locked.subscription_id):
        raise KeyRangesApart(subscription=locked.name, segment_id=divided[0].segment_id)

    if get_storage().has_reservations(subscription_id=locked.subscription_id):
        raise TypeChangeBlocked(
            subscription=locked.name,
            problem="an open transaction has acknowledged some of its messages",
            remedy="Try again when the transaction has ended.",
        )

    cursors = get_storage().backlogs(incarnation=locked.incarnation, subscription=locked.name)
    has_kept_messages = any(cursor.position < cursor.start_offset for cursor in cursors)
    if locked.type is SubscriptionType.QUEUE and has_kept_messages:
        raise TypeChangeBlocked(
            subscription=locked.name,
            problem="retention has passed its oldest messages, which only a queue can still read",
            remedy="Finish those with a Shared consumer, or skip them.",
        )
