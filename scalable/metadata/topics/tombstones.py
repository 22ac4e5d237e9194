"""Queries for the names of deleted topics."""

from datetime import timedelta

from scalable.domain.names import TopicName
from scalable.metadata.clock import ClockTimestamp
from scalable.models import TopicTombstone

MAX_TOMBSTONES = 1_000_000


def insert(name: TopicName) -> None:
    """Record a deletion, and drop the records that precede the last `MAX_TOMBSTONES` deletions."""
    tombstone = TopicTombstone.objects.create(topic=str(name))
    TopicTombstone.objects.filter(pk__lte=tombstone.pk - MAX_TOMBSTONES).delete()


def is_recent(name: TopicName, *, seconds: float) -> bool:
    """Return whether a topic with this name was deleted within the last `seconds`."""
    since = ClockTimestamp() - timedelta(seconds=seconds)
    return TopicTombstone.objects.filter(topic=str(name), deleted_at__gt=since).exists()


def delete(name: TopicName) -> bool:
    """Remove the record of a deletion, and return whether there was one."""
    deleted, _ = TopicTombstone.objects.filter(topic=str(name)).delete()
    return deleted > 0
