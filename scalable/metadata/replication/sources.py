"""Queries for the positions of the origin streams that a topic receives."""

import uuid
from collections.abc import Collection
from typing import NamedTuple

import msgspec

from scalable.db import prepared
from scalable.domain.names import SettingScope, TopicName
from scalable.models import ReplicationSource
from scalable.wire.replication import Shipment, SourceState

# The lock on the topic comes first in the lock order. It excludes only the topic's deletion.
_REPLACE = """
UPDATE scalable_replicationsource
SET version = %(new_version)s, state = %(state)s::jsonb, origin_starts = %(origin_starts)s::jsonb,
    description = coalesce(%(description)s::jsonb, description), is_forgotten = false,
    -- If the source's clock is ahead, the lag that it has measured gives the time on this clock.
    complete_at_ms = coalesce(least(
        %(complete_at_ms)s::bigint,
        floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint - %(lag_ms)s::bigint), complete_at_ms)
WHERE topic_id = (SELECT id FROM scalable_topic WHERE id = %(incarnation)s FOR KEY SHARE)
  AND lineage_id = %(lineage_id)s AND version = %(version)s
RETURNING version
"""
_READ = """
SELECT lineage_id,
       jsonb_build_array(version, state, role, installation_ids, origin_starts, has_created_topic)::text
FROM scalable_replicationsource WHERE topic_id = %s
"""

OriginStarts = dict[int, dict[int, int]]
"""The origin start of the next batch, by source segment id and then by local segment id.

From its origin start to its end, a batch has all messages of its stream in the local segment's hash range.
"""


class SourceRecord(NamedTuple):
    """See `ReplicationSource`."""

    version: str
    state: SourceState | None
    role: str
    installation_ids: list[str]
    origin_starts: OriginStarts
    has_created_topic: bool

    @property
    def awaits_settings(self) -> bool:
        """Whether the topic is a new replica of this source, whose first shipment brings the settings."""
        return self.has_created_topic and self.state is None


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


def mark_creator(incarnation: int, lineage_id: str) -> None:
    """Record that a source has created the topic, in the same transaction."""
    ReplicationSource.objects.filter(topic_id=incarnation, lineage_id=lineage_id).update(
        has_created_topic=True
    )


def forget(incarnations: Collection[int], lineage_id: str) -> None:
    """Hide a source from the failover check. Its next shipment undoes this."""
    rows = ReplicationSource.objects.filter(topic_id__in=incarnations, lineage_id=lineage_id)
    locked = rows.select_for_update(no_key=True).order_by("pk")
    locked_ids = list(locked.values_list("pk", flat=True))
    ReplicationSource.objects.filter(pk__in=locked_ids).update(is_forgotten=True)


def list_topics(scope: SettingScope, lineage_id: str) -> list[int]:
    """Return the incarnations of the topics in a scope that have this source."""
    rows = ReplicationSource.objects.filter(
        lineage_id=lineage_id, topic__namespace__tenant=scope.tenant, topic__namespace__name=scope.namespace
    )
    if isinstance(scope, TopicName):
        rows = rows.filter(topic__name=scope.name)
    return list(rows.order_by("topic_id").values_list("topic_id", flat=True))


def replace(incarnation: int, shipment: Shipment, origin_starts: OriginStarts) -> str | None:
    """Store what a shipment says about its source, and return the row's new version.

    Returns None if the row is no longer at the version that the shipment continues.
    """
    parameters: dict[str, object] = {
        "incarnation": incarnation,
        "lineage_id": shipment.lineage_id,
        "version": shipment.version,
        "new_version": uuid.uuid4().hex,
        "state": _to_json(shipment.source),
        "origin_starts": _to_json(origin_starts),
        "description": _to_json(shipment.description) if shipment.description else None,
        "complete_at_ms": None,
        "lag_ms": None,
    }
    if completeness := shipment.completeness:
        parameters["complete_at_ms"] = completeness.complete_at_ms
        parameters["lag_ms"] = max(0, completeness.measured_at_ms - completeness.complete_at_ms)

    rows = prepared.run(_REPLACE, parameters, prepare=True).fetchall()
    return rows[0][0] if rows else None


def _to_json(document: object) -> str:
    return msgspec.json.encode(document).decode()
