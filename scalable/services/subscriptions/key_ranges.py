"""Divide, sample and rejoin a subscription's key ranges. See docs/design/ordered-delivery.md."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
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
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import autoscale, subscriptions
from scalable.metadata.subscriptions import Ownerships, SubscriptionRecord
from scalable.services import audit
from scalable.services.decoding import Scan
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.subscriptions.reconcile import change_assignment, reconcile_locked
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_UNACKNOWLEDGED_RANGES, CursorState, SegmentKey
from scalable.wire.records.slices import record_bucket_hashes

PAGE_BYTES = 1024 * 1024
PAGE_BATCHES = 256
SAMPLE_MESSAGES = 1_000
JOIN_RECORDS = 1_000_000
JOIN_BYTES = 256 * 1024 * 1024
JOIN_CPU_SECONDS = 2.0

# Division


def divide_locked(subscription: SubscriptionRecord, divisions: Mapping[KeyRange, Sequence[KeyRange]]) -> None:
    """Replace ranges of a locked subscription by their parts, unless it is exclusive or at its limit."""
    with change_assignment(subscription, everything=True) as plan:
        for key, parts in divisions.items():
            plan.divide(key, parts)


# Sampling


class Sample(NamedTuple):
    """The first waiting messages of a range by bucket hash. They were found among `offsets` offsets."""

    counts: Counter[int]
    first_offsets: Mapping[int, int]
    offsets: int


def sample_hashes(subscription: SubscriptionRecord, key: KeyRange, scan: Scan) -> Sample:
    """Read the oldest unacknowledged messages of a range. That can wait for Pulsar, so hold no lock."""
    store = SegmentKey(subscription.incarnation, key.segment_id)
    cursors = get_storage().cursors(store, subscription=subscription.name, within=key.hashes, for_owner=True)
    waiting = next((each.unacknowledged for each in cursors if each.hashes == key.hashes), ())

    found: list[tuple[int, int]] = []
    offsets = 0
    for (first, end), hashes in _read_hashes(store, waiting, scan):
        offsets += end - first
        found += [(hash16, offset) for offset, hash16 in enumerate(hashes, first) if key.has_hash(hash16)]
        if len(found) >= SAMPLE_MESSAGES:
            break

    return Sample(Counter(hash16 for hash16, _ in found), dict(reversed(found)), offsets)


def _start_long_scan() -> Scan:
    return Scan(
        size_bytes=JOIN_BYTES, records=JOIN_RECORDS, batches=JOIN_RECORDS, cpu_seconds=JOIN_CPU_SECONDS
    )


def _read_hashes(store: SegmentKey, offsets: Ranges, scan: Scan) -> Iterator[tuple[Range, Sequence[int]]]:
    """Yield runs of the offsets with their bucket hashes, until the scan is spent. Corrupt runs have none."""
    position = 0
    for first, end in offsets:
        while (position := max(position, first)) < end:
            limit = min(PAGE_BATCHES, offsets[-1][1] - position)
            page = get_storage().read(store, offset=position, max_bytes=PAGE_BYTES, max_batches=limit)
            if not page.batches:
                return
            for batch in page.batches:
                if scan.is_spent:
                    return
                base, hashes = batch.base_offset, []
                scan.charge(batch.payload)
                if runs := clip_ranges(offsets, base, base + batch.count):
                    with suppress(BatchInvalid):
                        hashes = record_bucket_hashes(batch.payload, base_offset=base)
                yield from (((low, high), hashes[low - base : high - base]) for low, high in runs)
            position = page.next_offset


# Rejoining


class Join(NamedTuple):
    """The range that replaces `cursors`, and its unacknowledged offsets."""

    key: KeyRange
    cursors: Sequence[CursorState]
    unacknowledged: Ranges
    owner: str | None = None


def plan_joins(subscription: SubscriptionRecord, keys: Collection[KeyRange]) -> list[Join]:
    """Plan to replace the ranges within each of `keys` by one. Hold no lock. Raises KeyRangesApart."""
    scan = _start_long_scan()
    return [_plan_join(subscription, key, scan) for key in keys]


def _plan_join(subscription: SubscriptionRecord, key: KeyRange, scan: Scan) -> Join:
    """Find the offsets that the joined cursor must leave unacknowledged.

    A cursor also passes the offsets of other ranges. If one half is at offset 4 and the other at 9, they
    agree on everything below 4 and from 9 on. The offsets between are *disputed*. Only those messages are
    read, and the cursor with a message's hash decides.
    """
    cursors = _read_cursors(subscription, key)
    starts, by_cursor = [each.hashes[0] for each in cursors], [each.unacknowledged for each in cursors]
    passed = merge_ranges(run for each in cursors for run in ((0, each.position), *each.acknowledged))
    agreed = subtract_ranges([(0, maxsize)], passed)
    disputed, found = subtract_ranges(chain.from_iterable(by_cursor), agreed), list(agreed)
    for run, hashes in _read_hashes(SegmentKey(subscription.incarnation, key.segment_id), disputed, scan):
        if not hashes:  # A corrupt batch stays unacknowledged.
            found.append(run)
        found += [
            (offset, offset + 1)
            for offset, hash16 in enumerate(hashes, run[0])
            if key.has_hash(hash16)
            and clip_ranges(by_cursor[bisect_right(starts, hash16) - 1], offset, offset + 1)
        ]
    unacknowledged = merge_ranges(found)
    is_fragmented = max(map(len, [unacknowledged, *by_cursor])) > MAX_UNACKNOWLEDGED_RANGES
    if is_fragmented or (disputed and scan.is_spent):
        raise KeyRangesApart(subscription=subscription.name, segment_id=key.segment_id)
    return Join(key, cursors, unacknowledged)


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
    """Join all the ranges or none. Raises KeyRangesApart if one is owned, reserved or changed."""
    locked = subscriptions.lock(subscription.subscription_id)
    joined = {join.key.segment_id for join in joins}

    stored = subscriptions.ownerships(locked.subscription_id, joined)
    undoes_drain = any(_is_partly_drained(stored, join.key) for join in joins)

    # The new assignment can also fence the owners of other segments, so lock all those cursors together.
    # The window has the segments that it can change. After an undone drain, that can be any descendant.
    (window,) = subscriptions.read_windows(
        locked.incarnation, [locked.subscription_id], named=joined, everything=undoes_drain
    ).values()
    segment_ids = list(window.segment_ids | joined)
    get_storage().lock_cursors(
        incarnation=locked.incarnation, segment_ids=segment_ids, subscription=locked.name
    )

    for join in joins:
        if not _try_to_join(locked, stored, join):
            raise KeyRangesApart(subscription=locked.name, segment_id=join.key.segment_id)

    # A joined cursor can have many partly acknowledged batches. A later Pulsar consumer must know that.
    subscriptions.mark_shared(locked.subscription_id)

    with change_assignment(locked, everything=undoes_drain) as plan:
        for join in joins:
            if join.key in plan.owned:  # Otherwise it is drained, or waits for an ancestor.
                plan.owned[join.key] = replace(plan.owned[join.key], owner=join.owner)
    events.publish(events.AssignmentChanged(locked.subscription_id, locked.incarnation))


def _is_partly_drained(stored: Ownerships, key: KeyRange) -> bool:
    """Return whether joining these parts undoes a drain, which makes their descendants wait again."""
    return 0 < sum(part.size for part in stored.drained_ranges if key.contains(part)) < key.size


def _try_to_join(locked: SubscriptionRecord, stored: Ownerships, join: Join) -> bool:
    """Replace the parts' ownerships and cursors by one of each, in a generation above all of theirs.

    Returns False if a part has an owner or a reservation, or has moved since the plan was made. The caller
    must then roll back.
    """
    key = join.key
    parts = {part: each for part, each in stored.owned.items() if key.contains(part) and each.owner is None}
    if sum(part.size for part in parts) != key.size or _read_cursors(locked, key) != join.cursors:
        return False

    generation = max(each.generation for each in parts.values()) + 1
    subscriptions.delete_ownerships(locked.subscription_id, key)
    drained = frozenset([key] if stored.drained_ranges.issuperset(parts) else [])
    subscriptions.write_ownerships(
        {locked.subscription_id: Ownerships({key: Ownership(generation=generation)}, drained)}
    )

    return get_storage().join_cursors(
        SegmentKey(locked.incarnation, key.segment_id),
        subscription=locked.name,
        hashes=key.hashes,
        generation=generation,
        unacknowledged=join.unacknowledged,
    )


# Whole segments


def list_divided(subscription_id: int) -> list[KeyRange]:
    """Return the whole range of each divided segment."""
    return list(map(KeyRange, subscriptions.list_divided_segments(subscription_id)))


def make_whole(subscription: SubscriptionRecord) -> None:
    """Join all ranges of a subscription without consumers. Hold no lock. Raises KeyRangesApart."""
    if keys := list_divided(subscription.subscription_id):
        apply_joins(subscription, plan_joins(subscription, keys))


def set_exclusive(
    *, name: TopicName, subscription: str, exclusive: bool, subject: Subject | None = None
) -> SubscriptionRecord:
    """Choose between whole segments (PIP-468) and key ranges. Connected consumers follow by handovers.

    Raises KeyRangesApart or an error of `find_subscription`.
    """
    found = find_subscription(
        name=name, subscription=subscription, kind=SubscriptionType.STREAM, subject=subject
    )

    if exclusive and subscriptions.consumers(found.subscription_id):
        plan_joins(found, list_divided(found.subscription_id))  # Refuse what the leader could not do.
    elif exclusive:
        make_whole(found)

    return write_exclusive(name=name, subscription_id=found.subscription_id, exclusive=exclusive)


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
