"""Topic leadership and consumer registration (PIP-468).

Registrations and assignments are stored in the database. The leader tracks connections in memory, and its
term fences the writes that it bases on them. See docs/design/controller.md.

* A topic's *leader* is the node that has its *lease*. The *term* rises with each new leader.
* An *incarnation* is a topic's id. A topic that is created again under its name gets a new one.
* A *session* is one process's use of a consumer name. It outlasts a disconnect by the *grace period*.
* A consumer is of one of three *kinds*, which the prefix of its session id tells: this project's SDK,
  Pulsar's *classic* client, or Pulsar's *V5* client for scalable topics.
* A *sole* consumer reads the whole topic in commit order, and so excludes all others.
* A *pending* message is unacknowledged, but was passed so that other keys can go on. A consumer must *claim*
  it to get it. A *delayed* message is pending until its delivery time (docs/design/ordered-delivery.md).
* To *reconcile* a subscription is to give its readable key ranges to its current consumers.
"""

import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.db.lookups import replayable
from scalable.domain.access import Subject
from scalable.domain.errors import (
    ConsumerBusy,
    ConsumerDisconnected,
    ConsumersIncompatible,
    NodeNotFound,
    NoLeader,
    NotFound,
    ScalableError,
    SessionSuperseded,
    SubscriptionNotExclusive,
)
from scalable.domain.moves import Candidate, choose_leader
from scalable.domain.names import TopicName
from scalable.domain.retention import resolve
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.usage import NodeUsage
from scalable.metadata import autoscale, controller, disconnections, moves, subscriptions
from scalable.metadata.clock import milliseconds
from scalable.metadata.controller import NO_LISTENER, BinaryUrls, LedTopic, NodeRecord
from scalable.metadata.reports.daily import add_gap
from scalable.metadata.subscriptions import Registration, SubscriptionRecord
from scalable.services import limits
from scalable.services.subscriptions import key_ranges, pending
from scalable.services.subscriptions.cursors import Start
from scalable.services.subscriptions.lifecycle import create_subscription, find_subscription
from scalable.services.subscriptions.reconcile import reconcile_locked

MAX_NODES = 1_000
DEAD_NODE_HEARTBEATS = 10
"""The number of timeout periods for which a dead node stays listed."""
DEAD_NODES_LIMIT = 100
CRASH_GAP_MS = 60_000
"""A crash loses load samples from this long before or after the node's last heartbeat."""
ORPHANED_LIMIT = 100
CLASSIC_PREFIX = "pulsar-classic:"
V5_PREFIX = "pulsar-v5"
"""These start the session ids of Pulsar's consumers."""


@dataclass(frozen=True, slots=True)
class Leadership:
    """A topic's leader and term. `is_local` is True if the calling node is the leader."""

    incarnation: int
    term: int
    url: str
    is_local: bool


@dataclass(frozen=True, slots=True)
class LeaderNode:
    """The node that leads a topic, with the URL that it has registered."""

    node_id: uuid.UUID
    url: str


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


# Nodes and leadership


def register_node(*, node_id: uuid.UUID, url: str, binary_urls: BinaryUrls = NO_LISTENER) -> None:
    """Register a starting node. It replaces any earlier node with the same URL, which must be dead."""
    with transaction.atomic():
        _remove_crashed_nodes(controller.read_nodes_at(url))
        controller.write_heartbeat(node_id, url, binary_urls)


def heartbeat_node(
    *, node_id: uuid.UUID, url: str, binary_urls: BinaryUrls = NO_LISTENER, usage: NodeUsage | None = None
) -> None:
    """Record a heartbeat and delete long-dead nodes."""
    controller.write_heartbeat(node_id, url, binary_urls, usage)
    timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS * DEAD_NODE_HEARTBEATS
    _remove_crashed_nodes(controller.read_dead_nodes(timeout_seconds=timeout_seconds, limit=DEAD_NODES_LIMIT))


def _remove_crashed_nodes(heartbeats: Mapping[uuid.UUID, datetime]) -> None:
    """Delete nodes that have crashed, and record that the load samples around that time are missing.

    A node that stops cleanly publishes its last samples, and then unregisters itself.
    """
    for node_id, heartbeat_at in heartbeats.items():
        at_ms = milliseconds(heartbeat_at)
        add_gap(from_ms=at_ms - CRASH_GAP_MS, to_ms=at_ms + CRASH_GAP_MS)
        controller.delete_node(node_id)


def remove_node(*, node_id: uuid.UUID) -> None:
    """Unregister a node, which releases its leases immediately."""
    controller.delete_node(node_id)
    events.publish(events.NodeStopped())


def list_candidates() -> list[Candidate]:
    """Return the live nodes. One that is halfway from a due heartbeat to its timeout may have died."""
    timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS
    late_seconds = (settings.SCALABLE_NODE_HEARTBEAT_SECONDS + timeout_seconds) / 2
    return moves.list_candidates(timeout_seconds=timeout_seconds, late_seconds=late_seconds)


@replayable
def acquire_leadership(*, name: TopicName, node_id: uuid.UUID) -> Leadership:
    """Return the topic's leader to a node. If there is no live leader, the topic's home takes over.

    Raises TopicNotFound or NoLeader.
    """
    timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS
    incarnation, lease = controller.find_live_lease(name, timeout_seconds=timeout_seconds)

    revision = None
    if not lease.alive:
        leader_id = choose_leader(list_candidates(), incarnation, asking_id=node_id)
        incarnation, lease, revision = controller.acquire_lease(
            name, node_id=leader_id, timeout_seconds=timeout_seconds
        )

    if not lease.alive:
        subscriptions.get_incarnation(name)  # If the topic has just been deleted, report that instead.
        # The chosen node has just stopped, or this node's own heartbeat has expired.
        raise NoLeader(topic=str(name))

    if revision is not None:  # The topic has a new leader.
        events.publish(events.TopicChanged(incarnation, str(name), revision))
    return Leadership(incarnation, lease.term, lease.url or "", lease.node_id == node_id)


def find_leader(*, name: TopicName) -> LeaderNode | None:
    """Return the live node that holds a topic's lease. None if there is no such node or topic."""
    try:
        incarnation = subscriptions.get_incarnation(name)
    except NotFound:
        return None

    lease = controller.read_lease(incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    if not lease.alive or lease.node_id is None or lease.url is None:
        return None
    return LeaderNode(lease.node_id, lease.url)


def orphaned_topics(*, node_id: uuid.UUID, attended: Collection[int]) -> list[TopicName]:
    """Return a batch of topics that have consumers, but no leader that would expire their sessions.

    That includes the topics that were given to this node, and are not yet among its `attended` incarnations.
    """
    return controller.orphaned_topics(
        node_id, attended, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS, limit=ORPHANED_LIMIT
    )


@replayable
def read_overlap_seconds(*, incarnation: int) -> float:
    """Return how much longer a former leader that has not noticed a move can grant leases to consumers.

    A leader stops when the last heartbeat before its last check of the term has expired.
    """
    since_move_seconds = moves.read_seconds_since_move(incarnation)
    if since_move_seconds is None:
        return 0.0
    return max(0.0, float(settings.SCALABLE_NODE_TIMEOUT_SECONDS) - since_move_seconds)


# Consumer sessions


@replayable
def registrations(*, incarnation: int) -> list[Registration]:
    return subscriptions.registrations(incarnation)


def session_graces(*, incarnations: Collection[int]) -> dict[int, float]:
    """Return each topic's effective session grace period in seconds. Deleted topics are omitted."""
    default_seconds = float(settings.SCALABLE_SESSION_GRACE_SECONDS)
    return {
        incarnation: resolve(topic_seconds, namespace_seconds, default_seconds).value
        for incarnation, topic_seconds, namespace_seconds in subscriptions.session_graces(incarnations)
    }


@replayable
def find_or_create(
    *,
    name: TopicName,
    subscription: str,
    initial_position: Start = "earliest",
    exclusive: bool = False,
    multi_topic: bool = False,
    replicated: bool = False,
    kind: SubscriptionType = SubscriptionType.STREAM,
    incarnation: int | None = None,
    subscription_id: int | None = None,
    is_new_session: bool = False,
    subject: Subject | None = None,
) -> SubscriptionRecord:
    """Return the subscription for a joining consumer.

    It is created if necessary. A reconnecting consumer passes the `subscription_id`, so that it can neither
    recreate a deleted subscription nor join a new one with the same name. So does a new process of a worker
    pool, with `is_new_session`.

    Raises TopicNotFound, InvalidName, SubscriptionTypeMismatch, SubscriptionNotExclusive, TopicDeleted,
    SubscriptionNotFound, SubscriptionForbidden, InvalidParameter or LimitExceeded.
    """
    if subscription_id is None or is_new_session:
        limits.check_client(name, "consumerSessions")

    if subscription_id is None:
        record = create_subscription(
            name=name,
            subscription=subscription,
            kind=kind,
            start=initial_position,
            exclusive=exclusive,
            replicated=replicated,
            incarnation=incarnation,
            subject=subject,
            joining=True,
        )
    else:
        record = find_subscription(
            name=name,
            subscription=subscription,
            kind=kind,
            incarnation=incarnation,
            subscription_id=subscription_id,
            subject=subject,
        )

    if exclusive and record.shares_segments:
        raise SubscriptionNotExclusive(subscription=subscription)
    if multi_topic and not record.multi_topic:
        subscriptions.mark_multi_topic(record.subscription_id)
    return record


def register_consumer(*, leader: Leader, subscription_id: int, consumer: str, session_id: str = "") -> None:
    """Register a consumer. Idempotent. Raises TermSuperseded or SubscriptionNotFound."""
    sessions = [ConsumerSession(consumer, session_id)]
    register_consumers(leader=leader, subscription_id=subscription_id, sessions=sessions)


@replayable
def register_consumers(
    *, leader: Leader, subscription_id: int, sessions: Sequence[ConsumerSession]
) -> list[ScalableError | None]:
    """Register consumers with a single rebalance. Return an error, or None on success, for each.

    If another session is using the consumer's name, a new session replaces it, whereas a reconnecting
    session gets SessionSuperseded. Only classic consumers honour delivery times, and V5 consumers cannot
    claim pending messages, so the three kinds exclude each other with ConsumersIncompatible. A session that
    an operator has ended gets ConsumerDisconnected once, so that it learns of that on any leader.

    Raises ConsumerBusy, TermSuperseded or SubscriptionNotFound.
    """
    names = [session.consumer for session in sessions]
    if all(session.reconnecting for session in sessions):
        # Reconnecting sessions are usually still registered, and then nothing needs to be written. This needs
        # no lock, because a session that is removed meanwhile finds that out from its assignment.
        registered_ids, _, has_sole = subscriptions.read_sessions(subscription_id, names)
        if not has_sole and all(
            registered_ids.get(session.consumer) == session.session_id for session in sessions
        ):
            return [None] * len(sessions)

    with transaction.atomic():
        # To save round trips, the two locks are only queued here, and sent together with the read. The read
        # runs after them, so it sees the sessions as they are under the locks.
        require_term = _lock_lease(leader)
        fetch_locked = subscriptions.defer_lock(subscription_id)
        registered_ids, any_session_id, has_sole = subscriptions.read_sessions(subscription_id, names)

        require_term()
        locked = fetch_locked()
        _check_joinable(locked)
        if has_sole:
            raise ConsumerBusy(subscription=locked.name)

        # The registered consumers decide which kind may join. Without any, the first new session does.
        is_empty = any_session_id is None
        kind = _find_kind(sessions[0].session_id if any_session_id is None else any_session_id)

        # Earlier consumers may have left pending messages. V5 consumers cannot claim any, and only classic
        # ones wait for delayed ones (`has_deferred`). Such messages must become ordinary unread ones again.
        cannot_take_over = kind == V5_PREFIX or (locked.has_deferred and kind != CLASSIC_PREFIX)
        if is_empty and cannot_take_over:
            locked = pending.restore_order(locked)

        returning_names = {session.consumer for session in sessions if session.reconnecting}
        ended_ids = disconnections.take(subscription_id, returning_names - registered_ids.keys())
        errors = [_check_session(locked, session, kind, registered_ids, ended_ids) for session in sessions]
        new_session_ids = {
            session.consumer: session.session_id
            for session, error in zip(sessions, errors, strict=True)
            if error is None and registered_ids.get(session.consumer) != session.session_id
        }

        if new_session_ids:
            subscriptions.write_consumers(subscription_id, new_session_ids)
            # A session whose name was taken over has not left by itself, so it counts as crashed.
            replaced_names = new_session_ids.keys() & registered_ids.keys()
            pending.release_consumers(locked, replaced_names, vanished=True)
            reconcile_locked(locked, replaced=replaced_names)
            _request_evaluation(locked.incarnation)
        return errors


def _check_session(
    locked: SubscriptionRecord,
    session: ConsumerSession,
    kind: str,
    registered_ids: Mapping[str, str],
    ended_ids: Mapping[str, str],
) -> ScalableError | None:
    """Return the reason why a session cannot join consumers of this kind, if there is one."""
    if ended_ids.get(session.consumer) == session.session_id:
        return ConsumerDisconnected(consumer=session.consumer)
    if _find_kind(session.session_id) != kind:
        return ConsumersIncompatible(subscription=locked.name)

    is_name_taken = registered_ids.get(session.consumer) not in (None, session.session_id)
    if session.reconnecting and is_name_taken:
        return SessionSuperseded(consumer=session.consumer)
    return None


def _find_kind(session_id: str) -> str:
    """Return the prefix that marks a session as one of Pulsar's consumers, or "" for the SDK."""
    for prefix in (CLASSIC_PREFIX, V5_PREFIX):
        if session_id.startswith(prefix):
            return prefix
    return ""


def register_sole_consumer(*, leader: Leader, subscription_id: int, session: ConsumerSession) -> None:
    """Register a consumer that excludes all others. It replaces an earlier sole consumer.

    Raises ConsumerBusy if the subscription has ordinary consumers, KeyRangesApart, TermSuperseded or
    SubscriptionNotFound.
    """
    # A sole consumer reads whole segments. Joining their key ranges reads the log, so it must happen before
    # the lock. The check is repeated under the lock.
    if key_ranges.list_divided(subscription_id) and not subscriptions.consumers(subscription_id):
        key_ranges.make_whole(subscriptions.get(subscription_id))

    with transaction.atomic():
        require_leader(leader)
        locked = subscriptions.lock(subscription_id)
        _check_joinable(locked)

        former_names = subscriptions.consumers(subscription_id)
        is_shared = former_names and subscriptions.sole_consumer(subscription_id) is None
        if is_shared or key_ranges.list_divided(subscription_id):
            raise ConsumerBusy(subscription=locked.name)

        subscriptions.remove_consumers(subscription_id, former_names)
        # A sole consumer cannot claim pending messages, so they become ordinary unread ones again.
        locked = pending.restore_order(locked)
        subscriptions.write_consumers(subscription_id, {session.consumer: session.session_id}, is_sole=True)

        reconcile_locked(locked, replaced=former_names)
        _request_evaluation(locked.incarnation)


def _check_joinable(locked: SubscriptionRecord) -> None:
    """Raises SubscriptionTypeMismatch if the subscription has become a queue since the consumer found it."""
    if locked.type is not SubscriptionType.CHECKPOINT:
        subscriptions.check_type(locked, SubscriptionType.STREAM)


def remove_consumers(
    *, leader: Leader, subscription_id: int, consumers: Collection[str], vanished: bool = False
) -> None:
    """Unregister consumers with a single rebalance. Unknown consumers are ignored.

    They have `vanished` if they did not ask to leave. The messages that they had are then suspected of having
    crashed them. Raises TermSuperseded or SubscriptionNotFound.
    """
    with transaction.atomic():
        require_leader(leader)
        remove_locked(subscriptions.lock(subscription_id), consumers, vanished=vanished)


@transaction.atomic
def remove_classic_consumer(*, subscription_id: int, session: ConsumerSession) -> None:
    """Unregister a classic consumer from a node that is no longer the leader. Raises SubscriptionNotFound.

    Such a consumer never reconnects with the same session id, so the id fences this write instead of a term.
    """
    locked = subscriptions.lock(subscription_id)
    registered_ids = subscriptions.session_ids(subscription_id, [session.consumer])
    if registered_ids.get(session.consumer) == session.session_id:
        remove_locked(locked, [session.consumer], vanished=False)


def remove_locked(
    locked: SubscriptionRecord, consumers: Collection[str], *, vanished: bool, fence: bool = False
) -> None:
    """Unregister consumers. Without `fence`, their acknowledgements count until a range has a new owner."""
    if subscriptions.remove_consumers(locked.subscription_id, consumers):
        pending.release_consumers(locked, consumers, vanished=vanished)
        reconcile_locked(locked, replaced=consumers if fence else ())
        _request_evaluation(locked.incarnation)


@transaction.atomic
def report_disconnected(*, leader: Leader, consumers: Mapping[int, Collection[str]]) -> None:
    """Store the consumers that are in their grace period, by subscription id. Raises TermSuperseded."""
    require_leader(leader)
    for locked in subscriptions.lock_many(list(consumers)):
        subscriptions.write_disconnected(locked.subscription_id, consumers[locked.subscription_id])
        if locked.type is not SubscriptionType.QUEUE:
            reconcile_locked(locked)


def _request_evaluation(incarnation: int) -> None:
    """Trigger the autoscaler. If the event is lost, the next tick finds the topic due."""
    autoscale.schedule(incarnation)
    events.publish(events.ConsumersChanged(incarnation))


def require_leader(leader: Leader) -> None:
    """Verify the leader's term and lock its lease until the transaction ends. Raises TermSuperseded."""
    require_term = _lock_lease(leader)
    require_term()


def _lock_lease(leader: Leader) -> Callable[[], None]:
    """Queue the lease's lock for the next statement. Call the result afterwards, to verify the term."""
    return controller.lock_lease(
        leader.incarnation, node_id=leader.node_id, term=leader.term, topic=str(leader.topic)
    )


# Listing nodes


@dataclass(frozen=True, slots=True)
class NodePage:
    """A page of nodes, oldest first. A node is alive if its last heartbeat is within the timeout."""

    nodes: tuple[NodeRecord, ...]
    total: int
    timeout_seconds: float

    def is_alive(self, node: NodeRecord) -> bool:
        return node.heartbeat_age_seconds <= self.timeout_seconds


def list_nodes(*, limit: int, offset: int) -> NodePage:
    """Return a page of nodes. A dead node stays listed for ten timeout periods."""
    nodes, total = controller.list_nodes(limit=limit, offset=offset)
    return NodePage(tuple(nodes), total, settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def list_led_topics(*, node_id: str, limit: int, offset: int) -> list[LedTopic]:
    """Return a page of the topics that a node leads, oldest lease first. Raises NodeNotFound."""
    try:
        node_uuid = uuid.UUID(node_id)
    except ValueError:
        raise NodeNotFound(node_id=node_id[:100]) from None
    if not controller.node_exists(node_uuid):
        raise NodeNotFound(node_id=node_id)
    return controller.topics_led_by(node_uuid, limit=limit, offset=offset)


def lost_leaderships(*, node_id: uuid.UUID, terms: Mapping[int, int]) -> dict[int, int]:
    """Return the current term of each topic in `terms` that the node no longer leads at that term.

    Deleted topics are omitted.
    """
    return controller.find_lost_leases(node_id, terms)
