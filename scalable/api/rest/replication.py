"""Geo-replication: peers, rules, replicated subscriptions, and the endpoints that peers call."""

from dataclasses import astuple
from typing import Annotated

import msgspec
from msgspec import Meta
from rest_framework.request import Request

from scalable.api.core.json_limits import BULK
from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import (
    MAX_BIGINT,
    SUBSCRIPTION,
    TOPIC,
    CreateOnlyQuery,
    TopicSelectorQuery,
    count_stored,
)
from scalable.api.rest.router import Router
from scalable.api.rest.segments import ReaderCheckpointBody, serialize_checkpoint
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    AlreadyExists,
    BatchInvalid,
    CredentialUnreadable,
    DatabaseRolledBack,
    DiskFull,
    MalformedBody,
    NamespaceDeleting,
    NamespaceNotFound,
    PeerInUse,
    PeerInvalid,
    PeerNotFound,
    QuotaExceeded,
    ReplicationConflict,
    ReplicationNotFound,
    ReplicationPending,
    ReplicationRejected,
    ReplicationSourceTaken,
    SecretKeyRequired,
    SegmentStoreMissing,
    ShipmentTooLarge,
    SubscriptionForbidden,
    SubscriptionNotFound,
    SubscriptionReserved,
    SubscriptionTypeMismatch,
    TenantProtected,
    TopicDeleted,
    TopicLeased,
    TopicNotFound,
    WritesPaused,
)
from scalable.domain.failover import NOT_CHECKED, NOTES
from scalable.domain.names import SettingScope, TopicName, validate_part
from scalable.domain.properties import Properties
from scalable.domain.replication import validate_peer_name
from scalable.domain.replication_rules import RuleChange
from scalable.domain.subscriptions.standby import PeerReport
from scalable.metadata.replication import peers as peer_metadata
from scalable.metadata.replication.links import LinkStatus, PeerStatus
from scalable.metadata.replication.peers import PeerRecord
from scalable.metadata.replication.rules import RuleRecord
from scalable.services.access import authorization
from scalable.services.replication import failover, inbound, peers, progress, rules, subscriptions, summaries
from scalable.services.replication.remote import PeerConnection
from scalable.services.subscriptions import lifecycle
from scalable.wire import rest
from scalable.wire.replication import (
    Identifier,
    PortableCheckpoint,
    ProgressReport,
    ProgressRequest,
    ReplicaState,
    Shipment,
    ShipmentReceipt,
    SummaryRequest,
    SummaryResponse,
)

api = Router("Replication")

PEER = "admin/v2/peers/<str:peer>"
RULE = f"{TOPIC}/replication/peers/<str:peer>"
SOURCE = f"{TOPIC}/replication/sources/<str:lineage>"

SCOPE_ERRORS = (PeerNotFound, NamespaceNotFound, TopicNotFound)
REMOTE_ERRORS = (PeerInvalid, CredentialUnreadable)
CHECKPOINT_ERRORS = (TopicNotFound, TopicDeleted, DatabaseRolledBack, SegmentStoreMissing)

Pem = Annotated[str, Meta(max_length=32_768, pattern=r"^[^\x00]*$")]


# Peers


@api.get("admin/v2/installation", Permission.AUTHENTICATED, needs_topics=False)
def get_installation() -> rest.Installation:
    """Get the identity of this installation."""
    installation = peer_metadata.get_installation()
    return {"installationId": installation.installation_id, "lineageId": installation.lineage_id}


@api.get("admin/v2/peers", Permission.AUTHENTICATED, needs_topics=False)
def list_peers(subject: Subject) -> rest.PeerList:
    """List the peers with their state, rate and lag."""
    return {"peers": [serialize_peer(peer, status) for peer, status in peers.list_peers(subject=subject)]}


def serialize_peer(peer: PeerRecord, status: PeerStatus) -> rest.Peer:
    return {
        "name": peer.name,
        "url": peer.url,
        "lineageId": peer.lineage_id,
        "caCertificate": peer.ca_certificate,
        "clientCertificate": peer.client_certificate,
        "updatedAtMs": peer.updated_at_ms,
        "state": status.state.value if status.state else None,
        "links": status.links,
        "linksWithGaps": status.links_with_gaps,
        "msgRate": status.msg_rate,
        "byteRate": status.byte_rate,
        "backlogMessages": status.backlog_messages,
        "backlogBytes": status.backlog_bytes,
        "lagSeconds": status.lag_seconds,
        "quotaRatio": status.quota_ratio,
        "measuredAtMs": status.measured_at_ms,
    }


@api.get(PEER, Permission.SUPERUSER, errors=[PeerNotFound], needs_topics=False)
def get_peer(peer: str) -> rest.Peer:
    """Get a peer, without its credentials."""
    return serialize_peer(*peers.get_peer(name=validate_peer_name(peer)))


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


@api.put(
    PEER,
    Permission.SUPERUSER,
    errors=[PeerInvalid, SecretKeyRequired, AlreadyExists],
    audit="peer.set",
    needs_topics=False,
)
def set_peer(peer: str, query: CreateOnlyQuery, body: SetPeerBody) -> None:
    """Verify and register a peer, or replace its address and credentials."""
    peers.set_peer(name=peer, connection=body.to_connection(), create_only=query.create_only)


class DeletePeerQuery(Query):
    """`force` also removes the peer's replication rules."""

    force: bool = False


@api.delete(
    PEER, Permission.SUPERUSER, errors=[PeerNotFound, PeerInUse], audit="peer.delete", needs_topics=False
)
def delete_peer(peer: str, query: DeletePeerQuery) -> None:
    """Delete a peer."""
    peers.delete_peer(name=validate_peer_name(peer), force=query.force)


# Rules and their status


@api.get("admin/v2/scalable-replication", Permission.AUTHENTICATED)
def get_replication(query: TopicSelectorQuery, subject: Subject) -> rest.Replication:
    """Get the replication rules and the state, rate, lag and gaps of the caller's topics."""
    rule_records, links = peers.search_replication(
        subject=subject, selector=query.to_selector(), limit=query.fetch_limit, offset=query.offset
    )
    return {
        "rules": query.page(rule_records, serialize_rule),
        "links": query.page(links, serialize_link),
        "nextOffset": query.next_offset(rule_records) or query.next_offset(links),
    }


def serialize_rule(rule: RuleRecord) -> rest.ReplicationRule:
    return {
        "scope": rule.scope.path,
        "peer": rule.peer,
        "paused": rule.paused,
        "backlogQuotaBytes": rule.backlog_quota_bytes,
    }


def serialize_link(link: LinkStatus) -> rest.ReplicationLink:
    return {
        "topic": link.topic,
        "peer": link.peer,
        "state": link.state.value,
        "reason": link.reason,
        "msgRate": link.msg_rate,
        "byteRate": link.byte_rate,
        "replicatedMessages": link.replicated_messages,
        "backlogMessages": link.backlog_messages,
        "backlogBytes": link.backlog_bytes,
        "backlogQuotaBytes": link.backlog_quota_bytes,
        "lagSeconds": link.lag_seconds,
        "measuredAtMs": link.measured_at_ms,
        "gaps": [
            {
                "cause": gap.cause,
                "messages": gap.messages,
                "detail": gap.detail,
                "firstAtMs": gap.first_at_ms,
                "lastAtMs": gap.last_at_ms,
            }
            for gap in link.gaps
        ],
    }


def serialize_preview(changes: list[RuleChange]) -> rest.ReplicationPreview:
    return {
        "changes": [
            {
                "onPeer": change.is_on_peer,
                "scope": change.scope,
                "oldQuotaBytes": change.old_quota_bytes,
                "newQuotaBytes": change.new_quota_bytes,
                "description": change.description,
            }
            for change in changes
        ],
        "peerSnapshot": changes[-1].peer_snapshot,
    }


class EnableReplicationQuery(CreateOnlyQuery):
    """With `createOnly`, the request fails if this installation already has the rule."""

    preview: bool = False


class EnableReplicationBody(Body):
    """`bothWays` also adds the opposite rule on the peer, unless a rule there already covers the scope.

    Above `backlogQuotaBytes`, a topic's oldest messages are not replicated. 9007199254740991 means no quota,
    and is the default. Null keeps an existing rule's quota.
    """

    both_ways: bool = False
    backlog_quota_bytes: Annotated[int, Meta(ge=1, le=MAX_BIGINT)] | None = None


@api.put(
    RULE,
    Permission.REPLICATE,
    errors=[*SCOPE_ERRORS, *REMOTE_ERRORS, TenantProtected, AlreadyExists],
    audit="replication.enable",
    namespace_too=True,
)
def enable_replication(
    scope: SettingScope,
    peer: str,
    query: EnableReplicationQuery,
    body: EnableReplicationBody | None,
    subject: Subject,
) -> rest.ReplicationPreview | None:
    """Replicate a topic to a peer, or change the backlog quota."""
    # The peer keeps receiving the messages after the caller's grant has ended.
    authorization.require_lasting(
        subject=subject, permission=Permission.REPLICATE, scope=Scope(*astuple(scope))
    )

    body = body or EnableReplicationBody()
    if query.preview:
        changes = rules.preview_enable(
            scope=scope,
            peer=validate_peer_name(peer),
            both_ways=body.both_ways,
            backlog_quota_bytes=body.backlog_quota_bytes,
            create_only=query.create_only,
        )
        return serialize_preview(changes)

    rules.enable(
        scope=scope,
        peer=validate_peer_name(peer),
        both_ways=body.both_ways,
        backlog_quota_bytes=body.backlog_quota_bytes,
        create_only=query.create_only,
    )
    return None


class RemoveReplicationQuery(Query):
    """`bothWays` also removes the opposite rule on the peer. `force` discards unsent messages here.

    With the `peerSnapshot` of a preview, the request conflicts if the opposite rule has changed since.
    """

    both_ways: bool = False
    peer_snapshot: Annotated[str, Meta(max_length=8_000, pattern=r"^[0-9a-f.]+(?!\n)$")] | None = None
    force: bool = False
    preview: bool = False


@api.delete(
    RULE,
    Permission.REPLICATE,
    errors=[*SCOPE_ERRORS, *REMOTE_ERRORS, ReplicationNotFound, ReplicationPending],
    audit="replication.remove",
    namespace_too=True,
)
def remove_replication(
    scope: SettingScope, peer: str, query: RemoveReplicationQuery
) -> rest.ReplicationPreview | None:
    """Remove the replication rule of a topic."""
    peer = validate_peer_name(peer)
    if query.preview:
        return serialize_preview(rules.preview_remove(scope=scope, peer=peer, both_ways=query.both_ways))

    rules.remove(
        scope=scope,
        peer=peer,
        both_ways=query.both_ways,
        force=query.force,
        peer_snapshot=query.peer_snapshot,
    )
    return None


@api.post(
    f"{RULE}/pause",
    Permission.REPLICATE,
    errors=[*SCOPE_ERRORS, ReplicationNotFound],
    audit="replication.pause",
    namespace_too=True,
)
def pause_replication(scope: SettingScope, peer: str) -> None:
    """Pause the replication of a topic."""
    rules.pause(scope=scope, peer=validate_peer_name(peer))


class ResumeReplicationQuery(Query):
    """With `skipRejected`, a stopped link skips the data that the peer rejects and records a gap."""

    skip_rejected: bool = False


@api.post(
    f"{RULE}/resume",
    Permission.REPLICATE,
    errors=[*SCOPE_ERRORS, ReplicationNotFound],
    audit="replication.resume",
    namespace_too=True,
)
def resume_replication(scope: SettingScope, peer: str, query: ResumeReplicationQuery) -> None:
    """Resume the paused or stopped replication of a topic."""
    rules.resume(scope=scope, peer=validate_peer_name(peer), skip_rejected=query.skip_rejected)


@api.delete(
    f"{RULE}/gaps",
    Permission.REPLICATE,
    errors=SCOPE_ERRORS,
    audit="replication.acknowledge_gaps",
    namespace_too=True,
)
def acknowledge_replication_gaps(scope: SettingScope, peer: str) -> None:
    """Acknowledge the replication gaps of a topic."""
    rules.acknowledge_gaps(scope=scope, peer=validate_peer_name(peer))


class RebindSourceBody(Body):
    """The role of the token that the other installation now uses."""

    role: str


@api.put(SOURCE, Permission.ADMIN, audit="replication.rebind", namespace_too=True)
def rebind_replication_source(
    scope: SettingScope, lineage: str, body: RebindSourceBody, subject: Subject
) -> None:
    """Choose the role that may write to a topic in the name of another installation."""
    authorization.require_lasting(subject=subject, permission=Permission.ADMIN, scope=Scope(*astuple(scope)))
    inbound.rebind_source(scope=scope, lineage_id=validate_part(lineage, "lineage"), role=body.role)


# Failover


class FailoverQuery(TopicSelectorQuery):
    """Acknowledgements of the last `settleSeconds` raise no `replay` risk. Use it while the source runs."""

    settle_seconds: Annotated[int, Meta(ge=0, le=3_600)] = 0


@api.get("admin/v2/scalable-failover", Permission.AUTHENTICATED)
def check_failover(query: FailoverQuery, subject: Subject) -> rest.Failover:
    """Check whether the applications of the caller's topics can move here from the topics' sources."""
    check = failover.check_failover(
        subject=subject,
        selector=query.to_selector(),
        settle_ms=query.settle_seconds * 1000,
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return {
        "status": check.readiness,
        "checkedAtMs": check.checked_at_ms,
        "notChecked": list(NOT_CHECKED),
        "sources": [serialize_failover_source(source) for source in check.sources],
        "topics": query.page(check.topics, serialize_failover_topic),
        "nextOffset": query.next_offset(check.topics),
    }


def serialize_failover_source(source: failover.SourceSummary) -> rest.FailoverSource:
    return {
        "name": source.name,
        "lineageId": source.lineage_id,
        "status": source.readiness,
        "completeUpToMs": source.complete_at_ms,
        "topics": source.topics,
        "readyTopics": source.ready_topics,
    }


def serialize_failover_topic(check: failover.TopicCheck) -> rest.FailoverTopic:
    return {
        "topic": str(check.status.topic),
        "source": check.status.source,
        "lineageId": check.status.lineage_id,
        "status": check.readiness,
        "completeUpToMs": check.status.complete_at_ms,
        "risks": [
            {"cause": risk.cause, "note": risk.cause in NOTES, "summary": risk.summary, "fix": risk.fix}
            for risk in check.risks
        ],
        "replays": [{"subscription": name, "fromMs": time_ms} for name, time_ms in check.replay_times],
    }


@api.delete(SOURCE, Permission.ADMIN, audit="replication.forget", namespace_too=True)
def forget_replication_source(scope: SettingScope, lineage: str) -> None:
    """Leave an installation out of the failover check of a topic, until it sends again."""
    failover.forget_source(scope=scope, lineage_id=validate_part(lineage, "lineage"))


# Replicated subscriptions and checkpoints


@api.get(
    f"{SUBSCRIPTION}/replication",
    Permission.LOOKUP,
    errors=[TopicNotFound, SubscriptionNotFound],
    tag="Subscriptions",
    needs=Capability.CONSUME,  # The CLI asks this before it consumes.
)
def get_subscription_replication(topic: TopicName, subscription: str) -> rest.SubscriptionReplication:
    """Get the replication status of a subscription."""
    status = subscriptions.read_status(name=topic, subscription=subscription)
    sharing = status.sharing
    reports = sorted(sharing.peers.items()) if sharing else []

    return {
        "replicated": status.replicated,
        "createdByPeer": status.created_by_peer,
        "exchangedAtMs": status.exchanged_at_ms,
        "conflict": status.conflict,
        "originStreams": status.origin_streams,
        "truncated": status.truncated,
        "standby": sharing.is_standby if sharing else False,
        "activePeer": sharing.active_peer if sharing else None,
        "peers": [_serialize_subscription_peer(name, report or PeerReport()) for name, report in reports],
    }


def _serialize_subscription_peer(name: str, report: PeerReport) -> rest.SubscriptionPeer:
    return {
        "name": name,
        "hasConsumers": report.activity.has_consumers if report.activity else None,
        "reportedAtMs": report.received_at_ms,
    }


@api.put(
    f"{SUBSCRIPTION}/replication",
    Permission.CONSUME,
    errors=[
        TopicNotFound,
        SubscriptionNotFound,
        SubscriptionForbidden,
        SubscriptionTypeMismatch,
        SubscriptionReserved,
    ],
    audit="subscription.replication",
    tag="Subscriptions",
)
def enable_subscription_replication(topic: TopicName, subscription: str, subject: Subject) -> None:
    """Share a subscription's acknowledgements with the topic's peers."""
    lifecycle.set_replicated(name=topic, subscription=subscription, replicated=True, subject=subject)


@api.delete(
    f"{SUBSCRIPTION}/replication",
    Permission.CONSUME,
    errors=[TopicNotFound, SubscriptionNotFound, SubscriptionForbidden, SubscriptionReserved],
    audit="subscription.replication",
    tag="Subscriptions",
)
def disable_subscription_replication(topic: TopicName, subscription: str, subject: Subject) -> None:
    """Stop sending and applying a subscription's acknowledgements."""
    lifecycle.set_replicated(name=topic, subscription=subscription, replicated=False, subject=subject)


@api.post(
    f"{TOPIC}/replication/progress",
    Permission.REPLICATE,
    errors=[TopicNotFound, TopicDeleted, SubscriptionReserved, ReplicationConflict, ReplicationSourceTaken],
    audit="subscription.replication",
    tag="Between peers",
    body_limit=BULK,
)
def exchange_progress(topic: TopicName, body: ProgressRequest, subject: Subject) -> ProgressReport:
    """Exchange the progress of replicated subscriptions with a peer's replicator."""
    return subscriptions.respond_to_exchange(name=topic, request=body, role=subject.role)


@api.post(
    f"{TOPIC}/exportCheckpoint",
    Permission.READ,
    errors=CHECKPOINT_ERRORS,
    read_only=True,
    tag="Subscriptions",
    body_limit=BULK,
)
def export_checkpoint(topic: TopicName, body: ReaderCheckpointBody) -> PortableCheckpoint:
    """Convert a checkpoint to a form that the topic's peers can import."""
    return progress.export_checkpoint(name=topic, checkpoint=body.to_checkpoint())


class ImportCheckpointBody(Body):
    """`start` is the checkpoint of the previous response, if that was not complete."""

    portable: PortableCheckpoint
    start: ReaderCheckpointBody | None = None


@api.post(
    f"{TOPIC}/importCheckpoint",
    Permission.READ,
    errors=CHECKPOINT_ERRORS,
    read_only=True,
    tag="Subscriptions",
    body_limit=BULK,
)
def import_checkpoint(topic: TopicName, body: ImportCheckpointBody) -> rest.ImportedCheckpoint:
    """Convert an exported checkpoint to a checkpoint of this installation."""
    start = None if body.start is None else body.start.to_checkpoint()
    checkpoint, complete = progress.import_checkpoint(name=topic, portable=body.portable, start=start)
    return {"checkpoint": serialize_checkpoint(checkpoint), "complete": complete}


# Endpoints that a peer's replicator calls


class OpenReplicaBody(Body):
    """The sender, the installation that it expects to reach, and how to create a missing topic.

    `recreate` also creates a deleted topic, unless it was deleted within the last `linkAgeSeconds`.
    """

    lineage_id: Identifier
    peer_lineage_id: Identifier
    segments: Annotated[int, Meta(ge=1)] = 1
    properties: Properties = {}
    recreate: bool = False
    link_age_seconds: Annotated[float, Meta(ge=0, le=1e10)] = 0


@api.post(
    f"{TOPIC}/replication/open",
    Permission.REPLICATE,
    errors=[TopicNotFound, TopicDeleted, NamespaceNotFound, NamespaceDeleting, ReplicationSourceTaken],
    audit="replication.receive",
    replayable=False,
    tag="Between peers",
)
def open_replica(topic: TopicName, body: OpenReplicaBody, subject: Subject) -> ReplicaState:
    """Return what a topic has received from a peer, and create the topic if it is missing."""
    return inbound.open_replica(name=topic, role=subject.role, **msgspec.structs.asdict(body))


@api.post(
    f"{TOPIC}/replication/messages",
    Permission.REPLICATE,
    errors=[
        TopicNotFound,
        ReplicationConflict,
        ReplicationRejected,
        ReplicationSourceTaken,
        ShipmentTooLarge,
        BatchInvalid,
        SegmentStoreMissing,
        QuotaExceeded,
        TopicLeased,
        WritesPaused,
        DiskFull,
    ],
    audit="replication.receive",
    replayable=False,
    raw_body=bytes,
    tag="Between peers",
)
def receive_shipment(topic: TopicName, subject: Subject, request: Request) -> ShipmentReceipt:
    """Store replicated batches, which are sent as MessagePack."""
    try:
        shipment = msgspec.msgpack.decode(request._request.body, type=Shipment)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedBody(problem=str(error)) from error

    received = inbound.receive(name=topic, shipment=shipment, role=subject.role)
    count_stored(topic, received.incarnation, received.batches, subject, Permission.REPLICATE)
    return ShipmentReceipt(version=received.version)


@api.post(
    "admin/v2/scalable-replication/summaries",
    Permission.AUTHENTICATED,
    audit="subscription.replication",
    replayable=False,
    tag="Between peers",
    body_limit=BULK,
)
def summarize_progress(body: SummaryRequest, subject: Subject) -> SummaryResponse:
    """Tell a peer's replicator which of its topics have progress to exchange."""
    return summaries.respond_to_summary_request(request=body, subject=subject)
