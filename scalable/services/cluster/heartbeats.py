"""Record that Celery's workers and beat are alive."""

from scalable.metadata.cluster import heartbeats as metadata
from scalable.metadata.cluster.heartbeats import ProcessKind

INTERVAL_SECONDS = 5.0
TIMEOUT_MS = 20_000
KEPT_SECONDS = 900
"""How long a dead worker stays listed. Its replacement may have another name."""


def record(kind: ProcessKind, name: str) -> None:
    metadata.write(kind, name)
    metadata.delete_older(kind, age_seconds=KEPT_SECONDS)


def deregister(kind: ProcessKind, name: str) -> None:
    """Remove a process that shuts down cleanly."""
    metadata.delete(kind, name)


def is_alive(kind: ProcessKind, *, now_ms: int) -> bool:
    """Return whether any process of this kind has a recent heartbeat."""
    return any(now_ms - seen_ms <= TIMEOUT_MS for seen_ms in metadata.read(kind).values())
