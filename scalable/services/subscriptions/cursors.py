"""Create, move and delete a subscription's cursors in the caller's transaction.

A subscription has one cursor per segment, or one per entry bucket if it is key-shared.
"""

from collections.abc import Mapping
from typing import NamedTuple

from scalable.domain.subscriptions.cursors import cursor_names
from scalable.domain.topics.layout import Layout, Segment
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage


class Cursor(NamedTuple):
    key: SegmentKey
    name: str


class Move(NamedTuple):
    """A cursor move. By default it seeks to `position`, in either direction.

    `skip_count` skips that many messages instead. `forward_only` skips everything below `position`.
    Neither moves the cursor backward or discards later acknowledgements.
    """

    position: int
    forward_only: bool = False
    skip_count: int = 0


def cursors_in(subscription: SubscriptionRecord, segment: Segment) -> list[Cursor]:
    """Return a subscription's cursors in a segment, in bucket order."""
    key = SegmentKey(subscription.incarnation, segment.segment_id)
    names = cursor_names(subscription.name, subscription.key_shared, segment.entry_bucket_splits)
    return [Cursor(key, name) for name in names]


def _all_cursors(subscription: SubscriptionRecord, layout: Layout) -> list[Cursor]:
    """Return all cursors of a subscription, in lock order."""
    return [
        cursor
        for segment_id in sorted(layout.segments)
        for cursor in cursors_in(subscription, layout.segments[segment_id])
    ]


def create_cursors(subscription: SubscriptionRecord, layout: Layout, positions: Mapping[int, int]) -> None:
    """Create a subscription's cursors. Segments missing from `positions` start at the earliest offset.

    The caller holds the topic lock.

    Raises SegmentStoreMissing.
    """
    for cursor in _all_cursors(subscription, layout):
        position = positions.get(cursor.key.segment_id)
        get_storage().create_cursor(cursor.key, subscription=cursor.name, position=position)


def delete_cursors(subscription: SubscriptionRecord, layout: Layout) -> None:
    for cursor in _all_cursors(subscription, layout):
        get_storage().delete_cursor(cursor.key, subscription=cursor.name)


def move_cursors(moves: Mapping[Cursor, Move]) -> None:
    """Move cursors in lock order. The caller holds the topic and subscription locks.

    Raises PositionInvalid, SubscriptionNotFound or SegmentStoreMissing.
    """
    storage = get_storage()
    for cursor, move in sorted(moves.items()):
        if move.skip_count:
            storage.skip(cursor.key, subscription=cursor.name, count=move.skip_count)
        elif move.forward_only:
            storage.skip_to(cursor.key, subscription=cursor.name, position=move.position)
        else:
            storage.seek(cursor.key, subscription=cursor.name, position=move.position)
