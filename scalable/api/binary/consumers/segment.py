"""A V5 stream consumer's reader of one segment."""

import asyncio
import time
from datetime import timedelta
from functools import partial
from itertools import takewhile
from uuid import UUID

from scalable.api.binary import schemas
from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.allowance import Allowance
from scalable.api.binary.consumers.base import Continuation, Id, decode_ack_set
from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import DeliveredEntry, Selection
from scalable.api.binary.consumers.stream import StreamConsumer
from scalable.api.binary.entries import batch_entries
from scalable.api.binary.names import Target
from scalable.api.binary.topics import identify_client
from scalable.domain.entries import EntryId
from scalable.domain.errors import ConsumerBusy, ConsumerClosed, FeatureUnsupported
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.transactions import conflict_error
from scalable.metadata.subscriptions import (
    LastDelivery,
    SubscriptionRecord,
    mark_delivered,
    mark_transactional,
    read_last_delivery,
    read_reset_wait,
)
from scalable.node.notifier import creation_key, notifier
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services import transactions
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import Ack, Delivery, QueueDelivery, ReservedMessages

FIRST_SHARED_ENTRY_ID = 1 << 62
"""Above the entry ids that consist of a segment and an offset."""
RESUME_SECONDS = 60.0
"""A first delivery that comes later has only new messages."""
REOPENING_SECONDS = 2.0
"""How long a new consumer postpones a release to find messages that the client may still have."""
RESUBSCRIBE_SECONDS = 1.0
"""How long the client gets to subscribe as Key_Shared before its consumer releases the parts."""
QUIET_SECONDS = 0.5
"""The shortest time without a conflict before a reset."""
RESET_SECONDS = 30.0
"""How long a consumer waits for a reset that is due, and the longest time without a conflict before it."""
LOST_ACK_SECONDS = 10.0
"""How long a client that has reconnected may hold up its segment before it gets the last entry again."""
FIRST_DOUBLING_SECONDS = 0.25
"""The client's permits say nothing about its application, so they cannot lift the allowance."""

_by_name: dict[tuple[TopicName, str, str], "SegmentConsumer"] = {}
"""This node's consumers by topic, subscription and name."""


class SegmentConsumer(StreamConsumer):
    """Delivers the segment while the controller assigns it to the consumer, and is idle otherwise.

    The client subscribes as Exclusive to a whole segment, and as Key_Shared to a divided one. It acknowledges
    by comparing ids, so they must ascend, also from one of these consumers to the next. The ledger id is the
    segment's highest generation. It rises with every replay, which fences the ids of earlier deliveries.
    Key ranges are read independently, so their entry ids have the time of delivery.
    """

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self.is_key_shared = command.sub_type == commands.SubType.KEY_SHARED
        self._key = self.topic, command.subscription, self.name
        self._reader = repr((identify_client(connection, command.request_id), self.name, command.consumer_id))
        self._earlier_delivery = LastDelivery()
        self._ledger_id = self._last_sent_us = 0
        self._last_cumulative: tuple[int, int, int] | None = None
        self._repeated_generation: int | None = None
        self._is_transactional = False
        self._opened_at = self._refused_at = self._reset_at = 0.0
        self._reopened: set[Cursor] = set()
        self._resumed_generation: int | None = None
        self._ended: Cursor | None = None
        self.allowance = Allowance(FIRST_DOUBLING_SECONDS)

    async def open(self) -> None:
        if self.name == self.member_name or self.command.sub_type == commands.SubType.FAILOVER:
            remedy = "Use a V5 consumer, or subscribe to the topic's persistent:// name."
            raise FeatureUnsupported(feature="classic subscriptions to one segment", remedy=remedy)

        await self.session.authorize()
        await schemas.admit_consumer(self.connection, self.topic, self.command)

        # Only this command has the start position, so the controller session waits for it.
        subscription = await node.call(
            subscriptions.create_subscription,
            name=self.topic,
            subscription=self.command.subscription,
            kind=SubscriptionType.STREAM,
            start=self.initial_position,
            replicated=self.command.replicate_subscription_state,
            subject=self.subject,
            joining=True,
        )
        notifier.fire(creation_key(subscription.incarnation, subscription.name))

        while previous := _by_name.get(self._key):
            if not previous.is_closing and not previous.connection.is_closed:
                raise ConsumerBusy(subscription=subscription.name)
            await previous.close()  # It stores its last acknowledgements.
        _by_name[self._key] = self

        self._opened_at = time.monotonic()
        if not self.is_key_shared:
            self._earlier_delivery = await node.call(
                read_last_delivery, subscription.subscription_id, self.segment_id or 0
            )
            self._resumed_generation = await self._find_interrupted_division(subscription)

        await self.follow(subscription)
        self.spawn(self._end_reopening())

    async def finish(self) -> None:
        await super().finish()
        # In a new generation, the next consumer waits for the transactions instead of repeating messages.
        if reserved := {
            entry.key: entry.fence for chosen in self.outcomes.reserved.values() for entry, _ in chosen
        }:
            await self._start_new_generation(reserved)
        if self.error and self._is_transactional and any(each.is_awaited for each in self.cursors.values()):
            await self._request_reset(QUIET_SECONDS + min(2 * self.allowance.latency_seconds, RESET_SECONDS))

    async def closed(self) -> None:
        try:
            await super().closed()
        finally:
            if _by_name.get(self._key) is self:
                del _by_name[self._key]

    def can_read(self, key: KeyRange) -> bool:
        return key.is_whole != self.is_key_shared

    def follow_ownership(self) -> None:
        if (generation := self._resumed_generation) is not None:
            self._resumed_generation = None
            self.acquire(KeyRange(self.segment_id or 0), generation)

        super().follow_ownership()
        if self._list_unreadable():
            self.call_later("unreadable", RESUBSCRIBE_SECONDS, self._release_unreadable)

    def _list_unreadable(self) -> list[Cursor]:
        """Return the owned parts of a divided segment, if the client has subscribed to the whole of it."""
        return [
            Cursor(key, each.generation)
            for key, each in self.owned.items()
            if each.owner == self.member_name and not self.is_key_shared and not self.cursors
        ]

    def _release_unreadable(self) -> None:
        """The client learns of a division only after a release, even if it has received nothing."""
        for cursor in self._list_unreadable():
            self.release_range(cursor)

    async def build_entries(self, cursor: Cursor, delivery: Delivery) -> list[DeliveredEntry]:
        if self.is_key_shared:
            return await super().build_entries(cursor, delivery)
        # The client skips the acknowledged messages. Cutting them out would change the ids.
        base, entries = delivery.base_offset, []
        wanted = -1 << max(delivery.first_offset, cursor.end, base) - base
        if delivery.positions:
            wanted &= sum(1 << each for each in delivery.positions) | -1 << delivery.stored_count
        for start, end, messages, data in await batch_entries(delivery.stored_batch or delivery.batch):
            entry_id, offsets = (
                self.make_id(delivery, cursor.generation, base + start),
                range(base + start, base + end),
            )
            unacknowledged = wanted >> start & (1 << len(offsets)) - 1
            if unacknowledged and messages > len(offsets):  # An encrypted batch
                unacknowledged = (1 << messages) - 1
            if entry_id[1] <= cursor.through[0]:
                unacknowledged &= cursor.through[1] if entry_id[1] == cursor.through[0] else 0
            if unacknowledged:
                entries.append(
                    DeliveredEntry(
                        entry_id, cursor.key, cursor.generation, offsets, messages, data, unacknowledged
                    )
                )
        return entries

    def make_id(self, delivery: Delivery | QueueDelivery, fence: int, offset: int) -> Id:
        return EntryId.of(fence, delivery.segment_id, offset)

    def prepare(self, entry: DeliveredEntry) -> bool:
        if not super().prepare(entry):
            return False

        if self.is_key_shared:
            self._assign_next_id(entry)
        return True

    def _assign_next_id(self, entry: DeliveredEntry) -> None:
        """Give an entry a higher id than all earlier ones, or the client would drop it as a duplicate."""
        self._last_sent_us = max(self._last_sent_us + 1, time.time_ns() // 1_000)
        del self.entries[entry.id]
        entry.id = self._ledger_id, FIRST_SHARED_ENTRY_ID + self._last_sent_us
        self.entries[entry.id] = entry

    # Handovers across a reconnect
    #
    # The application's queue survives, so the client can still have messages of a range that it must release.
    # They are sent again first. Their acknowledgement then shows that the earlier copies are finished too.

    async def _find_interrupted_division(self, subscription: SubscriptionRecord) -> int | None:
        """Return the generation in which the client was reading the whole segment when it was divided."""
        owned = await node.coalesced.owned(subscription, self.list_used_segments())
        generation = self._earlier_delivery.generation
        parts = [
            each for key, each in owned.items() if key.segment_id == self.segment_id and not key.is_whole
        ]
        return generation if {each.generation for each in parts} == {generation} else None

    def set_releasing(self, cursor: Cursor, is_releasing: bool) -> None:
        """Like the base method, but a reopened range first sends its messages again."""
        is_early = cursor in self._reopened and cursor.start is None
        super().set_releasing(cursor, (is_releasing and not is_early) or cursor is self._ended)

    def on_acquired(self, cursor: Cursor) -> None:
        """Note a range of which the client may still have messages from before it reconnected."""
        earlier = self._earlier_delivery  # Only deliveries of whole segments are recorded.
        was_delivered = earlier.generation == cursor.generation or earlier.reader == self._reader
        if not self.is_active and self.can_read(cursor.key) and (self.is_key_shared or was_delivered):
            self._reopened.add(cursor)

    async def _end_reopening(self) -> None:
        """A paused subscription sends nothing again, so the reopening starts anew when it is resumed."""
        while True:
            await self.wait_until_resumed()
            self._opened_at = time.monotonic()
            await asyncio.sleep(REOPENING_SECONDS)
            if not self.is_paused:
                break

        self._reopened.clear()
        self.follow_ownership()

    # Cumulative acknowledgements

    def acknowledge(self, command: commands.Ack) -> Continuation:
        if not command.cumulative or self.is_key_shared or command.HasField("txnid_least_bits"):
            return super().acknowledge(command)
        for each in command.message_ids:
            cursor, named = self._cursor, EntryId(each.ledger_id, each.entry_id)
            if cursor is None or cursor.generation != each.ledger_id:
                continue
            if each.entry_id >= FIRST_SHARED_ENTRY_ID:  # The last entry was repeated.
                if (each.ledger_id, each.entry_id) in self.entries:
                    self.settle(_select_through(cursor, each))
            elif cursor.key.segment_id == named.segment_id:
                kept, self.keeps_data = decode_ack_set(each.ack_set), False
                self._last_cumulative = each.ledger_id, each.entry_id, kept
                if each.entry_id >= cursor.through[0]:
                    cursor.through = each.entry_id, kept
                self.settle(_select_through(cursor, each))
                if not cursor.entries:
                    self.store(cursor, at_least=named.offset)
        return self.confirm() if command.HasField("request_id") else None

    @property
    def _cursor(self) -> Cursor | None:
        return self.cursors.get(KeyRange(self.segment_id or 0))

    # Repeated deliveries
    #
    # After a reconnect or an abort, the client can have two copies of a message. A cumulative ACK does not
    # show whether a transaction took one or both, so the member must first reset the client.

    async def before_first_delivery(self, cursor: Cursor) -> None:
        """Record the delivery, and reset a transactional client that may already have these messages."""
        is_first, self._ledger_id = not self._ledger_id, max(each.generation for each in self.owned.values())

        subscription_id = self.session.subscription.subscription_id
        if is_first and await node.call(read_reset_wait, subscription_id, self.member_name) is not None:
            await self._request_reset()

        if self.is_key_shared:
            return
        key = subscription_id, cursor.key.segment_id
        last = await node.call(mark_delivered, *key, generation=cursor.generation, reader=self._reader)
        is_repeated = last.generation >= cursor.generation
        if last.is_transactional and (is_repeated or (is_first and last.reader == self._reader)):
            await self._request_reset()

        if not is_repeated:
            return
        self._repeated_generation = cursor.generation
        is_resuming = time.monotonic() - self._opened_at < RESUME_SECONDS
        self.keeps_data = is_resuming and self._last_cumulative is None
        self.spawn(self._repair_lost_ack(cursor))

    async def _request_reset(self, quiet_seconds: float = 0.0) -> None:
        """Send nothing more, and have the member reset the client, no sooner than after `quiet_seconds`."""
        if (now := time.monotonic()) + quiet_seconds <= self._reset_at:
            return

        wait = timedelta(seconds=2 * quiet_seconds)  # The margin saves most writes.
        self._reset_at = now + wait.total_seconds()
        # If the client misses the reset, its next consumer asks again.
        error = ConsumerClosed(consumer_id=self.command.consumer_id)
        self.call_later("reset", wait.total_seconds() + RESET_SECONDS, partial(self.fail, error))

        await node.call(transactions.plan_reset, self.session.subscription, self.member_name, wait)

    def may_send(self) -> bool:
        return not self._reset_at and super().may_send()

    async def _refuse_outdated(self, transaction: UUID) -> None:
        """Let the application work off such messages before the reset, during which a slow one would hang."""
        last_at, self._refused_at = (
            max(self._refused_at, self.acknowledged_at, self._opened_at),
            time.monotonic(),
        )
        await self._request_reset(QUIET_SECONDS + min(self._refused_at - last_at, RESET_SECONDS))
        raise conflict_error(transaction, self.segment_id or 0, "superseded")

    async def _repair_lost_ack(self, cursor: Cursor) -> None:
        """If an ACK was lost, the client drops its messages as duplicates, and never sends it again.

        A later ACK covers them, but none follows while the segment drains, unless an entry has a higher id.
        """
        while self.keeps_data and self.is_current(cursor):
            was_draining = cursor.is_draining
            await asyncio.sleep(LOST_ACK_SECONDS)

            is_stalled = was_draining and cursor.is_draining and cursor.is_awaited and not self.outbox
            if is_stalled and self._last_cumulative is None and self.permits > 0 and not self.is_paused:
                await self._repeat_last_entry(cursor)

    async def _repeat_last_entry(self, cursor: Cursor) -> None:
        """Provoke a cumulative ACK with a new id. Without the entry's data, restart the range instead."""
        self.keeps_data = False
        entry = next(each for each in reversed(cursor.entries.values()) if each.is_sent)

        if entry.data:
            if cursor.state is State.RELEASING:  # The client would drop all further ids of this generation.
                self._ended = cursor
            self._assign_next_id(entry)
            self.send_entry(
                entry.id, entry.data, messages=entry.messages, unacknowledged=entry.unacknowledged
            )
        else:
            await self._start_new_generation({cursor.key: cursor.generation})

    async def before_reservation(self, transaction: UUID, cursors: list[ReservedMessages]) -> None:
        """Raise TransactionConflict if the segment's first transaction comes after a repeated delivery."""
        if self.is_key_shared:
            self._is_transactional = True
            return

        reserved = cursors[0]
        if not self._is_transactional:
            await node.call(
                mark_transactional, self.session.subscription.subscription_id, reserved.segment_id
            )
            self._is_transactional = True

        if reserved.fence == self._repeated_generation:
            await self._refuse_outdated(transaction)

    async def _start_new_generation(self, generations: dict[KeyRange, int]) -> None:
        await node.call(
            transactions.redeliver_owned,
            subscription=self.session.subscription,
            consumer=self.member_name,
            generations=generations,
        )

    # Transactions

    def acknowledge_in_transaction(self, transaction: UUID, command: commands.Ack) -> Continuation:
        if self.is_key_shared:
            is_current = all(self.select([each]) for each in command.message_ids)
            return (
                super().acknowledge_in_transaction(transaction, command)
                if is_current
                else self._refuse_outdated(transaction)
            )

        if not command.cumulative or len(command.message_ids) != 1:
            remedy = "Acknowledge cumulatively."
            raise FeatureUnsupported(feature="individual acknowledgements of a stream", remedy=remedy)

        last, cursor = command.message_ids[0], self._cursor
        named = last.ledger_id, last.entry_id, decode_ack_set(last.ack_set)
        is_known = (last.ledger_id, last.entry_id) in self.entries
        if cursor and is_known and (chosen := _select_through(cursor, last)):
            self._last_cumulative = named
            return self.reserve(transaction, chosen)

        # Each ACK of the client names the last message of every segment, also of those with nothing new.
        if named == self._last_cumulative:
            return self.store_reservation(transaction, [])
        return self._require_earlier(transaction, last)

    async def _require_earlier(self, transaction: UUID, last: commands.MessageId) -> None:
        """Raise TransactionConflict unless the message was acknowledged before this consumer opened."""
        cursor = self._cursor
        if cursor is not None and cursor.start is None:  # An empty acknowledgement returns the position.
            self.request(Ack(segment_id=cursor.key.segment_id, generation=cursor.generation, position=0))
            await self.flush()

        start = -1 if cursor is None else cursor.stored if cursor.start is None else cursor.start
        if last.entry_id >= FIRST_SHARED_ENTRY_ID or _acknowledged_end(last) > start:
            await self._refuse_outdated(transaction)


def _select_through(cursor: Cursor, last: commands.MessageId) -> Selection:
    """Return the messages up to and including `last` that are neither acknowledged nor reserved."""
    entries = takewhile(lambda entry: entry.id[1] <= last.entry_id, cursor.entries.values())
    if last.entry_id >= FIRST_SHARED_ENTRY_ID:  # The id of a repeated entry is also above the unsent ones.
        entries = takewhile(lambda entry: entry.is_sent, entries)
    kept = {last.entry_id: decode_ack_set(last.ack_set)}
    return [
        (each, bits)
        for each in entries
        if (bits := each.unacknowledged & ~each.reserved & ~kept.get(each.id[1], 0))
    ]


def _acknowledged_end(last: commands.MessageId) -> int:
    """Return the offset after the last message that a cumulative ACK covers."""
    kept = decode_ack_set(last.ack_set)
    count = (kept & -kept).bit_length() - 1 if kept else last.batch_size or 1
    return EntryId(last.ledger_id, last.entry_id).offset + count
