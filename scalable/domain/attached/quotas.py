"""Pulsar's backlog quotas by size and by age. They are set for a namespace, and apply to each segment."""

from typing import NamedTuple

from msgspec import Struct

from scalable.domain.attached.topics import Observation, RemoteStats


class NamespaceQuota(Struct, frozen=True, rename="camel"):
    """The quotas in force when a poll last asked. A limit is None if none is known.

    `drops_messages` is the action at `limit_bytes`. A quota by age that drops messages acts like a TTL,
    so `limit_seconds` is only that of one which rejects producers.
    """

    read_at_ms: int = 0
    limit_bytes: int | None = None
    drops_messages: bool = False
    limit_seconds: int | None = None


class LargestBacklog(NamedTuple):
    size_bytes: int
    subscription: str


def find_largest_backlog(stats: RemoteStats, *, with_sealed: bool) -> LargestBacklog | None:
    """Return the largest backlog in any one segment. A sealed segment has no producers to reject."""
    segment_ids = {
        segment_id
        for segment_id, segment in stats.layout.segments.items()
        if with_sealed or segment.state != "SEALED"
    }
    backlogs = (
        LargestBacklog(backlog.backlog_size, name)
        for name, subscription in stats.subscriptions.items()
        for segment_id, backlog in subscription.segments.items()
        if segment_id in segment_ids
    )
    return max(backlogs, default=None)


def find_overdue_subscription(observation: Observation, *, limit_seconds: int) -> str | None:
    """Return a subscription whose backlog in an active segment is older than the quota, if there is one."""
    segments = observation.stats.layout.segments
    active_ids = {segment_id for segment_id, segment in segments.items() if segment.state != "SEALED"}

    for name, by_segment in sorted(observation.waits.items()):
        for segment_id in by_segment.keys() & active_ids:
            age_ms = by_segment[segment_id].estimate_quota_age_ms(now_ms=observation.at_ms)
            if age_ms is not None and age_ms > limit_seconds * 1000:
                return name
    return None
