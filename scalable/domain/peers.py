"""The vocabulary of replication links. A link replicates one topic to one peer."""

import re
from enum import StrEnum

from scalable.domain.errors import InvalidName, SubscriptionReserved
from scalable.domain.names import NamespaceName, TopicName

SUBSCRIPTION_PREFIX = "__replication."
DEFAULT_BACKLOG_QUOTA_BYTES = 10 * 2**30
MAX_PEERS = 32

ReplicationScope = TopicName | NamespaceName


class LinkState(StrEnum):
    """The state of a link. A replicator records the first three, and the others are derived."""

    REPLICATING = "replicating"
    UNREACHABLE = "unreachable"
    STOPPED = "stopped"
    """The peer rejected a message or the credentials."""
    WAITING = "waiting"
    """No replicator is running the link."""
    PAUSED = "paused"
    GAP = "gap"
    """The link is replicating, but has a gap that no operator has acknowledged."""


STATES_BY_URGENCY = (
    LinkState.STOPPED,
    LinkState.UNREACHABLE,
    LinkState.GAP,
    LinkState.WAITING,
    LinkState.PAUSED,
    LinkState.REPLICATING,
)


class GapCause(StrEnum):
    """The reason why two installations hold different messages."""

    DROPPED = "dropped"
    """A quota or a time to live removed messages before they were replicated."""
    SKIPPED = "skipped"
    RESTORED = "restored"
    FORGED = "forged"
    TOPIC_RECREATED = "topic_recreated"
    PEER_RESTORED = "peer_restored"
    PEER_TOPIC_DELETED = "peer_topic_deleted"


def validate_peer_name(name: str) -> str:
    """Return `name`, or raise InvalidName."""
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
        problem = "it must have 1 to 64 letters, digits, hyphens or underscores"
        raise InvalidName(field="peer", value=name, problem=problem)
    return name


def subscription_name(peer: str) -> str:
    """Return the name of the subscription that holds a topic's backlog for a peer."""
    return SUBSCRIPTION_PREFIX + peer


def is_reserved(subscription: str) -> bool:
    return subscription.startswith(SUBSCRIPTION_PREFIX)


def reject_reserved(subscription: str) -> None:
    """Raise SubscriptionReserved if only a replicator may use the subscription."""
    if is_reserved(subscription):
        raise SubscriptionReserved(subscription=subscription)
