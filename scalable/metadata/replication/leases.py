"""Lease replication links to replicators, and write to a link under its lease."""

from collections import Counter
from typing import Any, NamedTuple

from scalable.domain.errors import LeaseLost
from scalable.domain.peers import subscription_name
from scalable.metadata.clock import database_now
from scalable.models import ReplicationLink, Subscription
from scalable.utils import prepared

_OWNERS = """
SELECT id, lease_token, CASE WHEN lease_expires_at > clock_timestamp() THEN owner END,
       lease_expires_at < clock_timestamp() + make_interval(secs => %s)
FROM scalable_replicationlink WHERE NOT paused ORDER BY id
"""
# A paused replicator can hold a row lock, so this statement never waits for one.
_EXTEND = """
UPDATE scalable_replicationlink
SET lease_token = lease_token + (owner <> %(owner)s)::integer, owner = %(owner)s,
    lease_expires_at = clock_timestamp() + make_interval(secs => %(seconds)s)
WHERE id = ANY (ARRAY(
    SELECT id FROM scalable_replicationlink
    JOIN unnest(%(ids)s::bigint[], %(tokens)s::bigint[]) AS seen (id, lease_token) USING (id, lease_token)
    WHERE NOT paused FOR NO KEY UPDATE OF scalable_replicationlink SKIP LOCKED))
"""
_OWNED = """
SELECT link.id, link.owner, link.lease_token, link.topic_id, peer.name
FROM scalable_replicationlink link JOIN scalable_peer peer ON peer.id = link.peer_id
WHERE link.owner = %s AND NOT link.paused
"""


class Lease(NamedTuple):
    link_id: int
    owner: str
    token: int
    incarnation: int
    peer: str


def acquire(owner: str, *, lease_seconds: float) -> list[Lease]:
    """Renew a replicator's leases, take its share of the other links, and return all its leases.

    It takes every free link, and links of any replicator that has at least two more than itself.
    """
    rows = prepared.execute(_OWNERS, [lease_seconds * 2 / 3])
    if not rows:
        return []
    counts = Counter(holder or owner for _, _, holder, _ in rows)
    wanted = {}
    for link_id, token, holder, needs_renewal in rows:
        if holder is None or (holder == owner and needs_renewal):
            wanted[link_id] = token
        elif counts[holder] > counts[owner] + 1:
            counts.update({holder: -1, owner: 1})
            wanted[link_id] = token
    if wanted:
        values = {"owner": owner, "seconds": lease_seconds, "ids": [*wanted], "tokens": [*wanted.values()]}
        prepared.execute(_EXTEND, values)
    return [Lease(*row) for row in prepared.execute(_OWNED, [owner])]


def release(owner: str) -> None:
    """Free a replicator's links, so that another one need not wait for the leases to expire."""
    ReplicationLink.objects.filter(owner=owner).update(
        owner="", lease_expires_at=None, msg_rate=0, byte_rate=0
    )


def read(lease: Lease) -> ReplicationLink:
    """Return the link. Raises LeaseLost."""
    link = ReplicationLink.objects.filter(**_fence(lease)).first()
    if link is None:
        raise _lost(lease)
    return link


def read_age_seconds(lease: Lease) -> float:
    """Return the age of the link, which is that of its reserved subscription. Raises LeaseLost."""
    row = Subscription.objects.filter(topic_id=lease.incarnation, name=subscription_name(lease.peer)).first()
    if row is None:
        raise _lost(lease)
    return max(0.0, (database_now() - row.created_at).total_seconds())


def write(lease: Lease, **columns: Any) -> None:
    """Update the link. Inside a transaction, this prevents a takeover until the commit. Raises LeaseLost."""
    if not ReplicationLink.objects.filter(**_fence(lease)).update(**columns):
        raise _lost(lease)


def find_link(link_id: int) -> ReplicationLink | None:
    return ReplicationLink.objects.select_related("peer").filter(pk=link_id).first()


def _fence(lease: Lease) -> dict[str, object]:
    return {"pk": lease.link_id, "owner": lease.owner, "lease_token": lease.token}


def _lost(lease: Lease) -> LeaseLost:
    return LeaseLost(resource=f"replication link {lease.link_id}", token=lease.token)
