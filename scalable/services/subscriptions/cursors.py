"""The cursors of a subscription: one in each segment, or one for each of its entry buckets; all or none.

A port outside the metadata database does not roll back with the caller's transaction: what was made or moved
there is undone here when a later step fails. What a crash leaves behind belongs to a subscription that nobody
can find, and is removed before a subscription of that name is made.
"""

from collections.abc import Mapping
from typing import NamedTuple

from scalable.domain.subscriptions.cursors import cursor_names
from scalable.domain.topics.layout import Layout, Segment
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage


class Cursor(NamedTuple):
    """One cursor in the data plane."""

    key: SegmentKey
    name: str


class Move(NamedTuple):
    """Where a cursor goes: to a position, or there by a skip, which keeps what is acknowledged behind it.

    A skip is of so many messages, or (`skips` alone) of all below the position; never back from where the
    cursor has come meanwhile.
    """

    position: int
    skips: bool = False
    skipped: int = 0


def cursors_in(subscription: SubscriptionRecord, segment: Segment) -> list[Cursor]:
    """Name the cursors that a subscription has in a segment, in the order of its entry buckets."""
    key = SegmentKey(subscription.incarnation, segment.segment_id)
    names = cursor_names(subscription.name, subscription.key_shared, segment.entry_bucket_splits)
    return [Cursor(key, name) for name in names]


def cursors_of(subscription: SubscriptionRecord, layout: Layout) -> list[Cursor]:
    """Name all cursors of a subscription, in the order in which all lock them."""
    return [
        cursor
        for segment_id in sorted(layout.segments)
        for cursor in cursors_in(subscription, layout.segments[segment_id])
    ]


def create_cursors(subscription: SubscriptionRecord, layout: Layout, positions: Mapping[int, int]) -> None:
    """Make all cursors of a new subscription, at these positions by segment or at earliest, or none.

    The caller holds the topic's lock. Raises SegmentStoreMissing.
    """
    for cursor in cursors_of(subscription, layout):
        position = positions.get(cursor.key.segment_id)
        get_storage().create_cursor(cursor.key, subscription=cursor.name, position=position)


def delete_cursors(subscription: SubscriptionRecord, layout: Layout) -> None:
    """Remove all cursors of a subscription; missing ones are fine."""
    for cursor in cursors_of(subscription, layout):
        get_storage().delete_cursor(cursor.key, subscription=cursor.name)


def move_cursors(moves: Mapping[Cursor, Move]) -> None:
    """Move cursors in lock order. The caller holds the topic and subscription locks.

    Raises PositionInvalid, SubscriptionNotFound or SegmentStoreMissing.
    """
    storage = get_storage()
    for cursor, move in sorted(moves.items()):
        if move.skipped:
            storage.skip(cursor.key, subscription=cursor.name, count=move.skipped)
        elif move.skips:
            storage.skip_to(cursor.key, subscription=cursor.name, position=move.position)
        else:
            storage.seek(cursor.key, subscription=cursor.name, position=move.position)
