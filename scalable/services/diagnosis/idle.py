"""Find the topics that have stopped receiving messages."""

from collections.abc import Collection, Iterator

from scalable.domain.access import EVERY_ROLE, Permission
from scalable.domain.diagnosis.problems import Finding, describe_idle
from scalable.metadata import write_pauses
from scalable.metadata.dependents import WRITER_RETENTION, Writer
from scalable.metadata.diagnosis import problems as facts
from scalable.metadata.diagnosis.problems import IdleTopic
from scalable.services.dependents import RESOLUTION_SECONDS, STORE_SECONDS

MARGIN_MS = round(1000 * (RESOLUTION_SECONDS + 2 * STORE_SECONDS))
"""A role may have written for this long after its recorded write. It is also a producer's time to resume."""


def find_idle_topics(*, now_ms: int) -> Iterator[Finding]:
    topics = facts.read_idle_topics()
    if not topics:
        return

    paused_roles = write_pauses.list_paused_roles([idle.topic.resource.incarnation or 0 for idle in topics])
    for idle in topics:
        resource, thresholds = idle.topic
        threshold_ms = thresholds.idle_seconds * 1000
        writers = _select_last_writers(idle, threshold_ms)
        # The topic of a standby gets its messages from the peer, which reports their absence itself.
        local_writers = [writer for writer in writers if writer.permission is not Permission.REPLICATE]
        is_standby = idle.has_source and not local_writers
        if is_standby or _is_paused(local_writers, paused_roles.get(resource.incarnation or 0, ())):
            continue

        last_write_at_ms = writers[0].last_write_at_ms if writers else None
        remembered_from_ms = now_ms - round(1000 * WRITER_RETENTION.total_seconds())
        since_ms = last_write_at_ms or max(idle.created_at_ms, remembered_from_ms)
        yield describe_idle(
            resource,
            idle_ms=max(threshold_ms, now_ms - since_ms - (MARGIN_MS if writers else 0)),
            last_write_at_ms=last_write_at_ms,
            writers=list(dict.fromkeys(writer.role for writer in writers)),
            wait_ms=MARGIN_MS,
        )


def _select_last_writers(idle: IdleTopic, threshold_ms: int) -> list[Writer]:
    """Leave out the roles that had been quiet for longer than the threshold when the last one stopped."""
    if not idle.writers:
        return []
    earliest_ms = idle.writers[0].last_write_at_ms - threshold_ms
    return [writer for writer in idle.writers if writer.last_write_at_ms >= earliest_ms]


def _is_paused(writers: Collection[Writer], paused_roles: Collection[str]) -> bool:
    roles = {EVERY_ROLE, *(role for writer in writers for role in writer.roles)}
    return not roles.isdisjoint(paused_roles)
