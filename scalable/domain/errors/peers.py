"""Errors in the configuration of peers and replication, and in stored credentials."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class SecretKeyRequired(ScalableError):
    """The server cannot store credentials because it has no secret key to encrypt them with."""

    code = "secret_key_required"
    hint_template = "Set SCALABLE_SECRET_KEY to the same value for all server processes."


class CredentialUnreadable(ScalableError):
    """A stored credential was encrypted with a secret key that the server no longer has."""

    code = "credential_unreadable"
    hint_template = "Set SCALABLE_SECRET_KEY_FALLBACK to the previous key, or save the credential again."


class PeerNotFound(ScalableError):
    """Peer {peer} does not exist."""

    code = "peer_not_found"
    hint_template = "Check the name, or register the peer first."
    peer: str


class PeerInvalid(ScalableError):
    """Peer {peer} cannot be used: {problem}."""

    code = "peer_invalid"
    hint_template = "{remedy}"
    peer: str
    field: str
    problem: str
    remedy: str


class PeerInUse(ScalableError):
    """Peer {peer} is used by {rules} replication rules."""

    code = "peer_in_use"
    hint_template = "Remove the rules, or pass force=true to remove them with the peer."
    peer: str
    rules: int


class ReplicationNotFound(ScalableError):
    """{resource} has no replication rule for peer {peer}."""

    code = "replication_not_found"
    hint_template = "Enable replication first. If a topic inherits its namespace's rule, change that rule."
    resource: str
    peer: str


class ReplicationPending(ScalableError):
    """Topic {topic} has messages that have not been replicated to peer {peer}."""

    code = "replication_pending"
    hint_template = "Wait until replication has caught up, or pass force=true to discard the messages."
    topic: str
    peer: str


class SubscriptionReserved(ScalableError):
    """The subscription name {subscription} is reserved for replication."""

    code = "subscription_reserved"
    hint_template = "Use another name. To release the backlog, remove the topic's replication."
    subscription: str
