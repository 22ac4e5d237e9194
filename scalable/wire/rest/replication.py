"""Peers and geo-replication."""

from typing import Literal, TypedDict

from scalable.wire.rest.common import Page
from scalable.wire.rest.messages import Checkpoint

LinkState = Literal["replicating", "unreachable", "stopped", "waiting", "paused", "gap"]


class Installation(TypedDict):
    """This installation. `installationId` changes after a restore, and `lineageId` does not."""

    installationId: str
    lineageId: str


class Peer(TypedDict):
    """A peer. `links` counts its topics by state. The state, lag and quota ratio are the worst of any."""

    name: str
    url: str
    lineageId: str
    caCertificate: str
    clientCertificate: str
    updatedAtMs: int
    state: LinkState | None
    links: dict[str, int]
    linksWithGaps: int
    msgRate: float
    byteRate: float
    backlogMessages: int
    backlogBytes: int
    lagSeconds: float
    quotaRatio: float


class PeerList(TypedDict):
    """All peers, ordered by name. The list is empty unless the caller can replicate something."""

    peers: list[Peer]


class ReplicationRule(TypedDict):
    """A rule. `scope` is `tenant/namespace` or `tenant/namespace/topic`."""

    scope: str
    peer: str
    paused: bool
    backlogQuotaBytes: int


class ReplicationGap(TypedDict):
    """A difference between the two sides. `messages` is an upper bound, or 0 if the number is unknown."""

    cause: str
    messages: int
    detail: str
    firstAtMs: int
    lastAtMs: int


class ReplicationLink(TypedDict):
    """The replication of one topic to one peer. The backlog and the lag date from `measuredAtMs`."""

    topic: str
    peer: str
    state: LinkState
    reason: str
    msgRate: float
    byteRate: float
    replicatedMessages: int
    backlogMessages: int
    backlogBytes: int
    backlogQuotaBytes: int
    lagSeconds: float
    measuredAtMs: int | None
    gaps: list[ReplicationGap]


class Replication(Page):
    """A page of rules by name, and a page of links with the most urgent states first."""

    rules: list[ReplicationRule]
    links: list[ReplicationLink]


class SubscriptionReplication(TypedDict):
    """The replication status of a subscription.

    `exchangedAtMs` is the last exchange with any peer, to within five seconds. `conflict` explains
    why a peer ignores the subscription. `originStreams` counts the source segments with stored progress.
    That is `truncated` if the acknowledgements here have too many gaps, so a failover would repeat some.
    """

    replicated: bool
    createdByPeer: bool
    exchangedAtMs: int | None
    conflict: str | None
    originStreams: int
    truncated: bool


class ImportedCheckpoint(TypedDict):
    """A local checkpoint. An incomplete one is safe to use, but repeats more messages."""

    checkpoint: Checkpoint
    complete: bool
