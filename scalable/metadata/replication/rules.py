"""Queries for replication rules. Code that changes a rule must hold the lock of its namespace."""

from typing import NamedTuple

from django.db.models import F, QuerySet

from scalable.db import prepared
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.models import ReplicationRule

_EFFECTIVE = """
SELECT DISTINCT ON (topic.id, rule.peer_id)
       topic.id AS topic_id, rule.peer_id, peer.name, rule.paused, rule.backlog_quota_bytes
  FROM scalable_replicationrule AS rule JOIN scalable_peer AS peer ON peer.id = rule.peer_id
  JOIN scalable_topic AS topic
    ON topic.id = rule.topic_id OR (rule.topic_id IS NULL AND topic.namespace_id = rule.namespace_id)
 WHERE {condition} ORDER BY topic.id, rule.peer_id, rule.topic_id NULLS LAST
"""
_OUTDATED = f"""
SELECT DISTINCT topic_id FROM ({_EFFECTIVE.format(condition="true")}) AS wanted
  FULL JOIN scalable_replicationlink AS link USING (topic_id, peer_id)
 WHERE wanted.backlog_quota_bytes IS DISTINCT FROM link.backlog_quota_bytes ORDER BY topic_id
"""


class RuleKey(NamedTuple):
    """A peer and a scope. `topic_id` is None for a namespace."""

    peer_id: int
    namespace_id: int
    topic_id: int | None


class RuleRecord(NamedTuple):
    scope: SettingScope
    peer: str
    paused: bool
    backlog_quota_bytes: int


class EffectiveRule(NamedTuple):
    """A topic's own rule for a peer, or else that of its namespace."""

    incarnation: int
    peer_id: int
    peer: str
    paused: bool
    backlog_quota_bytes: int


def find(key: RuleKey) -> RuleRecord | None:
    return next(iter(to_records(ReplicationRule.objects.filter(**key._asdict()))), None)


def list_for_peer(peer_id: int) -> list[RuleRecord]:
    return to_records(ReplicationRule.objects.filter(peer_id=peer_id))


def list_effective(incarnation: int) -> list[EffectiveRule]:
    rows = prepared.execute(_EFFECTIVE.format(condition="topic.id = %s"), [incarnation])
    return [EffectiveRule(*row) for row in rows]


def list_outdated_topics() -> list[int]:
    """Return the incarnations of the topics whose links do not match their rules."""
    return [incarnation for (incarnation,) in prepared.execute(_OUTDATED)]


def write(key: RuleKey, *, backlog_quota_bytes: int) -> None:
    ReplicationRule.objects.update_or_create(
        **key._asdict(), defaults={"backlog_quota_bytes": backlog_quota_bytes}
    )


def write_paused(key: RuleKey, paused: bool) -> int:
    """Change all rules within a scope and return their number."""
    rows = ReplicationRule.objects.filter(peer_id=key.peer_id, namespace_id=key.namespace_id)
    if key.topic_id is not None:
        rows = rows.filter(topic_id=key.topic_id)
    return rows.update(paused=paused)


def delete(key: RuleKey) -> None:
    ReplicationRule.objects.filter(**key._asdict()).delete()


def to_records(rows: QuerySet[ReplicationRule], page: slice = slice(None)) -> list[RuleRecord]:
    """Return rules in name order."""
    columns = rows.order_by(
        "namespace__tenant", "namespace__name", F("topic__name").asc(nulls_first=True), "peer__name"
    ).values_list(
        "namespace__tenant", "namespace__name", "topic__name", "peer__name", "paused", "backlog_quota_bytes"
    )
    return [
        RuleRecord(
            TopicName(tenant, namespace, topic) if topic else NamespaceName(tenant, namespace),
            peer,
            paused,
            quota,
        )
        for tenant, namespace, topic, peer, paused, quota in columns[page]
    ]
