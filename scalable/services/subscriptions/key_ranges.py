"""Divide, sample and rejoin a subscription's key ranges. See docs/design/ordered-delivery.md.

A *key range* is an interval of *bucket hashes* (16 bits of a key's hash) within one segment. It has a cursor,
an *owner* that consumes it, and a *generation* that rises with each new owner. A segment starts as one range.
A *division* cuts a range into *parts* for several consumers, and a *join* makes one range of them again.

* A *run* is an interval [first, end) of offsets, and `Ranges` is a sorted list of runs.
* A *pending* message is unacknowledged, although its range has read past it. Cursors that are read
  `for_owner` show such messages as acknowledged.
* A range of a sealed segment is *drained* once all its messages are acknowledged or pending. Only then can
  its keys be read in the segment's descendants.
* A message is *reserved* if an open transaction has acknowledged it.
* An *exclusive* subscription gives each consumer whole segments.

The topic's *leader* is the node that decides on divisions and joins. Public `key` and `keys` are key ranges.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from sys import maxsize
from typing import NamedTuple

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import BatchInvalid, KeyRangesApart
from scalable.domain.names import TopicName
from scalable.domain.ranges import Range, Ranges, clip_ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange
from scalable.metadata import autoscale, subscriptions
from scalable.metadata.subscriptions import Ownerships, SubscriptionRecord
from scalable.services import audit
from scalable.services.decoding import Scan
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.subscriptions.reconcile import change_assignment, reconcile_locked
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_UNACKNOWLEDGED_RANGES, CursorState, SegmentKey, StoredBatch
from scalable.wire.records.slices import record_bucket_hashes

PAGE_BYTES = 1024 * 1024
PAGE_BATCHES = 256
SAMPLE_MESSAGES = 1_000
JOIN_RECORDS = 1_000_000
JOIN_BYTES = 256 * 1024 * 1024
JOIN_CPU_SECONDS = 2.0

# Sampling


class Sample(NamedTuple):
    """The oldest unacknowledged messages of a range that are not pending. They show where to divide it.

    Attributes:
        counts: The number of messages by bucket hash.
        first_offsets: The offset of the first message with each bucket hash.
        offsets: How many offsets were read to find them, including those of other ranges.
    """

    counts: Counter[int]
    first_offsets: Mapping[int, int]
    offsets: int


def sample_hashes(subscription: SubscriptionRecord, key: KeyRange, scan: Scan) -> Sample:
    """Sample about `SAMPLE_MESSAGES` messages of a range. That can wait for Pulsar, so hold no lock."""
    store = SegmentKey(subscription.incarnation, key.segment_id)
    cursors = get_storage().cursors(store, subscription=subscription.name, within=key.hashes, for_owner=True)
    waiting_offsets = next((cursor.unacknowledged for cursor in cursors if cursor.hashes == key.hashes), ())

    messages: list[tuple[int, int]] = []
    offset_count = 0
    for (first, end), hashes in _read_hashes(store, waiting_offsets, scan):
        offset_count += end - first
        messages += [(hash16, offset) for offset, hash16 in enumerate(hashes, first) if key.has_hash(hash16)]
        if len(messages) >= SAMPLE_MESSAGES:
            break

    counts = Counter(hash16 for hash16, _ in messages)
    first_offsets = dict(reversed(messages))  # In this order, the lowest offset of each hash wins.
    return Sample(counts, first_offsets, offset_count)


def start_long_scan() -> Scan:
    return Scan(
        size_bytes=JOIN_BYTES, records=JOIN_RECORDS, batches=JOIN_RECORDS, cpu_seconds=JOIN_CPU_SECONDS
    )


def _read_hashes(store: SegmentKey, offsets: Ranges, scan: Scan) -> Iterator[tuple[Range, Sequence[int]]]:
    """Yield runs of the offsets, each with the bucket hash of every message in it, until the scan is spent.

    A run in a corrupt batch has no hashes.
    """
    position = 0
    for first, end in offsets:
        position = max(position, first)
        while position < end:
            # A page can reach into later runs. Each batch has at least one offset, so no more are of use.
            _, last_end = offsets[-1]
            max_batches = min(PAGE_BATCHES, last_end - position)
            page = get_storage().read(store, offset=position, max_bytes=PAGE_BYTES, max_batches=max_batches)
            if not page.batches:
                return

            for batch in page.batches:
                if scan.is_spent:
                    return
                scan.charge(batch.payload)
                yield from _hash_batch(batch, offsets)
            position = max(page.next_offset, first)


def _hash_batch(batch: StoredBatch, offsets: Ranges) -> Iterator[tuple[Range, Sequence[int]]]:
    """Yield the runs of `offsets` that lie within a batch, with their bucket hashes."""
    base_offset = batch.base_offset
    runs = clip_ranges(offsets, base_offset, base_offset + batch.count)
    if not runs:
        return

    try:
        hashes = record_bucket_hashes(batch.payload, base_offset=base_offset)
    except BatchInvalid:
        hashes = []

    for first, end in runs:
        yield (first, end), hashes[first - base_offset : end - base_offset]


# Rejoining


class Join(NamedTuple):
    """A plan to replace several ranges by one.

    Attributes:
        key: The joined range.
        cursors: The cursors of its parts, as they were when the plan was made.
        unacknowledged: The joined cursor's unacknowledged offsets, without the pending messages.
        owner: The consumer that gets the joined range, or None to leave that to the assignment.
    """

    key: KeyRange
    cursors: Sequence[CursorState]
    unacknowledged: Ranges
    owner: str | None = None


def plan_joins(subscription: SubscriptionRecord, keys: Collection[KeyRange]) -> list[Join]:
    """Plan one join for each range in `keys`, of the parts within it. This reads messages, so hold no lock.

    Raises KeyRangesApart if the parts' cursors differ by more messages or runs than a join can handle.
    """
    scan = start_long_scan()
    return [_plan_join(subscription, key_range, scan) for key_range in keys]


def _plan_join(subscription: SubscriptionRecord, key_range: KeyRange, scan: Scan) -> Join:
    cursors = _read_cursors(subscription, key_range)
    runs_by_hashes = {cursor.hashes: cursor.unacknowledged for cursor in cursors}
    unacknowledged = join_offsets(subscription, key_range, runs_by_hashes, scan)

    # A cursor with too many runs was not read completely.
    if any(len(runs) > MAX_UNACKNOWLEDGED_RANGES for runs in [unacknowledged, *runs_by_hashes.values()]):
        raise KeyRangesApart(subscription=subscription.name, segment_id=key_range.segment_id)
    return Join(key_range, cursors, unacknowledged)


def join_offsets(
    subscription: SubscriptionRecord,
    key_range: KeyRange,
    runs_by_hashes: Mapping[Hashes, Sequence[Range]],
    scan: Scan,
) -> Ranges:
    """Find a range's unacknowledged offsets, given those of its ascending parts. Raises KeyRangesApart.

    A cursor also passes the offsets of other ranges. If one half is at offset 4 and the other at 9, they
    agree on everything below 4 and from 9 on. The offsets between are *disputed*. Only those messages are
    read, and the cursor with a message's hash decides.
    """
    first_hashes = [first_hash for first_hash, _ in runs_by_hashes]
    runs_by_cursor = [tuple(runs) for runs in runs_by_hashes.values()]

    passed_by_any: list[Range] = []
    for runs in runs_by_cursor:
        passed_by_any += subtract_ranges([(0, maxsize)], runs)
    passed_by_none = subtract_ranges([(0, maxsize)], merge_ranges(passed_by_any))
    disputed = subtract_ranges(chain.from_iterable(runs_by_cursor), passed_by_none)

    unacknowledged_runs = list(passed_by_none)
    store = SegmentKey(subscription.incarnation, key_range.segment_id)
    for (first, end), hashes in _read_hashes(store, disputed, scan):
        if not hashes:  # A corrupt batch stays unacknowledged.
            unacknowledged_runs.append((first, end))
        for offset, hash16 in enumerate(hashes, first):
            if key_range.has_hash(hash16):
                cursor_index = bisect_right(first_hashes, hash16) - 1
                if clip_ranges(runs_by_cursor[cursor_index], offset, offset + 1):
                    unacknowledged_runs.append((offset, offset + 1))

    # Some disputed messages may not have been read, and would wrongly count as acknowledged.
    if disputed and scan.is_spent:
        raise KeyRangesApart(subscription=subscription.name, segment_id=key_range.segment_id)
    return merge_ranges(unacknowledged_runs)


def _read_cursors(subscription: SubscriptionRecord, within: KeyRange) -> Sequence[CursorState]:
    store = SegmentKey(subscription.incarnation, within.segment_id)
    return get_storage().cursors(
        store,
        subscription=subscription.name,
        within=within.hashes,
        max_ranges=MAX_UNACKNOWLEDGED_RANGES,
        for_owner=True,
    )


@transaction.atomic
def apply_joins(subscription: SubscriptionRecord, joins: Sequence[Join]) -> None:
    """Carry out all the planned joins, or none.

    Raises KeyRangesApart if a part has an owner or reserved messages, or if its cursor has moved meanwhile.
    """
    locked = subscriptions.lock(subscription.subscription_id)
    joined_segment_ids = {join.key.segment_id for join in joins}

    stored = subscriptions.ownerships(locked.subscription_id, joined_segment_ids)
    undoes_drain = any(_is_partly_drained(stored, join.key) for join in joins)

    # The new assignment can also write generations to the cursors of other segments, so lock all those
    # cursors together. The *window* has the segments whose assignment can change. After an undone drain,
    # that can be any descendant.
    (window,) = subscriptions.read_windows(
        locked.incarnation, [locked.subscription_id], named=joined_segment_ids, everything=undoes_drain
    ).values()
    segment_ids = list(window.segment_ids | joined_segment_ids)
    get_storage().lock_cursors(
        incarnation=locked.incarnation, segment_ids=segment_ids, subscription=locked.name
    )

    for join in joins:
        if not _try_to_join(locked, stored, join):
            raise KeyRangesApart(subscription=locked.name, segment_id=join.key.segment_id)

    # A joined cursor can have many partly acknowledged batches. This flag tells a later Pulsar consumer so.
    subscriptions.mark_shared(locked.subscription_id)

    with change_assignment(locked, everything=undoes_drain) as plan:
        for join in joins:
            if join.key in plan.owned:  # Otherwise it is drained, or waits for an ancestor.
                plan.owned[join.key] = replace(plan.owned[join.key], owner=join.owner)
    events.publish(events.AssignmentChanged(locked.subscription_id, locked.incarnation))


def _is_partly_drained(stored: Ownerships, key_range: KeyRange) -> bool:
    """Return whether some parts of a range are drained, but not all.

    Joining such parts undoes their drain, which makes their descendants wait again.
    """
    drained_size = sum(part.size for part in stored.drained_ranges if key_range.contains(part))
    return 0 < drained_size < key_range.size


def _try_to_join(locked: SubscriptionRecord, stored: Ownerships, join: Join) -> bool:
    """Replace the parts' ownerships and cursors by one of each, in a generation above all of theirs.

    Returns whether that succeeded. It fails if a part has an owner or reserved messages, or if its cursor has
    moved since the plan was made. The caller must then roll back.
    """
    key_range = join.key
    released_parts = {
        part: ownership
        for part, ownership in stored.owned.items()
        if key_range.contains(part) and ownership.owner is None
    }
    # Parts never overlap, so their sizes add up to the whole only if every part is released.
    if sum(part.size for part in released_parts) != key_range.size:
        return False
    if _read_cursors(locked, key_range) != join.cursors:
        return False

    generation = max(ownership.generation for ownership in released_parts.values()) + 1
    is_drained = stored.drained_ranges.issuperset(released_parts)
    drained_ranges = frozenset([key_range] if is_drained else [])
    joined_range = Ownerships({key_range: Ownership(generation=generation)}, drained_ranges)
    subscriptions.delete_ownerships(locked.subscription_id, key_range)
    subscriptions.write_ownerships({locked.subscription_id: joined_range})

    # This refuses cursors with reserved messages.
    return get_storage().join_cursors(
        SegmentKey(locked.incarnation, key_range.segment_id),
        subscription=locked.name,
        hashes=key_range.hashes,
        generation=generation,
        unacknowledged=join.unacknowledged,
    )


# Whole segments


def list_divided(subscription_id: int) -> list[KeyRange]:
    """Return the whole range of each divided segment."""
    return list(map(KeyRange, subscriptions.list_divided_segments(subscription_id)))


def make_whole(subscription: SubscriptionRecord) -> None:
    """Join all ranges of a subscription without consumers. Hold no lock. Raises KeyRangesApart."""
    if divided_segments := list_divided(subscription.subscription_id):
        apply_joins(subscription, plan_joins(subscription, divided_segments))


def set_exclusive(
    *, name: TopicName, subscription: str, exclusive: bool, subject: Subject | None = None
) -> SubscriptionRecord:
    """Choose between whole segments (PIP-468) and key ranges. Connected consumers follow by handovers.

    Raises KeyRangesApart or an error of `find_subscription`.
    """
    record = find_subscription(
        name=name, subscription=subscription, kind=SubscriptionType.STREAM, subject=subject
    )

    if exclusive and subscriptions.consumers(record.subscription_id):
        # The leader joins the ranges once their owners have released them. The plan is made here only to
        # raise KeyRangesApart for a join that the leader could not do.
        plan_joins(record, list_divided(record.subscription_id))
    elif exclusive:
        make_whole(record)

    return write_exclusive(name=name, subscription_id=record.subscription_id, exclusive=exclusive)


@transaction.atomic
def write_exclusive(*, name: TopicName, subscription_id: int, exclusive: bool) -> SubscriptionRecord:
    """Like `set_exclusive`, without checks. The leader joins the ranges once they are close enough."""
    before = subscriptions.lock(subscription_id)
    after = replace(before, exclusive=exclusive)
    if after != before:
        subscriptions.write_exclusive(subscription_id, exclusive)
        reconcile_locked(after)
        autoscale.schedule(after.incarnation)
        audit.record(
            "subscription.exclusive",
            f"{name}/subscriptions/{after.name}",
            before={"exclusive": before.exclusive},
            after={"exclusive": exclusive},
        )
    return after
