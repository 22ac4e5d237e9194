"""Errors of peers and geo-replication."""

from scalable.domain.errors.base import (
    Conflict,
    NotAllowed,
    NotFound,
    PreconditionFailed,
    ScalableError,
    TooLarge,
)
from scalable.domain.errors.messages import SKIP_CORRUPT_HINT


class ShipmentTooLarge(TooLarge):
    code = "shipment_too_large"
    message_template = (
        "Decoding a shipment may take {limit_seconds} seconds of CPU time, and this one needs more."
    )
    hint_template = "Nothing was stored. The replicator continues with smaller shipments."
    limit_seconds: int


class PeerNotFound(NotFound):
    code = "peer_not_found"
    message_template = "Peer {peer} does not exist."
    hint_template = "Check the name, or register the peer first."
    peer: str


class PeerInvalid(PreconditionFailed):
    code = "peer_invalid"
    message_template = "Peer {peer} cannot be used: {problem}."
    hint_template = "{remedy}"
    peer: str
    field: str
    problem: str
    remedy: str


class PeerInUse(Conflict):
    code = "peer_in_use"
    message_template = "Peer {peer} is used by replication rules ({rules})."
    hint_template = "Remove the rules, or pass force=true to remove them with the peer."
    peer: str
    rules: int


class ReplicationNotFound(NotFound):
    code = "replication_not_found"
    message_template = "{resource} has no replication rule for peer {peer}."
    hint_template = "Enable replication first. If a topic inherits its namespace's rule, change that rule."
    resource: str
    peer: str


class ReplicationPending(Conflict):
    code = "replication_pending"
    message_template = "Topic {topic} has messages that have not been replicated to peer {peer}."
    hint_template = "Wait until replication has caught up, or pass force=true to discard the messages."
    topic: str
    peer: str


class SubscriptionReserved(NotAllowed):
    code = "subscription_reserved"
    message_template = "The subscription name {subscription} is reserved for replication."
    hint_template = "Use another name. This one holds the messages that the peer has not received yet."
    subscription: str


class ReplicationConflict(Conflict):
    code = "replication_conflict"
    message_template = "The replicated messages do not continue the stored streams: {problem}."
    hint_template = "Nothing was stored. Open the replication again and continue from the returned progress."
    problem: str


class ReplicationRejected(ScalableError):
    """The sender ships the messages before the rejected offset, then stops that stream."""

    code = "replication_rejected"
    http_status = 422
    message_template = (
        "Cannot replicate {count} message(s) at offset {offset} of segment {segment_id}. {problem}"
    )
    hint_template = (
        "Fix the cause and resume the replication, or resume it and skip the rejected messages. "
        + SKIP_CORRUPT_HINT
    )
    segment_id: int
    offset: int
    count: int
    problem: str


class ReplicationSourceTaken(Conflict):
    code = "replication_source_taken"
    message_template = "Another role replicates to {topic} in the name of installation {source}."
    hint_template = "{remedy}"
    source: str
    topic: str
    remedy: str
