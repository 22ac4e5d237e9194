"""Queries for the progress of the origin streams that a topic receives."""

import uuid
from typing import NamedTuple

import msgspec

from scalable.models import ReplicationSource
from scalable.utils import prepared
from scalable.wire.replication import SourceState

# The lock on the topic comes first in the lock order. It excludes only the topic's deletion.
_REPLACE = """
UPDATE scalable_replicationsource SET version = %s, state = %s::jsonb
WHERE topic_id = (SELECT id FROM scalable_topic WHERE id = %s FOR KEY SHARE)
  AND lineage_id = %s AND version = %s
RETURNING version
"""


class SourceRecord(NamedTuple):
    version: str
    state: SourceState | None


def read_all(incarnation: int) -> dict[str, SourceRecord]:
    """Return a topic's sources by lineage id."""
    rows = prepared.execute(
        "SELECT lineage_id, version, state::text FROM scalable_replicationsource WHERE topic_id = %s",
        [incarnation],
    )
    return {
        lineage_id: SourceRecord(version, msgspec.json.decode(state, type=SourceState) if state else None)
        for lineage_id, version, state in rows
    }


def read(incarnation: int, installation_id: str) -> SourceState | None:
    """Return what a topic has received from an installation, or None."""
    states = (record.state for record in read_all(incarnation).values())
    return next((state for state in states if state and state.installation_id == installation_id), None)


def insert(incarnation: int, lineage_id: str) -> SourceRecord:
    row = ReplicationSource.objects.create(
        topic_id=incarnation, lineage_id=lineage_id, version=uuid.uuid4().hex
    )
    return SourceRecord(row.version, None)


def replace(incarnation: int, lineage_id: str, *, version: str, state: SourceState) -> str | None:
    """Store a state and return its version. Return None if the row is no longer at `version`."""
    values = [uuid.uuid4().hex, msgspec.json.encode(state).decode(), incarnation, lineage_id, version]
    rows = prepared.execute(_REPLACE, values)
    return rows[0][0] if rows else None
