"""A classic client's Shared and Key_Shared consumers, which read all segments of a topic.

A Shared consumer is a queue consumer. A Key_Shared consumer must keep each key in order while ranges move and
segments split, but its client sees one topic and knows of neither. The node therefore joins a stream
subscription on its behalf. `StreamConsumer` reads the assigned key ranges, `PendingEntries` applies the rule
of ordered delivery, and `KeySharedConsumer` connects the two.

Terms (see docs/design/ordered-delivery.md):

* A *range* is the part of a segment's keys that one consumer reads, with a `Cursor`. A *division* cuts it
  into parts. It *drains* while its next owner or the segment's children wait for its acknowledgements.
* An *entry* is a message or an encrypted batch. A *parked* entry waits in its cursor instead of the outbox.
* A *pending* message is unacknowledged, but recorded in a row of its own, so that its range can pass it. This
  consumer *holds* the pending messages that it has sent or is about to send.
* A key is *blocked* while an earlier message of it is waiting or is held by another consumer. The consumer
  *sets aside* the key's messages as pending, and *claims* them from the leader when the key is free.
* The consumer *gives back* the unsent messages of a held key that has moved, for the key's new owner.
* A message is *reserved* while an open transaction has acknowledged it.

Its invariants:

* Every entry of a range passes `PendingEntries.admit` just before it is sent.
* Every acknowledgement of a range passes `PendingEntries.postpone_progress`, so none overtakes the record of
  a pending message. `flush` stores both, and precedes each release and each reservation by a transaction.
* If it loses the messages that it holds, as in a seek, it closes. Nothing else makes a client drop its queue.
* An abort sends only the transaction's messages again. Unlike in the SDK, it restarts no range. But if their
  data was dropped to save memory, the consumer closes, and its client subscribes again.

Example: segment 0 splits while the client has not acknowledged its last message, of the key "alice". The
reader reaches the end, which calls `on_draining`. A second later, `_leave_ranges` makes that message pending,
with this consumer as its holder. The range drains, and the consumer inherits its keys in the children. It can
send alice's next message at once, because the earlier one is with the same client.

See docs/design/pulsar.md#consumers-of-pulsars-clients.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from uuid import UUID

import msgspec

from scalable.api.binary import schemas
from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Consumer, Continuation, Id
from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import NO_RANGE, DeliveredEntry, Selection
from scalable.api.binary.consumers.pending import PendingEntries
from scalable.api.binary.consumers.queue import QueueConsumer
from scalable.api.binary.consumers.stream import StreamConsumer
from scalable.api.binary.names import Target
from scalable.api.binary.topics import authorize, find_topic, topic_scope
from scalable.api.sessions.commit_order import Member
from scalable.api.sessions.pending import PendingSession
from scalable.domain.access import Permission
from scalable.domain.errors import ConsumerClosed, FeatureUnsupported
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import Owned, SubscriptionType
from scalable.domain.subscriptions.pending import HOLD_AFTER_SECONDS, RangeProgress, SyncRequest, SyncResponse
from scalable.domain.subscriptions.pending_messages import Verdict
from scalable.metadata import subscriptions
from scalable.node.runtime import node
from scalable.node.tail_cache import tail_cache
from scalable.pulsar.protocol import commands
from scalable.services.controller import sessions
from scalable.services.messages import commit_order
from scalable.services.subscriptions.type_changes import change_type
from scalable.services.topics.watch import find_for_consumer
from scalable.wire.frames import Ack, Frame, ReservedMessages

MAX_NAME_LENGTH = 200
MAX_EXTRA_PERMITS = 256
"""How many more messages a range may read at once in place of those that it has set aside."""


async def open_topic(consumer: Consumer, permission: Permission) -> int:
    """Find the consumer's topic, check the client's schema, and return the topic's incarnation.

    A consumer of all segments can create the topic. It also turns on the commit timestamps, from which its
    message ids are made. The incarnation tells the topic from earlier ones with the same name.
    """
    reads_all_segments = consumer.segment_id is None
    connection = consumer.connection
    command = consumer.command
    topic = consumer.topic

    if reads_all_segments and command.force_topic_creation:
        await authorize(connection, permission, topic_scope(topic))
        # The client does not say whether it is new or reconnects. Only a new one may recreate a deleted
        # topic, so the service recognizes a reconnect by this identity.
        client = consumer.subject.role, connection.host, connection.client_version
        identity = *client, command.subscription, command.consumer_name, command.consumer_id
        incarnation = await node.call(
            find_for_consumer, name=topic, identity=identity, request_id=command.request_id
        )
    else:
        incarnation = await find_topic(connection, topic, permission, create=False)

    await schemas.admit_consumer(connection, topic, command)
    if reads_all_segments:
        await node.call(commit_order.start_commit_timestamps, name=topic)
    return incarnation


async def adopt_subscription(consumer: Consumer, kind: SubscriptionType) -> None:
    """As in Pulsar, the first consumer of an idle subscription decides its type."""
    name = consumer.command.subscription
    await node.call(change_type, name=consumer.topic, subscription=name, kind=kind, subject=consumer.subject)


def choose_member_name(consumer: Consumer) -> str:
    """Return a valid consumer name with room for a suffix. Pulsar allows longer ones."""
    return validate_part(consumer.name[:MAX_NAME_LENGTH], "consumer")


class SharedConsumer(QueueConsumer):
    async def open(self) -> None:
        await open_topic(self, Permission.CONSUME)
        await adopt_subscription(self, SubscriptionType.QUEUE)
        await super().open()

    @property
    def member_name(self) -> str:
        return choose_member_name(self)


class KeySharedConsumer(StreamConsumer):
    """A member of a STREAM subscription. It leaves as soon as it disconnects."""

    keeps_data = True
    restarts_after_abort = False
    _pending: PendingEntries
    _pending_session: PendingSession

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self.session.load_source = "classic"
        self._member: Member | None = None

        self._set_aside_ends: dict[Cursor, int] = {}
        """The offset after the last entry that each range has set aside since `report_ranges`."""
        self._leaving: asyncio.Task[None] | None = None
        """The task of `_leave_ranges`."""

        self._outcome_checks = 0
        """How many calls of `_send_aborted_first` are running. Nothing is sent meanwhile."""
        self._is_dividing = False
        """Whether open transactions must not postpone a division. See `_check_and_reserve`."""

    @property
    def member_name(self) -> str:
        return self._member.name if self._member else self.name

    async def open(self) -> None:
        """Join the stream subscription on the client's behalf, and start reading the assigned ranges."""
        if self.command.key_shared_meta.key_shared_mode == commands.KeySharedMode.STICKY:
            raise FeatureUnsupported(feature="sticky hash ranges", remedy="Use the auto-split policy.")

        await self.session.authorize()
        incarnation = await open_topic(self, Permission.CONSUME)
        await node.leader.lead(self.topic, node_id=node.id)
        await adopt_subscription(self, SubscriptionType.STREAM)
        # Message ids need commit timestamps, which `open_topic` may only just have turned on.
        tail_cache.evict_without_timestamps(incarnation)

        subscription = await node.call(
            sessions.find_or_create,
            name=self.topic,
            subscription=self.command.subscription,
            initial_position=self.initial_position,
            replicated=self.command.replicate_subscription_state,
            incarnation=incarnation,
            subject=self.subject,
        )

        self._member = Member(self.topic, subscription, choose_member_name(self), self.fail)
        await self._member.join()
        # Individual ACKs leave partly acknowledged batches, which a later `SoleConsumer` must expect.
        await node.call(subscriptions.mark_shared, subscription.subscription_id)

        self._pending = PendingEntries(self, subscription, self.member_name)
        self._pending_session = PendingSession(self.topic, subscription, self.member_name, self.subject)
        await self.follow(subscription)
        self.spawn(self._pending.run())

    def grant(self, permits: int) -> None:
        self.prefetch_limit.on_permits_returned()
        super().grant(permits)

    async def closed(self) -> None:
        try:
            await super().closed()
        finally:
            if self._member is not None:
                await self._member.leave()

    # Pending messages

    async def read_owners(self) -> Owned:
        """Return the owners of the ranges, and prepare `_pending` for a changed assignment.

        Raises ConsumerClosed if the consumer has lost the messages that it held, as it does in a seek.
        """
        owned = await super().read_owners()
        if owned != self.owned and not await self._pending.refresh(owned):
            raise ConsumerClosed(consumer_id=self.command.consumer_id)
        return owned

    def follow_ownership(self) -> None:
        super().follow_ownership()
        self._give_back_moved()

    def on_acquired(self, cursor: Cursor) -> None:
        """Admit nothing from a new range until its blocked keys are known."""
        cursor.keys_sync_id = self._pending.rule.load_keys()

    def on_draining(self, cursor: Cursor) -> None:
        if self._leaving is None or self._leaving.done():
            self._leaving = self.spawn(self._leave_ranges())

    async def _leave_ranges(self) -> None:
        """Make the client's unacknowledged entries of draining ranges pending, so that those ranges move on.

        The client first gets `HOLD_AFTER_SECONDS` to acknowledge them, which saves the writes. On an
        exclusive subscription, which does not share segments, the ranges keep waiting for the client.
        """
        while cursors := self._list_draining():
            await asyncio.sleep(HOLD_AFTER_SECONDS)
            subscription = await node.call(subscriptions.get, self.session.subscription.subscription_id)

            # A reservation that is being stored names its entries by their range, so they must stay in it.
            async with self.storing_reservation:
                for cursor in cursors:
                    if subscription.shares_segments and self.is_current(cursor) and cursor.is_draining:
                        self._hold_received(cursor)
                        self.check_release(cursor)

    def _list_draining(self) -> list[Cursor]:
        return [cursor for cursor in self.cursors.values() if cursor.is_draining and cursor.entries]

    def _hold_received(self, cursor: Cursor) -> None:
        """Make the entries that the client has received pending, and move their range past them."""
        entries = self._pending.hold_received(cursor)
        if not entries:
            return

        for entry in entries:
            cursor.remove_held(entry)
        self.store(cursor, passed=entries[-1].offsets[0] + 1)

        self.resume(cursor)
        self._give_back_moved()

    def prepare(self, entry: DeliveredEntry) -> bool:
        """Return whether the rule of ordered delivery allows sending an entry now.

        If not, the entry is parked, or set aside as a pending message.
        """
        # A held entry has no cursor, and its key is already with this consumer.
        if entry.is_held:
            self._pending.on_held_sent()
            return super().prepare(entry)

        cursor = self.cursors[entry.key]
        verdict = self._pending.admit(entry, cursor)
        if verdict is Verdict.DELIVER:
            return super().prepare(entry)

        if verdict is Verdict.WAIT:
            cursor.parked.append(entry)
        elif verdict is Verdict.SET_ASIDE:
            # Forget the entry, because a claim reads it again. It has used none of the client's permits, so
            # the range may read another in its place.
            self.clear(entry, entry.unacknowledged)
            self._set_aside_ends[cursor] = entry.offsets[0] + 1
            cursor.extra_permits = min(cursor.extra_permits + 1, MAX_EXTRA_PERMITS)
        return False

    def refill(self) -> None:
        super().refill()
        self._pending.on_all_sent()

    def settle(self, chosen: Selection) -> None:
        super().settle(chosen)
        self._pending.on_acknowledged(entry for entry, _ in chosen)
        if self._pending.rule.keeps_keys:
            self._let_keys_move()

    def _let_keys_move(self) -> None:
        """End `keeps_keys`, now that the client has acknowledged or rejected a message.

        Until then, the consumer has gone on claiming the messages of held keys that a merge has moved away.
        """
        self._pending.rule.keeps_keys = False
        self._give_back_moved()

    def _give_back_moved(self) -> None:
        """Forget the unsent pending messages that go to the new owners of their keys instead."""
        for entry in self._pending.give_back_moved(self.outbox, self.entries.values(), self.cursors.values()):
            self.clear(entry, entry.unacknowledged)

    def request(self, frame: Frame) -> None:
        """Pass a frame to the session, unless it could overtake the record of a pending message."""
        is_postponed = isinstance(frame, Ack) and self._pending.postpone_progress(frame)
        if not is_postponed:
            super().request(frame)

    async def flush(self) -> None:
        await self._pending.flush()
        await super().flush()

    async def store_reservation(self, transaction: UUID, cursors: list[ReservedMessages]) -> None:
        """Store a reservation of messages, some of which may be held.

        A held message has left its range, so no generation shows whether the consumer still has it. Its fence
        is the member epoch instead, which changes when the consumer loses all that it holds.
        """
        as_pending = partial(msgspec.structs.replace, fence=self._pending.rule.member_epoch, is_pending=True)
        fenced = [as_pending(reserved) if reserved.fence == NO_RANGE else reserved for reserved in cursors]
        await super().store_reservation(transaction, fenced)

    # The `Claimant` of `PendingEntries`

    def report_ranges(self) -> list[RangeProgress]:
        """Move the ranges past what they have set aside, and list them for the request that records it."""
        for cursor in filter(self.is_current, self._set_aside_ends):
            self.store(cursor, passed=self._set_aside_ends[cursor])
        self._set_aside_ends.clear()

        return [RangeProgress(*key_range, cursor.generation) for key_range, cursor in self.cursors.items()]

    def measure_room(self, *, is_turn_of_ranges: bool) -> int:
        """Return how many pending messages the consumer can claim now: its prefetch limit, or 0.

        It claims nothing while entries of the last claim are unsent, or while it is the turn of the ranges
        and they have something to send.
        """
        if self.is_closing:
            return 0
        if is_turn_of_ranges and (self.has_unsent or self.has_unread):
            return 0

        has_unsent_claim = any(entry.is_held and entry.unacknowledged for entry in self.outbox)
        return 0 if has_unsent_claim else self.prefetch_limit.limit

    async def exchange(self, request: SyncRequest) -> tuple[SyncResponse, list[DeliveredEntry]]:
        """Send a request to the leader. Return the response, and the entries of the messages that it claims.

        Any failure closes the consumer.
        """
        try:
            # A key's earlier acknowledgements must be stored before its records. `self.flush` would also wait
            # for this very request.
            await super().flush()

            response, deliveries = await self._pending_session.sync(request)
            # The consumer has lost its held messages, or a range of which it has just recorded messages.
            if response.is_fenced or response.lost:
                raise ConsumerClosed(consumer_id=self.command.consumer_id)

            entries = []
            for delivery in deliveries:
                entries += await self.build_single_entries(delivery)
            return response, entries
        except Exception as error:
            self.fail(error)
            raise

    def add_claimed(self, entries: Sequence[DeliveredEntry]) -> None:
        for entry in entries:
            self.add(entry)
        # This sorts the outbox, which puts the claimed entries before the later entries of their keys.
        self.requeue(())

    def on_synced(self, postponed: Sequence[Ack]) -> None:
        """Retry the acknowledgements and the parked entries that waited for the leader's response."""
        for ack in postponed:
            self.request(ack)

        for cursor in self.cursors.values():
            if cursor.parked and cursor.state is State.READING:
                self.resume(cursor)

        self._give_back_moved()

    # Transactions
    #
    # The client learns of an outcome before the poll does, and may act on it at once.

    def acknowledge_in_transaction(self, transaction: UUID, command: commands.Ack) -> Continuation:
        """Reserve messages for a transaction.

        A message that still seems reserved may belong to a transaction that has just aborted. The outcomes
        are then checked first, to avoid a false conflict.
        """
        are_outstanding = all(self.select([message_id]) for message_id in command.message_ids)
        if are_outstanding and not self._must_divide(transaction):
            return super().acknowledge_in_transaction(transaction, command)
        return self._check_and_reserve(transaction, command)

    async def _check_and_reserve(self, transaction: UUID, command: commands.Ack) -> None:
        """Reserve messages after catching up with ended transactions and with postponed divisions."""
        await self.outcomes.check()

        if self._must_divide(transaction):  # Overlapping transactions could postpone the division forever.
            self._is_dividing = True
            self.follow_ownership()
            self._is_dividing = False

        await self.reserve(transaction, self.select_all(transaction, command.message_ids))

    def _must_divide(self, transaction: UUID) -> bool:
        """Return whether a new transaction begins while a cursor has yet to follow its range's division.

        Such a cursor still has the old bounds, which are no longer in `owned`.
        """
        if transaction in self.outcomes.reserved:
            return False
        return not self.cursors.keys() <= self.owned.keys()

    def can_divide(self, cursor: Cursor) -> bool:
        """Return whether all entries have a known hash. Reserved ones do not prevent a division here."""
        return all(entry.hash16 is not None for entry in cursor.entries.values())

    def postpones_division(self, cursor: Cursor) -> bool:
        """Return whether to keep reading a divided range as a whole, because of an open transaction.

        A division would stop the parts that move, but the application may need more messages before it
        commits.
        """
        may_wait = cursor.state is State.READING and not self._is_dividing
        return may_wait and any(entry.reserved for entry in cursor.entries.values())

    def redeliver(self, ids: Sequence[Id]) -> None:
        """Send rejected entries again. The client may be reacting to an abort that is not yet known here."""
        super().redeliver(ids)
        self._let_keys_move()
        if self.outcomes.reserved:
            self._outcome_checks += 1
            self.spawn(self._send_aborted_first())

    async def _send_aborted_first(self) -> None:
        """Look for aborts while `may_send` is False, so that no later message overtakes their messages."""
        await self.outcomes.check()
        self._outcome_checks -= 1
        self.granted()

    def may_send(self) -> bool:
        return not self._outcome_checks and super().may_send()

    def on_outcomes(self, committed: Selection, aborted: Selection) -> None:
        """Forget the committed messages, and send only the aborted ones again, as Pulsar does."""
        super().on_outcomes(committed, aborted)

        for entry, bits in aborted:
            entry.reserved &= ~bits
        if aborted:
            # The client has not asked for this redelivery, so the extra steps of `self.redeliver` do not
            # apply.
            super().redeliver([entry.id for entry, _ in aborted])

        if committed or aborted:
            self._pass_foreign_reservations([*committed, *aborted])
            # A division may have been postponed for these transactions.
            self.follow_ownership()

    def _pass_foreign_reservations(self, ended: Selection) -> None:
        """Let the parts of a divided range pass each other's offsets that these transactions had reserved.

        Every part inherits a reservation, and would have failed the commit by passing its offsets earlier.
        """
        waiting_cursors = [cursor for cursor in self.cursors.values() if cursor.foreign_reservations]
        for cursor in waiting_cursors:
            segment_id = cursor.key.segment_id
            ended_offsets = (entry.offsets[0] for entry, _ in ended if entry.key.segment_id == segment_id)
            offsets = cursor.foreign_reservations.intersection(ended_offsets)

            cursor.foreign_reservations -= offsets
            self.store(cursor, [(offset, offset + 1) for offset in offsets])
            self.check_release(cursor)
