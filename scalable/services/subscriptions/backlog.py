"""Measure a subscription's backlog in each segment, including sealed ones.

One query reads the cursors and end offsets of a whole topic. Only divided segments need more.

Terms (see docs/design/ordered-delivery.md):

* A *key range* is the part of a segment's keys that one stream consumer reads, chosen by the keys' *bucket
  hashes*. It has its own cursor. A segment with several ranges is *divided*.
* A *pending* message, or one that is *set aside*, is unacknowledged although its range has read past it.
* A range of a sealed segment is *finished* when all its messages are acknowledged or pending. It is
  *drained* once its ancestors are too. Until then it *blocks* the same keys in the segment's descendants.
* An open transaction *pins* a segment to which it has written. Readers stop at the transaction's first
  offset, the *stable offset*.
* A replication *link* copies a topic to a peer. It tracks its position with a subscription, whose name
  `is_reserved`.
* A `Scan` limits how many messages a call may decode. When it is spent, the rest of a count is estimated.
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

    Attributes:
        cursors: One for each key range. All report the same start, end and stable offset.
        messages: The unacknowledged messages, including the pending ones.
        ranges: Each key range's part of the `messages`.
        exact: False if `messages` is an estimate.
        uncertain: How many more messages than the estimate there can be.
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
        """Return the totals of these ranges of the segment, for a descendant that waits for them."""
        if not ranges:
            return NO_BLOCKERS
        return Blockers(
            segments=1,
            oldest_ids=(self.segment.segment_id,),
            messages=sum(key_range.messages for key_range in ranges),
            set_aside=sum(key_range.set_aside for key_range in ranges),
        )


@dataclass(frozen=True)
class Backlog:
    """A subscription's backlog by segment id. The other fields are empty for a queue, which keeps no order.

    Attributes:
        undrained: The segments that are not recorded as drained, in id order.
        unfinished: The ids of those with something left to acknowledge. The others only wait for an ancestor.
        held_back: The ids of the segments that wait for an open transaction in an ancestor.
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
        """Sum up the undrained ranges of ancestors that the key range `key` waits for."""
        if key.is_whole or not self._divided:
            return self.blockers.get(key.segment_id, NO_BLOCKERS)

        whole_blockers = self._whole_blockers.get(key.segment_id, NO_BLOCKERS)
        all_blockers = [whole_blockers]

        # Of a divided ancestor, only the undrained parts with the same bucket hashes count. `marks` has one
        # bit for each segment of `_divided`, which is set if that segment is among the range's ancestors.
        for bit, divided_segment in enumerate(self._divided):
            is_ancestor = whole_blockers.marks & (1 << bit)
            if is_ancestor:
                blocking_parts = [
                    part
                    for part in divided_segment.ranges
                    if not part.is_drained and clip_ranges((part.key.span,), *key.span)
                ]
                all_blockers.append(divided_segment.as_blocker(blocking_parts))
        return sum_blockers(all_blockers)

    def find_blocking(self) -> set[int]:
        """Return the ids of the unfinished segments for which a descendant with messages waits."""
        waiting = {
            segment_id: Blockers(segments=1)
            for segment_id in self.blockers
            if self.segments[segment_id].messages
        }

        # In reverse order, the sums are over each segment's descendants instead of its ancestors.
        sums = sum_earlier(reversed(self.undrained), waiting)
        return {segment.segment_id for segment, descendants in sums if descendants.segments} & self.unfinished

    @cached_property
    def _divided(self) -> list[SegmentBacklog]:
        """The unfinished segments that have several key ranges. Each one's index is its bit in `marks`."""
        return [
            self.segments[segment_id]
            for segment_id in self.unfinished
            if len(self.segments[segment_id].ranges) > 1
        ]

    @cached_property
    def _whole_blockers(self) -> dict[int, Blockers]:
        """Like `blockers`, but with the totals of the undivided ancestors only.

        A `_divided` ancestor just sets its bit in `marks`, so that `find_blockers` can add the right parts of
        it. There are at most `MAX_DIVISIONS` such bits.
        """
        marks = {
            backlog.segment.segment_id: Blockers(marks=1 << bit) for bit, backlog in enumerate(self._divided)
        }
        return self._sum_ancestors(marks)

    def _sum_ancestors(self, overrides: dict[int, Blockers]) -> dict[int, Blockers]:
        """Return the totals of each unfinished segment's blocking ancestors, by segment id.

        An ancestor adds its whole backlog, unless `overrides` has another value for its id.
        """
        own_blockers = {}
        for segment_id in self.unfinished:
            backlog = self.segments[segment_id]
            own_blockers[segment_id] = backlog.as_blocker(backlog.ranges)

        sums = blocking_ancestors(self.undrained, own_blockers | overrides)
        return {
            segment_id: blockers for segment_id, blockers in sums.items() if segment_id in self.unfinished
        }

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
        return {segment_id: segment.messages for segment_id, segment in self.segments.items()}

    @property
    def reachable(self) -> dict[int, int]:
        """The most messages of each segment that consumers can receive before any open transaction ends."""
        return {
            segment_id: segment.messages + segment.uncertain
            for segment_id, segment in self.segments.items()
            if segment_id not in self.held_back
        }


def read_backlog(subscription: SubscriptionRecord, layout: Layout, scan: Scan | None = None) -> Backlog:
    """Return a subscription's backlog in each segment. Pass a `scan` to share one budget between calls."""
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
    """Like `read_backlogs`, for a caller that has already read the data.

    `rows` has the topic's cursors, and `drained` the ids of the drained segments by subscription id.
    """
    indexed = index_backlogs(rows)
    scan = scan or Scan()
    return [_backlog(subscription, topic.layout, indexed, drained, scan) for subscription in subscriptions]


def _read_drained(subscriptions: Iterable[SubscriptionRecord]) -> Mapping[int, frozenset[int]]:
    subscription_ids = [
        record.subscription_id for record in subscriptions if record.type is not SubscriptionType.QUEUE
    ]
    return subscription_metadata.read_drained(subscription_ids) if subscription_ids else {}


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
    """Count a subscription's backlog in each segment, and find the segments that others may wait for.

    `rows` comes from `index_backlogs`. `drained` has the segments that are recorded as drained, by
    subscription id.
    """
    segments = {}
    for segment_id, segment in sorted(layout.segments.items()):
        if cursors := rows.get((segment_id, subscription.name)):  # They may just have been deleted.
            with suppress(SegmentStoreMissing):
                segments[segment_id] = _segment_backlog(
                    subscription.incarnation, segment, tuple(cursors), scan
                )

    if subscription.type is SubscriptionType.QUEUE:
        return Backlog(segments)

    # Open transactions have written to these segments, so they cannot finish and their descendants wait.
    pinned_ids = {
        segment_id for segment_id, backlog in segments.items() if backlog.stable_offset < backlog.end_offset
    }
    held_back_ids = frozenset(
        child_id for parent_id in pinned_ids for child_id in layout.descendants(parent_id)
    )

    # A replication link's backlog also has the messages behind those transactions.
    if pinned_ids and is_reserved(subscription.name):
        for segment_id, count in _count_behind_transactions(subscription.incarnation, pinned_ids).items():
            segments[segment_id] = replace(
                segments[segment_id], messages=segments[segment_id].messages + count
            )

    # A segment counts as drained only if the database records that, and it is also finished now.
    recorded_ids = drained.get(subscription.subscription_id, frozenset())
    if subscription.type is SubscriptionType.CHECKPOINT:  # Its cursors follow commits, not reads.
        finished_ids = recorded_ids
    else:
        finished_ids = _find_finished(layout, segments) - pinned_ids

    undrained = [
        backlog.segment
        for segment_id, backlog in segments.items()
        if segment_id not in recorded_ids or segment_id not in finished_ids
    ]
    return Backlog(segments, undrained, frozenset(segments) - finished_ids, held_back_ids)


def _find_finished(layout: Layout, segments: Mapping[int, SegmentBacklog]) -> frozenset[int]:
    """Return the ids of the sealed segments whose messages are all acknowledged or pending."""
    unacknowledged = {segment_id: backlog.messages for segment_id, backlog in segments.items()}
    passed_ids = {
        segment_id
        for segment_id, backlog in segments.items()
        if all(part.is_drained for part in backlog.ranges)
    }
    # The first set has the sealed segments without any backlog. The second adds those with pending messages.
    return drained_segments(layout, unacknowledged) | passed_ids


def count_backlog(subscription: SubscriptionRecord) -> int:
    """Count a subscription's backlog without loading the topic's history. Raises TopicNotFound."""
    incarnation, name = subscription.incarnation, subscription.name
    messages, other_ids = get_storage().sum_plain_backlog(incarnation=incarnation, subscription=name)

    cursors = get_storage().backlogs(incarnation=incarnation, subscription=name, segment_ids=other_ids)
    layout = subscription_metadata.read_layout(incarnation, other_ids)
    return messages + count_backlogs(incarnation, layout, cursors, Scan())[name]


def count_backlogs(
    incarnation: int, layout: Layout, rows: Sequence[CursorBacklog], scan: Scan
) -> Counter[str]:
    """Count the unacknowledged messages of the cursors in `rows`, by subscription name."""
    counts: Counter[str] = Counter()
    pinned_ids = defaultdict(set)
    for (segment_id, subscription), cursors in index_backlogs(rows).items():
        if segment_id not in layout.segments:
            continue

        if any(cursor.backlog for cursor in cursors):
            with suppress(SegmentStoreMissing):
                backlog = _segment_backlog(incarnation, layout.segments[segment_id], tuple(cursors), scan)
                counts[subscription] += backlog.messages

        # A replication link's backlog also has the messages behind an open transaction.
        is_pinned = cursors[0].stable_offset < cursors[0].end_offset
        if is_pinned and is_reserved(subscription):
            pinned_ids[subscription].add(segment_id)

    for subscription, segment_ids in pinned_ids.items():
        counts[subscription] += sum(_count_behind_transactions(incarnation, segment_ids).values())
    return counts


def _count_behind_transactions(incarnation: int, segment_ids: Collection[int]) -> dict[int, int]:
    """Count the messages behind open transactions that are neither aborted nor open themselves, by segment.

    No consumer can read these messages yet, so they are not part of a consumer's backlog. But they are part
    of a replication link's backlog, because the peer lacks them.
    """
    held_by_segment = get_storage().find_held(incarnations=[incarnation])
    return {
        segment_id: held.messages
        for (_, segment_id), held in held_by_segment.items()
        if segment_id in segment_ids
    }


def read_lags(incarnations: Sequence[int]) -> list[SegmentLag]:
    """Return the lag of every subscription of these topics, in each segment.

    A lag normally ends at the stable offset. That of a replication link also includes the confirmed messages
    behind an open transaction, because the peer lacks those too.
    """
    lags = list(get_storage().lags(incarnations=incarnations))
    replicated_incarnations = {lag.incarnation for lag in lags if is_reserved(lag.subscription)}
    if not replicated_incarnations:
        return lags

    held_by_segment = get_storage().find_held(incarnations=list(replicated_incarnations))
    for index, lag in enumerate(lags):
        held = held_by_segment.get((lag.incarnation, lag.segment_id))
        if held and is_reserved(lag.subscription):
            lags[index] = lag._replace(
                # Callers take `stable_offset - backlog` as the number of acknowledged messages. Raising both
                # keeps that number right.
                stable_offset=lag.stable_offset + held.messages,
                backlog=lag.backlog + held.messages,
                # Any message of the ordinary backlog is older than those behind the transaction.
                oldest_at_ms=lag.oldest_at_ms if lag.backlog else held.oldest_at_ms,
            )
    return lags


def _segment_backlog(
    incarnation: int, segment: Segment, cursors: tuple[CursorBacklog, ...], scan: Scan
) -> SegmentBacklog:
    """Count the backlog of one subscription's cursors in a segment. Raises SegmentStoreMissing.

    Each range's backlog is the sum of two numbers: the unacknowledged messages that the range has not passed,
    and its pending messages (`set_aside`). A cursor always knows the second. It knows the first only if the
    segment is undivided. Otherwise, that number is counted or estimated within the budget of `scan`.
    """
    if len(cursors) == 1:
        (cursor,) = cursors
        # `ordered_backlog` counts the messages that the range has not passed. `ordered_offset` is the first.
        whole = RangeBacklog.of(cursor, cursor.ordered_backlog, cursor.ordered_offset)
        return SegmentBacklog(segment, cursors, cursor.backlog, (whole.add_set_aside(cursor.set_aside),))

    # Each cursor also counts the offsets of the other ranges, so the messages' keys must be read.
    # `for_owner` leaves out the pending messages.
    unacknowledged = Unacknowledged(incarnation, cursors, for_owner=True)
    count = DividedCount(unacknowledged, scan)
    ranges_without_pending = count.list_ranges()
    # The ranges' counts can be estimates. The true total exceeds their sum by at most this much.
    uncertain = count.at_most - sum(part.messages for part in ranges_without_pending)

    ranges = tuple(
        part.add_set_aside(unacknowledged.set_aside[part.key.hashes]) for part in ranges_without_pending
    )
    messages = sum(part.messages for part in ranges)
    return SegmentBacklog(segment, cursors, messages, ranges, count.exact, uncertain)


def count_divided(
    incarnation: int, ends: Mapping[int, int], *, subscription: str | None = None
) -> dict[tuple[int, str], int]:
    """Count the unacknowledged messages that a trim or a skip would pass in divided segments.

    `ends` has the offset below which to count, by segment id. Undivided segments are left out. Returns the
    counts by segment id and subscription name.
    """
    rows = get_storage().backlogs(incarnation=incarnation, subscription=subscription, segment_ids=ends)
    scan = Scan()

    # A count ends at the stable offset, so replacing that offset makes the count end where the caller wants.
    shortened_cursors = [
        replace(row, stable_offset=ends[row.segment_id]) for row in rows if not row.key_range.is_whole
    ]
    return {
        segment_and_name: DividedCount(Unacknowledged(incarnation, cursors), scan).messages
        for segment_and_name, cursors in index_backlogs(shortened_cursors).items()
    }


def read_heads(incarnation: int, backlog: Backlog) -> dict[KeyRange, Head]:
    """Return the storage time and retained bytes of each key range's oldest message that is not pending.

    A range without such a message is left out.
    """
    positions: dict[KeyRange, tuple[int, int]] = {}
    for segment_id, segment in backlog.segments.items():
        for part in segment.ranges:
            if part.messages > part.set_aside and part.position < segment.stable_offset:
                positions[part.key] = (segment_id, part.position)

    heads = get_storage().find_heads(incarnation=incarnation, positions=set(positions.values()))
    return {key_range: heads[position] for key_range, position in positions.items() if position in heads}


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
    is_queue = subscription.type is SubscriptionType.QUEUE
    usages = {}
    for segment_id, segment in backlog.segments.items():
        cursors = [
            rows[segment_id, cursor.subscription, cursor.hashes]
            for cursor in segment.cursors
            if (segment_id, cursor.subscription, cursor.hashes) in rows
        ]
        claimed = sum(cursor.claimed for cursor in cursors) if is_queue else None
        usages[segment_id] = SegmentUsage(_backlog_bytes(segment, cursors), claimed)
    return usages


def _backlog_bytes(segment: SegmentBacklog, cursors: Sequence[CursorUsage]) -> int:
    """Estimate the size of a segment's backlog from each key range's number of messages."""
    # Each cursor of a divided segment knows the mean size of the messages that it has yet to pass.
    counts = {part.key.hashes: part.messages for part in segment.ranges}
    return sum(
        cursor.estimate_bytes(counts[cursor.hashes], end_offset=segment.end_offset) for cursor in cursors
    )
