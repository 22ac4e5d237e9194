"""Topic leadership and consumer registration (PIP-468).

Registrations and assignments are stored in the database. The leader tracks connections in memory, and its
term fences the writes that it bases on them.
"""

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.errors import KeySharingMismatch, NoLeader, SessionSuperseded
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics.retention import resolve
from scalable.metadata.autoscale import evaluations
from scalable.metadata.controller import leases, nodes
from scalable.metadata.controller.leases import ControllerLeaseRecord
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import topics
from scalable.services.subscriptions.lifecycle import create_subscription, find_subscription
from scalable.services.subscriptions.positions import Start
from scalable.services.subscriptions.reconcile import reconcile_locked

DEAD_NODE_HEARTBEATS = 10
"""The number of timeout periods for which a dead node stays listed."""
DEAD_NODES_LIMIT = 100
ORPHANED_LIMIT = 100


@dataclass(frozen=True, slots=True)
class Leadership:
    """A topic's leader and term. `is_local` is True if the calling node is the leader."""

    incarnation: int
    term: int
    url: str
    is_local: bool


@dataclass(frozen=True, slots=True)
class Leader:
    """The fencing token for a leader's writes."""

    node_id: uuid.UUID
    term: int
    topic: TopicName
    incarnation: int


@dataclass(frozen=True, slots=True)
class ConsumerSession:
    """One running instance of a consumer. `reconnecting` is set if it has joined before."""

    consumer: str
    session_id: str = ""
    reconnecting: bool = False


# Nodes and leadership.


def register_node(*, node_id: uuid.UUID, url: str) -> None:
    """Register a starting node. It replaces any earlier node with the same URL, which must be dead."""
    with transaction.atomic():
        nodes.delete_by_url(url)
        nodes.write_heartbeat(node_id, url)


def heartbeat_node(*, node_id: uuid.UUID, url: str) -> None:
    """Record a heartbeat and delete long-dead nodes."""
    nodes.write_heartbeat(node_id, url)
    timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS * DEAD_NODE_HEARTBEATS
    nodes.delete_dead(timeout_seconds=timeout_seconds, limit=DEAD_NODES_LIMIT)


def remove_node(*, node_id: uuid.UUID) -> None:
    """Unregister a node, which releases its leases immediately."""
    nodes.delete(node_id)


def acquire_leadership(*, name: TopicName, node_id: uuid.UUID) -> Leadership:
    """Return the topic's leader. The calling node takes over if there is no live leader.

    Raises TopicNotFound or NoLeader.
    """
    incarnation = metadata.get_incarnation(name)
    lease = leases.read(incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    if not lease.alive:
        lease = _take_over(name, node_id)
    return Leadership(incarnation, lease.term, lease.url or "", lease.node_id == node_id)


def orphaned_topics() -> list[TopicName]:
    """Return a batch of topics that have consumers but no live leader to expire their sessions."""
    found = leases.orphaned(timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS, limit=ORPHANED_LIMIT)
    names = (topics.find_name(incarnation) for incarnation in found)
    return [name for name in names if name is not None]


def _take_over(name: TopicName, node_id: uuid.UUID) -> ControllerLeaseRecord:
    timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS
    with transaction.atomic():
        incarnation = topics.lock(name).incarnation
        lease = leases.lock(incarnation, timeout_seconds=timeout_seconds)
        if not lease.alive and not nodes.is_alive(node_id, timeout_seconds=timeout_seconds):
            # This node's own heartbeat has expired. It can lead again after the next one.
            raise NoLeader(topic=str(name))
        if not lease.alive:
            leases.take(incarnation, node_id=node_id, term=lease.term + 1)
            lease = leases.read(incarnation, timeout_seconds=timeout_seconds)
            revision = topics.increment_revision(incarnation)
            events.publish(events.TopicChanged(incarnation, str(name), revision))
        return lease


# Consumer sessions.


def registrations(*, incarnation: int) -> list[tuple[int, str]]:
    """Return a topic's registered consumers as (subscription id, consumer name)."""
    return metadata.registrations(incarnation)


def session_graces(*, incarnations: Collection[int]) -> dict[int, float]:
    """Return each topic's effective session grace period in seconds. Deleted topics are omitted."""
    default_seconds = float(settings.SCALABLE_SESSION_GRACE_SECONDS)
    return {
        incarnation: resolve(topic_seconds, namespace_seconds, default_seconds).value
        for incarnation, topic_seconds, namespace_seconds in metadata.session_graces(incarnations)
    }


def find_or_create(
    *,
    name: TopicName,
    subscription: str,
    initial_position: Start = "earliest",
    key_shared: bool = False,
    multi_topic: bool = False,
    replicated: bool = False,
    kind: SubscriptionType = SubscriptionType.STREAM,
    incarnation: int | None = None,
    subscription_id: int | None = None,
) -> SubscriptionRecord:
    """Return the subscription for a joining consumer.

    It is created if necessary, unless `subscription_id` is set.

    Raises TopicNotFound, InvalidName, SubscriptionTypeMismatch, KeySharingMismatch, TopicDeleted,
    SubscriptionNotFound or InvalidParameter.
    """
    if subscription_id is None:
        found = create_subscription(
            name=name,
            subscription=subscription,
            kind=kind,
            start=initial_position,
            key_shared=key_shared,
            replicated=replicated,
            incarnation=incarnation,
        )
    else:
        found = find_subscription(
            name=name,
            subscription=subscription,
            kind=kind,
            incarnation=incarnation,
            subscription_id=subscription_id,
        )
    if found.key_shared is not key_shared:
        raise KeySharingMismatch(subscription=subscription, key_shared=found.key_shared)
    if multi_topic and not found.multi_topic:
        metadata.mark_multi_topic(found.subscription_id)
    return found


def register_consumer(*, leader: Leader, subscription_id: int, consumer: str, session_id: str = "") -> None:
    """Register a consumer. Idempotent. Raises TermSuperseded or SubscriptionNotFound."""
    sessions = [ConsumerSession(consumer, session_id)]
    register_consumers(leader=leader, subscription_id=subscription_id, sessions=sessions)


def register_consumers(
    *, leader: Leader, subscription_id: int, sessions: Sequence[ConsumerSession]
) -> list[SessionSuperseded | None]:
    """Register consumers with a single rebalance. Return an error, or None on success, for each.

    If another session is using the consumer's name, a new session replaces it, whereas a reconnecting
    session gets SessionSuperseded.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    with transaction.atomic():
        require_leader(leader)
        locked = metadata.lock(subscription_id)
        known = metadata.session_ids(subscription_id, [session.consumer for session in sessions])
        changed: dict[str, str] = {}
        errors: list[SessionSuperseded | None] = []
        for session in sessions:
            holder = known.get(session.consumer)
            rejected = session.reconnecting and holder not in (None, session.session_id)
            errors.append(SessionSuperseded(consumer=session.consumer) if rejected else None)
            if not rejected and holder != session.session_id:
                changed[session.consumer] = session.session_id
        if changed:
            metadata.write_consumers(subscription_id, changed)
            reconcile_locked(locked, replaced=changed.keys() & known.keys())
            _request_evaluation(locked.incarnation)
        return errors


def remove_consumers(*, leader: Leader, subscription_id: int, consumers: Collection[str]) -> None:
    """Unregister consumers with a single rebalance. Unknown consumers are ignored.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    with transaction.atomic():
        require_leader(leader)
        locked = metadata.lock(subscription_id)
        if metadata.remove_consumers(subscription_id, consumers):
            reconcile_locked(locked)
            _request_evaluation(locked.incarnation)


def _request_evaluation(incarnation: int) -> None:
    """Trigger the autoscaler. If the event is lost, the next tick finds the topic due."""
    evaluations.schedule(incarnation)
    events.publish(events.ConsumersChanged(incarnation))


def require_leader(leader: Leader) -> None:
    """Verify the leader's term and lock its lease until the transaction ends. Raises TermSuperseded."""
    leases.require(leader.incarnation, node_id=leader.node_id, term=leader.term, topic=str(leader.topic))
