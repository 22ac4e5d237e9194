"""Errors that an installation returns to the replicator of a peer."""

from __future__ import annotations

from scalable.domain.errors.base import SKIP_CORRUPT_HINT, ScalableError


class ReplicationConflict(ScalableError):
    """The replicated messages do not continue the stored streams: {problem}."""

    code = "replication_conflict"
    hint_template = "Nothing was stored. Open the replication again and continue from the returned progress."
    problem: str


class ReplicationRejected(ScalableError):
    """Cannot replicate {count} message(s) at offset {offset} of segment {segment_id}. {problem}"""

    code = "replication_rejected"
    hint_template = (
        "Fix the cause and resume the replication, or resume it and skip the rejected messages. "
        + SKIP_CORRUPT_HINT
    )
    segment_id: int
    offset: int
    count: int
    problem: str


class ReplicationSourceTaken(ScalableError):
    """Another role replicates to {topic} in the name of installation {source}."""

    code = "replication_source_taken"
    hint_template = "{remedy}"
    source: str
    topic: str
    remedy: str
