"""Register, replace and delete peers."""

from contextlib import suppress
from dataclasses import asdict

from django.db import transaction

from scalable.domain.errors import (
    NamespaceNotFound,
    PeerInUse,
    PeerInvalid,
    ReplicationNotFound,
    TopicNotFound,
)
from scalable.domain.peers import MAX_PEERS, validate_peer_name
from scalable.metadata.peers import links, peers
from scalable.metadata.peers.peers import PeerRecord
from scalable.metadata.peers.rules import list_for_peer
from scalable.services.audit import log as audit_log
from scalable.services.peers import rules
from scalable.services.peers.connection import PeerConnection
from scalable.services.peers.links import apply_rules
from scalable.services.peers.remote import RemotePeer


def set_peer(*, name: str, connection: PeerConnection) -> None:
    """Verify a peer and save it. Its links restart with the new settings.

    The caller always supplies the credentials. Otherwise it could obtain the stored ones by changing the URL.

    Raises InvalidName, PeerInvalid or SecretKeyRequired.
    """
    lineage_id = RemotePeer(validate_peer_name(name), connection).identify()
    with transaction.atomic():
        peers.lock_all()
        others = {peer.name: peer for peer in peers.read_all()}
        before = others.pop(name, None)
        if conflict := _find_conflict(lineage_id, before, list(others.values())):
            raise PeerInvalid(peer=name, field="url", problem=conflict[0], remedy=conflict[1])
        saved = peers.write(name, lineage_id=lineage_id, **asdict(connection))
        links.restart(links.lock_for_peer(saved.peer_id))
        audit_log.record("peer.set", f"peers/{name}", before=_describe(before), after=_describe(saved))


def delete_peer(*, name: str, force: bool = False) -> None:
    """Delete a peer without contacting it. `force` also removes its rules.

    Raises PeerNotFound or PeerInUse.
    """
    if force:
        for rule in list_for_peer(peers.read(name).peer_id):
            with suppress(ReplicationNotFound, TopicNotFound, NamespaceNotFound):
                rules.remove(scope=rule.scope, peer=name)
    apply_rules(seconds=float("inf"))
    with transaction.atomic():
        peers.lock_all()
        peer = peers.read(name)
        if (remaining := list_for_peer(peer.peer_id)) or links.lock_for_peer(peer.peer_id):
            raise PeerInUse(peer=name, rules=len(remaining))
        peers.delete(peer.peer_id)
        audit_log.record("peer.delete", f"peers/{name}", before=_describe(peer))


def _find_conflict(
    lineage_id: str, before: PeerRecord | None, others: list[PeerRecord]
) -> tuple[str, str] | None:
    """Return the problem and its remedy if the installation cannot be saved under this name."""
    for other in others:
        if other.lineage_id == lineage_id:
            return f"the installation is already registered as {other.name}", "Use that peer."
    if before is not None and before.lineage_id != lineage_id:
        # The links' cursors would hide that the new installation lacks all earlier messages.
        return "the URL leads to a different installation", "Delete the peer first, or use another name."
    if len(others) >= MAX_PEERS:
        return f"an installation can have at most {MAX_PEERS} peers", "Delete an unused peer."
    return None


def _describe(peer: PeerRecord | None) -> dict[str, str] | None:
    return None if peer is None else {"url": peer.url, "lineageId": peer.lineage_id}
