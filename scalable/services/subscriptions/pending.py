"""Record who holds pending messages, and hand out the others. See docs/design/ordered-delivery.md.

This is the leader's side of the rule in `scalable.domain.subscriptions.pending`, which defines the terms.
Consumers never talk to each other, so a key passes between them through two kinds of rows. Each pending
message has one in its range's cursor. Each key with such messages has a `PendingKey`: the messages up to
`held_until` are with its `holder`, and the later ones are waiting.

Invariants:

* A request is one transaction under the subscription lock. A range thus passes a message in the same commit
  that makes it pending, and two consumers cannot claim the same key.
* Only a range's owner, in its current generation, makes messages pending. Of the consumers, only their holder
  can acknowledge them.
* A repeated request stores its changes once, but gets a fresh response.
* A claim sets the `holder`, but only the consumer's next request moves `held_until`. A response that is lost
  or cut short therefore skips no message.

Example: the key "alice" has offsets 0 and 3 of segment 0, and its range moves from consumer A to B.

    Request                     Pending offsets   holder   held_until   has_waiting
    A records 0 and holds it    0                 A        (0, 0)       False
    B sets 3 aside              0, 3              A        (0, 0)       True
    A acknowledges 0            3                 None     None         True
    B claims 3                  3                 B        None         True
    B confirms that it has 3    3                 B        (0, 3)       False
    B acknowledges 3            The key's row is deleted.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import msgspec
from django.db import transaction

from scalable.domain.errors import FrameInvalid
from scalable.domain.keyspace import bucket_hash
from scalable.domain.ranges import Ranges, has_offset
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange, find_overlapping
from scalable.domain.subscriptions.pending import (
    DELAYED,
    MAX_KEY_HASH,
    MAX_PENDING_MESSAGES,
    POLL_SECONDS,
    UNDELAYED_ROOM_MESSAGES,
    BlockedKeys,
    Claim,
    Holding,
    Location,
    PendingKey,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
)
from scalable.domain.topics import Layout
from scalable.metadata import pending, subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.cursors import lock_cursors
from scalable.services.subscriptions.reconcile import change_assignment, reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorChange, KeyScan, PendingMessage

# A consumer's requests

MAX_PROGRESS_RUNS = 1_000_000
"""Limits the acknowledged runs of a request, which count once for each part of a divided range."""


class SyncResult(NamedTuple):
    """A response, and the offset of the batch that has each claimed message."""

    response: SyncResponse
    batches: Mapping[Location, int] = {}


def sync(*, subscription_id: int, consumer: str, request: SyncRequest) -> SyncResult:
    """Store a consumer's changes, and claim the waiting messages of its keys.

    Raises FrameInvalid, PositionInvalid, SubscriptionNotFound or SubscriptionTypeMismatch.
    """
    with transaction.atomic():
        locked = subscriptions.lock(subscription_id)
        subscriptions.check_type(locked, SubscriptionType.STREAM)

        member = pending.read_member(subscription_id, consumer)
        if member is None or member.epoch != request.member_epoch or member.request_id > request.request_id:
            return SyncResult(SyncResponse(request_id=request.request_id, is_fenced=True))

        work, positions = _Sync(locked, consumer, request, member.now_ms), dict[int, int]()
        if member.request_id < request.request_id:  # Otherwise it is repeated, and already stored.
            if lost := work.find_lost():
                return SyncResult(SyncResponse(request_id=request.request_id, lost=lost))
            pending.write_request_id(subscription_id, consumer, request.request_id)
            positions.update(work.store())

        result = work.respond()
        if request.has_changes:
            pending.raise_floor(subscription_id, member.now_ms)

    # A range that has reached the end of a sealed segment may be drained, which lets its children start.
    if positions and get_storage().find_ended(incarnation=locked.incarnation, positions=positions):
        reconcile_subscription(subscription_id=subscription_id)
    return result


class _Sync:
    """One request, under the subscription lock. Its ranges may have been divided since it was built."""

    def __init__(self, locked: SubscriptionRecord, consumer: str, request: SyncRequest, now_ms: int) -> None:
        self._locked, self._id = locked, locked.subscription_id
        self._consumer, self._request, self._now_ms = consumer, request, now_ms
        self._segment_ids = {  # Pending messages can be in segments that have long been drained.
            *(each.segment_id for each in request.ranges),
            *(each.location[0] for each in request.records),
            *(location[0] for _, location in request.acknowledged),
        }

        self._owned = subscriptions.ownerships(self._id, self._segment_ids).owned
        self._ranges = sorted(self._owned)

        runs = accumulate((1 + len(each.ranges)) * len(self._list_parts(each)) for each in request.ranges)
        if any(total > MAX_PROGRESS_RUNS for total in runs):
            raise FrameInvalid(problem="the request acknowledges too many runs of offsets")

    @cached_property
    def _layout(self) -> Layout:
        return subscriptions.read_layout(self._locked.incarnation, self._segment_ids)

    def _list_parts(self, progress: RangeProgress) -> Sequence[KeyRange]:
        """Return the current ranges that overlap one that the request names."""
        return find_overlapping(self._ranges, KeyRange(progress.segment_id, progress.hashes))

    def _find_range(self, key_id: int, location: Location) -> KeyRange | None:
        """Return the current range whose cursor has a message."""
        if (whole := KeyRange(location[0])) in self._owned:
            return whole

        hash16 = bucket_hash(key_id)
        return next(iter(find_overlapping(self._ranges, KeyRange(location[0], (hash16, hash16)))), None)

    def _owns(self, key: KeyRange | None, generation: int) -> bool:
        return key is not None and (self._owned[key].owner, self._owned[key].generation) == (
            self._consumer,
            generation,
        )

    def _list_own_parts(self, progress: RangeProgress) -> list[KeyRange]:
        """Return the parts of a named range that the consumer still owns in that generation."""
        key = KeyRange(progress.segment_id, progress.hashes)
        parts = filter(key.contains, self._list_parts(progress))
        return [part for part in parts if self._owns(part, progress.generation)]

    # Changes

    def find_lost(self) -> list[Record]:
        """Return the records whose ranges the consumer no longer owns in that generation."""
        return [
            each
            for each in self._request.records
            if not self._owns(self._find_range(each.key_id, each.location), each.generation)
        ]

    def store(self) -> Mapping[int, int]:
        """Write the changes to the cursors and keys. Return the ranges' new positions, by segment id."""
        request = self._request
        recorded = {each.key_id: each for each in request.records}
        named = {*recorded, *(each.key_id for each in request.holdings)}
        keys = {each.key_id: each for each in pending.read_keys(self._id, named, claimant=self._consumer)}
        before = {key_id: msgspec.structs.replace(each) for key_id, each in keys.items()}
        keys |= {key_id: self._create_key(each) for key_id, each in recorded.items() if key_id not in keys}
        # An owner can add waiting messages to a key that another consumer holds, but change nothing else.
        own = {
            key_id: each
            for key_id, each in keys.items()
            if each.holder == self._consumer or (each.holder is None and key_id in recorded)
        }
        finished = {each for each in request.acknowledged if each[0] in own}
        positions = self._change_cursors(finished)
        for holding in request.holdings:
            if holding.key_id in own:
                self._apply_holding(own[holding.key_id], holding)
        for key in own.values():
            # This frees a key that is finished or given back, and one whose claim was not confirmed.
            key.holder = self._consumer if key.held_until else None
            if key.attempt and (key.key_id, key.attempt.location) in finished:
                key.attempt = None
        waiting = _list_messages(
            self._locked, [KeyScan(each.key_id, each.held_until, 1) for each in keys.values()]
        )
        for key in keys.values():
            key.has_waiting = key.key_id in waiting
        pending.write_keys(self._id, [each for each in keys.values() if each != before.get(each.key_id)])
        # Only an eviction leaves a key without messages, so only a faulty client can reach this limit.
        is_growing = any(each.holder and each.key_id not in before for each in own.values())
        if is_growing and pending.count_held(self._id) > 2 * MAX_PENDING_MESSAGES:
            raise FrameInvalid(problem="the subscription's consumers hold too many keys")
        if not self._locked.has_deferred and any(key_id & DELAYED for key_id in recorded):
            subscriptions.set_deferred(self._id, has_deferred=True)
        return positions

    def _create_key(self, record: Record) -> PendingKey:
        """Return the row for a key's first pending message. Its `key_hash` decides who may claim it.

        That hash is normally the key id. A delayed message has an id of its own, so its record has the hash.
        """
        key_hash = record.key_id if record.key_id <= MAX_KEY_HASH else record.key_hash
        if key_hash is None:  # A keyless message stays with its range, and goes to the first of its children.
            key_hash = self._layout.get(record.location[0]).hash_range.start << 16 | bucket_hash(
                record.key_id
            )
        return PendingKey(record.key_id, key_hash, due_at_ms=max(self._now_ms, record.deliver_at_ms))

    def _apply_holding(self, key: PendingKey, holding: Holding) -> None:
        """Store how much of a key the consumer has, and its last attempt."""
        key.held_until, key.is_paused = holding.until, holding.is_paused and holding.until is not None
        key.is_suspect &= holding.until is None
        key.attempt = holding.attempt or key.attempt

        # A new delay replaces the stored time, which may be from before the clock was set back.
        if holding.attempt and holding.delay_ms:
            key.due_at_ms = self._now_ms + holding.delay_ms
        else:
            key.due_at_ms = max(key.due_at_ms, self._now_ms + holding.delay_ms)  # Keys thus take turns.

    def _change_cursors(self, finished: Collection[tuple[int, Location]]) -> Mapping[int, int]:
        """Pass offsets, add the new pending messages and delete the `finished` ones, in one statement."""
        changes: defaultdict[KeyRange, CursorChange] = defaultdict(CursorChange)
        for progress in self._request.ranges:
            for part in self._list_own_parts(progress) if progress.position or progress.ranges else ():
                changes[part].passed += [(0, progress.position), *progress.ranges]

        for record in self._request.records:
            if key := self._find_range(record.key_id, record.location):
                changes[key].set_aside[record.location[1]] = record.key_id
        moved = {key.segment_id for key in changes}
        for key_id, location in finished:
            if key := self._find_range(key_id, location):
                changes[key].finished[location[1]] = key_id
        if not changes:
            return {}
        positions = get_storage().set_aside(
            incarnation=self._locked.incarnation, subscription=self._locked.name, changes=changes
        )
        return {key: position for key, position in positions.items() if key in moved}

    # The response

    def respond(self) -> SyncResult:
        """Claim the keys that are due, and tell the consumer when to ask again."""
        request = self._request
        candidates = self._list_candidates()
        due = [each for each in candidates if each.due_at_ms <= self._now_ms]
        claims, batches = self._claim(due)
        wait_ms = candidates[len(due)].due_at_ms - self._now_ms if candidates[len(due) :] else None
        retries = sum(bool(each.attempt) for each in due)
        is_page_full = len(due) == request.max_messages or retries >= max(1, request.max_retries)
        # More keys may be due behind a full page. Ask for them at once only if this page got somewhere, by
        # claiming a key or by finding one empty. Keys that wait for transactions would cause a busy loop.
        if is_page_full and (claims or not all(each.has_waiting for each in due)):
            wait_ms = 0

        generation = self._locked.generation
        if request.has_changes or claims:
            # A client that has seen this generation can then tell if the database is rolled back.
            subscriptions.increment_generations([self._id])
            generation += 1

        response = SyncResponse(
            request_id=request.request_id,
            generation=generation,
            claims=claims,
            keys=self._read_blocked() if request.wants_keys else None,
            wait_ms=wait_ms,
        )
        return SyncResult(response, batches)

    def _list_candidates(self) -> list[PendingKey]:
        """Return the keys that the consumer may claim now or before its next poll, soonest first."""
        request = self._request
        parts = {part for each in request.ranges for part in self._list_own_parts(each)}
        staying = [part for part in parts if not self._owned[part].in_hand_over]
        if not ((staying or request.keeps_keys) and request.max_messages):
            return []

        return pending.list_claimable(
            self._id,
            self._consumer,
            self._layout,
            staying,
            until_ms=self._now_ms + round(POLL_SECONDS * 1_000),
            max_keys=request.max_messages,
            max_retries=request.max_retries,
            with_held=request.keeps_keys,
        )

    def _claim(self, keys: Sequence[PendingKey]) -> tuple[list[Claim], dict[Location, int]]:
        """Give each key an equal part of `max_messages`. Return the claims, and each message's batch.

        Each scan asks for one message more than its limit, which shows whether the claim is complete.
        """
        # A message that has failed comes alone, or each further failure would return the later ones again.
        limits = [1 if each.attempt else self._request.max_messages // len(keys) for each in keys]
        scans = [
            KeyScan(each.key_id, each.held_until, limit + 1) for each, limit in zip(keys, limits, strict=True)
        ]
        found, claims, batches = _list_messages(self._locked, scans), [], dict[Location, int]()
        for key, limit in zip(keys, limits, strict=True):
            messages = found.get(key.key_id, [])
            if not messages:
                key.has_waiting = False
            elif any(each.is_reserved for each in messages):  # An earlier holder's transaction is still open.
                key.due_at_ms = self._now_ms
            else:
                # If the attempted message is gone, as after a skip, the next must not inherit its failures.
                if key.attempt and key.attempt.location != messages[0].location:
                    key.attempt = None
                key.holder = self._consumer
                taken = {each.location: each.base_offset for each in messages[:limit]}
                claims.append(
                    Claim(key.key_id, list(taken), len(messages) <= limit, key.is_suspect, key.attempt)
                )
                batches |= taken
        pending.write_keys(self._id, keys)
        return claims, batches

    def _read_blocked(self) -> BlockedKeys:
        """Return the blocked keys of the request's ranges, and any bound at which those must stop."""
        ranges = {part for each in self._request.ranges for part in self._list_parts(each)}
        keys = pending.read_blocked(self._id, self._consumer, self._layout, ranges)

        if (keys.waiting or keys.foreign) and not keys.bound:
            total = get_storage().total_set_aside(
                incarnation=self._locked.incarnation, subscription=self._locked.name
            )
            if total >= MAX_PENDING_MESSAGES and not is_mostly_delayed(self._locked):
                return msgspec.structs.replace(keys, bound="messages")
        return keys


def is_mostly_delayed(subscription: SubscriptionRecord) -> bool:
    """Return whether a subscription with `MAX_PENDING_MESSAGES` still has room for those of blocked keys.

    Beside a million delayed messages, a single blocked key would otherwise stop its range. The cursors know
    only their totals, so the other messages must be counted. That is why their room is less than the bound.
    """
    if not subscription.has_deferred:
        return False

    undelayed = get_storage().count_undelayed(
        incarnation=subscription.incarnation,
        subscription=subscription.name,
        subscription_id=subscription.subscription_id,
        limit=UNDELAYED_ROOM_MESSAGES,
    )
    return undelayed < UNDELAYED_ROOM_MESSAGES


def _list_messages(
    subscription: SubscriptionRecord, scans: Sequence[KeyScan]
) -> Mapping[int, list[PendingMessage]]:
    return get_storage().list_set_aside(
        incarnation=subscription.incarnation, subscription=subscription.name, scans=scans
    )


# Evictions


def end_evicted_retry_delays(incarnation: int) -> None:
    """Let the keys continue whose failed messages were evicted, or their later ones would expire too."""
    for subscription_id in pending.list_retrying_subscriptions(incarnation):
        with transaction.atomic():
            for locked in subscriptions.lock_many([subscription_id]):
                cursors = get_storage().backlogs(incarnation=incarnation, subscription=locked.name)
                end_retry_delays(locked, {each.segment_id: ((0, each.start_offset),) for each in cursors})


# Changes from outside
#
# The caller holds the subscription lock.


def release_consumers(locked: SubscriptionRecord, names: Collection[str], *, vanished: bool) -> None:
    """Free the keys of consumers whose sessions have ended. Call this before they lose their ranges.

    If they have `vanished` without leaving, any message that they may have received is a *suspect*: it may
    have crashed them. Their held keys are marked as such. Nobody knows how far they had read their ranges, so
    the segment's current end is stored for each range that has not passed all its messages.
    """
    if not names or locked.type is not SubscriptionType.STREAM:
        return

    pending.release_keys(locked.subscription_id, names, vanished=vanished)

    if vanished:
        owned = subscriptions.current_ownerships(locked.subscription_id).owned
        lost = {key for key, each in owned.items() if each.owner in names}

        cursors = get_storage().backlogs(
            incarnation=locked.incarnation,
            subscription=locked.name,
            segment_ids={key.segment_id for key in lost},
            exact=False,
        )

        ends = {
            cursor.segment_id: cursor.end_offset
            for cursor in cursors
            if cursor.key_range in lost and cursor.ordered_offset < cursor.end_offset
        }
        pending.write_suspects(locked.subscription_id, ends)


def restore_order(locked: SubscriptionRecord) -> SubscriptionRecord:
    """Return all pending messages to their ranges, and start the delivery again from the cursors.

    A seek needs that, and so does any consumer that cannot claim messages.
    """
    storage, subscription_id = get_storage(), locked.subscription_id
    if locked.has_deferred:
        subscriptions.set_deferred(subscription_id, has_deferred=False)
        locked = replace(locked, has_deferred=False)
    if not pending.has_keys(subscription_id):  # Every pending message has a key.
        return locked
    cursors = storage.backlogs(incarnation=locked.incarnation, subscription=locked.name)
    unfinished = {each.key_range for each in cursors if each.set_aside}
    if pending.delete_keys(subscription_id) or unfinished:
        pending.renew_epochs(subscription_id)
        with change_assignment(locked, everything=True) as plan:
            pending.release_keys(subscription_id, plan.consumers, vanished=False)
            lock_cursors(locked, plan.layout)
            storage.restore_order(incarnation=locked.incarnation, subscription=locked.name)
            plan.drained -= unfinished
            plan.owned |= {key: each.after_seek() for key, each in plan.owned.items()}
    return locked


def end_retry_delays(locked: SubscriptionRecord, skipped: Mapping[int, Ranges]) -> None:
    """Let the keys continue whose failed messages are among the skipped offsets, given by segment id."""
    freed = [
        msgspec.structs.replace(key, attempt=None, due_at_ms=0)
        for key in pending.list_delayed_retries(locked.subscription_id)
        if key.attempt and has_offset(skipped.get(key.attempt.location[0], ()), key.attempt.location[1])
    ]
    pending.write_keys(locked.subscription_id, freed)


def release_skipped_key(locked: SubscriptionRecord, key_id: int) -> None:
    """Take a key from its holder if an operator has skipped the last message that it held."""
    for key in pending.read_keys(locked.subscription_id, [key_id]):
        oldest = _list_messages(locked, [KeyScan(key_id, None, 1)]).get(key_id)
        if key.held_until and not (oldest and oldest[0].location <= key.held_until):
            pending.write_keys(locked.subscription_id, [PendingKey(key_id, key.key_hash, due_at_ms=0)])
