"""Find the certificates and tokens that are about to expire. Only superusers see these problems."""

from collections.abc import Iterator

from scalable.domain.certificates import describe_expiring, describe_unusable
from scalable.domain.credential_expiry import MIN_TOKEN_LIFETIME_MS, describe_expiry
from scalable.domain.diagnosis.problems import Finding
from scalable.domain.replication import LinkState
from scalable.metadata.replication import links, peers
from scalable.metadata.replication.peers import PeerRecord
from scalable.services import certificates
from scalable.services.diagnosis.attached_credentials import find_cluster_credential_problems
from scalable.services.diagnosis.tokens import find_token_problems
from scalable.services.replication.remote import read_token_validity


def find_credential_problems(*, now_ms: int) -> Iterator[Finding]:
    statuses = certificates.list_statuses()
    yield from describe_expiring(statuses, now_ms=now_ms)
    yield from describe_unusable(statuses)

    for peer in peers.read_all():
        yield from _check_peer_token(peer, now_ms)
        yield from _check_peer_certificate(peer, now_ms)

    yield from find_cluster_credential_problems(now_ms=now_ms)
    yield from find_token_problems(now_ms=now_ms)


# Peers


def _check_peer_token(peer: PeerRecord, now_ms: int) -> Iterator[Finding]:
    validity = read_token_validity(peer)
    if validity is None or not validity.needs_renewal(now_ms):
        return

    finding = describe_expiry(
        "peer_token",
        peer.name,
        validity,
        name=f"The token for the peer {peer.name}",
        fix=f"Issue a new token on {peer.name}, and save the peer here with that token.",
        details={"peer": peer.name},
        now_ms=now_ms,
    )
    if validity.has_expired(now_ms) and _has_stopped_links(peer.peer_id):
        yield finding
    elif validity.lifetime_ms >= MIN_TOKEN_LIFETIME_MS:
        yield finding._replace(severity="warning")


def _check_peer_certificate(peer: PeerRecord, now_ms: int) -> Iterator[Finding]:
    certificate = certificates.find_first_to_expire(peer.client_certificate.encode())
    if certificate and certificate.validity.needs_renewal(now_ms):
        yield describe_expiry(
            "certificate",
            f"peers/{peer.name}",
            certificate.validity,
            name=f"The client certificate for the peer {peer.name}",
            fix="Renew the certificate, and save the peer with it.",
            details={"peer": peer.name},
            now_ms=now_ms,
        )


def _has_stopped_links(peer_id: int) -> bool:
    """A link stops when the peer refuses its token."""
    return bool(links.summarize_peers(None)[peer_id].links.get(LinkState.STOPPED))
