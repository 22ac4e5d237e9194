"""Enable, pause, resume and remove the replication of a namespace or topic.

All functions raise PeerNotFound, NamespaceNotFound or TopicNotFound.
"""

import logging
import time
from contextlib import suppress
from sys import maxsize

from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import (
    AlreadyExists,
    ReplicationNotFound,
    ReplicationPending,
    ReplicationRejected,
    TenantProtected,
    TopicNotFound,
)
from scalable.domain.names import SettingScope, TopicName
from scalable.domain.replication import (
    NO_BACKLOG_QUOTA,
    GapCause,
    subscription_name,
)
from scalable.domain.replication_rules import RuleChange
from scalable.metadata import namespaces, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.replication import links, peers
from scalable.metadata.replication import rules as rule_metadata
from scalable.metadata.replication.links import LinkRecord, record_gap
from scalable.metadata.replication.rules import RuleKey, RuleRecord
from scalable.services import audit, preconditions
from scalable.services.replication.links import apply_rules
from scalable.services.replication.remote import PeerConnection, RemotePeer
from scalable.services.subscriptions.backlog import read_lags
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey

logger = logging.getLogger(__name__)


# Rules

APPLY_SECONDS = 5
"""How long a request updates links. The periodic sweep finishes a larger namespace."""


def enable(
    *,
    scope: SettingScope,
    peer: str,
    both_ways: bool = False,
    backlog_quota_bytes: int | None = None,
    create_only: bool = False,
) -> None:
    """Replicate a scope from its earliest retained messages, or change the quota of its rule.

    The peer must be reachable to add a rule, and for `both_ways`. The quota of its own rule stays.

    Raises PeerInvalid, CredentialUnreadable, TenantProtected, or with `create_only` AlreadyExists.
    """
    _check_enable(scope, peer, create_only=create_only)  # Refuse before the peer gets its opposite rule.
    if both_ways:
        preconditions.check("replication.enable", scope, after={"peer": peer})
        _connect(peer).enable_reverse(scope, backlog_quota_bytes=backlog_quota_bytes)

    with transaction.atomic():
        key = _lock(scope, peer)
        before = rule_metadata.find(key)
        if before and create_only:
            raise _rule_exists(scope, peer)

        current_quota = before.backlog_quota_bytes if before else NO_BACKLOG_QUOTA
        quota_bytes = backlog_quota_bytes or current_quota
        rule_metadata.write(key, backlog_quota_bytes=quota_bytes)
        after = {"peer": peer, "backlogQuotaBytes": quota_bytes, "bothWays": both_ways}
        audit.record("replication.enable", scope, before=_describe(before), after=after)

    apply_rules(seconds=APPLY_SECONDS)


def preview_enable(
    *, scope: SettingScope, peer: str, both_ways: bool, backlog_quota_bytes: int | None, create_only: bool
) -> list[RuleChange]:
    """Return what `enable` would do here, and with `both_ways` on the peer. Raises its errors."""
    own = _check_enable(scope, peer, create_only=create_only)
    old_bytes = own.backlog_quota_bytes if own else None
    new_bytes = backlog_quota_bytes or old_bytes or NO_BACKLOG_QUOTA
    changes = [RuleChange(peer, scope.path, old_bytes, new_bytes, is_paused=bool(own and own.paused))]

    if both_ways:
        reverse = _describe_reverse(scope, peer)
        if reverse.old_quota_bytes is None:
            reverse = reverse._replace(new_quota_bytes=backlog_quota_bytes or NO_BACKLOG_QUOTA)
        changes.append(reverse)
    return changes


def _check_enable(scope: SettingScope, peer: str, *, create_only: bool) -> RuleRecord | None:
    """Return the scope's present rule."""
    if scope.tenant == SYSTEM_TENANT:
        raise TenantProtected(tenant=scope.tenant)

    rule = _find_rule(scope, peer)
    if rule is None:
        _connect(peer).check_scope(scope)
    elif create_only:
        raise _rule_exists(scope, peer)
    return rule


def _rule_exists(scope: SettingScope, peer: str) -> AlreadyExists:
    return AlreadyExists(problem=f"{scope.path} already has a rule for {peer}")


def _describe_reverse(scope: SettingScope, peer: str) -> RuleChange:
    """Return the peer's opposite rule as a change that keeps it."""
    rule = _connect(peer).find_reverse(scope)
    if rule is None:
        return RuleChange(peer, scope.path, None, None, is_on_peer=True)

    quota_bytes = rule.backlog_quota_bytes
    return RuleChange(peer, rule.scope, quota_bytes, quota_bytes, is_on_peer=True, is_paused=rule.paused)


def preview_remove(*, scope: SettingScope, peer: str, both_ways: bool) -> list[RuleChange]:
    """Return the rules that `remove` would delete. Raises its errors, except those about backlogs."""
    own = _find_rule(scope, peer)
    if own is None:
        raise ReplicationNotFound(resource=str(scope), peer=peer)
    changes = [RuleChange(peer, scope.path, own.backlog_quota_bytes, None, is_paused=own.paused)]

    if both_ways:
        snapshot = _connect(peer).take_snapshot()
        reverse = _describe_reverse(scope, peer)._replace(peer_snapshot=snapshot)
        changes.append(reverse._replace(new_quota_bytes=None) if reverse.scope == scope.path else reverse)
    return changes


def remove(
    *,
    scope: SettingScope,
    peer: str,
    both_ways: bool = False,
    force: bool = False,
    peer_snapshot: str | None = None,
) -> None:
    """Remove a rule, and release the backlog of the topics that no other rule covers.

    Raises ReplicationNotFound, or ReplicationPending if there is such a backlog and `force` is not set.
    With `both_ways`, also raises PeerInvalid or CredentialUnreadable. The peer's own backlog is never forced.
    """
    if not force:
        _require_sent(scope, peer)
    if both_ways and _find_rule(scope, peer):
        preconditions.check("replication.remove", scope, before={"peer": peer})
        _connect(peer).remove_reverse(scope, snapshot=peer_snapshot)

    with transaction.atomic():
        key = _lock(scope, peer)
        if (before := rule_metadata.find(key)) is None:
            raise ReplicationNotFound(resource=str(scope), peer=peer)
        rule_metadata.delete(key)
        audit.record("replication.remove", scope, before=_describe(before))

    apply_rules(seconds=APPLY_SECONDS)


@transaction.atomic
def _require_sent(scope: SettingScope, peer: str) -> None:
    key = _lock(scope, peer)
    if rule_metadata.find(key) is None:
        return

    for lag in read_lags([link.incarnation for link in links.list_depending_on(key)]):
        if lag.backlog and lag.subscription == subscription_name(peer):
            raise ReplicationPending(topic=str(topics.find_name(lag.incarnation)), peer=peer)


@transaction.atomic
def pause(*, scope: SettingScope, peer: str) -> None:
    """Stop sending all topics in a scope. Their backlogs grow. Raises ReplicationNotFound."""
    links.restart(_write_paused(scope, peer, paused=True), paused=True)
    audit.record("replication.pause", scope, after={"peer": peer})


@transaction.atomic
def resume(*, scope: SettingScope, peer: str, skip_rejected: bool = False) -> None:
    """Restart the paused and stopped links in a scope. Raises ReplicationNotFound."""
    if skip_rejected:
        for link_id in links.list_stopped(_lock(scope, peer)):
            skip_rejected_messages(link_id)
    links.restart(_write_paused(scope, peer, paused=False), paused=False)
    audit.record("replication.resume", scope, after={"peer": peer, "skipRejected": skip_rejected})


@transaction.atomic
def acknowledge_gaps(*, scope: SettingScope, peer: str) -> None:
    """Move the gaps of a scope from its status to the audit log."""
    link_ids = links.lock_in_scope(_lock(scope, peer))
    missed_by_cause = links.delete_gaps(link_ids)
    audit.record("replication.acknowledge_gaps", scope, before={"peer": peer, "messages": missed_by_cause})


def _write_paused(scope: SettingScope, peer: str, *, paused: bool) -> list[int]:
    """Change the rules in a scope. Lock its links and return their ids."""
    key = _lock(scope, peer)
    link_ids = links.lock_in_scope(key)
    rule_count = rule_metadata.write_paused(key, paused)
    if not rule_count and not link_ids:
        raise ReplicationNotFound(resource=str(scope), peer=peer)
    return link_ids


@transaction.atomic
def _find_rule(scope: SettingScope, peer: str) -> RuleRecord | None:
    return rule_metadata.find(_lock(scope, peer))


def _lock(scope: SettingScope, peer: str) -> RuleKey:
    """Lock a scope. The namespace lock ensures that a concurrently created topic does not miss a rule."""
    peers.lock_all()
    namespace = namespaces.lock(scope.tenant, scope.namespace)
    incarnation = topics.lock(scope).incarnation if isinstance(scope, TopicName) else None
    return RuleKey(peers.read(peer).peer_id, namespace.namespace_id, incarnation)


def _connect(peer: str) -> RemotePeer:
    return RemotePeer(peer, PeerConnection.from_peer(peers.read(peer)))


def _describe(rule: RuleRecord | None) -> dict[str, object] | None:
    return None if rule is None else {"peer": rule.peer, "backlogQuotaBytes": rule.backlog_quota_bytes}


# Rejected messages


def skip_rejected_messages(link_id: int) -> None:
    """Move a link past the messages at which its streams have stopped, and record a gap."""
    link = links.find_link(link_id)
    if link is None or not link.rejected:
        return

    storage = get_storage()
    name = subscription_name(link.peer.name)
    rejections = {fields["segment_id"]: ReplicationRejected(**fields) for fields in link.rejected}

    with transaction.atomic():
        topics.lock_row(link.topic_id)
        for cursor in storage.backlogs(incarnation=link.topic_id, subscription=name):
            error = rejections.get(cursor.segment_id)
            if error and cursor.next_offset == error.offset:
                key = SegmentKey(link.topic_id, cursor.segment_id)
                storage.skip_to(key, subscription=name, position=error.offset + error.count)
                record_gap(link_id, GapCause.SKIPPED, messages=error.count, detail=error.reason)


# Backlog quotas
#
# Workers enforce them, so that they also apply while a link is paused or no replicator is running.

MAX_LINKS = 1_000
MAX_DROPPED_BATCHES = 100_000


def sweep_links(*, seconds: float) -> None:
    """Finish applying changed rules, then check the links in turn. Each step takes about `seconds`."""
    apply_rules(seconds=seconds)

    unmeasured = links.list_unmeasured(limit=MAX_LINKS)
    lags = read_lags(list({link.incarnation for link in unmeasured}))
    backlogs = {(lag.incarnation, lag.subscription) for lag in lags if lag.backlog}
    behind = [link for link in unmeasured if (link.incarnation, link.subscription) in backlogs]
    links.write_empty_backlogs([link.link_id for link in set(unmeasured).difference(behind)])

    deadline = time.monotonic() + seconds
    for link in behind:
        # Measure first, so that a link that fails below moves to the end of the line.
        if _measure(link) > link.backlog_quota_bytes:
            with suppress(TopicNotFound):
                _enforce_quotas(link.incarnation)
        if time.monotonic() >= deadline:
            return


def _measure(link: LinkRecord) -> int:
    """Store a link's backlog and lag, and return the backlog in bytes."""
    storage = get_storage()
    lags = [lag for lag in read_lags([link.incarnation]) if lag.subscription == link.subscription]
    now_ms = milliseconds(database_now())
    oldest_ms = min([now_ms, *(lag.oldest_at_ms for lag in lags if lag.oldest_at_ms is not None)])

    usage = storage.usage(incarnation=link.incarnation, subscription=link.subscription)
    # Leave out the drained segments, because `usage` counts their last batch.
    undrained_ids = {lag.segment_id for lag in lags if lag.backlog}
    size_bytes = sum(cursor.bytes_ahead for cursor in usage if cursor.segment_id in undrained_ids)

    links.write_backlog(
        link.link_id,
        messages=sum(lag.backlog for lag in lags),
        size_bytes=size_bytes,
        lag_seconds=(now_ms - oldest_ms) / 1000,
    )
    return size_bytes


@transaction.atomic
def _enforce_quotas(incarnation: int) -> None:
    topic = topics.lock_incarnation(incarnation)
    for link in links.lock_for_topic(incarnation):
        excess_bytes = _measure(link) - link.backlog_quota_bytes
        if excess_bytes <= 0:
            continue

        if dropped := _skip_oldest(link, excess_bytes):
            detail = f"The backlog exceeded its quota of {link.backlog_quota_bytes} bytes."
            record_gap(link.link_id, GapCause.DROPPED, messages=dropped, detail=detail)
            logger.warning("%d messages of %s will not reach %s. %s", dropped, topic.name, link.peer, detail)
            _measure(link)


def _skip_oldest(link: LinkRecord, size_bytes: int) -> int:
    """Move a link past its oldest messages and return their number. Other subscriptions keep them."""
    storage = get_storage()
    cursors = storage.backlogs(incarnation=link.incarnation, subscription=link.subscription)
    starts = {cursor.segment_id: max(cursor.position, cursor.start_offset) for cursor in cursors}

    oldest = storage.find_deletable(
        incarnation=link.incarnation,
        ranges={segment_id: [(start, maxsize)] for segment_id, start in starts.items()},
        size_bytes=size_bytes,
        max_batches=MAX_DROPPED_BATCHES,
    )

    skipped_count = 0
    for segment_id, ranges in sorted(oldest.items()):
        key = SegmentKey(link.incarnation, segment_id)
        _, end = ranges[-1]
        skipped_count += storage.count_visible(key, first=starts[segment_id], end=end)
        storage.skip_to(key, subscription=link.subscription, position=end)
    return skipped_count
