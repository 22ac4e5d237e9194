"""Enable, pause, resume and remove the replication of a namespace or topic.

All functions raise PeerNotFound, NamespaceNotFound or TopicNotFound.
"""

from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import ReplicationNotFound, TenantProtected
from scalable.domain.names import TopicName
from scalable.domain.peers import DEFAULT_BACKLOG_QUOTA_BYTES, ReplicationScope
from scalable.metadata.peers import gaps, links, peers, rules
from scalable.metadata.peers.rules import RuleKey, RuleRecord
from scalable.metadata.topics import namespaces, topics
from scalable.services.audit import log as audit_log
from scalable.services.peers import rejections
from scalable.services.peers.connection import PeerConnection
from scalable.services.peers.links import apply_rules
from scalable.services.peers.remote import RemotePeer

APPLY_SECONDS = 5
"""How long a request updates links. The periodic sweep finishes a larger namespace."""


def enable(
    *, scope: ReplicationScope, peer: str, both_ways: bool = False, backlog_quota_bytes: int | None = None
) -> None:
    """Replicate a scope from its earliest retained messages, or change the quota of its rule.

    The peer must be reachable to add a rule, and for `both_ways`.

    Raises PeerInvalid, CredentialUnreadable or TenantProtected.
    """
    if scope.tenant == SYSTEM_TENANT:
        raise TenantProtected(tenant=scope.tenant)
    if _find_rule(scope, peer) is None:
        _connect(peer).check_scope(scope)
    if both_ways:
        _connect(peer).enable_reverse(scope, backlog_quota_bytes=backlog_quota_bytes)
    with transaction.atomic():
        key = _lock(scope, peer)
        before = rules.find(key)
        quota = backlog_quota_bytes or (before.backlog_quota_bytes if before else DEFAULT_BACKLOG_QUOTA_BYTES)
        rules.write(key, backlog_quota_bytes=quota)
        after = {"peer": peer, "backlogQuotaBytes": quota, "bothWays": both_ways}
        audit_log.record("replication.enable", scope, before=_describe(before), after=after)
    apply_rules(seconds=APPLY_SECONDS)


def remove(*, scope: ReplicationScope, peer: str, both_ways: bool = False) -> None:
    """Remove a rule, and release the backlog of the topics that no other rule covers.

    Raises ReplicationNotFound. With `both_ways`, also raises PeerInvalid or CredentialUnreadable.
    """
    if both_ways and _find_rule(scope, peer):
        _connect(peer).remove_reverse(scope)
    with transaction.atomic():
        key = _lock(scope, peer)
        if (before := rules.find(key)) is None:
            raise ReplicationNotFound(resource=str(scope), peer=peer)
        rules.delete(key)
        audit_log.record("replication.remove", scope, before=_describe(before))
    apply_rules(seconds=APPLY_SECONDS)


@transaction.atomic
def pause(*, scope: ReplicationScope, peer: str) -> None:
    """Stop sending all topics in a scope. Their backlogs grow. Raises ReplicationNotFound."""
    links.restart(_write_paused(scope, peer, paused=True), paused=True)
    audit_log.record("replication.pause", scope, after={"peer": peer})


@transaction.atomic
def resume(*, scope: ReplicationScope, peer: str, skip_rejected: bool = False) -> None:
    """Restart the paused and stopped links in a scope. Raises ReplicationNotFound."""
    if skip_rejected:
        for link_id in links.list_stopped(_lock(scope, peer)):
            rejections.skip_rejected(link_id)
    links.restart(_write_paused(scope, peer, paused=False), paused=False)
    audit_log.record("replication.resume", scope, after={"peer": peer, "skipRejected": skip_rejected})


@transaction.atomic
def acknowledge_gaps(*, scope: ReplicationScope, peer: str) -> None:
    """Move the gaps of a scope from its status to the audit log."""
    missed = gaps.delete(links.lock_in_scope(_lock(scope, peer)))
    audit_log.record("replication.acknowledge_gaps", scope, before={"peer": peer, "messages": missed})


def _write_paused(scope: ReplicationScope, peer: str, *, paused: bool) -> list[int]:
    """Change the rules in a scope. Lock its links and return their ids."""
    key = _lock(scope, peer)
    link_ids = links.lock_in_scope(key)
    if not rules.write_paused(key, paused) and not link_ids:
        raise ReplicationNotFound(resource=str(scope), peer=peer)
    return link_ids


@transaction.atomic
def _find_rule(scope: ReplicationScope, peer: str) -> RuleRecord | None:
    return rules.find(_lock(scope, peer))


def _lock(scope: ReplicationScope, peer: str) -> RuleKey:
    """Lock a scope. The namespace lock ensures that a concurrently created topic does not miss a rule."""
    peers.lock_all()
    namespace = namespaces.lock(scope.tenant, scope.namespace)
    incarnation = topics.lock(scope).incarnation if isinstance(scope, TopicName) else None
    return RuleKey(peers.read(peer).peer_id, namespace.namespace_id, incarnation)


def _connect(peer: str) -> RemotePeer:
    return RemotePeer(peer, PeerConnection.from_peer(peers.read(peer)))


def _describe(rule: RuleRecord | None) -> dict[str, object] | None:
    return None if rule is None else {"peer": rule.peer, "backlogQuotaBytes": rule.backlog_quota_bytes}
