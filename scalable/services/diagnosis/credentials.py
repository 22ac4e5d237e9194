"""Find the certificates and tokens that are about to expire. Only superusers see these problems."""

from collections.abc import Iterator

from scalable.domain.diagnosis import Finding
from scalable.domain.expiry import MIN_TOKEN_LIFETIME_MS, describe_expiry
from scalable.domain.replication import LinkState
from scalable.metadata.replication import links, peers
from scalable.services.replication.remote import read_token_validity


def find_credential_problems(*, now_ms: int) -> Iterator[Finding]:
    yield from _find_peer_token_problems(now_ms)


# Peers


def _find_peer_token_problems(now_ms: int) -> Iterator[Finding]:
    for peer in peers.read_all():
        validity = read_token_validity(peer)
        if validity is None or not (validity.is_expiring(now_ms) or validity.has_expired(now_ms)):
            continue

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


def _has_stopped_links(peer_id: int) -> bool:
    """A link stops when the peer refuses its token."""
    return bool(links.summarize_peers(None)[peer_id].links.get(LinkState.STOPPED))
