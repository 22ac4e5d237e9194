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
    """A peer. `links` counts its topics by state. The state, lag and quota ratio are the worst of any.

    `measuredAtMs` is the time of the oldest measurement of a backlog and a lag.
    """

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
    measuredAtMs: int | None


class PeerList(TypedDict):
    """All peers, ordered by name. The list is empty unless the caller can replicate something."""

    peers: list[Peer]


class ReplicationRule(TypedDict):
    """A rule. `scope` is `tenant/namespace` or `tenant/namespace/topic`.

    A `backlogQuotaBytes` of 9007199254740991 means no quota.
    """

    scope: str
    peer: str
    paused: bool
    backlogQuotaBytes: int


class RuleChange(TypedDict):
    """What a request would do to a rule here, or `onPeer`. A null quota stands for no rule.

    `description` is the rest of a sentence that starts with "This change".
    """

    onPeer: bool
    scope: str
    oldQuotaBytes: int | None
    newQuotaBytes: int | None
    description: str


class ReplicationPreview(TypedDict):
    """The change of this installation's rule, and with `bothWays` that of the peer's opposite rule.

    `peerSnapshot` lets the removal of that rule depend on this preview.
    """

    changes: list[RuleChange]
    peerSnapshot: str | None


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


class SubscriptionPeer(TypedDict):
    """A peer that a subscription's acknowledgements reach, including those of a skip.

    A sender that is not registered here is named by its role and the start of its lineage id.
    `hasConsumers` dates from `reportedAtMs`. It is null if the peer has not said.
    """

    name: str
    hasConsumers: bool | None
    reportedAtMs: int | None


class SubscriptionReplication(TypedDict):
    """The replication status of a subscription.

    `exchangedAtMs` is the last exchange with any peer, to within five seconds. `conflict` explains
    why a peer ignores the subscription. `originStreams` counts the source segments with stored progress.
    That is `truncated` if the acknowledgements here have too many gaps, so a failover would repeat some.
    A `standby` has no consumers, because they run or last ran on `activePeer`. It is null if that is unknown.
    """

    replicated: bool
    createdByPeer: bool
    exchangedAtMs: int | None
    conflict: str | None
    originStreams: int
    truncated: bool
    standby: bool | None
    activePeer: str | None
    peers: list[SubscriptionPeer]


class ImportedCheckpoint(TypedDict):
    """A local checkpoint. An incomplete one is safe to use, but repeats more messages."""

    checkpoint: Checkpoint
    complete: bool


Readiness = Literal["ready", "not_ready", "unknown"]


class FailoverRisk(TypedDict):
    """Something that a failover would lose, repeat or refuse.

    `cause` is `behind`, `missing_topic`, `gap`, `setting`, `missing_subscription`, `conflict`,
    `unreplicated_subscription`, `paused_on_source`, `dead_letters`, `permission`, `quota`, `replay` or
    `unknown`. A `note` changes no status. Its cause is `separate_consumers`, `possible_dead_letters`,
    `checkpoint_group`, `properties`, `replay_deleted` or `paused`.
    """

    cause: str
    note: bool
    summary: str
    fix: str


class FailoverReplay(TypedDict):
    """The time to seek a subscription to after an unplanned failover, if its consumers publish results.

    It covers the results in all topics that the caller can see.
    """

    subscription: str
    fromMs: int


class FailoverTopic(TypedDict):
    """A topic, and an installation that replicates it to this one.

    Every message that the source confirmed before `completeUpToMs` is here, unless it is in a gap.
    That time is null if it is unknown.
    """

    topic: str
    source: str
    lineageId: str
    status: Readiness
    completeUpToMs: int | None
    risks: list[FailoverRisk]
    replays: list[FailoverReplay]


class FailoverSource(TypedDict):
    """All selected topics of one installation. `name` is its name as a peer, or else its role and id."""

    name: str
    lineageId: str
    status: Readiness
    completeUpToMs: int | None
    topics: int
    readyTopics: int


class Failover(Page):
    """Whether applications can move to this installation. `status` and `sources` cover all pages.

    The topics that are least ready come first. Without any, the status is `not_ready`.
    `notChecked` says what the check cannot see.
    """

    status: Readiness
    checkedAtMs: int
    notChecked: list[str]
    sources: list[FailoverSource]
    topics: list[FailoverTopic]
