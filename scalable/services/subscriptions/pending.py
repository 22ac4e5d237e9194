"""Record who holds pending messages, and hand out the others. See docs/design/ordered-delivery.md.

This is the leader's side of the rule in `scalable.domain.subscriptions.pending`.

* A *range* is the part of a segment's keys that one consumer, its *owner*, reads. The range's *generation*
  rises with each new owner. A range of a sealed segment is *drained* once it has passed all its messages.
* A *pending* message is unacknowledged, although its range has passed it, or *set it aside*. It is *held*
  while a consumer has it, and *waiting* otherwise. An owner *claims* waiting messages to become their holder.
* A key is *blocked* for its owner while it has waiting messages or another holder.
* A *key id* is the 32-bit hash of a key. The high half chooses the segment, and the low half (the *bucket
  hash*) the range. A keyless or delayed message has a larger id of its own, so that it blocks nothing.
* A *location* is a segment id and an offset. An *attempt* is a worker's last try at a key's oldest message.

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
    """Store a consumer's changes, claim the waiting messages of its keys, and return those claims.

    Nothing is stored if the response `is_fenced`, which means that the request is outdated. The same is true
    if it lists `lost` records, which are for ranges that the consumer no longer owns.

    Raises FrameInvalid, PositionInvalid, SubscriptionNotFound or SubscriptionTypeMismatch.
    """
    with transaction.atomic():
        locked = subscriptions.lock(subscription_id)
        subscriptions.check_type(locked, SubscriptionType.STREAM)

        # The member's epoch changes whenever it loses all that it holds: with a new session, or by a seek.
        member = pending.read_member(subscription_id, consumer)
        if member is None or member.epoch != request.member_epoch or member.request_id > request.request_id:
            return SyncResult(SyncResponse(request_id=request.request_id, is_fenced=True))

        work = _Sync(locked, consumer, request, member.now_ms)
        positions: Mapping[int, int] = {}
        is_already_stored = member.request_id == request.request_id
        if not is_already_stored:
            if lost_records := work.find_lost():
                return SyncResult(SyncResponse(request_id=request.request_id, lost=lost_records))
            pending.write_request_id(subscription_id, consumer, request.request_id)
            positions = work.store()

        result = work.respond()
        if request.has_changes:
            # The *floor* is the due time at which scans for keys start. Raising it skips finished keys' rows.
            pending.raise_floor(subscription_id, member.now_ms)

    # A range that has reached the end of a sealed segment may be drained, which lets its children start.
    if positions and get_storage().find_ended(incarnation=locked.incarnation, positions=positions):
        reconcile_subscription(subscription_id=subscription_id)
    return result


class _Sync:
    """One request, under the subscription lock.

    The controller may have divided a range since the consumer named it. The request then applies to the
    range's current *parts*. Here, a `key` is a `PendingKey`. The request has four kinds of changes:

    * `ranges`: how far the consumer has got in each of its ranges.
    * `records`: the messages that become pending.
    * `holdings`: up to which message the consumer now holds a key.
    * `acknowledged`: the held messages that it has finished.
    """

    def __init__(self, locked: SubscriptionRecord, consumer: str, request: SyncRequest, now_ms: int) -> None:
        self._locked = locked
        self._id = locked.subscription_id
        self._consumer = consumer
        self._request = request
        self._now_ms = now_ms

        # Pending messages can be in segments that have long been drained.
        self._segment_ids = {progress.segment_id for progress in request.ranges}
        self._segment_ids.update(record.location[0] for record in request.records)
        self._segment_ids.update(segment_id for _, (segment_id, _) in request.acknowledged)

        self._owned = subscriptions.ownerships(self._id, self._segment_ids).owned
        self._ranges = sorted(self._owned)

        run_count = 0
        for progress in request.ranges:
            runs_per_part = 1 + len(progress.ranges)  # The offsets below the position are a run too.
            run_count += runs_per_part * len(self._list_parts(progress))
            if run_count > MAX_PROGRESS_RUNS:
                raise FrameInvalid(problem="the request acknowledges too many runs of offsets")

    @cached_property
    def _layout(self) -> Layout:
        return subscriptions.read_layout(self._locked.incarnation, self._segment_ids)

    def _list_parts(self, progress: RangeProgress) -> Sequence[KeyRange]:
        """Return the current ranges that overlap one that the request names."""
        return find_overlapping(self._ranges, KeyRange(progress.segment_id, progress.hashes))

    def _find_range(self, key_id: int, location: Location) -> KeyRange | None:
        """Return the current range whose cursor has the message at this location."""
        segment_id, _ = location
        whole_segment = KeyRange(segment_id)
        if whole_segment in self._owned:
            return whole_segment

        hash16 = bucket_hash(key_id)
        containing_ranges = find_overlapping(self._ranges, KeyRange(segment_id, (hash16, hash16)))
        return containing_ranges[0] if containing_ranges else None

    def _owns(self, key_range: KeyRange | None, generation: int) -> bool:
        if key_range is None:
            return False
        ownership = self._owned[key_range]
        return ownership.owner == self._consumer and ownership.generation == generation

    def _list_own_parts(self, progress: RangeProgress) -> list[KeyRange]:
        """Return the parts of a named range that the consumer still owns in that generation."""
        named_range = KeyRange(progress.segment_id, progress.hashes)
        parts = filter(named_range.contains, self._list_parts(progress))
        return [part for part in parts if self._owns(part, progress.generation)]

    # Changes

    def find_lost(self) -> list[Record]:
        """Return the records whose ranges the consumer no longer owns in that generation."""
        return [
            record
            for record in self._request.records
            if not self._owns(self._find_range(record.key_id, record.location), record.generation)
        ]

    def store(self) -> Mapping[int, int]:
        """Write the changes to the cursors and keys. Return the ranges' new positions, by segment id."""
        request = self._request
        records = {record.key_id: record for record in request.records}

        # This also reads the keys of the consumer's last claim, which lapses unless this request confirms it.
        named_key_ids = {*records, *(holding.key_id for holding in request.holdings)}
        keys = {
            key.key_id: key for key in pending.read_keys(self._id, named_key_ids, claimant=self._consumer)
        }
        keys_before = {key_id: msgspec.structs.replace(key) for key_id, key in keys.items()}
        for key_id, record in records.items():
            if key_id not in keys:
                keys[key_id] = self._create_key(record)

        # An owner can add waiting messages to a key that another consumer holds, but change nothing else.
        own_keys = {
            key_id: key
            for key_id, key in keys.items()
            if key.holder == self._consumer or (key.holder is None and key_id in records)
        }
        finished_messages = {
            (key_id, location) for key_id, location in request.acknowledged if key_id in own_keys
        }

        positions = self._change_cursors(finished_messages)

        self._update_own_keys(own_keys, finished_messages)
        self._update_has_waiting(keys.values())
        changed_keys = [key for key in keys.values() if key != keys_before.get(key.key_id)]
        pending.write_keys(self._id, changed_keys)

        # A held key normally has a pending message, and those are bounded. Only an eviction leaves a key
        # without messages, so only a faulty client can reach twice that bound.
        holds_new_key = any(key.holder and key.key_id not in keys_before for key in own_keys.values())
        if holds_new_key and pending.count_held(self._id) > 2 * MAX_PENDING_MESSAGES:
            raise FrameInvalid(problem="the subscription's consumers hold too many keys")

        # `has_deferred` says that the subscription may have delayed messages among its pending ones.
        if not self._locked.has_deferred and any(key_id & DELAYED for key_id in records):
            subscriptions.set_deferred(self._id, has_deferred=True)
        return positions

    def _update_own_keys(
        self, own_keys: Mapping[int, PendingKey], finished_messages: Collection[tuple[int, Location]]
    ) -> None:
        """Apply the request's holdings, and free the keys of which the consumer then holds nothing."""
        for holding in self._request.holdings:
            if holding.key_id in own_keys:
                self._apply_holding(own_keys[holding.key_id], holding)

        for key in own_keys.values():
            # This frees a key that is finished or given back, and one whose claim was not confirmed.
            key.holder = self._consumer if key.held_until else None
            if key.attempt and (key.key_id, key.attempt.location) in finished_messages:
                key.attempt = None

    def _update_has_waiting(self, keys: Collection[PendingKey]) -> None:
        """Ask the cursors which of these keys have a pending message after the last held one."""
        scans = [KeyScan(key.key_id, after=key.held_until, max_messages=1) for key in keys]
        waiting_messages = _list_messages(self._locked, scans)
        for key in keys:
            key.has_waiting = key.key_id in waiting_messages

    def _create_key(self, record: Record) -> PendingKey:
        """Return the row for a key's first pending message. Its `key_hash` decides who may claim it.

        That hash is normally the key id. A delayed message has an id of its own, so its record has the hash.
        """
        if record.key_id <= MAX_KEY_HASH:
            key_hash = record.key_id
        elif record.key_hash is not None:
            key_hash = record.key_hash
        else:
            # A keyless message stays with its range, and goes to the first of the segment's children. So its
            # hash combines the segment's lowest hash, as the high half, with its own bucket hash.
            segment_id, _ = record.location
            first_segment_hash = self._layout.get(segment_id).hash_range.start
            key_hash = first_segment_hash << 16 | bucket_hash(record.key_id)

        return PendingKey(record.key_id, key_hash, due_at_ms=max(self._now_ms, record.deliver_at_ms))

    def _apply_holding(self, key: PendingKey, holding: Holding) -> None:
        """Update a key from the consumer's report: what it holds, any pause, and its last attempt.

        `holding.until` is the last message that the consumer holds, or None if it holds none. A worker
        *pauses* a slow key, so that it claims no more of its messages. A pause ends with the holding.
        """
        key.held_until = holding.until
        if holding.until is None:
            key.is_paused = False
        else:
            key.is_paused = holding.is_paused
            # A key is *suspect* if its previous holder vanished, perhaps crashed by one of its messages. The
            # claim has carried that warning, and this report confirms that the claim has arrived.
            key.is_suspect = False
        if holding.attempt:
            key.attempt = holding.attempt

        # Nobody can claim the key before `due_at_ms`, and the keys that have been due longest come first.
        if holding.attempt and holding.delay_ms:
            # A retry's delay replaces the stored time, which is too late if the clock has been set back.
            key.due_at_ms = self._now_ms + holding.delay_ms
        else:
            # Keep a delay that is still running. Otherwise, go behind the due keys, so that keys take turns.
            key.due_at_ms = max(key.due_at_ms, self._now_ms + holding.delay_ms)

    def _change_cursors(self, finished_messages: Collection[tuple[int, Location]]) -> Mapping[int, int]:
        """Pass offsets, add the new pending messages and delete the finished ones, in one statement.

        Returns the new positions in the segments where a range has moved on.
        """
        changes: defaultdict[KeyRange, CursorChange] = defaultdict(CursorChange)
        for progress in self._request.ranges:
            if progress.position or progress.ranges:
                for part in self._list_own_parts(progress):
                    changes[part].passed += [(0, progress.position), *progress.ranges]

        for record in self._request.records:
            if key_range := self._find_range(record.key_id, record.location):
                _, offset = record.location
                changes[key_range].set_aside[offset] = record.key_id

        # A range has already passed its pending messages, so finishing them does not move it.
        moved_segment_ids = {key_range.segment_id for key_range in changes}
        for key_id, location in finished_messages:
            if key_range := self._find_range(key_id, location):
                _, offset = location
                changes[key_range].finished[offset] = key_id

        if not changes:
            return {}
        positions = get_storage().set_aside(
            incarnation=self._locked.incarnation, subscription=self._locked.name, changes=changes
        )
        return {
            segment_id: position
            for segment_id, position in positions.items()
            if segment_id in moved_segment_ids
        }

    # The response

    def respond(self) -> SyncResult:
        """Claim the keys that are due, and tell the consumer when to ask again."""
        request = self._request
        candidates = self._list_candidates()
        due_keys = [key for key in candidates if key.due_at_ms <= self._now_ms]
        later_keys = candidates[len(due_keys) :]

        claims, batches = self._claim(due_keys)
        wait_ms = self._find_wait_ms(due_keys, later_keys, has_claims=bool(claims))

        generation = self._locked.generation
        if request.has_changes or claims:
            # This is the subscription's own counter, not a range's. A client that has seen the new value can
            # tell if the database is later rolled back to before this request.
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

    def _find_wait_ms(
        self, due_keys: Sequence[PendingKey], later_keys: Sequence[PendingKey], *, has_claims: bool
    ) -> int | None:
        """Return in how many milliseconds the consumer can claim more, or None if not before its next poll.

        `due_keys` and `later_keys` are one page of candidates, after `_claim` has updated the due ones.
        """
        request = self._request
        retry_count = sum(1 for key in due_keys if key.attempt)
        is_page_full = len(due_keys) == request.max_messages or retry_count >= max(1, request.max_retries)

        # More keys may be due behind a full page. Ask for them at once only if this page got somewhere, by
        # claiming a key or by finding one empty. Keys that wait for transactions would cause a busy loop.
        has_progressed = has_claims or any(not key.has_waiting for key in due_keys)
        if is_page_full and has_progressed:
            return 0

        return later_keys[0].due_at_ms - self._now_ms if later_keys else None

    def _list_candidates(self) -> list[PendingKey]:
        """Return the keys that the consumer may claim now or before its next poll, soonest first."""
        request = self._request
        own_parts = {part for progress in request.ranges for part in self._list_own_parts(progress)}
        # A range that is being handed over claims nothing, because its waiting messages go to the next owner.
        # With `keeps_keys`, the consumer also claims for the keys that it holds outside its ranges.
        staying_parts = [part for part in own_parts if not self._owned[part].in_hand_over]
        may_have_keys = bool(staying_parts) or request.keeps_keys
        if not may_have_keys or not request.max_messages:
            return []

        return pending.list_claimable(
            self._id,
            self._consumer,
            self._layout,
            staying_parts,
            until_ms=self._now_ms + round(POLL_SECONDS * 1_000),
            max_keys=request.max_messages,
            max_retries=request.max_retries,
            with_held=request.keeps_keys,
        )

    def _claim(self, keys: Sequence[PendingKey]) -> tuple[list[Claim], dict[Location, int]]:
        """Make the consumer the holder of these keys, and give each an equal part of `max_messages`.

        Returns the claims, and the first offset of the batch that has each claimed message. Each scan asks
        for one message more than its limit, which shows whether the claim is complete.
        """
        # A message that has failed comes alone, or each further failure would return the later ones again.
        limits = [1 if key.attempt else self._request.max_messages // len(keys) for key in keys]
        scans = [
            KeyScan(key.key_id, after=key.held_until, max_messages=limit + 1)
            for key, limit in zip(keys, limits, strict=True)
        ]
        messages_by_key = _list_messages(self._locked, scans)

        claims: list[Claim] = []
        batches: dict[Location, int] = {}
        for key, limit in zip(keys, limits, strict=True):
            messages = messages_by_key.get(key.key_id, [])
            if not messages:
                key.has_waiting = False
                continue
            if any(message.is_reserved for message in messages):
                # An earlier holder's transaction is still open. The key goes behind the other due keys.
                key.due_at_ms = self._now_ms
                continue

            # If the attempted message is gone, as after a skip, the next must not inherit its failures.
            if key.attempt and key.attempt.location != messages[0].location:
                key.attempt = None
            key.holder = self._consumer

            claimed_batches = {message.location: message.base_offset for message in messages[:limit]}
            is_complete = len(messages) <= limit
            claims.append(Claim(key.key_id, list(claimed_batches), is_complete, key.is_suspect, key.attempt))
            batches |= claimed_batches

        pending.write_keys(self._id, keys)
        return claims, batches

    def _read_blocked(self) -> BlockedKeys:
        """Return the blocked keys of the request's ranges, and any limit that the subscription has reached.

        At the `bound` "keys", the ranges read no further. At "messages", they stop at the next message of a
        blocked key, so that bound is checked only if there are blocked keys.
        """
        ranges = {part for progress in self._request.ranges for part in self._list_parts(progress)}
        keys = pending.read_blocked(self._id, self._consumer, self._layout, ranges)

        if (keys.waiting or keys.foreign) and not keys.bound:
            pending_count = get_storage().total_set_aside(
                incarnation=self._locked.incarnation, subscription=self._locked.name
            )
            if pending_count >= MAX_PENDING_MESSAGES and not is_mostly_delayed(self._locked):
                return msgspec.structs.replace(keys, bound="messages")
        return keys


def is_mostly_delayed(subscription: SubscriptionRecord) -> bool:
    """Return whether a subscription with `MAX_PENDING_MESSAGES` can still set aside messages of blocked keys.

    That is the case while fewer than `UNDELAYED_ROOM_MESSAGES` of its pending messages are not delayed.

    Delayed messages are always accepted, so they alone can reach the bound. A single blocked key would then
    stop its range. The cursors know only their totals, so the undelayed messages must be counted row by row.
    That is why their room is smaller than the bound.
    """
    if not subscription.has_deferred:
        return False

    undelayed_count = get_storage().count_undelayed(
        incarnation=subscription.incarnation,
        subscription=subscription.name,
        subscription_id=subscription.subscription_id,
        limit=UNDELAYED_ROOM_MESSAGES,
    )
    return undelayed_count < UNDELAYED_ROOM_MESSAGES


def _list_messages(
    subscription: SubscriptionRecord, scans: Sequence[KeyScan]
) -> Mapping[int, list[PendingMessage]]:
    return get_storage().list_set_aside(
        incarnation=subscription.incarnation, subscription=subscription.name, scans=scans
    )


# Evictions


def end_evicted_retry_delays(incarnation: int) -> None:
    """End the retry delays of failed messages that a quota or a TTL has deleted from a topic.

    Otherwise the later messages of their keys would keep waiting, and could expire too.
    """
    for subscription_id in pending.list_retrying_subscriptions(incarnation):
        with transaction.atomic():
            # Unlike `lock`, this just returns nothing for a subscription that was deleted meanwhile.
            for locked in subscriptions.lock_many([subscription_id]):
                cursors = get_storage().backlogs(incarnation=incarnation, subscription=locked.name)
                evicted = {cursor.segment_id: ((0, cursor.start_offset),) for cursor in cursors}
                end_retry_delays(locked, evicted)


# Changes from outside
#
# The caller holds the subscription lock.


def release_consumers(locked: SubscriptionRecord, names: Collection[str], *, vanished: bool) -> None:
    """Free the keys of consumers whose sessions have ended. Call this before they lose their ranges.

    If they have `vanished` without leaving, any message that they may have received is a *suspect*: it may
    have crashed them. Their held keys are marked as such. Nobody knows how far they had read their ranges, so
    the current end of those ranges' segments is stored. Every message before that end is a suspect.
    """
    if not names or locked.type is not SubscriptionType.STREAM:
        return

    pending.release_keys(locked.subscription_id, names, vanished=vanished)

    if vanished:
        owned = subscriptions.current_ownerships(locked.subscription_id).owned
        lost_ranges = {key_range for key_range, ownership in owned.items() if ownership.owner in names}

        cursors = get_storage().backlogs(
            incarnation=locked.incarnation,
            subscription=locked.name,
            segment_ids={key_range.segment_id for key_range in lost_ranges},
            # This saves counting aborted messages. Only counts become inexact, and this code uses offsets.
            exact=False,
        )

        # `ordered_offset` is the range's first message that is neither acknowledged nor pending. If that is
        # the end, the range has no suspects. A segment's ranges have the same end, and so share one entry.
        end_offsets = {
            cursor.segment_id: cursor.end_offset
            for cursor in cursors
            if cursor.key_range in lost_ranges and cursor.ordered_offset < cursor.end_offset
        }
        pending.write_suspects(locked.subscription_id, end_offsets)


def restore_order(locked: SubscriptionRecord) -> SubscriptionRecord:
    """Return all pending messages to their ranges, and start the delivery again from the cursors.

    A seek needs this, and so do a change of type and a consumer that cannot claim messages. For example, a
    sealed range has drained while offsets 0 and 3 are pending. Afterwards, these are ordinary unacknowledged
    messages. The range gets an owner that reads them again, and the children of its segment wait for that.

    Returns the updated subscription, which the caller must use instead of `locked`.
    """
    subscription_id = locked.subscription_id

    # Delayed messages are pending too, so none will be left.
    if locked.has_deferred:
        subscriptions.set_deferred(subscription_id, has_deferred=False)
        locked = replace(locked, has_deferred=False)

    # Every pending message has a key, so this saves reading the cursors.
    if not pending.has_keys(subscription_id):
        return locked

    cursors = get_storage().backlogs(incarnation=locked.incarnation, subscription=locked.name)
    ranges_with_pending = {cursor.key_range for cursor in cursors if cursor.set_aside}

    # This leaves the keys whose handlers are stuck and may still run. Their delays even outlast a seek.
    has_deleted_keys = pending.delete_keys(subscription_id)
    if has_deleted_keys or ranges_with_pending:
        _restart_delivery(locked, ranges_with_pending)
    return locked


def _restart_delivery(locked: SubscriptionRecord, ranges_with_pending: set[KeyRange]) -> None:
    """Take all held and delivered messages from the consumers, and let the ranges deliver them again."""
    # With new member epochs, the former holders can no longer acknowledge what they held.
    pending.renew_epochs(locked.subscription_id)

    with change_assignment(locked, everything=True) as plan:
        # The keys of stuck handlers were not deleted, so they may still have holders.
        pending.release_keys(locked.subscription_id, plan.consumers, vanished=False)

        lock_cursors(locked, plan.layout)
        get_storage().restore_order(incarnation=locked.incarnation, subscription=locked.name)

        # These ranges have messages to read again, so their descendants must wait.
        plan.drained -= ranges_with_pending
        # A new generation makes each owner drop what it has received, and start again at the cursor.
        for key_range, ownership in plan.owned.items():
            plan.owned[key_range] = ownership.after_seek()


def end_retry_delays(locked: SubscriptionRecord, skipped: Mapping[int, Ranges]) -> None:
    """Make a key due at once if it waits to retry a message that was skipped or evicted.

    `skipped` has the offsets of those messages, by segment id.
    """
    freed_keys = []
    for key in pending.list_delayed_retries(locked.subscription_id):
        if key.attempt:
            segment_id, offset = key.attempt.location
            if has_offset(skipped.get(segment_id, ()), offset):
                freed_keys.append(msgspec.structs.replace(key, attempt=None, due_at_ms=0))

    pending.write_keys(locked.subscription_id, freed_keys)


def release_skipped_key(locked: SubscriptionRecord, key_id: int) -> None:
    """Take a key from its holder if an operator has skipped the last message that it held.

    The key's row starts afresh, without a holder or an attempt, and its next message is due at once.
    """
    for key in pending.read_keys(locked.subscription_id, [key_id]):
        messages = _list_messages(locked, [KeyScan(key_id, after=None, max_messages=1)]).get(key_id)
        if not key.held_until:
            continue

        # The held messages are always the key's oldest.
        has_held_message = messages and messages[0].location <= key.held_until
        if not has_held_message:
            pending.write_keys(locked.subscription_id, [PendingKey(key_id, key.key_hash, due_at_ms=0)])
