"""Queries for peers."""

from dataclasses import dataclass

from scalable.domain.errors import PeerNotFound
from scalable.metadata.clock import ClockTimestamp, milliseconds
from scalable.metadata.peers.installation import get_installation
from scalable.models import Installation, Peer
from scalable.models.credentials import Credential


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """A peer. Its credentials are still encrypted."""

    peer_id: int
    name: str
    url: str
    lineage_id: str
    token: Credential
    ca_certificate: str
    client_certificate: str
    client_key: Credential
    updated_at_ms: int


def read(name: str) -> PeerRecord:
    """Return a peer or raise PeerNotFound."""
    for row in Peer.objects.filter(name=name):
        return _to_record(row)
    raise PeerNotFound(peer=name)


def read_all() -> list[PeerRecord]:
    return [_to_record(row) for row in Peer.objects.order_by("name")]


def lock_all() -> None:
    """Keep other transactions from saving or deleting any peer, and from adding rules."""
    get_installation()
    Installation.objects.select_for_update().get()


def write(
    name: str,
    *,
    url: str,
    lineage_id: str,
    token: str,
    ca_certificate: str,
    client_certificate: str,
    client_key: str,
) -> PeerRecord:
    """Create or replace a peer. The caller has called `lock_all`. Raises SecretKeyRequired."""
    columns = {
        "url": url,
        "lineage_id": lineage_id,
        "token": Credential.encrypt(token),
        "ca_certificate": ca_certificate,
        "client_certificate": client_certificate,
        "client_key": Credential.encrypt(client_key),
        "updated_at": ClockTimestamp(),
    }
    if not Peer.objects.filter(name=name).update(**columns):
        Peer.objects.create(name=name, **columns)
    return read(name)


def delete(peer_id: int) -> None:
    Peer.objects.filter(pk=peer_id).delete()


def _to_record(row: Peer) -> PeerRecord:
    return PeerRecord(
        row.pk,
        row.name,
        row.url,
        row.lineage_id,
        row.token,
        row.ca_certificate,
        row.client_certificate,
        row.client_key,
        milliseconds(row.updated_at),
    )
