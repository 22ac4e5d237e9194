"""Tell a queue's consumers apart, which may share a name.

A *client id* is equal for all connections of one consumer. Claims are stored under its *claimant*: the name
and the client id together. An operator can thus take the claims from one consumer, and fence only that one.
"""

import hashlib

_SEPARATOR = "\t"
"""No name contains a control character."""


def derive_client_id(identity: str) -> str:
    """Return a short id, which does not reveal what the client has identified itself with."""
    return hashlib.sha256(identity.encode()).hexdigest()[:12]


def to_claimant(name: str, client_id: str) -> str:
    """Without a client id, as on a node of an earlier version, the name alone is the claimant."""
    return f"{name}{_SEPARATOR}{client_id}" if client_id else name


def to_name(claimant: str) -> str:
    name, _, _ = claimant.partition(_SEPARATOR)
    return name


def to_client_id(claimant: str) -> str:
    _, _, client_id = claimant.partition(_SEPARATOR)
    return client_id
