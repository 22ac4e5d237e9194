"""Apply the rule of ordered delivery to a Key_Shared consumer. See docs/design/pulsar.md.

Pulsar's clients know nothing of pending messages, so the node does for them what the SDK does for itself,
with the same `PendingMessages`. `scalable.domain.subscriptions.pending` defines the terms. The difference is
that the node cannot take an entry back out of a client's queue. It therefore applies the rule just before
sending, and assumes that the application has every entry that was sent.

Terms:

* A *range* is the part of a segment's keys that one consumer reads, with a `Cursor`. A *handover* moves it to
  another consumer. Its *progress* is an `Ack` of the offsets that it has passed.
* An *entry* is one message, or one encrypted batch. Its *location* is its segment id and offset.
* A *pending* message is unacknowledged, but has a *record* of its own, so that its range can pass it. An
  entry that `is_held` is a pending message with this consumer, and belongs to no cursor.
* A key is *blocked* while an earlier message of it is waiting or is held by another consumer. The consumer
  *sets aside* the key's messages as pending, and *claims* them when the key is free.
* A *request* takes the consumer's changes to the topic's leader, and the response brings the next claim.
* Claims and ranges take *turns*. After a claim, the ranges may deliver `rule.owed_messages` messages.

Invariants:

* Claimed entries are sorted into the outbox by segment and offset, so they precede later ones of their keys.
* An entry that must wait is *parked* in its cursor, and so is every later entry of that range.
* A range's progress passes its pending messages. It is therefore stored with their records or after them.
* A message is not given back while the client has it, or a later one of its key.

Example: the key "alice" has offsets 0 and 3, and "carol" has 2 and 5. Consumer A has sent only 0 when the
range must move to B.

1. A parks 2, 3 and 5. After a second, `hold_received` records 0, and A releases the range.
2. B loads the blocked keys. `admit` then lets 2 and 5 through, and sets 3 aside.
3. A's client acknowledges 0. `on_acknowledged` notes that for A's next request, which frees alice.
4. B's next request claims 3, and `add_claimed` puts it into the outbox.
"""

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import DeliveredEntry
from scalable.domain.keyspace import HashRange, bucket_hash, segment_hash
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import (
    CLAIM_SECONDS,
    MAX_HELD_MESSAGES,
    NEW_PER_CLAIMED,
    Claim,
    Location,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
    identify_delayed,
)
from scalable.domain.subscriptions.pending_messages import PendingMessages, Verdict
from scalable.metadata.pending import read_member
from scalable.metadata.subscriptions import SubscriptionRecord, read_layout
from scalable.node.runtime import node
from scalable.wire.frames import Ack


class Claimant(Protocol):
    """What `PendingEntries` needs of its consumer to make a request, in the order of the calls."""

    def report_ranges(self) -> list[RangeProgress]:
        """Return the owned ranges. First acknowledge the offsets that they have set aside."""

    def measure_room(self, *, is_turn_of_ranges: bool) -> int:
        """Return how many claimed messages the consumer can take now."""

    async def exchange(self, request: SyncRequest) -> tuple[SyncResponse, list[DeliveredEntry]]:
        """Have a request stored, and return the response with the entries of its claims."""

    def add_claimed(self, entries: Sequence[DeliveredEntry]) -> None:
        """Send these entries before the later ones of their keys."""

    def on_synced(self, postponed: Sequence[Ack]) -> None:
        """Retry all that waited for a response: these acknowledgements, and the parked entries."""


class PendingEntries:
    """Records the entries that leave a consumer's ranges, and claims the waiting messages of its keys.

    It only decides. The consumer applies each decision to its own cursors and outbox.
    """

    def __init__(self, consumer: Claimant, subscription: SubscriptionRecord, member_name: str) -> None:
        self._consumer = consumer
        self._subscription = subscription
        self._member_name = member_name

        self._changed = asyncio.Event()
        self._syncing = asyncio.Lock()
        self.rule = PendingMessages(self._changed.set)
        """The blocked keys, the held messages, and the changes that the next request must store."""

        self._segments: Mapping[int, HashRange] = {}
        """The hash ranges of the consumer's segments and of the active ones, by segment id."""
        self._postponed: list[Ack] = []
        """The ranges' progress that must not be stored before the records of their pending messages."""
        self._has_new_messages = False
        """Whether a range has delivered anything since the last claim."""

    async def refresh(self, keys: Iterable[KeyRange]) -> bool:
        """Load the segments of a new assignment, whose key ranges are `keys`, and return True.

        Return False if the consumer has lost the messages that it held. Its registration then is gone, or has
        a new epoch.
        """
        member = await node.call(read_member, self._subscription.subscription_id, self._member_name)
        if member is not None and not self._segments:  # This is the first assignment.
            self.rule.reset(member.epoch)
        if member is None or member.epoch != self.rule.member_epoch:
            return False

        segment_ids = {key_range.segment_id for key_range in keys}
        if not self._segments or not segment_ids <= self._segments.keys():
            layout = await node.call(
                read_layout, self._subscription.incarnation, segment_ids, with_active=True
            )
            self._segments = {
                segment_id: segment.hash_range for segment_id, segment in layout.segments.items()
            }
        return True

    # Entries

    def admit(self, entry: DeliveredEntry, cursor: Cursor) -> Verdict:
        """Return whether the next entry of a range is to be delivered, to be set aside, or to wait.

        An entry that is set aside is recorded as a pending message in the next request.
        """
        is_delayed = entry.deliver_at_ms > 0 and entry.deliver_at_ms > time.time() * 1_000
        verdict = self._decide(cursor, entry, is_delayed=is_delayed)

        if verdict is Verdict.DELIVER:
            self.rule.on_delivered()
            self._has_new_messages = True
        elif verdict is Verdict.SET_ASIDE:
            if is_delayed:
                # A key id of its own keeps the message from blocking its key. The key's hash lets the owner
                # of the key claim the message when it is due.
                key_id = identify_delayed(entry.key_id, entry.location)
                record = Record(entry.location, cursor.generation, key_id, entry.deliver_at_ms, entry.hash32)
            else:
                record = Record(entry.location, cursor.generation, entry.key_id)
            self.rule.set_aside(record)
        return verdict

    def _decide(self, cursor: Cursor, entry: DeliveredEntry, *, is_delayed: bool) -> Verdict:
        """Return the verdict for an entry, without acting on it.

        The whole range waits behind a parked entry, during a handover, and until its blocked keys are known.
        A delayed message is set aside whatever its key. For any other message, the rule decides by the key.
        """
        knows_blocked_keys = self.rule.confirmed_id >= cursor.keys_sync_id
        if cursor.parked or cursor.state is not State.READING or not knows_blocked_keys:
            return Verdict.WAIT

        if is_delayed:
            return Verdict.SET_ASIDE if self.rule.can_record else Verdict.WAIT
        if entry.hash16 is None and self.rule.blocked:  # An encrypted batch can have any key.
            return Verdict.WAIT
        return self.rule.decide(entry.key_id)

    def on_held_sent(self) -> None:
        self._changed.set()  # There may be room for the next claim.

    def on_all_sent(self) -> None:
        if self.rule.owed_messages:  # The ranges leave the rest of their turn to the next claim.
            self._changed.set()

    def hold_received(self, cursor: Cursor) -> list[DeliveredEntry]:
        """Record and return the entries of a range that the client has received, unless the range must wait.

        They become pending with this consumer as their holder, all or none. The range waits if one is an
        encrypted batch, if they are too many, or if a transaction has reserved one during a handover.
        """
        # Unlike `is_sent`, `sending` includes the entries that the client has rejected and is to get again.
        entries = [entry for entry in cursor.entries.values() if entry.sending]

        # An entry without `hash16` is an encrypted batch, whose keys are unknown. A reserved entry stops only
        # a handover: the next owner would wait for the transaction anyway, but the segment's children need
        # not.
        is_handover = cursor.state is State.RELEASING
        must_wait = any(entry.hash16 is None or (is_handover and entry.reserved) for entry in entries)
        is_over_limit = self.rule.held_count + len(entries) > MAX_HELD_MESSAGES
        if not entries or must_wait or is_over_limit:
            return []

        for entry in entries:
            self.rule.hold(Record(entry.location, cursor.generation, entry.key_id))
        # The segment has ended, and a merge may give these keys to a consumer that did not ask for them. This
        # consumer goes on claiming their messages until its client acknowledges or rejects one.
        if not is_handover:
            self.rule.keeps_keys = True
        return entries

    def on_acknowledged(self, entries: Iterable[DeliveredEntry]) -> None:
        """Note the held entries among these that are now finished, for the next request."""
        for entry in entries:
            if entry.is_held and not entry.unacknowledged:
                self.rule.acknowledge(entry.key_id, entry.location)

    def give_back_moved(
        self, outbox: Iterable[DeliveredEntry], entries: Iterable[DeliveredEntry], cursors: Collection[Cursor]
    ) -> list[DeliveredEntry]:
        """Give back the unsent messages of held keys that have moved to another consumer, and return them.

        The caller must forget the returned entries. `entries` are all that the consumer has. Nothing is given
        back while `rule.keeps_keys` is set.

        A message stays if the client has a later one of its key. Suppose that the consumer holds offsets 0
        and 3 of a moved key. If the client asks for 3 again, that message goes to the new owner. If the
        client asks only for 0, it gets 0 itself, because it still has 3.
        """
        moved = [
            entry
            for entry in outbox
            if entry.is_held and entry.unacknowledged and self._has_moved(entry, cursors)
        ]
        if not moved or self.rule.keeps_keys:
            return []

        # The latest location of each key that the client has, or that a transaction has reserved.
        last_in_use: dict[int, Location] = {}
        for entry in entries:
            if entry.is_sent or entry.reserved:
                location = entry.location
                last_in_use[entry.key_id] = max(location, last_in_use.get(entry.key_id, location))

        given_back = [
            entry
            for entry in moved
            if entry.key_id not in last_in_use or entry.location >= last_in_use[entry.key_id]
        ]

        # The rule gives back a key's messages from one location on. The outbox is in the order of each key.
        first_given_back: dict[int, Location] = {}
        for entry in given_back:
            first_given_back.setdefault(entry.key_id, entry.location)
        for key_id, location in first_given_back.items():
            self.rule.give_back(key_id, location)
        return given_back

    def _has_moved(self, entry: DeliveredEntry, cursors: Iterable[Cursor]) -> bool:
        """Return whether an entry has a key that is in none of the ranges that the consumer is reading."""
        # A message without a key has no order to keep, and can stay with any consumer.
        if entry.hash32 is None:
            return False

        # The key is in a range if one of its hashes selects the range's segment, and the other the range.
        for cursor in cursors:
            if cursor.state is not State.READING or not cursor.key.has_hash(bucket_hash(entry.hash32)):
                continue
            segment_hashes = self._segments.get(cursor.key.segment_id)
            if segment_hashes is not None and segment_hashes.contains(segment_hash(entry.hash32)):
                return False
        return True

    # Requests

    def postpone_progress(self, ack: Ack) -> bool:
        """Keep a range's progress for the next request. Return False if the caller may store it at once.

        While the leader has not confirmed all changes, the progress may pass a message without a record. That
        message would then count as acknowledged.
        """
        if self.rule.is_confirmed:
            return False

        self._postponed.append(ack)
        return True

    async def run(self) -> None:
        """Make a request whenever the rule has one due, until cancelled."""
        while True:
            self._changed.clear()
            has_room = self._measure_room() > 0
            wait_seconds = self.rule.seconds_until_request(time.monotonic(), has_room=has_room)
            # It is the turn of the ranges. They can run out of messages without setting `_changed`, so look
            # again after a while.
            if self.rule.owed_messages:
                wait_seconds = CLAIM_SECONDS if wait_seconds is None else min(wait_seconds, CLAIM_SECONDS)
            if wait_seconds == 0:
                async with self._syncing:
                    await self._sync()
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        await self._changed.wait()

    async def flush(self) -> None:
        """Store the changes so far, and the progress that waits for them."""
        if self.rule.is_confirmed:
            return

        async with self._syncing:
            # A cancelled task has left its request unanswered. It must be repeated before a new one.
            if self.rule.request is not None:
                await self._sync()
            if not self.rule.is_confirmed:
                await self._sync()

    def _measure_room(self) -> int:
        return self._consumer.measure_room(is_turn_of_ranges=self.rule.owed_messages > 0)

    async def _sync(self) -> None:
        """Make one request, or repeat an unanswered one. Then retry all that waited for the response."""
        request = self.rule.request or self._start_request()
        response, entries = await self._consumer.exchange(request)

        if claims := self.rule.on_response(response, time.monotonic()):
            self._consumer.add_claimed(self._match_claims(claims, entries))

        postponed = self._postponed
        self._postponed = []
        self._consumer.on_synced(postponed)

    def _start_request(self) -> SyncRequest:
        """Build a request with the owned ranges, their postponed progress, and the size of the next claim."""
        # This must come first, because it can add to `_postponed`: the consumer acknowledges the offsets that
        # it has set aside, and passes each such `Ack` to `postpone_progress`.
        ranges = self._consumer.report_ranges()
        # The items so far only name the owned ranges. These further items for the same ranges have positions.
        ranges += [
            RangeProgress(ack.segment_id, ack.hashes, ack.generation, ack.position, ack.ranges)
            for ack in self._postponed
        ]
        self._postponed = []

        max_messages = self._measure_room()  # The *room* is how many messages the consumer can take now.
        if max_messages and self._has_new_messages:
            # The ranges are busy too. In their next turn, they may deliver `NEW_PER_CLAIMED` messages for
            # each claimed one. The claim shrinks by that factor, so that their turn fits into the room.
            max_messages = max(1, max_messages // NEW_PER_CLAIMED)
            self._has_new_messages = False

        return self.rule.start_request(ranges, max_messages=max_messages, now=time.monotonic())

    def _match_claims(
        self, claims: Sequence[Claim], entries: Sequence[DeliveredEntry]
    ) -> list[DeliveredEntry]:
        """Return the entries of the claimed messages. Acknowledge a claimed message that has no entry.

        `entries` can also have those of claims that the rule has not accepted, which are left out.
        """
        entries_by_location = {entry.location: entry for entry in entries}

        claimed = []
        for claim in claims:
            for location in claim.locations:
                if entry := entries_by_location.get(location):
                    entry.key_id = claim.key_id  # A delayed message is not recorded under its key's id.
                    claimed.append(entry)
                else:  # It was deleted, or acknowledged on a peer.
                    self.rule.acknowledge(claim.key_id, location)
        return claimed
