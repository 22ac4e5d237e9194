"""Report peers, rules and links, as far as the caller can see them."""

from scalable.domain.access import Permission, Subject
from scalable.metadata.access.visibility import TopicSelector
from scalable.metadata.peers import peers, status
from scalable.metadata.peers.peers import PeerRecord
from scalable.metadata.peers.rules import RuleRecord
from scalable.metadata.peers.status import LinkStatus, PeerStatus
from scalable.services.access.authorization import visible_scopes
from scalable.services.access.discovery import effective_grants


def get_peer(*, name: str) -> tuple[PeerRecord, PeerStatus]:
    """Return a peer and the totals of all its links. Raises PeerNotFound."""
    peer = peers.read(name)
    return peer, status.summarize_peers(None)[peer.peer_id]


def list_peers(*, subject: Subject) -> list[tuple[PeerRecord, PeerStatus]]:
    """Return all peers if the subject can replicate anything. The totals cover the topics that it can see."""
    granted = effective_grants(subject=subject).values()
    if not (subject.superuser or any(Permission.REPLICATE in permissions for permissions in granted)):
        return []
    totals = status.summarize_peers(visible_scopes(subject=subject))
    return [(peer, totals[peer.peer_id]) for peer in peers.read_all()]


def search(
    *, subject: Subject, selector: TopicSelector, limit: int, offset: int = 0
) -> tuple[list[RuleRecord], list[LinkStatus]]:
    """Return a page of rules and a page of links."""
    scopes, page = visible_scopes(subject=subject), slice(offset, offset + limit)
    return status.list_rules(scopes, selector, page), status.list_links(scopes, selector, page)
