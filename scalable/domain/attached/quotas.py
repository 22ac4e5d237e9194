"""Pulsar's backlog quota by size. It is set for a namespace, and applies to each segment on its own."""

from typing import NamedTuple

from msgspec import Struct

from scalable.domain.attached.topics import RemoteStats


class NamespaceQuota(Struct, frozen=True, rename="camel"):
    """The quota in force when a poll last asked. `limit_bytes` is None if no limit is known."""

    read_at_ms: int = 0
    limit_bytes: int | None = None
    drops_messages: bool = False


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
