"""Count the restarts of processes.

A process marks itself as running until it stops cleanly. If its successor finds that mark, it has failed.
This works under any supervisor. A supervisor that knows the cause passes it in SCALABLE_PREVIOUS_FAILURE.
"""

from typing import Literal

from django.conf import settings
from django.db import transaction

from scalable.metadata.cluster import processes as metadata
from scalable.metadata.cluster.processes import Restarts

Kind = Literal["node", "worker", "beat", "replicator", "spark", "postgres", "valkey", "pulsar"]

MAX_PROCESSES = 1_000
MAX_LISTED = 100
LISTED_SECONDS = 7 * 86_400
MAX_ERROR_CHARACTERS = 1_000
UNKNOWN_ERROR = "The process did not stop cleanly. Check its log, and whether it ran out of memory."


@transaction.atomic
def record_start(kind: Kind, name: str) -> None:
    """Mark this process as running. Count a restart if its predecessor failed."""
    was_running = metadata.lock(kind, name)
    metadata.set_running(kind, name, is_running=True)
    if was_running or settings.SCALABLE_PREVIOUS_FAILURE:
        record_restart(kind, name, error=settings.SCALABLE_PREVIOUS_FAILURE)
    else:
        metadata.trim(keep=MAX_PROCESSES)


def record_stop(kind: Kind, name: str) -> None:
    """Record that this process was asked to stop, so that its next start is not counted."""
    metadata.set_running(kind, name, is_running=False)


@transaction.atomic
def record_restart(kind: Kind, name: str, *, error: str) -> None:
    """Count a restart. An empty `error` means that the cause is unknown."""
    metadata.lock(kind, name)
    metadata.add_restart(kind, name, error=error[:MAX_ERROR_CHARACTERS].replace("\0", "") or UNKNOWN_ERROR)
    metadata.trim(keep=MAX_PROCESSES)


def list_restarts() -> list[Restarts]:
    """Return the processes that were restarted in the last week, latest first."""
    return metadata.read_restarts(within_seconds=LISTED_SECONDS, limit=MAX_LISTED)
