"""Measure storage and backlogs in stored (compressed) bytes, without reading any message."""

from collections.abc import Mapping
from dataclasses import dataclass

from scalable.domain.peers import is_reserved
from scalable.domain.topics.quotas import Quota, QuotaUsage
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.topics import quotas as metadata
from scalable.storage.registry import get_storage


@dataclass(frozen=True, slots=True)
class ByteBacklog:
    """A subscription's backlog size, and its first unacknowledged offset in each segment."""

    size_bytes: int
    positions: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class TopicUsage:
    """A topic's size, and the backlog of each subscription that retains messages."""

    storage_bytes: int
    backlogs: Mapping[str, ByteBacklog]

    @property
    def largest_backlog(self) -> ByteBacklog:
        return max(self.backlogs.values(), key=lambda backlog: backlog.size_bytes, default=ByteBacklog(0, {}))

    def compare(self, quota: Quota) -> list[QuotaUsage]:
        """Return the usage of each byte limit that applies to the topic alone."""
        limits = []
        if quota.storage_bytes is not None:
            limits.append(QuotaUsage("storage", self.storage_bytes, quota.storage_bytes))
        if quota.backlog_bytes is not None:
            limits.append(QuotaUsage("backlog", self.largest_backlog.size_bytes, quota.backlog_bytes))
        return limits


def measure_topic(incarnation: int, *, local_only: bool = False) -> TopicUsage:
    """Measure a topic. A key-shared backlog starts at the subscription's slowest entry bucket.

    `local_only` leaves out the backlogs that wait for a peer or for its consumers.
    """
    storage = get_storage()
    holders = [
        record.name
        for record in subscriptions.list_for_topic(incarnation)
        if record.holds_pruning and not (local_only and (record.replicated or is_reserved(record.name)))
    ]
    sizes: dict[str, dict[int, int]] = {name: {} for name in holders}
    positions: dict[str, dict[int, int]] = {name: {} for name in holders}
    ahead = {(row.segment_id, row.cursor): row for row in storage.usage(incarnation=incarnation)}
    for cursor in storage.backlogs(incarnation=incarnation):
        name, segment_id = cursor.cursor.partition("/")[0], cursor.segment_id
        row = ahead.get((segment_id, cursor.cursor))
        if row is None or name not in sizes:
            continue
        # Count the messages behind an open transaction too, or it would suspend the quota.
        messages = cursor.backlog + cursor.end_offset - cursor.stable_offset
        size_bytes = row.estimate_bytes(messages, end_offset=cursor.end_offset)
        sizes[name][segment_id] = max(size_bytes, sizes[name].get(segment_id, 0))
        positions[name][segment_id] = min(cursor.position, positions[name].get(segment_id, cursor.position))
    return TopicUsage(
        sum(storage.sizes(incarnation=incarnation).values()),
        {name: ByteBacklog(sum(sizes[name].values()), positions[name]) for name in holders},
    )


def measure_namespace(namespace_id: int) -> Mapping[int, int]:
    """Return the stored bytes of each topic in a namespace, by incarnation."""
    return get_storage().topic_sizes(incarnations=metadata.topic_ids(namespace_id))
