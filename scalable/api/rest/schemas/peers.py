"""Request and response types for peers and for the configuration and status of replication."""

from dataclasses import asdict
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import MAX_BIGINT, Page
from scalable.metadata.replication.links import LinkStatus, PeerStatus
from scalable.metadata.replication.peers import PeerRecord
from scalable.metadata.replication.rules import RuleRecord
from scalable.services.replication.remote import PeerConnection

Pem = Annotated[str, Meta(max_length=32_768, pattern=r"^[^\x00]*$")]
State = Literal["replicating", "unreachable", "stopped", "waiting", "paused", "gap"]


class InstallationBody(Body):
    """This installation. `installationId` changes after a restore, and `lineageId` does not."""

    installation_id: str
    lineage_id: str


class SetPeerBody(Body):
    """A peer's address and credentials. Certificates and the key are in PEM format."""

    url: Annotated[str, Meta(max_length=2048)]
    token: Annotated[str, Meta(min_length=1, max_length=8192)]
    ca_certificate: Pem = ""
    client_certificate: Pem = ""
    client_key: Pem = ""

    def to_connection(self) -> PeerConnection:
        return PeerConnection(
            self.url.rstrip("/"), self.token, self.ca_certificate, self.client_certificate, self.client_key
        )


class DeletePeerQuery(Query):
    """`force` also removes the peer's replication rules."""

    force: bool = False


class PeerBody(Body):
    """A peer. `links` counts its topics by state. The state, lag and quota ratio are the worst of any."""

    name: str
    url: str
    lineage_id: str
    ca_certificate: str
    client_certificate: str
    updated_at_ms: int
    state: State | None
    links: dict[str, int]
    links_with_gaps: int
    msg_rate: float
    byte_rate: float
    backlog_messages: int
    backlog_bytes: int
    lag_seconds: float
    quota_ratio: float


class PeerList(Body):
    """All peers, ordered by name. The list is empty unless the caller can replicate something."""

    peers: list[PeerBody]


class EnableReplicationBody(Body):
    """`bothWays` also adds the opposite rule on the peer.

    `backlogQuotaBytes` applies to each topic. If it is null, a new rule gets 10 GiB.
    """

    both_ways: bool = False
    backlog_quota_bytes: Annotated[int, Meta(ge=1, le=MAX_BIGINT)] | None = None


class RebindSourceBody(Body):
    """The role of the token that the other installation now uses."""

    role: str


class RemoveReplicationQuery(Query):
    """`bothWays` also removes the opposite rule on the peer."""

    both_ways: bool = False


class ResumeReplicationQuery(Query):
    """With `skipRejected`, a stopped link skips the data that the peer rejects and records a gap."""

    skip_rejected: bool = False


class ReplicationRuleBody(Body):
    """A rule. `scope` is `tenant/namespace` or `tenant/namespace/topic`."""

    scope: str
    peer: str
    paused: bool
    backlog_quota_bytes: int


class ReplicationGapBody(Body):
    """A difference between the two sides. `messages` is an upper bound, or 0 if the number is unknown."""

    cause: str
    messages: int
    detail: str
    first_at_ms: int
    last_at_ms: int


class ReplicationLinkBody(Body):
    """The replication of one topic to one peer. The backlog and the lag date from `measuredAtMs`."""

    topic: str
    peer: str
    state: State
    reason: str
    msg_rate: float
    byte_rate: float
    replicated_messages: int
    backlog_messages: int
    backlog_bytes: int
    backlog_quota_bytes: int
    lag_seconds: float
    measured_at_ms: int | None
    gaps: list[ReplicationGapBody]


class ReplicationPage(Page):
    """A page of rules by name, and a page of links with the most urgent states first."""

    rules: list[ReplicationRuleBody]
    links: list[ReplicationLinkBody]


def serialize_peer(peer: PeerRecord, status: PeerStatus) -> Any:
    body = PeerBody(
        name=peer.name,
        url=peer.url,
        lineage_id=peer.lineage_id,
        ca_certificate=peer.ca_certificate,
        client_certificate=peer.client_certificate,
        updated_at_ms=peer.updated_at_ms,
        state=status.state.value if status.state else None,
        **asdict(status),
    )
    return msgspec.to_builtins(body)


def serialize_rule(rule: RuleRecord) -> dict[str, Any]:
    return {
        "scope": rule.scope.path,
        "peer": rule.peer,
        "paused": rule.paused,
        "backlogQuotaBytes": rule.backlog_quota_bytes,
    }


def serialize_link(link: LinkStatus) -> Any:
    gaps = [ReplicationGapBody(**asdict(gap)) for gap in link.gaps]
    return msgspec.to_builtins(ReplicationLinkBody(**asdict(link) | {"gaps": gaps}))
