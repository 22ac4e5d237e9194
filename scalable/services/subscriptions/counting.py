"""Count the unacknowledged messages of a divided segment. See docs/design/stats.md.

A cursor counts the offsets of all key ranges, so only the keys tell how many messages wait.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, chain, groupby, pairwise
from math import ceil
from typing import NamedTuple

from scalable.domain.errors import BatchInvalid, PulsarUnavailable, StoredBatchLost
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.ranges import (
    Range,
    Ranges,
    clip_ranges,
    count_offsets,
    intersect_ranges,
    merge_ranges,
    subtract_ranges,
)
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.services.decoding import Scan
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_UNACKNOWLEDGED_RANGES, CursorBacklog, SegmentKey, StoredBatch
from scalable.utils.budget import Budget
from scalable.wire.records.slices import record_bucket_hashes

PAGE_BYTES = 4 * 1024 * 1024
PAGE_BATCHES = 1_000
WINDOWS = 16
WINDOW_BATCHES = 256
WINDOW_RECORDS = 4_096
WINDOW_BYTES = 1024 * 1024
"""A count reads about this much at each of `WINDOWS` places of a segment."""


def read_batch(store: SegmentKey, offset: int) -> StoredBatch | None:
    """Return the batch that has an offset, if it is readable."""
    return next(read_batches(store, range(offset, offset + 1), Scan()), None)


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
        size_bytes, batches = min(page_bytes, scan.size_bytes), min(page_batches, offsets.stop - offset)
        page = get_storage().read(key, offset=offset, max_bytes=size_bytes, max_batches=batches, kept=True)
        if not page.batches:
            return

        for batch in page.batches:
            if batch.base_offset >= offsets.stop or scan.is_spent:
                return
            yield batch
        offset = page.next_offset


class Unacknowledged:
    """The stable offsets that a subscription's cursors in one segment have not passed.

    Attributes:
        by_cursor: The offsets of each cursor.
        offsets: Those that any cursor has.
        agreed: Those that all have. Their messages are unacknowledged, whatever the keys.
        set_aside: The number of pending messages that `for_owner` leaves out, by the cursor's hashes.
        is_complete: False if acknowledgements are missing, because there are too many or the ranges changed.
    """

    def __init__(
        self,
        incarnation: int,
        cursors: Sequence[CursorBacklog],
        *,
        for_owner: bool = False,
        max_ranges: int | None = None,
    ) -> None:
        """With `for_owner`, leave out the pending messages. Raises SegmentStoreMissing.

        Alternatively, `max_ranges` ends the offsets where any cursor has had that many pending ranges.
        """
        self.cursors, self.store = cursors, SegmentKey(incarnation, cursors[0].segment_id)
        self._starts = [cursor.first_hash for cursor in cursors[1:]]
        end, limit, runs = cursors[0].stable_offset, MAX_UNACKNOWLEDGED_RANGES // len(cursors), {}
        firsts = {each.hashes: each.ordered_offset if for_owner else each.next_offset for each in cursors}
        self.set_aside = {each.hashes: each.set_aside for each in cursors}
        scattered = [
            each
            for each in cursors
            if (each.acknowledged or each.set_aside) and firsts[each.hashes] < each.frontier
        ]
        if scattered and max_ranges:
            heads = get_storage().list_unacknowledged(
                self.store, subscription=cursors[0].subscription, max_ranges=max_ranges
            )
            end = min([end, *(each[-1][1] for each in heads.values())])
            runs = {hashes: subtract_ranges([(0, end)], tuple(each)) for hashes, each in heads.items()}
        elif scattered and for_owner:
            # Messages may have been set aside or returned since `cursors` were read.
            for hashes, offsets, count in get_storage().read_passed(
                self.store, subscription=cursors[0].subscription, max_ranges=limit
            ):
                runs[hashes], self.set_aside[hashes] = merge_ranges(offsets), count
            firsts |= {each.hashes: each.next_offset for each in cursors if each.hashes in runs}
        elif scattered:
            found = get_storage().cursors(self.store, subscription=cursors[0].subscription, max_ranges=limit)
            runs = {each.hashes: merge_ranges([(0, each.position), *each.acknowledged]) for each in found}
        self.is_complete = all(each.hashes in runs and len(runs[each.hashes]) < limit for each in scattered)
        self.by_cursor = [
            subtract_ranges([(firsts[each.hashes], end)], runs.get(each.hashes, ())) for each in cursors
        ]
        self.offsets = merge_ranges(chain.from_iterable(self.by_cursor))
        passed = merge_ranges(run for each in self.by_cursor for run in subtract_ranges([(0, end)], each))
        self.agreed = subtract_ranges(self.offsets, passed)

    def read_visible(self) -> Ranges:
        """Return the `offsets` that are neither aborted nor redriven for another subscription."""
        if not (self.offsets and any(cursor.aborted for cursor in self.cursors)):
            return self.offsets

        invisible = get_storage().invisible_ranges(
            self.store,
            subscription=self.cursors[0].subscription,
            first=self.offsets[0][0],
            end=self.offsets[-1][1],
        )
        return subtract_ranges(self.offsets, merge_ranges(invisible))

    def find_cursors(self, batch: StoredBatch) -> list[int]:
        """Return the index of each message's cursor. A corrupt batch counts for the slowest one."""
        if not self._starts:
            return [0] * batch.count

        try:
            hashes = record_bucket_hashes(batch.payload, base_offset=batch.base_offset)
        except BatchInvalid:
            span = batch.base_offset, batch.base_offset + batch.count
            left = [count_offsets(clip_ranges(each, *span)) for each in self.by_cursor]
            return [left.index(max(left))] * batch.count
        return [bisect_right(self._starts, hash16) for hash16 in hashes]

    def has(self, index: int, offset: int) -> bool:
        ranges = self.by_cursor[index]
        after = bisect_right(ranges, (offset + 1, 0))
        return after > 0 and offset < ranges[after - 1][1]

    def read_messages(self, scan: Scan, **page_limits: int) -> Iterator[tuple[StoredBatch, list[int]]]:
        """Yield batches with the offsets of their unacknowledged messages, until the scan is spent."""
        position = 0
        for first, end in self.read_visible():
            for batch in read_batches(self.store, range(max(first, position), end), scan, **page_limits):
                scan.charge(batch.payload)
                position, indexes = batch.base_offset + batch.count, self.find_cursors(batch)
                yield (
                    batch,
                    [at for at, index in enumerate(indexes, batch.base_offset) if self.has(index, at)],
                )


class CommonBacklog(NamedTuple):
    """The offsets below `end` that none of several subscriptions has acknowledged."""

    offsets: Ranges
    end: int


def read_common_backlog(incarnation: int, is_counted: Callable[[str], bool]) -> dict[int, CommonBacklog]:
    """Compare the subscriptions that `is_counted` selects, by segment id. Raises SegmentStoreMissing."""
    found: dict[int, CommonBacklog] = {}
    cursors = (
        each for each in get_storage().backlogs(incarnation=incarnation) if is_counted(each.subscription)
    )
    for (segment_id, _), own in groupby(cursors, lambda each: (each.segment_id, each.subscription)):
        unread = Unacknowledged(incarnation, list(own))
        offsets = unread.read_visible()
        if segment_id in found:
            offsets = intersect_ranges(offsets, found[segment_id].offsets)
        found[segment_id] = CommonBacklog(offsets, unread.cursors[0].stable_offset)
    return found


class RangeBacklog(NamedTuple):
    """A key range's unacknowledged messages. In a long backlog, a sample decides each range's part of them.

    Only the messages that are `set_aside` can be below `position`. Unless the count is an estimate, the
    oldest of the others is there.
    """

    key: KeyRange
    messages: int
    position: int
    is_drained: bool
    set_aside: int = 0

    @classmethod
    def of(cls, cursor: CursorBacklog, messages: int, position: int) -> "RangeBacklog":
        is_drained = cursor.terminated and max(position, cursor.ordered_offset) >= cursor.end_offset
        return cls(cursor.key_range, messages, position, is_drained)

    def add_set_aside(self, count: int) -> "RangeBacklog":
        return self._replace(messages=self.messages + count, set_aside=count)


class DividedCount:
    """Counts a divided segment's backlog, and estimates the part that it cannot read.

    Attributes:
        exact: Whether `messages` is not an estimate.
        at_most: An upper bound for `messages`.
    """

    def __init__(self, unread: Unacknowledged, scan: Scan) -> None:
        self._unread, self._scan = unread, scan
        self._seen, self._waiting = Counter[int](), Counter[int]()
        self._oldest: dict[int, int] = {}
        self._unknown = unread.read_visible()
        self._sample(subtract_ranges(self._unknown, unread.agreed), WINDOWS)
        self.exact = unread.is_complete and not subtract_ranges(self._unknown, unread.agreed)
        self.at_most = self._waiting.total() + count_offsets(self._unknown)

    @property
    def messages(self) -> int:
        return self.at_most if self.exact else sum(each.messages for each in self._estimate())

    def list_ranges(self) -> tuple[RangeBacklog, ...]:
        """Also sample the messages that no cursor has reached, and return the backlog of each range."""
        self._sample(intersect_ranges(self._unknown, self._unread.agreed), 1)
        return self._estimate()

    def _estimate(self) -> tuple[RangeBacklog, ...]:
        cursors = self._unread.cursors
        # A range's first message is no evidence of a rate, because the sample starts at a stuck one.
        weights = [
            max(0, self._seen[index] - 1) + each.key_range.size / KEYSPACE_SIZE
            for index, each in enumerate(cursors)
        ]
        unknown, total = (
            [intersect_ranges(each, self._unknown) for each in self._unread.by_cursor],
            sum(weights),
        )
        shares = [count_offsets(each) * weight / total for each, weight in zip(unknown, weights, strict=True)]
        if any(shares) and not self._waiting:  # A backlog of 0 would mean that the segment is drained.
            shares[shares.index(max(shares))] = max(1, *shares)

        ranges = []
        for index, (below, above) in enumerate(pairwise(map(round, accumulate(shares, initial=0.0)))):
            oldest = self._oldest.get(index, cursors[index].stable_offset)
            position = min(oldest, unknown[index][0][0]) if unknown[index] else oldest
            ranges.append(RangeBacklog.of(cursors[index], self._waiting[index] + above - below, position))
        return tuple(ranges)

    def _sample(self, offsets: Ranges, count: int) -> None:
        """Cut the offsets into about `count` windows, and read the start of each."""
        windows = _find_windows(offsets, count)
        with payloads.optional(), suppress(PulsarUnavailable, StoredBatchLost):  # The rest is then estimated.
            for window in windows:
                factor = ceil(count / len(windows))
                self._read(
                    window,
                    Budget(
                        size_bytes=factor * WINDOW_BYTES,
                        records=factor * WINDOW_RECORDS,
                        batches=factor * WINDOW_BATCHES,
                    ),
                )

    def _read(self, window: Range, budget: Budget) -> None:
        while (todo := clip_ranges(self._unknown, *window)) and not self._is_spent(budget):
            first = end = todo[0][0]
            nearby = clip_ranges(todo, first, first + budget.records)
            page = get_storage().read(
                self._unread.store,
                offset=first,
                max_bytes=WINDOW_BYTES,
                max_batches=min(WINDOW_BATCHES, nearby[-1][1] - first),
            )

            for batch in page.batches:
                if batch.base_offset >= window[1] or self._is_spent(budget):
                    break
                budget.charge(batch.payload)
                self._scan.charge(batch.payload)
                self._count(batch, first)
                end = batch.base_offset + batch.count

            if end == first:  # A trim has deleted them.
                return
            self._unknown = subtract_ranges(self._unknown, ((first, end),))

    def _is_spent(self, window: Budget) -> bool:
        return window.is_spent or self._scan.is_spent

    def _count(self, batch: StoredBatch, first: int) -> None:
        base, indexes = batch.base_offset, self._unread.find_cursors(batch)
        self._seen.update(indexes)
        for run in clip_ranges(self._unknown, max(first, base), base + batch.count):
            for offset in range(*run):
                if self._unread.has(index := indexes[offset - base], offset):
                    self._waiting[index] += 1
                    self._oldest[index] = min(offset, self._oldest.get(index, offset))


def _find_windows(offsets: Ranges, count: int) -> list[Range]:
    """Return about `count` consecutive ranges that have the same number of the offsets.

    They start at multiples of a power of two where possible. Successive estimates then read the same samples,
    so that their noise does not look like acknowledgements.
    """
    if not offsets:
        return []
    step = max(WINDOW_BATCHES, 1 << (ceil(count_offsets(offsets) / count) - 1).bit_length())
    starts, skip = [offsets[0][0]], step - offsets[0][0] % step
    for first, end in offsets:
        starts += range(first + skip, end, step)
        skip = (first + skip - end) % step
    return list(pairwise([*starts, offsets[-1][1]]))
