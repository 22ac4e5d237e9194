"""A V5 stream consumer's reader of one segment."""

import asyncio
import time
from itertools import takewhile
from uuid import UUID

from scalable.api.binary import schemas
from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Id, Pending, decode_ack_set
from scalable.api.binary.consumers.cursor import Cursor
from scalable.api.binary.consumers.delivery import DeliveredEntry, Selection
from scalable.api.binary.consumers.stream import StreamConsumer
from scalable.api.binary.entries import batch_entries
from scalable.api.binary.names import Target
from scalable.domain.entries import EntryId
from scalable.domain.errors import ConsumerBusy, ConsumerClosed, FeatureUnsupported
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.transactions import conflict_error
from scalable.metadata.subscriptions import is_transactional, mark_delivered, mark_transactional
from scalable.node.notifier import creation_key, notifier
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services import transactions
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import Ack, Delivery, HeldMessages, QueueDelivery

FIRST_SHARED_ENTRY_ID = 1 << 62
"""Above the entry ids that consist of a segment and an offset."""
RESUME_SECONDS = 60.0
"""A first delivery that comes later has only new messages."""
DROPPED_SECONDS = 5.0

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
        self._ledger_id = self._last_sent_us = 0
        self._last_cumulative: tuple[int, int, int] | None = None
        self._repeated_generation: int | None = None
        self._is_transactional = False
        self._opened_at = 0.0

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
        await self.follow(subscription)

    async def finish(self) -> None:
        await super().finish()
        # In a new generation, the next consumer waits for the transactions instead of repeating messages.
        if held := {entry.key: entry.fence for chosen in self.outcomes.held.values() for entry, _ in chosen}:
            await self._start_new_generation(held)

    async def closed(self) -> None:
        try:
            await super().closed()
        finally:
            if _by_name.get(self._key) is self:
                del _by_name[self._key]

    def can_read(self, key: KeyRange) -> bool:
        return key.is_whole != self.is_key_shared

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
            pending = wanted >> start & (1 << len(offsets)) - 1
            if pending and messages > len(offsets):  # An encrypted batch
                pending = (1 << messages) - 1
            if entry_id[1] <= cursor.through[0]:
                pending &= cursor.through[1] if entry_id[1] == cursor.through[0] else 0
            if pending:
                entries.append(
                    DeliveredEntry(entry_id, cursor.key, cursor.generation, offsets, messages, data, pending)
                )
        return entries

    def make_id(self, delivery: Delivery | QueueDelivery, fence: int, offset: int) -> Id:
        return EntryId.of(fence, delivery.segment_id, offset)

    def prepare(self, entry: DeliveredEntry) -> bool:
        if not super().prepare(entry):
            return False
        if self.is_key_shared:
            self._last_sent_us = max(self._last_sent_us + 1, time.time_ns() // 1_000)
            del self.entries[entry.id]
            entry.id = self._ledger_id, FIRST_SHARED_ENTRY_ID + self._last_sent_us
            self.entries[entry.id] = entry
        return True

    # Cumulative acknowledgements

    def acknowledge(self, command: commands.Ack) -> Pending:
        if not command.cumulative or self.is_key_shared or command.HasField("txnid_least_bits"):
            return super().acknowledge(command)
        for each in command.message_ids:
            cursor, named = self._cursor, EntryId(each.ledger_id, each.entry_id)
            if cursor and (cursor.generation, cursor.key.segment_id) == (each.ledger_id, named.segment_id):
                kept = decode_ack_set(each.ack_set)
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
    # After a reconnect, the client can have two copies of a message. In one generation, they have the same
    # id, so two transactions could each take one.

    async def before_first_delivery(self, cursor: Cursor) -> None:
        self._ledger_id = max(each.generation for each in self.owned.values())
        key = self.session.subscription.subscription_id, cursor.key.segment_id
        if self.is_key_shared or await node.call(mark_delivered, *key, generation=cursor.generation):
            return
        self._repeated_generation = cursor.generation
        if await node.call(is_transactional, *key):
            await self._start_new_generation({cursor.key: cursor.generation})
            raise ConsumerClosed(consumer_id=self.command.consumer_id)
        if time.monotonic() - self._opened_at < RESUME_SECONDS:
            self.spawn(self._restart_if_dropped(cursor))

    async def _restart_if_dropped(self, cursor: Cursor) -> None:
        """If an ACK was lost, the client drops its messages as duplicates, and never sends it again.

        A later ACK covers them, but none follows at the end of a segment or during a handover.
        """
        was_awaited = False
        while self.is_current(cursor) and self._last_cumulative is None:
            if was_awaited and cursor.is_awaited:
                await self._start_new_generation({cursor.key: cursor.generation})
                return
            was_awaited = cursor.is_awaited
            await asyncio.sleep(DROPPED_SECONDS)

    async def before_hold(self, transaction: UUID, cursors: list[HeldMessages]) -> None:
        """Raise TransactionConflict if the segment's first transaction comes after a repeated delivery."""
        if self.is_key_shared:
            return
        held = cursors[0]
        if not self._is_transactional:
            await node.call(mark_transactional, self.session.subscription.subscription_id, held.segment_id)
            self._is_transactional = True
        if held.fence == self._repeated_generation:
            await self._start_new_generation({KeyRange(held.segment_id): held.fence})
            raise conflict_error(transaction, held.segment_id, "superseded")

    async def _start_new_generation(self, generations: dict[KeyRange, int]) -> None:
        await node.call(
            transactions.redeliver_owned,
            subscription=self.session.subscription,
            consumer=self.member_name,
            generations=generations,
        )

    # Transactions

    def hold(self, transaction: UUID, command: commands.Ack) -> Pending:
        if self.is_key_shared:
            return super().hold(transaction, command)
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
            return self.store_hold(transaction, [])
        return self._require_earlier(transaction, last)

    async def _require_earlier(self, transaction: UUID, last: commands.MessageId) -> None:
        """Raise TransactionConflict unless the message was acknowledged before this consumer opened."""
        cursor = self._cursor
        if cursor is not None and cursor.start is None:  # An empty acknowledgement returns the position.
            self.request(Ack(segment_id=cursor.key.segment_id, generation=cursor.generation, position=0))
            await self.flush()
        start = -1 if cursor is None else cursor.stored if cursor.start is None else cursor.start
        if last.entry_id >= FIRST_SHARED_ENTRY_ID or _acknowledged_end(last) > start:
            raise conflict_error(transaction, self.segment_id or 0, "superseded")


def _select_through(cursor: Cursor, last: commands.MessageId) -> Selection:
    """Return the pending messages up to and including `last`, except those that a transaction holds."""
    entries = takewhile(lambda entry: entry.id[1] <= last.entry_id, cursor.entries.values())
    kept = {last.entry_id: decode_ack_set(last.ack_set)}
    return [
        (each, bits) for each in entries if (bits := each.pending & ~each.held & ~kept.get(each.id[1], 0))
    ]


def _acknowledged_end(last: commands.MessageId) -> int:
    """Return the offset after the last message that a cumulative ACK covers."""
    kept = decode_ack_set(last.ack_set)
    count = (kept & -kept).bit_length() - 1 if kept else last.batch_size or 1
    return EntryId(last.ledger_id, last.entry_id).offset + count
