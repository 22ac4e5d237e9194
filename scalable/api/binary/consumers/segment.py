"""A V5 stream consumer's reader of one segment.

Apache's V5 client opens one Pulsar consumer for each segment that its member is assigned, in
`scalable.api.binary.controller`. `StreamConsumer` reads what the member owns of that segment, and hands it
over. This module adds what the V5 client needs because of two of its habits:

* It compares ids. It drops a message whose id is below its last cumulative acknowledgement, and tells nobody.
* Its application's queue survives a reconnect. A new consumer cannot know which messages are still in there.

Terms:

* The *member* represents the client in its group. The controller assigns it *ranges* of a segment's keys.
* The client subscribes as Exclusive to a *whole* segment, and acknowledges cumulatively. It subscribes as
  Key_Shared to a *divided* segment, whose ranges are its *parts*, and acknowledges each message.
* A range's *generation* rises with each new owner, seek or abort, but not with a reconnect.
* A range *drains* while its next owner or the segment's children wait for its acknowledgements.
* An *entry* is a message or a batch. Its id is a ledger id and an entry id. An *ack set* has a bit for each
  of its messages, which is set if the message is unacknowledged.
* A message is *reserved* while an open transaction has acknowledged it.
* A *reopened* range is one that the client was reading before it reconnected.
* A message in the client's queue is *outdated* if an abort or a reconnect has made the node send it again.
* A *reset* rids the client of outdated messages. This consumer plans it, and the member carries it out.

Invariants:

* A member has at most one consumer per segment.
* Ids ascend, also from one consumer to the next, unless a reconnect repeats an entry in its generation.
* A reopened range sends its unacknowledged messages again before it is released.
* A transaction cannot acknowledge an outdated message. After planning a reset, the consumer sends nothing.

Example: the client has received offsets 0 to 2 of a whole segment in generation 5. It reconnects, while the
controller moves the segment to another member.

1. `on_acquired` finds that generation 5 has been delivered before, so the range is reopened.
2. `set_releasing` postpones the handover, and the consumer sends 0 to 2 again, with the same ids.
3. The application acknowledges 2, whichever copy it has. `acknowledge` settles all three messages.
4. The client has nothing left, so the consumer releases the range.

See docs/design/pulsar.md#consumers-of-pulsars-clients.
"""

import asyncio
import time
from datetime import timedelta
from functools import partial
from uuid import UUID

from scalable.api.binary import schemas
from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Continuation, Id, decode_ack_set
from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import DeliveredEntry, Selection
from scalable.api.binary.consumers.prefetch_limit import PrefetchLimit
from scalable.api.binary.consumers.stream import StreamConsumer
from scalable.api.binary.entries import batch_entries
from scalable.api.binary.names import Target
from scalable.api.binary.topics import identify_client
from scalable.domain.entries import EntryId
from scalable.domain.errors import ConsumerClosed, FeatureUnsupported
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
"""The base of the entry ids that `_assign_next_id` gives out. The ids that contain an offset are lower."""
RESUME_SECONDS = 60.0
"""If a consumer's first delivery comes later than this, it has only messages that are new to the client."""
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
"""The client's permits say nothing about its application, so they cannot lift the prefetch limit."""

_by_name: dict[tuple[TopicName, str, str], SegmentConsumer] = {}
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
        self.session.needs_whole_entries = not self.is_key_shared
        self.prefetch_limit = PrefetchLimit(FIRST_DOUBLING_SECONDS)
        self._registry_key = self.topic, command.subscription, self.name
        self._reader_identity = repr(
            (identify_client(connection, command.request_id), self.name, command.consumer_id)
        )
        """Identifies the client's consumer object, which stays the same when it reconnects."""

        self._ledger_id = 0
        """The segment's highest generation, from the first delivery on."""
        self._last_sent_us = 0
        self._last_cumulative: tuple[int, int, int] | None = None
        """The ledger id, entry id and ack set of the last cumulative ACK."""

        self._opened_at = 0.0
        self._earlier_delivery = LastDelivery()
        """The last delivery of the whole segment before this consumer opened."""
        self._reopened: set[Cursor] = set()
        """The reopened ranges. Until `_end_reopening`, none is released before it has delivered something."""
        self._undivided_generation: int | None = None
        """The generation in which to read the whole segment once more, although it has been divided."""
        self._repeated_generation: int | None = None
        """The generation whose messages an earlier consumer has delivered too."""
        self._final_cursor: Cursor | None = None
        """A cursor whose handover can no longer be cancelled, because its last entry was repeated."""

        self._is_transactional = False
        """Whether the client has acknowledged in a transaction through this consumer."""
        self._refused_at = 0.0
        """When a transaction last tried to acknowledge an outdated message."""
        self._reset_at: float | None = None
        """When the planned reset is due."""

    def estimate_prefetch_limit(self) -> int:
        # The client returns its permits before the application has taken the messages.
        return self.prefetch_limit.most_queued

    async def open(self) -> None:
        """Take the place of the member's previous consumer of the segment, and start reading.

        Raises ConsumerBusy if that consumer is still connected.
        """
        has_segment_suffix = self.name != self.member_name  # Only the V5 client adds one.
        if not has_segment_suffix or self.command.sub_type == commands.SubType.FAILOVER:
            remedy = "Use a V5 consumer, or subscribe to the topic's persistent:// name."
            raise FeatureUnsupported(feature="classic subscriptions to one segment", remedy=remedy)

        await self.session.authorize()
        await schemas.admit_consumer(self.connection, self.topic, self.command)

        # Only this command has the start position, so it creates the subscription. The member waits for that.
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

        # A loop, because another new consumer can take the name while the previous one closes.
        while previous := _by_name.get(self._registry_key):
            await self.displace(previous)
        _by_name[self._registry_key] = self

        self._opened_at = time.monotonic()
        if not self.is_key_shared:
            self._earlier_delivery = await node.call(
                read_last_delivery, subscription.subscription_id, self.segment_id or 0
            )
            self._undivided_generation = await self._find_interrupted_division(subscription)

        await self.follow(subscription)
        self.spawn(self._end_reopening())

    async def finish(self) -> None:
        """Store the last acknowledgements, and prepare for the client's next consumer of the segment.

        Only a client that uses transactions needs preparation: a new generation for each range with reserved
        messages, and a reset if an error has closed this consumer while the client still has messages.
        """
        await super().finish()

        # Each watched transaction has a selection of the entries that it has reserved. An entry's `key` is
        # its range, and its `fence` is the generation in which it was read.
        reserved_generations: dict[KeyRange, int] = {}
        for selection in self.outcomes.reserved.values():
            for entry, _ in selection:
                reserved_generations[entry.key] = entry.fence
        # In the same generation, the next consumer would send the reserved messages again. In a new one, it
        # does not start reading until the transactions have ended.
        if reserved_generations:
            await self._start_new_generation(reserved_generations)

        # After an error, the client subscribes again, and the messages that it still has become outdated. The
        # application gets time to work them off before the reset: twice its latency for one message.
        if self.error and self._is_transactional:
            has_messages = any(cursor.is_awaited for cursor in self.cursors.values())
            if has_messages:
                working_seconds = min(2 * self.prefetch_limit.latency_seconds, RESET_SECONDS)
                await self._request_reset(QUIET_SECONDS + working_seconds)

    async def closed(self) -> None:
        try:
            await super().closed()
        finally:
            if _by_name.get(self._registry_key) is self:
                del _by_name[self._registry_key]

    def can_read(self, key: KeyRange) -> bool:
        """Return whether a range suits the client: a part for Key_Shared, or else the whole segment."""
        return key.is_whole != self.is_key_shared

    def follow_ownership(self) -> None:
        """Bring the cursors in line with `owned`, also if the client has missed a division."""
        # The client may still have messages from before the division. The whole segment is read once more, so
        # that the client can acknowledge them before the parts are released.
        if (generation := self._undivided_generation) is not None:
            self._undivided_generation = None
            self.acquire(KeyRange(self.segment_id or 0), generation)

        super().follow_ownership()
        if self._list_unreadable():
            self.call_later("unreadable", RESUBSCRIBE_SECONDS, self._release_unreadable)

    def _list_unreadable(self) -> list[Cursor]:
        """Return the owned parts of a divided segment, if the client has subscribed to the whole of it."""
        if self.is_key_shared or self.cursors:
            return []

        return [
            Cursor(key_range, ownership.generation)
            for key_range, ownership in self.owned.items()
            if ownership.owner == self.member_name
        ]

    def _release_unreadable(self) -> None:
        """Release the parts that the client cannot read. Only then is the client told of the division."""
        for cursor in self._list_unreadable():
            self.release_range(cursor)

    async def build_entries(self, cursor: Cursor, delivery: Delivery) -> list[DeliveredEntry]:
        """Return the entries of a delivery: single messages for Key_Shared, or else the stored entries."""
        if self.is_key_shared:
            return await super().build_entries(cursor, delivery)

        # The entries stay whole, because cutting messages out would change their ids. The client skips the
        # messages that their ack sets exclude.
        base_offset = delivery.base_offset
        unread = _mask_unread(cursor, delivery)

        entries = []
        for start, end, messages, data in await batch_entries(delivery.stored_batch or delivery.batch):
            message_id = self.make_id(delivery, cursor.generation, base_offset + start)
            offsets = range(base_offset + start, base_offset + end)

            # These are the bits of `unread` for the entry's own records.
            unacknowledged = (unread >> start) & ((1 << len(offsets)) - 1)
            # An encrypted batch has one offset, but needs a bit for each of its messages.
            if unacknowledged and messages > len(offsets):
                unacknowledged = (1 << messages) - 1

            # After a reconnect, the client can acknowledge an entry before the node has read it again.
            _, entry_id = message_id
            if entry_id < cursor.last_ack_entry_id:
                unacknowledged = 0
            elif entry_id == cursor.last_ack_entry_id:
                unacknowledged &= cursor.last_ack_set

            if unacknowledged:
                entries.append(
                    DeliveredEntry(
                        message_id, cursor.key, cursor.generation, offsets, messages, data, unacknowledged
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
        """Return the generation in which the client was reading the whole segment when it was divided.

        Parts keep the generation of their range until they are released. So if all parts have the generation
        of the last whole delivery, none has been released yet. Otherwise, return None.
        """
        owned = await node.coalesced.owned(subscription, self.list_used_segments())

        generation = self._earlier_delivery.generation
        part_generations = {
            ownership.generation
            for key_range, ownership in owned.items()
            if key_range.segment_id == self.segment_id and not key_range.is_whole
        }
        return generation if part_generations == {generation} else None

    def set_releasing(self, cursor: Cursor, is_releasing: bool) -> None:
        """Start or cancel a handover, with two exceptions.

        The handover of `_final_cursor` cannot be cancelled. That of a reopened range does not start until
        the range has delivered something, which sets `cursor.start`.
        """
        if cursor is self._final_cursor:
            is_releasing = True
        elif cursor in self._reopened and cursor.start is None:
            is_releasing = False
        super().set_releasing(cursor, is_releasing)

    def on_acquired(self, cursor: Cursor) -> None:
        """Note a range of which the client may still have messages from before it reconnected."""
        earlier = self._earlier_delivery  # Only deliveries of whole segments are recorded.
        was_delivered = earlier.generation == cursor.generation or earlier.reader == self._reader_identity
        may_have_messages = self.is_key_shared or was_delivered

        # A range that is acquired after the consumer has opened is new to the client.
        if not self.is_active and self.can_read(cursor.key) and may_have_messages:
            self._reopened.add(cursor)

    async def _end_reopening(self) -> None:
        """Stop waiting for the reopened ranges to deliver something, after `REOPENING_SECONDS`.

        A paused subscription sends nothing, so that time starts again when the subscription is resumed.
        """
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

        for message_id in command.message_ids:
            self._acknowledge_through(message_id)
        return self.confirm() if command.HasField("request_id") else None

    def _acknowledge_through(self, last: commands.MessageId) -> None:
        """Apply a cumulative ACK, unless it belongs to the delivery of an earlier generation."""
        cursor = self._whole_cursor
        if cursor is None or cursor.generation != last.ledger_id:
            return

        if last.entry_id >= FIRST_SHARED_ENTRY_ID:  # `_repeat_last_entry` has given the entry this id.
            if (last.ledger_id, last.entry_id) in self.entries:
                self.settle(_select_through(cursor, last))
            return

        last_id = EntryId(last.ledger_id, last.entry_id)
        if last_id.segment_id != cursor.key.segment_id:
            return

        ack_set = decode_ack_set(last.ack_set)
        self.keeps_data = False  # This ACK also covers a lost one, so no entry needs to be repeated.
        self._last_cumulative = last.ledger_id, last.entry_id, ack_set
        # `build_entries` applies this ACK to the entries that have not been read again yet.
        if last.entry_id >= cursor.last_ack_entry_id:
            cursor.last_ack_entry_id = last.entry_id
            cursor.last_ack_set = ack_set

        self.settle(_select_through(cursor, last))
        if not cursor.entries:  # After a reconnect, the ACK can be ahead of the deliveries.
            self.store(cursor, at_least=last_id.offset)

    @property
    def _whole_cursor(self) -> Cursor | None:
        """The cursor of the whole segment, if the consumer is reading it."""
        return self.cursors.get(KeyRange(self.segment_id or 0))

    # Repeated deliveries
    #
    # After a reconnect or an abort, the client can have two copies of a message. A cumulative ACK does not
    # show whether a transaction took one or both, so the member must first reset the client.

    async def before_first_delivery(self, cursor: Cursor) -> None:
        """Record the delivery of a whole segment, and prepare for messages that the client may already have.

        A client that uses transactions is reset. If the generation has been delivered before, the client may
        also drop the messages as duplicates without a word, which `_repair_lost_ack` watches for.
        """
        is_first_range = self._ledger_id == 0
        self._ledger_id = max(ownership.generation for ownership in self.owned.values())

        subscription_id = self.session.subscription.subscription_id
        if is_first_range:
            planned_wait = await node.call(read_reset_wait, subscription_id, self.member_name)
            if planned_wait is not None:  # Another consumer of the member has planned a reset.
                await self._request_reset()

        if self.is_key_shared:
            return

        previous = await node.call(
            mark_delivered,
            subscription_id,
            cursor.key.segment_id,
            generation=cursor.generation,
            reader=self._reader_identity,
        )
        is_repeated = previous.generation >= cursor.generation
        has_reconnected = is_first_range and previous.reader == self._reader_identity
        if previous.is_transactional and (is_repeated or has_reconnected):
            await self._request_reset()

        if not is_repeated:
            return

        self._repeated_generation = cursor.generation
        is_resuming = time.monotonic() - self._opened_at < RESUME_SECONDS
        # `_repeat_last_entry` needs the data, but only while the client has acknowledged nothing here.
        self.keeps_data = is_resuming and self._last_cumulative is None
        self.spawn(self._repair_lost_ack(cursor))

    async def _request_reset(self, quiet_seconds: float = 0.0) -> None:
        """Send nothing more, and have the member reset the client, no sooner than after `quiet_seconds`.

        A later call can postpone the reset, but never brings it forward.
        """
        now = time.monotonic()
        if self._reset_at is not None and now + quiet_seconds <= self._reset_at:
            return

        wait = timedelta(seconds=2 * quiet_seconds)  # With this margin, most further calls need no write.
        self._reset_at = now + wait.total_seconds()

        # If the client misses the reset, its next consumer asks again.
        error = ConsumerClosed(consumer_id=self.command.consumer_id)
        self.call_later("reset", wait.total_seconds() + RESET_SECONDS, partial(self.fail, error))

        await node.call(transactions.plan_reset, self.session.subscription, self.member_name, wait)

    def may_send(self) -> bool:
        return self._reset_at is None and super().may_send()

    async def _refuse_outdated(self, transaction: UUID) -> None:
        """Raise TransactionConflict for the ACK of an outdated message, and plan or postpone the reset.

        The application should first work off its other outdated messages, because a slow application would
        hang during the reset. The reset therefore waits at least as long as the last message took.
        """
        previous_at = max(self._refused_at, self.acknowledged_at, self._opened_at)
        self._refused_at = time.monotonic()
        working_seconds = min(self._refused_at - previous_at, RESET_SECONDS)

        await self._request_reset(QUIET_SECONDS + working_seconds)
        raise conflict_error(transaction, self.segment_id or 0, "superseded")

    async def _repair_lost_ack(self, cursor: Cursor) -> None:
        """Repeat the last entry if a draining range hears nothing from a client that has reconnected.

        If the last ACK before the reconnect was lost, the client drops the repeated messages as duplicates,
        and never sends that ACK again. A later ACK would cover them, but a draining range sends nothing more.
        """
        # `keeps_data` ends with the client's first cumulative ACK, or when the entry has been repeated.
        while self.keeps_data and self.is_current(cursor):
            was_draining = cursor.is_draining
            await asyncio.sleep(LOST_ACK_SECONDS)

            is_stalled = was_draining and cursor.is_draining and cursor.is_awaited and not self.outbox
            can_send = self.permits > 0 and not self.is_paused
            if is_stalled and self._last_cumulative is None and can_send:
                await self._repeat_last_entry(cursor)

    async def _repeat_last_entry(self, cursor: Cursor) -> None:
        """Send the last entry again under a higher id, so that the client takes it and acknowledges again.

        If the entry's data was not kept, restart the range in a new generation instead.
        """
        self.keeps_data = False
        last_entry = next(entry for entry in reversed(cursor.entries.values()) if entry.is_sent)
        if not last_entry.data:
            await self._start_new_generation({cursor.key: cursor.generation})
            return

        # The client would drop all further ids of this generation, because they are below the new one.
        if cursor.state is State.RELEASING:
            self._final_cursor = cursor

        self._assign_next_id(last_entry)
        self.send_entry(
            last_entry.id,
            last_entry.data,
            messages=last_entry.messages,
            unacknowledged=last_entry.unacknowledged,
        )

    async def before_reservation(self, transaction: UUID, cursors: list[ReservedMessages]) -> None:
        """Note that the client uses transactions. For a whole segment, store that for its later consumers.

        Raises TransactionConflict if the messages were delivered twice. That happens if the client's first
        transaction comes after a reconnect, at which nobody knew that the client needed a reset.
        """
        if self.is_key_shared:
            self._is_transactional = True
            return

        # A whole segment is a single range.
        reservation = cursors[0]
        if not self._is_transactional:
            await node.call(
                mark_transactional, self.session.subscription.subscription_id, reservation.segment_id
            )
            self._is_transactional = True

        if reservation.fence == self._repeated_generation:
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
        """Reserve the messages of an ACK for a transaction. The ACK of an outdated message causes a conflict.

        A Key_Shared client names each message. Any other client names the last message of a cumulative ACK.
        """
        if self.is_key_shared:
            are_outstanding = all(self.select([message_id]) for message_id in command.message_ids)
            if not are_outstanding:
                return self._refuse_outdated(transaction)
            return super().acknowledge_in_transaction(transaction, command)

        if not command.cumulative or len(command.message_ids) != 1:
            remedy = "Acknowledge cumulatively."
            raise FeatureUnsupported(feature="individual acknowledgements of a stream", remedy=remedy)

        last = command.message_ids[0]
        ack = last.ledger_id, last.entry_id, decode_ack_set(last.ack_set)
        cursor = self._whole_cursor
        if cursor is not None and (last.ledger_id, last.entry_id) in self.entries:
            chosen = _select_through(cursor, last)
            if chosen:
                self._last_cumulative = ack
                return self.reserve(transaction, chosen)

        # Each ACK of the client names the last message of every segment, also of those with nothing new. An
        # empty reservation then only checks the transaction.
        if ack == self._last_cumulative:
            return self.store_reservation(transaction, [])
        return self._require_earlier(transaction, last)

    async def _require_earlier(self, transaction: UUID, last: commands.MessageId) -> None:
        """Accept the ACK of a message that was acknowledged before this consumer began to deliver.

        Any other message that the consumer does not know is outdated, and raises TransactionConflict.
        """
        cursor = self._whole_cursor
        # Nothing has been delivered, so the position is unknown. The confirmation of an empty acknowledgement
        # puts it into `cursor.stored`.
        if cursor is not None and cursor.start is None:
            self.request(Ack(segment_id=cursor.key.segment_id, generation=cursor.generation, position=0))
            await self.flush()

        if cursor is None:
            acknowledged_below = -1
        elif cursor.start is None:
            acknowledged_below = cursor.stored
        else:
            acknowledged_below = cursor.start

        # An id from `_assign_next_id` contains no offset that could be compared.
        if last.entry_id >= FIRST_SHARED_ENTRY_ID or _acknowledged_end(last) > acknowledged_below:
            await self._refuse_outdated(transaction)


def _mask_unread(cursor: Cursor, delivery: Delivery) -> int:
    """Return a mask whose bit i is set if record i of the stored batch is still to be delivered.

    The mask is negative, so all its bits beyond the batch are set too.
    """
    first_offset = max(delivery.first_offset, cursor.end, delivery.base_offset)
    mask = -1 << (first_offset - delivery.base_offset)

    # Among the first `stored_count` records, only those at `positions` are delivered. The session has not
    # examined the later records, so their bits stay set.
    if delivery.positions:
        selected = sum(1 << position for position in delivery.positions)
        mask &= selected | (-1 << delivery.stored_count)
    return mask


def _select_through(cursor: Cursor, last: commands.MessageId) -> Selection:
    """Return the messages up to and including `last` that are neither acknowledged nor reserved."""
    last_entry_id = last.entry_id
    last_ack_set = decode_ack_set(last.ack_set)
    is_repeated_entry = last_entry_id >= FIRST_SHARED_ENTRY_ID

    chosen: Selection = []
    for entry in cursor.entries.values():
        _, entry_id = entry.id
        # The id of a repeated entry is also above those of the unsent entries, which it must not cover.
        if entry_id > last_entry_id or (is_repeated_entry and not entry.is_sent):
            break

        bits = entry.unacknowledged & ~entry.reserved
        if entry_id == last_entry_id:
            bits &= ~last_ack_set
        if bits:
            chosen.append((entry, bits))
    return chosen


def _acknowledged_end(last: commands.MessageId) -> int:
    """Return the offset after the last message that a cumulative ACK covers."""
    # The lowest bit of an ack set marks the entry's first message that stays unacknowledged.
    if unacknowledged := decode_ack_set(last.ack_set):
        lowest_bit = unacknowledged & -unacknowledged
        acknowledged_count = lowest_bit.bit_length() - 1
    else:
        acknowledged_count = last.batch_size or 1

    return EntryId(last.ledger_id, last.entry_id).offset + acknowledged_count
