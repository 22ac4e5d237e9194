"""A subscription's cursors and their start positions.

* A *cursor* is a subscription's stored position in one segment, or in one key range of it.
* A topic's *incarnation* is its id. A topic that is deleted and created again has a new one.
* A *timeline* is one uninterrupted run of the database. Offsets from an earlier one may have been lost in a
  failover or a restore. See docs/design/failures.md#timelines.
* Readers stop at a segment's *stable offset*. That is its end, unless an open transaction has written to the
  segment and so *pins* it.
* A trim can leave *kept* batches below a segment's start offset, for queues that have not finished them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from scalable.domain.errors import (
    InvalidParameter,
    PositionInvalid,
    SegmentNotFound,
    TopicDeleted,
)
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent
from scalable.domain.topics import Layout
from scalable.metadata import subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord, get_incarnation
from scalable.metadata.timelines import current_timeline
from scalable.metadata.topics import TopicRecord
from scalable.services import timelines
from scalable.storage.registry import get_storage
from scalable.storage.types import Cursor, SegmentKey, SegmentStats

# Cursors
#
# These functions run in the caller's transaction.


class Move(NamedTuple):
    """A cursor move. By default it seeks to `position`, in either direction.

    `forward_only` never moves the cursor backward, and keeps later acknowledgements.
    """

    position: int
    forward_only: bool = False


def lock_cursors(subscription: SubscriptionRecord, layout: Layout) -> None:
    """Lock all cursors of a subscription in lock order, which is not the order of their segments."""
    get_storage().lock_cursors(
        incarnation=subscription.incarnation,
        segment_ids=list(layout.segments),
        subscription=subscription.name,
    )


def create_cursors(subscription: SubscriptionRecord, layout: Layout, positions: Mapping[int, int]) -> None:
    """Create a subscription's cursors. Segments missing from `positions` start at the earliest offset.

    The caller holds the topic lock.

    Raises SegmentStoreMissing.
    """
    get_storage().create_cursors(
        incarnation=subscription.incarnation,
        subscription=subscription.name,
        positions={segment_id: positions.get(segment_id) for segment_id in layout.segments},
    )


def delete_cursors(subscription: SubscriptionRecord, layout: Layout) -> None:
    lock_cursors(subscription, layout)
    get_storage().delete_cursors(
        incarnation=subscription.incarnation, subscription=subscription.name, segment_ids=layout.segments
    )


def move_cursors(moves: Mapping[Cursor, Move]) -> None:
    """Move cursors. The caller holds the topic and subscription locks.

    Raises PositionInvalid, SubscriptionNotFound or SegmentStoreMissing.
    """
    storage = get_storage()
    sorted_moves = sorted(moves.items())
    storage.skip_many({cursor: move.position for cursor, move in sorted_moves if move.forward_only})
    storage.seek_many({cursor: move.position for cursor, move in sorted_moves if not move.forward_only})


def acknowledge_runs(subscription: SubscriptionRecord, runs_by_cursor: Mapping[Cursor, Ranges]) -> None:
    """Acknowledge single messages on cursors that the caller has just created or moved."""
    for cursor, runs in runs_by_cursor.items():
        get_storage().acknowledge_ranges(
            cursor.key,
            subscription=cursor.name,
            hashes=cursor.hashes,
            generation=None,
            ranges=runs,
            max_ahead=None,
        )

    if runs_by_cursor:  # This tells a later Pulsar consumer to expect partly acknowledged batches.
        subscriptions.mark_shared(subscription.subscription_id)


# Start positions (PIP-468, Admin API, seek)

Edge = Literal["earliest", "latest"]


@dataclass(frozen=True, slots=True)
class AtTime:
    """Start at the first message stored at or after a timestamp.

    `overrides` has other offsets for some segments, by id. A Pulsar seek uses it to follow producers' clocks.
    """

    time_ms: int
    overrides: Mapping[int, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class AtPositions:
    """Start at an offset per segment. Segments without an entry start at their beginning.

    An `incarnation` of None matches any incarnation of the topic. `timeline` is the one in which the offsets
    were read, or 0 to skip the check that the database still has them.
    """

    positions: Mapping[int, int]
    incarnation: int | None = None
    timeline: int = 0


@dataclass(frozen=True, slots=True)
class CopiedPosition:
    """Start with exactly the messages that the subscription `source` had not acknowledged at one instant.

    `unacknowledged` is by segment id, and each last run is endless. A segment without an entry is newer.
    """

    source: str
    incarnation: int
    unacknowledged: Mapping[int, Ranges]
    warnings: Sequence[str] = ()
    kind: SubscriptionType = SubscriptionType.STREAM
    """The type of the subscription that starts here."""
    roles: Sequence[str] = ()
    """The source's roles, which a new subscription gets unless its request names others."""

    def find_position(self, segment_id: int, extent: Extent) -> int:
        (first, _), *_ = self.unacknowledged.get(segment_id, [(0, 0)])
        return min(max(first, extent.start_offset), extent.end_offset)

    def list_acknowledged(self, extents: Mapping[int, Extent]) -> dict[int, Ranges]:
        """Return the acknowledged runs beyond `find_position`, for the segments that have any."""
        runs_by_segment = {}
        for segment_id in extents.keys() & self.unacknowledged.keys():
            extent = extents[segment_id]
            ahead = (self.find_position(segment_id, extent), extent.end_offset)
            if runs := subtract_ranges([ahead], self.unacknowledged[segment_id]):
                runs_by_segment[segment_id] = runs
        return runs_by_segment


Start = Edge | AtTime | AtPositions | CopiedPosition


class Extent(NamedTuple):
    """The readable offsets [start_offset, end_offset) of a segment."""

    start_offset: int
    end_offset: int


def resolve_start(topic: TopicRecord, start: Start, extents: Mapping[int, Extent]) -> dict[int, int]:
    """Return the start offset for each segment in `extents`.

    Raises DatabaseRolledBack, SegmentNotFound, PositionInvalid or InvalidParameter.
    """
    match start:
        case "earliest":
            return {segment_id: extent.start_offset for segment_id, extent in extents.items()}
        case "latest":
            return {segment_id: extent.end_offset for segment_id, extent in extents.items()}
        case AtTime(time_ms=time_ms):
            offsets = _at_time(topic, extents, time_ms)
            return {
                segment_id: start.overrides.get(segment_id, offset) for segment_id, offset in offsets.items()
            }
        case AtPositions():
            _check_positions(topic, extents, start)
            return {
                segment_id: start.positions.get(segment_id, extent.start_offset)
                for segment_id, extent in extents.items()
            }
        case CopiedPosition():
            if start.incarnation != topic.incarnation:
                raise TopicDeleted(topic=str(topic.name))
            return {
                segment_id: start.find_position(segment_id, extent) for segment_id, extent in extents.items()
            }


def read_extents(topic: TopicRecord, *, kept: bool) -> dict[int, Extent]:
    """Return each segment's extent. `kept` includes the batches that only queues can read."""
    stores = get_storage().segment_stats(incarnation=topic.incarnation)

    extents = {}
    for segment_id in sorted(topic.layout.segments):
        if segment_id in stores:  # The segment may have been deleted concurrently.
            stats = stores[segment_id]
            start_offset = stats.first_offset if kept else stats.start_offset
            extents[segment_id] = Extent(start_offset, stats.stable_offset)
    return extents


def read_segment_extents(incarnation: int, layout: Layout) -> dict[int, SegmentExtent]:
    """Return each segment's readable offsets, whether their end is final, and its parents, by segment id."""
    stores = get_storage().segment_stats(incarnation=incarnation, segment_ids=layout.segments)
    return {
        segment_id: SegmentExtent(
            stats.start_offset,
            stats.stable_offset,
            # A sealed segment gains readable messages when a transaction that has written to it commits.
            stats.terminated and not stats.is_pinned,
            layout.get(segment_id).parent_ids,
        )
        for segment_id, stats in stores.items()
    }


def validate_position(key: SegmentKey, position: int) -> SegmentStats:
    """Check that a position is not past the stable offset of a segment, and return the segment's stats.

    A trimmed position is valid, because reading resumes at the first retained message.

    Raises PositionInvalid or SegmentStoreMissing.
    """
    stats = get_storage().stats(key)
    if position > stats.stable_offset:
        limit = "an open transaction starts" if stats.is_pinned else "the segment ends"
        problem = f"{limit} at {stats.stable_offset}"
        raise PositionInvalid(segment_id=key.segment_id, position=position, problem=problem)
    return stats


def checkpoint_at(*, name: TopicName, time_ms: int) -> Checkpoint:
    """Return the checkpoint before the first message stored at or after a time. Raises TopicNotFound."""
    timeline = current_timeline()
    topic = topics.read(name)
    offsets = get_storage().offsets_at(incarnation=topic.incarnation, time_ms=time_ms)
    positions = {
        segment_id: offsets[segment_id] for segment_id in topic.layout.segments if segment_id in offsets
    }
    return Checkpoint(topic.incarnation, positions, timeline=timeline)


def find_oldest_unread(*, name: TopicName, checkpoint: Checkpoint) -> int | None:
    """Return when the oldest message after a checkpoint was stored, in Unix milliseconds.

    Raises TopicNotFound or TopicDeleted.
    """
    incarnation = get_incarnation(name)
    storage = get_storage()
    if incarnation != checkpoint.incarnation:
        raise TopicDeleted(topic=str(name))

    unfinished_ids = storage.list_unfinished_at(incarnation=incarnation, positions=checkpoint.positions)
    positions = {segment_id: checkpoint.positions.get(segment_id, 0) for segment_id in unfinished_ids}
    unread_batches = storage.list_batches(
        incarnation=incarnation, positions=positions, backward=False, limit=1
    )
    return min((batch.stored_at_us // 1000 for batch in unread_batches), default=None)


def align_checkpoint(*, name: TopicName, checkpoint: Checkpoint) -> Checkpoint:
    """Move a checkpoint back until it covers no message that is newer than its oldest unread message.

    A reader that stops at such checkpoints advances through all segments in the order of storage time.

    Raises TopicNotFound or TopicDeleted.
    """
    if (oldest_ms := find_oldest_unread(name=name, checkpoint=checkpoint)) is None:
        return checkpoint

    # Times have a resolution of a millisecond, so the messages of that same millisecond may stay covered.
    limits = get_storage().offsets_at(incarnation=checkpoint.incarnation, time_ms=oldest_ms + 1)
    aligned_positions = {
        segment_id: min(offset, limits.get(segment_id, offset))
        for segment_id, offset in checkpoint.positions.items()
    }
    return replace(checkpoint, positions=aligned_positions)


def _at_time(topic: TopicRecord, extents: Mapping[int, Extent], time_ms: int) -> dict[int, int]:
    """Return each segment's first offset that was stored at or after a time, but not below its extent."""
    # Every segment is searched, because its times of creation and sealing do not bound its messages. Migrated
    # messages are older, and some messages follow the seal.
    offsets = get_storage().offsets_at(incarnation=topic.incarnation, time_ms=time_ms, kept=True)
    return {
        segment_id: max(offsets.get(segment_id, 0), extent.start_offset)
        for segment_id, extent in extents.items()
    }


def _check_positions(topic: TopicRecord, extents: Mapping[int, Extent], start: AtPositions) -> None:
    """Check that the positions belong to this topic and database, and lie within the segments' extents."""
    if start.incarnation not in {None, topic.incarnation}:
        problem = f"the topic's current incarnation is {topic.incarnation}"
        raise InvalidParameter(parameter="incarnation", value=start.incarnation, problem=problem)

    timelines.verify_positions(
        name=topic.name, timeline=start.timeline, incarnation=topic.incarnation, positions=start.positions
    )

    for segment_id, position in sorted(start.positions.items()):
        if segment_id not in extents:
            raise SegmentNotFound(segment_id=segment_id)
        low, high = extents[segment_id]
        if not low <= position <= high:
            problem = f"it must be between {low} and {high}"
            raise PositionInvalid(segment_id=segment_id, position=position, problem=problem)
