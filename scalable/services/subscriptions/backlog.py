"""Measure a subscription's backlog in each segment, including sealed ones.

One query reads the cursors and end offsets of a whole topic. Only divided segments need more.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from scalable.domain.errors import SegmentStoreMissing
from scalable.domain.ranges import clip_ranges
from scalable.domain.replication import is_reserved
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import (
    NO_BLOCKERS,
    Blockers,
    blocking_ancestors,
    drained_segments,
    sum_blockers,
    sum_earlier,
)
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange
from scalable.domain.topics import Layout, Segment
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.decoding import Scan
from scalable.services.subscriptions.counting import DividedCount, RangeBacklog, Unacknowledged
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, CursorUsage, Head, SegmentLag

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

    def as_blocker(self, ranges: Sequence[RangeBacklog]) -> Blockers:
        """Return what some of the ranges add to the wait of a descendant."""
        messages, set_aside = sum(each.messages for each in ranges), sum(each.set_aside for each in ranges)
        return Blockers(1, (self.segment.segment_id,), messages, set_aside) if ranges else NO_BLOCKERS


@dataclass(frozen=True)
class Backlog:
    """A subscription's backlog by segment id. The other fields are empty for a queue, which keeps no order.

    Attributes:
        undrained: The segments that are not recorded as drained, in id order.
        unfinished: The ids of those with something left to acknowledge. The others only wait for an ancestor.
        held_back: The segments that wait for an open transaction in an ancestor.
    """

    segments: Mapping[int, SegmentBacklog]
    undrained: Sequence[Segment] = ()
    unfinished: frozenset[int] = frozenset()
    held_back: frozenset[int] = frozenset()

    @cached_property
    def blockers(self) -> dict[int, Blockers]:
        """For each blocked segment, the ancestors that block any of its keys."""
        return self._sum_ancestors({})

    def find_blockers(self, key: KeyRange) -> Blockers:
        """Sum up the undrained ranges of ancestors that a range waits for."""
        if key.is_whole or not self._divided:
            return self.blockers.get(key.segment_id, NO_BLOCKERS)

        found = [whole := self._whole_blockers.get(key.segment_id, NO_BLOCKERS)]
        for bit, ancestor in enumerate(self._divided):
            if whole.marks >> bit & 1:
                sharing = (each for each in ancestor.ranges if clip_ranges((each.key.span,), *key.span))
                found.append(ancestor.as_blocker([each for each in sharing if not each.is_drained]))
        return sum_blockers(found)

    def find_blocking(self) -> set[int]:
        """Return the segments that a descendant's messages wait for."""
        waiting = {key: Blockers(1) for key in self.blockers if self.segments[key].messages}
        found = sum_earlier(reversed(self.undrained), waiting)
        return {segment.segment_id for segment, later in found if later.segments} & self.unfinished

    @cached_property
    def _divided(self) -> list[SegmentBacklog]:
        return [self.segments[key] for key in self.unfinished if len(self.segments[key].ranges) > 1]

    @cached_property
    def _whole_blockers(self) -> dict[int, Blockers]:
        """Like `blockers`, but the `_divided` ancestors are only marked. `MAX_DIVISIONS` bounds them."""
        return self._sum_ancestors(
            {each.segment.segment_id: Blockers(marks=1 << bit) for bit, each in enumerate(self._divided)}
        )

    def _sum_ancestors(self, overrides: dict[int, Blockers]) -> dict[int, Blockers]:
        own = {key: self.segments[key].as_blocker(self.segments[key].ranges) for key in self.unfinished}
        found = blocking_ancestors(self.undrained, own | overrides)
        return {key: blockers for key, blockers in found.items() if key in self.unfinished}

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
    def unacknowledged(self) -> dict[int, int]:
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
    return _backlog(subscription, layout, index_backlogs(rows), _read_drained([subscription]), scan or Scan())


def read_backlogs(
    topic: TopicRecord, subscriptions: Sequence[SubscriptionRecord], scan: Scan | None = None
) -> list[Backlog]:
    """Return the backlogs of several subscriptions of one topic, in the same order."""
    rows = get_storage().backlogs(incarnation=topic.incarnation)
    return build_backlogs(topic, subscriptions, rows, _read_drained(subscriptions), scan)


def build_backlogs(
    topic: TopicRecord,
    subscriptions: Sequence[SubscriptionRecord],
    rows: Sequence[CursorBacklog],
    drained: Mapping[int, frozenset[int]],
    scan: Scan | None = None,
) -> list[Backlog]:
    """Like `read_backlogs`, for a caller that has read the cursors and the `DRAINED_SEGMENTS`."""
    indexed, scan = index_backlogs(rows), scan or Scan()
    return [_backlog(subscription, topic.layout, indexed, drained, scan) for subscription in subscriptions]


def _read_drained(subscriptions: Iterable[SubscriptionRecord]) -> Mapping[int, frozenset[int]]:
    keys = [each.subscription_id for each in subscriptions if each.type is not SubscriptionType.QUEUE]
    return subscription_metadata.read_drained(keys) if keys else {}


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
    drained: Mapping[int, frozenset[int]],
    scan: Scan,
) -> Backlog:
    segments = {}
    for segment_id, segment in sorted(layout.segments.items()):
        if cursors := rows.get((segment_id, subscription.name)):  # They may just have been deleted.
            with suppress(SegmentStoreMissing):
                segments[segment_id] = _segment_backlog(
                    subscription.incarnation, segment, tuple(cursors), scan
                )

    if subscription.type is SubscriptionType.QUEUE:
        return Backlog(segments)

    pinned = {key for key, segment in segments.items() if segment.stable_offset < segment.end_offset}
    if pinned and is_reserved(subscription.name):
        for key, count in _count_held(subscription.incarnation, pinned).items():
            segments[key] = replace(segments[key], messages=segments[key].messages + count)

    unacknowledged = {key: segment.messages for key, segment in segments.items()}
    passed = {key for key, segment in segments.items() if all(each.is_drained for each in segment.ranges)}
    finished = (drained_segments(layout, unacknowledged) | passed) - pinned
    recorded = drained.get(subscription.subscription_id, frozenset())
    if subscription.type is SubscriptionType.CHECKPOINT:  # Its cursors follow commits, not reads.
        finished = recorded
    undrained = [each.segment for key, each in segments.items() if key not in recorded or key not in finished]
    held_back = frozenset(child for key in pinned for child in layout.descendants(key))
    return Backlog(segments, undrained, frozenset(segments) - finished, held_back)


def count_backlogs(
    incarnation: int, layout: Layout, rows: Sequence[CursorBacklog], scan: Scan
) -> Counter[str]:
    """Count the unacknowledged messages of some cursors, by subscription."""
    counts: Counter[str] = Counter()
    pinned = defaultdict(set)
    for (key, subscription), cursors in index_backlogs(rows).items():
        if key in layout.segments and any(each.backlog for each in cursors):
            with suppress(SegmentStoreMissing):
                counts[subscription] += _segment_backlog(
                    incarnation, layout.segments[key], tuple(cursors), scan
                ).messages
        if (
            key in layout.segments
            and is_reserved(subscription)
            and cursors[0].stable_offset < cursors[0].end_offset
        ):
            pinned[subscription].add(key)

    for subscription, segment_ids in pinned.items():
        counts[subscription] += sum(_count_held(incarnation, segment_ids).values())
    return counts


def _count_held(incarnation: int, segment_ids: Collection[int]) -> dict[int, int]:
    """Count the confirmed messages behind open transactions, by segment id.

    No consumer can read them yet, so they are not part of its backlog. But they are part of a replication
    link's, because the peer lacks them.
    """
    found = get_storage().find_held(incarnations=[incarnation])
    return {key: held.messages for (_, key), held in found.items() if key in segment_ids}


def read_lags(incarnations: Sequence[int]) -> list[SegmentLag]:
    """Return the lag of every subscription of these topics, in each segment.

    The lag of a replication link includes the confirmed messages behind an open transaction.
    """
    lags = list(get_storage().lags(incarnations=incarnations))
    replicated = {lag.incarnation for lag in lags if is_reserved(lag.subscription)}
    if not replicated:
        return lags

    found = get_storage().find_held(incarnations=list(replicated))
    for index, lag in enumerate(lags):
        held = found.get((lag.incarnation, lag.segment_id))
        if held and is_reserved(lag.subscription):
            lags[index] = lag._replace(
                stable_offset=lag.stable_offset + held.messages,
                backlog=lag.backlog + held.messages,
                oldest_at_ms=lag.oldest_at_ms if lag.backlog else held.oldest_at_ms,
            )
    return lags


def _segment_backlog(
    incarnation: int, segment: Segment, cursors: tuple[CursorBacklog, ...], scan: Scan
) -> SegmentBacklog:
    if len(cursors) == 1:
        (cursor,) = cursors
        whole = RangeBacklog.of(cursor, cursor.ordered_backlog, cursor.ordered_offset)
        return SegmentBacklog(segment, cursors, cursor.backlog, (whole.add_set_aside(cursor.set_aside),))

    unread = Unacknowledged(incarnation, cursors, for_owner=True)
    count = DividedCount(unread, scan)
    ordered = count.list_ranges()
    uncertain = count.at_most - sum(each.messages for each in ordered)
    ranges = tuple(each.add_set_aside(unread.set_aside[each.key.hashes]) for each in ordered)
    messages = sum(each.messages for each in ranges)
    return SegmentBacklog(segment, cursors, messages, ranges, count.exact, uncertain)


def count_divided(
    incarnation: int, ends: Mapping[int, int], *, subscription: str | None = None
) -> dict[tuple[int, str], int]:
    """Count the backlog below a stable offset in the divided segments of `ends`, by id and subscription."""
    rows = get_storage().backlogs(incarnation=incarnation, subscription=subscription, segment_ids=ends)
    scan = Scan()
    below = [replace(row, stable_offset=ends[row.segment_id]) for row in rows if not row.key_range.is_whole]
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
