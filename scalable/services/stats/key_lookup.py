"""Find the segment that holds a key, and read the lineage of a topic's segments."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from scalable.domain.keyspace import bucket_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.topics.layout import Segment
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import pruned_segments as history
from scalable.metadata.topics import topics
from scalable.metadata.topics.pruned_segments import PrunedSegmentRecord
from scalable.services.subscriptions.backlog import Backlog, SegmentBacklog, read_backlogs

LINEAGE_LIMIT = 1_000
"""The maximum number of segments returned for a key. The newest are kept."""

AnySegment = Segment | PrunedSegmentRecord


@dataclass(frozen=True, slots=True)
class ReadProgress:
    """A subscription's progress in one segment, and the consumer that owns the key there."""

    segment_id: int
    position: int
    end_offset: int
    messages: int
    owner: str | None


@dataclass(frozen=True, slots=True)
class KeyLocation:
    """The segment that held a key at the requested time, and all segments that have held it.

    `segment` is None for a time before the oldest known segment. `bucket` is the key's entry bucket, or
    None if the segment was pruned. `lineage` is ordered oldest first.
    """

    epoch: int
    hash32: int
    segment: AnySegment | None
    bucket: int | None
    lineage: tuple[AnySegment, ...]
    readings: tuple[tuple[SubscriptionRecord, tuple[ReadProgress, ...]], ...]


@dataclass(frozen=True, slots=True)
class Lineage:
    """All retained segments and a page of pruned ones, ordered by id."""

    epoch: int
    segments: tuple[AnySegment, ...]
    pruned_total: int

    @property
    def edges(self) -> list[tuple[int, int]]:
        """The (parent, child) pairs among the included segments."""
        included = {segment.segment_id for segment in self.segments}
        return [
            (segment.segment_id, child)
            for segment in self.segments
            for child in segment.child_ids
            if child in included
        ]


def locate(*, name: TopicName, hash32: int, at_time_ms: int | None = None) -> KeyLocation:
    """Find the segment for a key hash, now or at `at_time_ms`. Raises TopicNotFound."""
    topic, hash16 = topics.read(name), segment_hash(hash32)
    retained = [segment for segment in topic.layout.segments.values() if segment.hash_range.contains(hash16)]
    past = history.containing_hash(topic.incarnation, hash16, limit=LINEAGE_LIMIT)
    candidates: list[AnySegment] = [*past, *retained]
    segments = sorted(candidates, key=_creation_order)[-LINEAGE_LIMIT:]
    segment = _active_at(segments, at_time_ms)
    bucket = _bucket(segment, hash32) if isinstance(segment, Segment) else None
    found = subscriptions.list_for_topic(topic.incarnation)
    owners = history.owners(topic.incarnation, [segment.segment_id for segment in retained])
    readings = tuple(
        (subscription, _readings(subscription, backlog, hash32, segments, owners))
        for subscription, backlog in zip(found, read_backlogs(topic, found), strict=True)
    )
    return KeyLocation(topic.epoch, hash32, segment, bucket, tuple(segments), readings)


def lineage(*, name: TopicName, pruned_limit: int, pruned_offset: int = 0) -> Lineage:
    """Return a topic's segment graph. Raises TopicNotFound."""
    topic = topics.read(name)
    past, total = history.page(topic.incarnation, limit=pruned_limit, offset=pruned_offset)
    retained = topic.layout.segments
    included: list[AnySegment] = [
        *retained.values(),
        *(segment for segment in past if segment.segment_id not in retained),
    ]
    segments = sorted(included, key=lambda one: one.segment_id)
    return Lineage(topic.epoch, tuple(segments), total)


def pruned_segments(*, name: TopicName, limit: int, offset: int = 0) -> tuple[list[PrunedSegmentRecord], int]:
    """Return a page of pruned segments, most recent first, and their total. Raises TopicNotFound."""
    return history.page(subscriptions.get_incarnation(name), limit=limit, offset=offset)


def _creation_order(segment: AnySegment) -> tuple[int, int]:
    return segment.created_epoch, segment.segment_id


def _active_at(segments: Sequence[AnySegment], time_ms: int | None) -> AnySegment | None:
    """Return the segment that was active at `time_ms`, or the current one for None."""
    if time_ms is None:
        return segments[-1]
    created = [segment for segment in segments if segment.created_at_ms <= time_ms]
    return created[-1] if created else None


def _bucket(segment: Segment, hash32: int) -> int:
    return bisect_right(segment.entry_bucket_splits, bucket_hash(hash32))


def _readings(
    subscription: SubscriptionRecord,
    backlog: Backlog,
    hash32: int,
    segments: Iterable[AnySegment],
    owners: dict[tuple[int, int, int], str],
) -> tuple[ReadProgress, ...]:
    found = []
    for segment in segments:
        one = backlog.segments.get(segment.segment_id)
        if isinstance(segment, Segment) and one is not None:
            bucket = _bucket(segment, hash32) if subscription.key_shared else 0
            owner = owners.get((subscription.subscription_id, segment.segment_id, bucket))
            found.append(_reading(one, bucket, owner))
    return tuple(found)


def _reading(one: SegmentBacklog, bucket: int, owner: str | None) -> ReadProgress:
    cursor = one.cursors[bucket]
    return ReadProgress(one.segment.segment_id, cursor.position, one.end_offset, one.messages, owner)
