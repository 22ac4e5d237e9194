"""Queries for the positions of the origin streams that a topic receives."""

import uuid
from typing import NamedTuple

import msgspec

from scalable.domain.names import SettingScope, TopicName
from scalable.models import ReplicationSource
from scalable.utils import prepared
from scalable.wire.replication import SourceState

# The lock on the topic comes first in the lock order. It excludes only the topic's deletion.
_REPLACE = """
UPDATE scalable_replicationsource SET version = %s, state = %s::jsonb, origin_starts = %s::jsonb
WHERE topic_id = (SELECT id FROM scalable_topic WHERE id = %s FOR KEY SHARE)
  AND lineage_id = %s AND version = %s
RETURNING version
"""
_READ = """
SELECT lineage_id, jsonb_build_array(version, state, role, installation_ids, origin_starts)::text
FROM scalable_replicationsource WHERE topic_id = %s
"""

OriginStarts = dict[int, dict[int, int]]


class SourceRecord(NamedTuple):
    """See `ReplicationSource`."""

    version: str
    state: SourceState | None
    role: str
    installation_ids: list[str]
    origin_starts: OriginStarts


def read_all(incarnation: int) -> dict[str, SourceRecord]:
    """Return a topic's sources by lineage id."""
    rows = prepared.execute(_READ, [incarnation])
    return {lineage_id: msgspec.json.decode(body, type=SourceRecord) for lineage_id, body in rows}


def read(incarnation: int, installation_id: str) -> SourceState | None:
    """Return what a topic has received from an installation, or None."""
    states = (record.state for record in read_all(incarnation).values())
    return next((state for state in states if state and state.installation_id == installation_id), None)


def bind(incarnation: int, lineage_id: str, *, role: str, installation_ids: list[str]) -> None:
    """Create or update a source. The caller holds the topic lock."""
    values = {"role": role, "installation_ids": installation_ids}
    ReplicationSource.objects.update_or_create(
        values, values | {"version": uuid.uuid4().hex}, topic_id=incarnation, lineage_id=lineage_id
    )


def list_topics(scope: SettingScope, lineage_id: str) -> list[int]:
    """Return the incarnations of the topics in a scope that have this source."""
    rows = ReplicationSource.objects.filter(
        lineage_id=lineage_id, topic__namespace__tenant=scope.tenant, topic__namespace__name=scope.namespace
    )
    if isinstance(scope, TopicName):
        rows = rows.filter(topic__name=scope.name)
    return list(rows.order_by("topic_id").values_list("topic_id", flat=True))


def replace(
    incarnation: int, lineage_id: str, *, version: str, state: SourceState, origin_starts: OriginStarts
) -> str | None:
    """Store a state and return its version. Return None if the row is no longer at `version`."""
    documents = [msgspec.json.encode(each).decode() for each in (state, origin_starts)]
    rows = prepared.execute(_REPLACE, [uuid.uuid4().hex, *documents, incarnation, lineage_id, version])
    return rows[0][0] if rows else None
