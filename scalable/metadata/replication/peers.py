"""Queries for this installation and its peers."""

import secrets
from dataclasses import dataclass
from typing import NamedTuple

from scalable.domain.errors import PeerNotFound
from scalable.metadata.clock import ClockTimestamp, milliseconds
from scalable.models import Installation, Peer
from scalable.models.credentials import Credential

# This installation


class InstallationRecord(NamedTuple):
    """`installation_id` changes after a restore. Peers recognize the installation by its `lineage_id`."""

    installation_id: str
    lineage_id: str


def get_installation() -> InstallationRecord:
    """Return the identity. It is created on first use, so that copies of an empty database differ."""
    row, _ = Installation.objects.get_or_create(
        pk=1, defaults={"installation_id": _new_id(), "lineage_id": _new_id()}
    )
    return InstallationRecord(row.installation_id, row.lineage_id)


def read_signing_key() -> bytes:
    return Installation.objects.get().signing_key.bytes


def replace_installation_id(installation_id: str) -> bool:
    """Replace this installation id. Return False if another process has already replaced it."""
    return bool(
        Installation.objects.filter(installation_id=installation_id).update(installation_id=_new_id())
    )


def replace_identity() -> None:
    Installation.objects.update(installation_id=_new_id(), lineage_id=_new_id())


def _new_id() -> str:
    return secrets.token_hex(8)  # Short, because every replicated batch stores it.


# Peers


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
