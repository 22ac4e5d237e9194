"""End a consumer's session for an operator. See docs/design/controller.md#disconnecting-a-consumer.

One transaction takes the consumer's messages away, and fences its acknowledgements. It needs neither the
topic's leader nor the consumer's nodes, which close the connections when they learn of it.

A request names the session by the time at which it began, so a repeat cannot end the consumer's next one.
A queue's consumers can share a name, and on different nodes even that time. Their client ids then differ.
"""

from dataclasses import dataclass

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import ConsumerNotFound, InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.claimants import to_claimant
from scalable.metadata import disconnections, presence, subscriptions
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import ConsumerRecord, SubscriptionRecord
from scalable.services import audit
from scalable.services.controller.sessions import remove_locked
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.cursors import lock_cursors, move_cursors
from scalable.services.subscriptions.type_changes import REVOKE_CLAIMS
from scalable.storage.registry import get_storage
from scalable.storage.types import Cursor, SegmentKey


@dataclass(frozen=True, slots=True)
class DisconnectPreview:
    """Only a queue knows its consumer's `unacknowledged_messages`."""

    unacknowledged_messages: int | None
    other_consumers: int
    warnings: list[str]


@transaction.atomic
def disconnect(
    *,
    name: TopicName,
    subscription: str,
    consumer: str,
    registered_at_ms: int,
    subject: Subject,
    client_id: str | None = None,
) -> None:
    """Give a consumer's keys and messages to the others. Raises the errors of `preview_disconnect`."""
    locked = access_subscription(name, subscription, subject, lock=True)
    client_id = _identify(locked, consumer, registered_at_ms, client_id)

    # Published first, so that a node rather closes the connections than gives them the messages again.
    presence.evict(
        locked.incarnation, subscription_id=locked.subscription_id, name=consumer, client_id=client_id
    )
    events.publish(events.ConnectionsEvicted())

    if locked.type is SubscriptionType.QUEUE:
        _revoke_claims(locked, to_claimant(consumer, client_id))
    else:
        _remove_member(locked, consumer)

    audit.record(
        "subscription.disconnect",
        f"{name}/subscriptions/{subscription}",
        before={"consumer": consumer, "registeredAtMs": registered_at_ms},
    )
    schedule_measurement_on_commit(locked.incarnation)


def preview_disconnect(
    *,
    name: TopicName,
    subscription: str,
    consumer: str,
    registered_at_ms: int,
    subject: Subject,
    client_id: str | None = None,
) -> DisconnectPreview:
    """Describe what `disconnect` would do.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound, SubscriptionForbidden, ConsumerNotFound, or
    InvalidParameter if the request fits several consumers.
    """
    record = access_subscription(name, subscription, subject)
    client_id = _identify(record, consumer, registered_at_ms, client_id)

    subscription_id = record.subscription_id
    clients = presence.list_consumers(record.incarnation, subscription_id=subscription_id)
    versions = {
        to_claimant(client.name, client.client_id): client.client_version
        for client in clients.get(subscription_id, ())
    }
    claimant = to_claimant(consumer, client_id)
    unreachable_names = subscriptions.disconnected_consumers(subscription_id)
    others = {*versions, *subscriptions.consumers(subscription_id)} - {claimant, *unreachable_names}

    warnings = []
    if not others:
        warnings.append("No other consumer is connected, so the messages wait until one joins.")
    if consumer in unreachable_names:
        warnings.append(
            "The consumer has lost its connection, and cannot be told. If it is still running, it may process"
            " its prefetched messages beside the others until its grace period ends."
        )
    elif versions.get(claimant):
        warnings.append(
            "Pulsar's client subscribes again at once, even if its application hangs. Restart such an"
            " application."
        )

    claimed_count = None
    if record.type is SubscriptionType.QUEUE:
        claimed_count = get_storage().count_claimed(
            incarnation=record.incarnation, subscription=record.name, consumer=claimant
        )
    return DisconnectPreview(claimed_count, len(others), warnings)


def _identify(record: SubscriptionRecord, consumer: str, registered_at_ms: int, client_id: str | None) -> str:
    """Return the client id of the one session that a request names. Only a queue's consumers have one."""
    if record.type is SubscriptionType.QUEUE:
        client_ids = presence.find_client_ids(
            record.incarnation,
            subscription_id=record.subscription_id,
            name=consumer,
            connected_at_ms=registered_at_ms,
        )
    else:
        sessions = subscriptions.consumer_records(record.subscription_id)
        client_ids = {""} if ConsumerRecord(consumer, registered_at_ms) in sessions else set()

    if client_id is not None:
        client_ids &= {client_id}
    if not client_ids:
        raise ConsumerNotFound(subscription=record.name, consumer=consumer)
    if len(client_ids) > 1:
        problem = (
            f"{len(client_ids)} consumers with this name have joined at that time, so name its clientId too"
        )
        raise InvalidParameter(parameter="consumer", value=consumer, problem=problem)
    return client_ids.pop()


def _revoke_claims(locked: SubscriptionRecord, claimant: str) -> None:
    lock_cursors(locked, subscriptions.read_layout(locked.incarnation))
    segment_ids = get_storage().revoke_claims(
        incarnation=locked.incarnation, subscription=locked.name, consumer=claimant
    )
    for segment_id in segment_ids:
        events.publish(events.QueueChanged(locked.subscription_id, segment_id))


def _remove_member(locked: SubscriptionRecord, consumer: str) -> None:
    """Remove a stream or checkpoint consumer, as if it had stalled."""
    subscription_id = locked.subscription_id

    # A sole consumer knows no generations. Its transactions are fenced by the cursors' incarnations.
    if subscriptions.sole_consumer(subscription_id) == consumer:
        layout = subscriptions.read_layout(locked.incarnation)
        lock_cursors(locked, layout)
        stores = [SegmentKey(locked.incarnation, segment_id) for segment_id in layout.segments]
        move_cursors({Cursor(store, locked.name): REVOKE_CLAIMS for store in stores})

    disconnections.write(subscription_id, consumer)
    remove_locked(locked, [consumer], vanished=True, fence=True)

    # The leader must look at the assignment again, even if the consumer had no key range.
    subscriptions.increment_generations([subscription_id])
    events.publish(events.AssignmentChanged(subscription_id, locked.incarnation))
