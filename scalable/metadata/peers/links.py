"""Create, configure and delete replication links."""

from collections.abc import Collection
from typing import NamedTuple

from django.db.models import F, Q, QuerySet

from scalable.domain.peers import LinkState, subscription_name
from scalable.metadata.clock import ClockTimestamp
from scalable.metadata.peers.rules import EffectiveRule, RuleKey
from scalable.models import ReplicationLink


class LinkRecord(NamedTuple):
    link_id: int
    incarnation: int
    peer: str
    backlog_quota_bytes: int

    @property
    def subscription(self) -> str:
        return subscription_name(self.peer)


def list_unmeasured(*, limit: int) -> list[LinkRecord]:
    """Return the links whose backlog was measured longest ago."""
    return _to_records(ReplicationLink.objects.order_by(F("measured_at").asc(nulls_first=True))[:limit])


def lock_for_topic(incarnation: int) -> list[LinkRecord]:
    return _to_records(_locked().filter(topic_id=incarnation))


def lock_for_peer(peer_id: int) -> list[int]:
    return list(_locked().filter(peer_id=peer_id).values_list("pk", flat=True))


def lock_in_scope(key: RuleKey) -> list[int]:
    return list(_locked().filter(_in_scope(key)).values_list("pk", flat=True))


def list_stopped(key: RuleKey) -> list[int]:
    """Return the ids of the stopped links in a scope, in the lock order of their topics."""
    rows = ReplicationLink.objects.filter(_in_scope(key), state=LinkState.STOPPED)
    return list(rows.order_by("topic_id").values_list("pk", flat=True))


def lock_all() -> list[int]:
    return list(_locked().values_list("pk", flat=True))


def insert(rule: EffectiveRule) -> None:
    ReplicationLink.objects.create(
        topic_id=rule.incarnation,
        peer_id=rule.peer_id,
        paused=rule.paused,
        backlog_quota_bytes=rule.backlog_quota_bytes,
    )


def update(link_id: int, **columns: object) -> None:
    ReplicationLink.objects.filter(pk=link_id).update(**columns)


def write_backlog(link_id: int, *, messages: int, size_bytes: int, lag_seconds: float) -> None:
    update(
        link_id,
        backlog_messages=messages,
        backlog_bytes=size_bytes,
        lag_seconds=lag_seconds,
        measured_at=ClockTimestamp(),
    )


def restart(link_ids: Collection[int], **columns: object) -> None:
    """Revoke the leases of locked links, so that replicators start over with the current configuration."""
    ReplicationLink.objects.filter(pk__in=link_ids).update(
        lease_token=F("lease_token") + 1,
        owner="",
        lease_expires_at=None,
        state=LinkState.WAITING,
        reason="",
        **columns,
    )


def delete(link_id: int) -> None:
    ReplicationLink.objects.filter(pk=link_id).delete()


def _in_scope(key: RuleKey) -> Q:
    topics = Q(topic__namespace_id=key.namespace_id) if key.topic_id is None else Q(topic_id=key.topic_id)
    return topics & Q(peer_id=key.peer_id)


def _locked() -> QuerySet[ReplicationLink]:
    return ReplicationLink.objects.select_for_update(of=["self"], no_key=True).order_by("pk")


def _to_records(rows: QuerySet[ReplicationLink]) -> list[LinkRecord]:
    found = rows.values_list("pk", "topic_id", "peer__name", "backlog_quota_bytes")
    return [LinkRecord(*row) for row in found]
