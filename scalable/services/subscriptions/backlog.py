"""Measure a subscription's backlog in each segment, including sealed ones.

One query reads the cursors and end offsets of a whole topic. Only divided segments need more.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from scalable.domain.errors import SegmentStoreMissing
from scalable.domain.ranges import clip_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import BlockingAncestor, blocking_ancestors, drained_segments
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange
from scalable.domain.topics import Layout, Segment
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.decoding import Scan
from scalable.services.subscriptions.counting import DividedCount, RangeBacklog, Unacknowledged
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, CursorUsage, Head

WAITS_LIMIT = 20


Usages = Mapping[tuple[int, str, Hashes], CursorUsage]


@dataclass(frozen=True, slots=True)
class SegmentBacklog:
    """A subscription's cursors and unacknowledged message count in one segment.

    Unless `exact` is set, `messages` is an estimate, and there can be up to `uncertain` more.
    """

    segment: Segment
    cursors: tuple[CursorBacklog, ...]
    messages: int
    ranges: tuple[RangeBacklog, ...] = ()
    exact: bool = True
    uncertain: int = 0

    @property
    def position(self) -> int:
        """The lowest position of any key range, past aborted messages."""
        return min(cursor.next_offset for cursor in self.cursors)

    @property
    def start_offset(self) -> int:
        return self.cursors[0].start_offset

    @property
    def end_offset(self) -> int:
        return self.cursors[0].end_offset

    @property
    def stable_offset(self) -> int:
        return self.cursors[0].stable_offset


@dataclass(frozen=True)
class Backlog:
    """A subscription's backlog by segment id. `blockers` has the ancestors that block any of its keys.

    `held_back` has the segments that wait for an open transaction in an ancestor.
    """

    segments: Mapping[int, SegmentBacklog]
    blockers: Mapping[int, frozenset[int]]
    held_back: frozenset[int] = frozenset()

    @cached_property
    def waits(self) -> dict[int, tuple[BlockingAncestor, ...]]:
        """The oldest `WAITS_LIMIT` blockers of each segment."""
        pending = self.pending
        return {
            segment_id: tuple(
                BlockingAncestor(key, pending.get(key, 0)) for key in sorted(keys)[:WAITS_LIMIT]
            )
            for segment_id, keys in self.blockers.items()
        }

    def find_blockers(self, key: KeyRange) -> list[RangeBacklog]:
        """Return the undrained ranges of ancestors that a range waits for, oldest segment first."""
        return [
            each
            for segment_id in sorted(self.segments.keys() & self.blockers.get(key.segment_id, ()))
            for each in self.segments[segment_id].ranges
            if each.key.is_whole or (not each.is_drained and clip_ranges((each.key.span,), *key.span))
        ]

    def count_ancestor_messages(self, segment_id: int) -> int:
        """Count the unacknowledged messages in all the ancestors that block a segment."""
        keys = self.blockers.get(segment_id, ())
        return sum(self.segments[key].messages for key in keys if key in self.segments)

    @property
    def messages(self) -> int:
        return sum(segment.messages for segment in self.segments.values())

    @property
    def set_aside(self) -> int:
        return sum(cursor.set_aside for segment in self.segments.values() for cursor in segment.cursors)

    @property
    def exact(self) -> bool:
        return all(segment.exact for segment in self.segments.values())

    @property
    def pending(self) -> dict[int, int]:
        """The unacknowledged message count by segment id."""
        return {key: segment.messages for key, segment in self.segments.items()}

    @property
    def reachable(self) -> dict[int, int]:
        """The most messages of each segment that consumers can receive before any open transaction ends."""
        return {
            key: each.messages + each.uncertain
            for key, each in self.segments.items()
            if key not in self.held_back
        }


def read_backlog(subscription: SubscriptionRecord, layout: Layout, scan: Scan | None = None) -> Backlog:
    """Pass a `scan` to share one budget between several calls."""
    rows = get_storage().backlogs(incarnation=subscription.incarnation, subscription=subscription.name)
    return _backlog(subscription, layout, index_backlogs(rows), _ended([subscription]), scan or Scan())


def read_backlogs(
    topic: TopicRecord, subscriptions: Sequence[SubscriptionRecord], scan: Scan | None = None
) -> list[Backlog]:
    """Return the backlogs of several subscriptions of one topic, in the same order."""
    rows = get_storage().backlogs(incarnation=topic.incarnation)
    return build_backlogs(topic, subscriptions, rows, _ended(subscriptions), scan)


def build_backlogs(
    topic: TopicRecord,
    subscriptions: Sequence[SubscriptionRecord],
    rows: Sequence[CursorBacklog],
    ended: Mapping[int, frozenset[int]],
    scan: Scan | None = None,
) -> list[Backlog]:
    """Like `read_backlogs`, for a caller that has read the cursors and the `ENDED_SEGMENTS`."""
    indexed, scan = index_backlogs(rows), scan or Scan()
    return [_backlog(subscription, topic.layout, indexed, ended, scan) for subscription in subscriptions]


def _ended(subscriptions: Sequence[SubscriptionRecord]) -> Mapping[int, frozenset[int]]:
    """Return the fully read segments of each CHECKPOINT group. The subscriptions belong to one topic."""
    if all(subscription.type is not SubscriptionType.CHECKPOINT for subscription in subscriptions):
        return {}
    return subscription_metadata.ENDED_SEGMENTS(incarnation=subscriptions[0].incarnation)


def index_backlogs(rows: Sequence[CursorBacklog]) -> dict[tuple[int, str], list[CursorBacklog]]:
    """Group cursors by segment id and subscription."""
    indexed: dict[tuple[int, str], list[CursorBacklog]] = {}
    for cursor in rows:
        indexed.setdefault((cursor.segment_id, cursor.subscription), []).append(cursor)
    return indexed


def _backlog(
    subscription: SubscriptionRecord,
    layout: Layout,
    rows: Mapping[tuple[int, str], Sequence[CursorBacklog]],
    ended: Mapping[int, frozenset[int]],
    scan: Scan,
) -> Backlog:
    segments = {}
    for segment_id, segment in sorted(layout.segments.items()):
        if cursors := rows.get((segment_id, subscription.name)):  # They may just have been deleted.
            with suppress(SegmentStoreMissing):
                segments[segment_id] = _segment_backlog(
                    subscription.incarnation, segment, tuple(cursors), scan
                )
    pending = {key: segment.messages for key, segment in segments.items()}
    pinned = {key for key, segment in segments.items() if segment.stable_offset < segment.end_offset}
    passed = {key for key, segment in segments.items() if all(each.is_drained for each in segment.ranges)}
    drained = (drained_segments(layout, pending) | passed) - pinned
    if subscription.type is SubscriptionType.CHECKPOINT:  # Its cursors follow commits, not reads.
        drained = ended.get(subscription.subscription_id, frozenset())
    ordered = subscription.type is not SubscriptionType.QUEUE
    waiting = blocking_ancestors(layout, drained) if ordered else {}
    blockers = {key: waiting[key] for key in waiting if key in pending and key not in drained}
    held_back = frozenset(child for key in pinned if ordered for child in layout.descendants(key))
    return Backlog(segments, blockers, held_back)


def _segment_backlog(
    incarnation: int, segment: Segment, cursors: tuple[CursorBacklog, ...], scan: Scan
) -> SegmentBacklog:
    if len(cursors) == 1:
        (cursor,) = cursors
        whole = RangeBacklog.of(cursor, cursor.ordered_backlog, cursor.ordered_offset)
        return SegmentBacklog(segment, cursors, cursor.backlog, (whole.add_set_aside(cursor.set_aside),))
    count = DividedCount(Unacknowledged(incarnation, cursors, for_owner=True), scan)
    ordered = count.list_ranges()
    uncertain = count.at_most - sum(each.messages for each in ordered)
    ranges = tuple(each.add_set_aside(row.set_aside) for each, row in zip(ordered, cursors, strict=True))
    messages = sum(each.messages for each in ranges)
    return SegmentBacklog(segment, cursors, messages, ranges, count.exact, uncertain)


def count_divided(
    incarnation: int, ends: Mapping[int, int], *, subscription: str | None = None
) -> dict[tuple[int, str], int]:
    """Count the backlog below a stable offset in the divided segments of `ends`, by id and subscription."""
    rows, scan = get_storage().backlogs(incarnation=incarnation, subscription=subscription), Scan()
    below = [
        replace(row, stable_offset=ends[row.segment_id])
        for row in rows
        if row.segment_id in ends and not row.key_range.is_whole
    ]
    return {
        key: DividedCount(Unacknowledged(incarnation, cursors), scan).messages
        for key, cursors in index_backlogs(below).items()
    }


def read_heads(incarnation: int, backlog: Backlog) -> dict[KeyRange, Head]:
    """Describe the oldest message of each range that has a backlog, apart from pending messages."""
    positions = {
        each.key: (key, each.position)
        for key, segment in backlog.segments.items()
        for each in segment.ranges
        if each.messages > each.set_aside and each.position < segment.stable_offset
    }
    heads = get_storage().find_heads(incarnation=incarnation, positions=set(positions.values()))
    return {key: heads[position] for key, position in positions.items() if position in heads}


@dataclass(frozen=True, slots=True)
class SegmentUsage:
    """The size of a subscription's backlog in one segment.

    `backlog_bytes` is estimated from the mean stored message size. `claimed` counts the messages in flight
    for a QUEUE subscription, and is None for other types.
    """

    backlog_bytes: int
    claimed: int | None


def by_cursor(rows: Sequence[CursorUsage]) -> Usages:
    """Index usage rows by segment id, subscription and hashes."""
    return {(cursor.segment_id, cursor.subscription, cursor.hashes): cursor for cursor in rows}


def compute_usage(
    subscription: SubscriptionRecord, backlog: Backlog, rows: Usages
) -> dict[int, SegmentUsage]:
    """Return a subscription's usage by segment. A deleted cursor counts as zero."""
    queue = subscription.type is SubscriptionType.QUEUE
    usages = {}
    for key, segment in backlog.segments.items():
        cursors = [
            rows[key, cursor.subscription, cursor.hashes]
            for cursor in segment.cursors
            if (key, cursor.subscription, cursor.hashes) in rows
        ]
        claimed = sum(cursor.claimed for cursor in cursors) if queue else None
        usages[key] = SegmentUsage(_backlog_bytes(segment, cursors), claimed)
    return usages


def _backlog_bytes(segment: SegmentBacklog, cursors: Sequence[CursorUsage]) -> int:
    # Each cursor of a divided segment knows the mean size of the messages that it has yet to pass.
    counts = {each.key.hashes: each.messages for each in segment.ranges}
    return sum(each.estimate_bytes(counts[each.hashes], end_offset=segment.end_offset) for each in cursors)
