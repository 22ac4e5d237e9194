"""What can be done to a subscription, and what its kind rules out whoever asks."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.capabilities import Capability
from scalable.domain.replication import is_reserved
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX

SubscriptionAction = Literal[
    "seek",
    "skip",
    "clearBacklog",
    "undo",
    "pause",
    "resume",
    "limitRate",
    "configure",
    "disconnect",
    "retryKeys",
    "changeJobs",
    "delete",
]

CAPABILITIES: Mapping[SubscriptionAction, Capability | None] = {
    "seek": Capability.SEEK,
    "skip": Capability.SKIP,
    "clearBacklog": Capability.CLEAR_BACKLOG,
    "undo": Capability.UNDO,
    "pause": Capability.PAUSE,
    "resume": Capability.PAUSE,
    "limitRate": Capability.LIMIT_RATE,
    "configure": None,
    "disconnect": Capability.DISCONNECT,
    "retryKeys": Capability.BLOCKED_KEYS,
    "changeJobs": Capability.QUEUE_JOBS,
    "delete": Capability.DELETE_SUBSCRIPTION,
}
"""Every action, with what it needs of the subscription's topic."""

_MOVES: tuple[SubscriptionAction, ...] = ("seek", "skip", "clearBacklog", "undo")


class OwnReader(NamedTuple):
    """What reads a subscription without consumers, so that neither a pause nor a limit would hold it back."""

    problem: str
    remedy: str


def find_own_reader(tenant: str, subscription: str, job_engine: str | None) -> OwnReader | None:
    """`job_engine` is that of the job which holds the subscription, if any."""
    if subscription.startswith(REDRIVE_PREFIX) or tenant == SYSTEM_TENANT:
        return OwnReader("it is reserved for the server", "Choose the subscription of an application.")
    if job_engine:
        return OwnReader(
            f"a {job_engine.title()} job holds it, and reads the topic by itself",
            "Stop or limit the job instead. The subscription keeps its messages meanwhile.",
        )
    return None


def list_obstacles(
    tenant: str, subscription: str, kind: SubscriptionType, job_engine: str | None
) -> dict[SubscriptionAction, str]:
    """Return the actions that nobody can take on a subscription, each with the reason."""
    if is_reserved(subscription):
        reason = "It holds the backlog for a peer, so change the topic's replication instead."
        return {action: reason for action in CAPABILITIES if action not in _MOVES}

    obstacles: dict[SubscriptionAction, str] = {}
    if kind is SubscriptionType.CHECKPOINT:
        obstacles |= dict.fromkeys(_MOVES, "The application sets the position of a checkpoint group.")
    if kind is not SubscriptionType.STREAM:
        obstacles["retryKeys"] = "Only a stream has blocked keys."
    if kind is not SubscriptionType.QUEUE:
        obstacles["changeJobs"] = "Only a queue has jobs."
    if reader := find_own_reader(tenant, subscription, job_engine):
        reason = f"{reader.problem[0].upper()}{reader.problem[1:]}. {reader.remedy}"
        obstacles |= {"pause": reason, "limitRate": reason, "changeJobs": reason}
    return obstacles
