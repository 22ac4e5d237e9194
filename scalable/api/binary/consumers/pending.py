"""Apply the rule of ordered delivery to a Key_Shared consumer. See docs/design/pulsar-consumers.md.

Pulsar's clients know nothing of pending messages, so the node does for them what the SDK does for itself,
with the same `PendingMessages`. `scalable.domain.subscriptions.pending` defines the terms. The difference is
that the node cannot take an entry back out of a client's queue. It therefore applies the rule just before
sending, and assumes that the application has every entry that was sent.

An entry is one message, or one encrypted batch. One that `is_held` has left its range, and belongs to no
cursor.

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
4. B's next request claims 3, and `_add_claimed` puts it into the outbox.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import inf

from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import NO_RANGE, DeliveredEntry
from scalable.api.binary.consumers.stream import StreamConsumer
from scalable.api.sessions.pending import PendingSession
from scalable.domain.errors import ConsumerClosed
from scalable.domain.keyspace import HashRange, bucket_hash, segment_hash
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import (
    CLAIM_SECONDS,
    MAX_HELD_MESSAGES,
    NEW_PER_CLAIMED,
    Claim,
    Location,
    PendingMessages,
    RangeProgress,
    Record,
    SyncRequest,
    Verdict,
    identify_delayed,
)
from scalable.metadata.pending import read_member
from scalable.metadata.subscriptions import SubscriptionRecord, read_layout
from scalable.node.runtime import node
from scalable.wire.frames import Ack

MAX_EXTRA_PERMITS = 256


class PendingEntries:
    """Records the entries that leave a consumer's ranges, and claims the waiting messages of its keys.

    If the subscription's state has changed under it, as in a seek, it closes the consumer. Nothing else makes
    a client drop its queue.
    """

    def __init__(self, consumer: StreamConsumer, subscription: SubscriptionRecord) -> None:
        self._consumer, self._subscription = consumer, subscription
        self._session = PendingSession(consumer.topic, subscription, consumer.member_name)
        self._changed, self._syncing = asyncio.Event(), asyncio.Lock()
        self.rule = PendingMessages(self._changed.set)
        self._segments: Mapping[int, HashRange] = {}
        self._postponed: list[Ack] = []
        self._passed: dict[Cursor, int] = {}
        """The offset after the last entry that each range has set aside since the last request."""
        self._has_new_messages = False
        """Whether a range has delivered anything since the last claim."""

    async def refresh(self, keys: Iterable[KeyRange]) -> None:
        """Prepare for a new assignment with these ranges. Raises ConsumerClosed."""
        member = await node.call(read_member, self._subscription.subscription_id, self._consumer.member_name)
        if member is not None and not self._segments:  # This is the first assignment.
            self.rule.reset(member.epoch)
        if member is None or member.epoch != self.rule.member_epoch:
            raise ConsumerClosed(consumer_id=self._consumer.command.consumer_id)
        segment_ids = {key.segment_id for key in keys}
        if not self._segments or not segment_ids <= self._segments.keys():
            layout = await node.call(
                read_layout, self._subscription.incarnation, segment_ids, with_active=True
            )
            self._segments = {key: each.hash_range for key, each in layout.segments.items()}

    def load_keys(self, cursor: Cursor) -> None:
        """Admit nothing from a new range until its blocked keys are known."""
        cursor.loaded_in = self.rule.load_keys()

    # Entries

    def admit(self, entry: DeliveredEntry) -> bool:
        """Return whether the rule allows sending an entry. If not, park it or set it aside."""
        if entry.is_held:
            self._changed.set()  # There may be room for the next claim.
            return True
        cursor = self._consumer.cursors[entry.key]
        is_delayed = entry.deliver_at_ms > 0 and entry.deliver_at_ms > time.time() * 1_000
        verdict = self._decide(cursor, entry, is_delayed=is_delayed)
        if verdict is Verdict.DELIVER:
            self.rule.on_delivered()
            self._has_new_messages = True
        elif verdict is Verdict.WAIT:
            cursor.parked.append(entry)
        else:
            record = Record(entry.location, cursor.generation, entry.key_id)
            if is_delayed:
                key_id = identify_delayed(entry.key_id, entry.location)
                record = Record(entry.location, cursor.generation, key_id, entry.deliver_at_ms, entry.hash32)
            self.rule.set_aside(record)
            # Forget the entry, because a claim reads it again. It has used none of the client's permits, so
            # the range may read another in its place.
            self._consumer.clear(entry, entry.unacknowledged)
            self._passed[cursor] = entry.offsets[0] + 1
            cursor.extra_permits = min(cursor.extra_permits + 1, MAX_EXTRA_PERMITS)
        return verdict is Verdict.DELIVER

    def _decide(self, cursor: Cursor, entry: DeliveredEntry, *, is_delayed: bool) -> Verdict:
        if cursor.parked or cursor.state is not State.READING or self.rule.confirmed_id < cursor.loaded_in:
            return Verdict.WAIT
        if is_delayed:
            return Verdict.SET_ASIDE if self.rule.can_record else Verdict.WAIT
        if entry.hash16 is None and self.rule.blocked:  # An encrypted batch can have any key.
            return Verdict.WAIT
        return self.rule.decide(entry.key_id)

    def on_all_sent(self) -> None:
        if self.rule.owed_messages:  # The ranges leave the rest of their turn to the next claim.
            self._changed.set()

    def hold_received(self, cursor: Cursor) -> None:
        """Take the entries that the client has received out of a range, unless it must wait for them.

        They become pending with this consumer as their holder, all or none. The range waits if one is an
        encrypted batch, if they are too many, or if a transaction has reserved one during a handover.
        """
        entries = [each for each in cursor.entries.values() if each.sending]
        # The next owner would wait for a transaction anyway, but the segment's children need not.
        is_handover = cursor.state is State.RELEASING
        must_wait = any(each.hash16 is None or (is_handover and each.reserved) for each in entries)
        if entries and not must_wait and self.rule.held_count + len(entries) <= MAX_HELD_MESSAGES:
            for entry in entries:
                self.rule.hold(Record(entry.location, cursor.generation, entry.key_id))
                del cursor.entries[entry.offsets[0]]
                entry.key, entry.fence = KeyRange(entry.key.segment_id), NO_RANGE  # Now it `is_held`.
            # A merge moves keys although nobody asked for them, so they can stay until the client reacts.
            self.rule.keeps_keys |= not is_handover
            self._consumer.store(cursor, passed=entries[-1].offsets[0] + 1)
            self._consumer.resume(cursor)
            self.give_back_moved()

    def on_acknowledged(self, entries: Iterable[DeliveredEntry]) -> None:
        for entry in entries:
            if entry.is_held and not entry.unacknowledged:
                self.rule.acknowledge(entry.key_id, entry.location)
        if self.rule.keeps_keys:
            self.let_keys_move()

    def let_keys_move(self) -> None:
        """Stop claiming for the held keys that have another owner, now that the client has reacted."""
        self.rule.keeps_keys = False
        self.give_back_moved()

    def give_back_moved(self) -> None:
        """Leave a moved key's unsent messages to its new owner, unless the client has a later one.

        Suppose that the consumer holds offsets 0 and 3 of such a key. If the client asks for 3 again, that
        message goes to the new owner. If it asks only for 0, it gets 0 itself, because it still has 3.
        """
        consumer = self._consumer
        moved = [
            each for each in consumer.outbox if each.is_held and each.unacknowledged and self._has_moved(each)
        ]
        if not moved or self.rule.keeps_keys:
            return
        kept = (each for each in consumer.entries.values() if each.is_sent or each.reserved)
        # The latest location of each key that the client has, or that a transaction has reserved.
        last = dict(sorted((each.key_id, each.location) for each in kept))
        firsts: dict[int, Location] = {}
        for entry in moved:
            if entry.location >= last.get(entry.key_id, entry.location):
                firsts.setdefault(entry.key_id, entry.location)
                consumer.clear(entry, entry.unacknowledged)
        for key_id, first in firsts.items():
            self.rule.give_back(key_id, first)

    def _has_moved(self, entry: DeliveredEntry) -> bool:
        """Return whether an entry has a key that is in none of the ranges that the consumer is reading."""
        return entry.hash32 is not None and not any(
            cursor.state is State.READING
            and key.has_hash(bucket_hash(entry.hash32))
            and key.segment_id in self._segments
            and self._segments[key.segment_id].contains(segment_hash(entry.hash32))
            for key, cursor in self._consumer.cursors.items()
        )

    # Requests

    def postpone_progress(self, ack: Ack) -> bool:
        """Keep a range's progress for the next request, if it may pass a message that is not recorded yet."""
        if not self.rule.is_confirmed:
            self._postponed.append(ack)
        return not self.rule.is_confirmed

    async def run(self) -> None:
        """Make requests until cancelled."""
        while True:
            self._changed.clear()
            wait_seconds = self.rule.next_request_at(has_room=self._has_room) - time.monotonic()
            if self.rule.owed_messages:  # A range can reach its end without delivering anything.
                wait_seconds = min(wait_seconds, CLAIM_SECONDS)
            if wait_seconds <= 0:
                async with self._syncing:
                    await self._sync()
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if wait_seconds == inf else wait_seconds):
                        await self._changed.wait()

    async def flush(self) -> None:
        """Store the changes so far, and the progress that waits for them."""
        if not self.rule.is_confirmed:
            async with self._syncing:
                if self.rule.request is not None:  # Its caller was cancelled.
                    await self._sync()
                if not self.rule.is_confirmed:
                    await self._sync()

    @property
    def _has_room(self) -> bool:
        """Whether to claim more: the last claim is sent, and the ranges have had their share or are idle."""
        if self.rule.owed_messages and (self._consumer.has_unsent or self._consumer.has_unread):
            return False
        has_unsent = any(each.is_held and each.unacknowledged for each in self._consumer.outbox)
        return not has_unsent and not self._consumer.is_closing

    async def _sync(self) -> None:
        """Make one request, or repeat an unanswered one. Then retry all that waited for the response."""
        consumer, request = self._consumer, self.rule.request or self._start_request()
        try:
            await consumer.flush_session()  # A key's earlier acknowledgements must precede its records.
            response, deliveries = await self._session.sync(request)
            if response.is_fenced or response.lost:
                raise ConsumerClosed(consumer_id=consumer.command.consumer_id)
            entries = [entry for each in deliveries for entry in await consumer.build_single_entries(each)]
        except Exception as error:
            consumer.fail(error)
            raise
        self._add_claimed(self.rule.on_response(response, time.monotonic()), entries)
        postponed, self._postponed = self._postponed, []
        for ack in postponed:
            consumer.request(ack)
        for cursor in consumer.cursors.values():
            if cursor.parked and cursor.state is State.READING:
                consumer.resume(cursor)
        self.give_back_moved()

    def _start_request(self) -> SyncRequest:
        consumer = self._consumer
        # The records are unconfirmed, so the frames of `store` come back through `postpone_progress`.
        for cursor in filter(consumer.is_current, self._passed):
            consumer.store(cursor, passed=self._passed[cursor])
        ranges = [RangeProgress(*key, each.generation) for key, each in consumer.cursors.items()]
        ranges += [
            RangeProgress(each.segment_id, each.hashes, each.generation, each.position, each.ranges)
            for each in self._postponed
        ]
        self._passed, self._postponed = {}, []
        max_messages = consumer.allowance.limit if self._has_room else 0
        if max_messages and self._has_new_messages:  # The ranges read one allowance in each turn.
            max_messages, self._has_new_messages = max(1, max_messages // NEW_PER_CLAIMED), False
        return self.rule.start_request(ranges, max_messages=max_messages, now=time.monotonic())

    def _add_claimed(self, claims: Sequence[Claim], entries: Sequence[DeliveredEntry]) -> None:
        found = {each.location: each for each in entries}
        for claim in claims:
            for location in claim.locations:
                if entry := found.get(location):
                    entry.key_id = claim.key_id
                    self._consumer.add(entry)
                else:  # It was deleted, or acknowledged on a peer.
                    self.rule.acknowledge(claim.key_id, location)
        if claims:
            self._consumer.requeue(())
