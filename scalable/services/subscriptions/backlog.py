"""Measure a subscription's backlog in each segment, including sealed ones.

One query reads the cursors and end offsets of a whole topic. Batches are scanned only when the entry
buckets of a segment are at different offsets, and that scan is bounded.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from sys import maxsize
from typing import NamedTuple

from scalable.domain.errors import BatchInvalid, PulsarUnavailable, StoredBatchLost
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import BlockingAncestor, blocking_ancestors, drained_segments
from scalable.domain.subscriptions.key_ranges import Hashes
from scalable.domain.topics import Layout, Segment
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.decoding import Scan
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, CursorUsage, SegmentKey, StoredBatch
from scalable.wire.records.slices import record_bucket_hashes

PAGE_BYTES = 4 * 1024 * 1024
PAGE_BATCHES = 1_000
WAITS_LIMIT = 20


Usages = Mapping[tuple[int, str, Hashes], CursorUsage]


class AckState(NamedTuple):
    """A cursor's position, past aborted messages, and the ranges acknowledged beyond it."""

    position: int
    acknowledged: tuple[tuple[int, int], ...] = ()
    first_hash: int = 0

    @property
    def frontier(self) -> int:
        """The offset after the last acknowledged message."""
        return max([self.position, *(end for _, end in self.acknowledged[-1:])])

    def is_pending(self, offset: int) -> bool:
        before = bisect_right(self.acknowledged, (offset, maxsize)) - 1
        return offset >= self.position and (before < 0 or offset >= self.acknowledged[before][1])


@dataclass(frozen=True, slots=True)
class SegmentBacklog:
    """A subscription's cursors and unacknowledged message count in one segment.

    `ack_states` is empty unless there are several entry buckets. If the scan limit was reached, `exact` is
    False and `messages` is an upper bound.
    """

    segment: Segment
    cursors: tuple[CursorBacklog, ...]
    messages: int
    ack_states: tuple[AckState, ...] = ()
    exact: bool = True

    @property
    def position(self) -> int:
        """The lowest position of any entry bucket, past aborted messages."""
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
    """A subscription's backlog by segment id. `blockers` has the ancestors that block each segment.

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

    def count_ancestor_messages(self, segment_id: int) -> int:
        """Count the unacknowledged messages in all the ancestors that block a segment."""
        keys = self.blockers.get(segment_id, ())
        return sum(self.segments[key].messages for key in keys if key in self.segments)

    @property
    def messages(self) -> int:
        return sum(segment.messages for segment in self.segments.values())

    @property
    def exact(self) -> bool:
        return all(segment.exact for segment in self.segments.values())

    @property
    def pending(self) -> dict[int, int]:
        """The unacknowledged message count by segment id."""
        return {key: segment.messages for key, segment in self.segments.items()}

    @property
    def reachable(self) -> dict[int, int]:
        """The part of `pending` that consumers can receive before any open transaction ends."""
        return {key: count for key, count in self.pending.items() if key not in self.held_back}


def read_backlog(subscription: SubscriptionRecord, layout: Layout, scan: Scan | None = None) -> Backlog:
    """Pass a `scan` to share one budget between several calls."""
    rows = get_storage().backlogs(incarnation=subscription.incarnation, subscription=subscription.name)
    return _backlog(subscription, layout, index_backlogs(rows), _ended([subscription]), scan or Scan())


def read_backlogs(topic: TopicRecord, subscriptions: Sequence[SubscriptionRecord]) -> list[Backlog]:
    """Return the backlogs of several subscriptions of one topic, in the same order."""
    rows = get_storage().backlogs(incarnation=topic.incarnation)
    return build_backlogs(topic, subscriptions, rows, _ended(subscriptions))


def build_backlogs(
    topic: TopicRecord,
    subscriptions: Sequence[SubscriptionRecord],
    rows: Sequence[CursorBacklog],
    ended: Mapping[int, frozenset[int]],
) -> list[Backlog]:
    """Like `read_backlogs`, for a caller that has read the cursors and the `ENDED_SEGMENTS`."""
    indexed, scan = index_backlogs(rows), Scan()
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
        if cursors := tuple(
            rows.get((segment_id, subscription.name), ())
        ):  # They may just have been deleted.
            segments[segment_id] = _segment_backlog(subscription.incarnation, segment, cursors, scan)
    pending = {key: segment.messages for key, segment in segments.items()}
    pinned = {key for key, segment in segments.items() if segment.stable_offset < segment.end_offset}
    drained = drained_segments(layout, pending) - pinned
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
        return SegmentBacklog(segment, cursors, cursors[0].backlog)
    key = SegmentKey(incarnation, segment.segment_id)
    ack_states = tuple(_read_ack_state(key, cursor) for cursor in cursors)
    storage, stable_offset = get_storage(), cursors[0].stable_offset
    low = min(state.position for state in ack_states)
    high = min(stable_offset, max(state.frontier for state in ack_states))
    count, scanned_to = max(0, stable_offset - high), low
    if any(cursor.aborted for cursor in cursors):
        count = storage.count_visible(key, first=high, end=stable_offset)
    with payloads.optional(), suppress(PulsarUnavailable, StoredBatchLost):  # The count is then inexact.
        for batch in read_batches(key, range(low, high), scan):
            scan.charge(batch.payload)
            count += bisect_left(pending_offsets(batch, ack_states), high)
            scanned_to = batch.base_offset + batch.count
    unscanned = storage.count_visible(key, first=scanned_to, end=high)
    return SegmentBacklog(segment, cursors, count + unscanned, ack_states, exact=not unscanned)


def count_key_shared(
    subscription: SubscriptionRecord, layout: Layout, ends: Mapping[int, int], scan: Scan
) -> dict[int, int]:
    """Count the backlog below a stable offset in each segment of `ends` that has several entry buckets."""
    rows = get_storage().backlogs(incarnation=subscription.incarnation, subscription=subscription.name)
    counts = {}
    for key, end in ends.items():
        cursors = tuple(replace(row, stable_offset=end) for row in rows if row.segment_id == key)
        if len(cursors) > 1 and key in layout.segments:
            counts[key] = _segment_backlog(subscription.incarnation, layout.get(key), cursors, scan).messages
    return counts


def _read_ack_state(key: SegmentKey, cursor: CursorBacklog) -> AckState:
    state = (
        get_storage().cursor(key, subscription=cursor.subscription, hashes=cursor.hashes)
        if cursor.acknowledged
        else None
    )
    return AckState(cursor.next_offset, () if state is None else state.acknowledged, cursor.first_hash)


def pending_offsets(batch: StoredBatch, ack_states: Sequence[AckState]) -> list[int]:
    """Return the offsets of the messages that their entry buckets have not acknowledged.

    The messages of a corrupt batch are pending until every bucket has acknowledged them.
    """
    offsets = range(batch.base_offset, batch.base_offset + batch.count)
    if len(ack_states) > 1:
        with suppress(BatchInvalid):
            starts = [state.first_hash for state in ack_states[1:]]
            hashes = record_bucket_hashes(batch.payload, base_offset=batch.base_offset)
            return [
                offset
                for offset, hash16 in zip(offsets, hashes, strict=True)
                if ack_states[bisect_right(starts, hash16)].is_pending(offset)
            ]
    return [offset for offset in offsets if any(state.is_pending(offset) for state in ack_states)]


def read_batches(
    key: SegmentKey,
    offsets: range,
    scan: Scan,
    *,
    page_bytes: int = PAGE_BYTES,
    page_batches: int = PAGE_BATCHES,
) -> Iterator[StoredBatch]:
    """Yield the batches that overlap the offsets, until the caller has spent the scan's budget on them."""
    offset = offsets.start
    while offset < offsets.stop and not scan.is_spent:
        size_bytes = min(page_bytes, scan.size_bytes)
        page = get_storage().read(
            key, offset=offset, max_bytes=size_bytes, max_batches=page_batches, kept=True
        )
        if not page.batches:
            return
        for batch in page.batches:
            if batch.base_offset >= offsets.stop or scan.is_spent:
                return
            yield batch
        offset = page.next_offset


@dataclass(frozen=True, slots=True)
class SegmentUsage:
    """The size of a subscription's backlog in one segment.

    `backlog_bytes` is estimated from the mean stored message size. `claimed` counts the messages in flight
    for a QUEUE subscription, and is None for other types.
    """

    backlog_bytes: int
    claimed: int | None


def by_cursor(rows: Sequence[CursorUsage]) -> Usages:
    """Index usage rows by (segment id, cursor name)."""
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
    sizes = (cursor.estimate_bytes(segment.messages, end_offset=segment.end_offset) for cursor in cursors)
    return max(sizes, default=0)
