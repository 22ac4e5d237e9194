"""The consumers that read in commit order: readers, and classic Exclusive and Failover consumers.

A *classic* client sees a topic as one log, so these consumers merge the segments by the time at which each
batch was committed. They keep no list of the entries that they have sent, because an id names its batch.

Terms (see docs/design/storage.md#commit-timestamps and docs/design/pulsar.md#consumers-of-pulsars-clients):

* An *entry* is a message or a batch, as the client receives it. A stored batch becomes one or more entries.
* A *record* is what is stored at one offset: one message, or a whole encrypted batch.
* A *window* is a position in all segments. It is *settled* once it is at the first batch to deliver.
* An *ack set* has a bit for each message of an entry, which is set if the message is unacknowledged.
* A *remainder* is a smaller entry with only the unacknowledged messages of a partly acknowledged one. Its id
  has the last offset of the original entry instead of the first.
* A message is *reserved* while an open transaction has acknowledged it.
"""

import asyncio
import logging
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple
from uuid import UUID

from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers import positions
from scalable.api.binary.consumers.base import Consumer, Continuation, Id, decode_ack_set
from scalable.api.binary.consumers.classic import (
    adopt_subscription,
    choose_member_name,
    open_topic,
)
from scalable.api.binary.consumers.outcomes import OutcomeWatcher
from scalable.api.binary.entries import Entry, batch_entries, encode_remainder
from scalable.api.binary.names import Target, transaction_id
from scalable.api.binary.topics import topic_scope
from scalable.api.sessions.commit_order import CommitOrderReader, SoleMember, find_rival
from scalable.api.sessions.lifetime import known_error
from scalable.domain.access import Permission
from scalable.domain.commit_order import LogWindow
from scalable.domain.entries import EARLIEST, LATEST, EntryId
from scalable.domain.errors import (
    BatchInvalid,
    ConsumerBusy,
    EntryIdOverflow,
    FeatureUnsupported,
    MessageTooLarge,
    PulsarUnavailable,
    StoredBatchLost,
    TooManyRequests,
)
from scalable.domain.ranges import Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import resubscriptions
from scalable.metadata.subscriptions import SubscriptionRecord, was_shared
from scalable.node.connections import Credentials
from scalable.node.cursor_writer import Lane
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services.controller import sessions
from scalable.services.messages import commit_order
from scalable.services.messages.commit_order import EntryAck
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.types import CommitOrderBatch

logger = logging.getLogger(__name__)

RETRY_SECONDS = 2.0
"""The pause after a failed read. A closed consumer subscribes again at once."""
SLOW_CLIENT_SECONDS = 0.5
"""How long a full connection may hold up the batches that have been read, before they are freed."""
MAX_WAITING_ACKS = 500_000
ACKS_PER_WRITE = 2_000
MAX_REMEMBERED = 10_000
"""The size limit of `_use_ack_sets`."""
MAX_SPANS = 1_000


class CommitOrderConsumer(Consumer):
    """The sink of a `CommitOrderReader`, which calls `wait_for_permits` and `deliver`."""

    reader: CommitOrderReader

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self._has_permits = asyncio.Event()
        self._reading: asyncio.Task[None] | None = None

    async def find_start(self) -> LogWindow:
        """Return a settled window at the first unacknowledged message."""
        raise NotImplementedError

    async def send_batch(self, batch: CommitOrderBatch, entries: Sequence[Entry]) -> None:
        raise NotImplementedError

    def granted(self) -> None:
        self._has_permits.set()

    def start_reading(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        self._reading = self.spawn(self._read())

    def redeliver(self, ids: Sequence[Id]) -> None:
        """Start again with the first unacknowledged message, whatever the ids are, as Pulsar does."""
        if self._reading is not None:
            self.start_reading()

    async def _read(self) -> None:
        """Deliver from the first unacknowledged message on. Only a single segment can come to an end."""
        try:
            await self.reader.run(await self.find_start(), self)
        except (BatchInvalid, EntryIdOverflow, MessageTooLarge, PulsarUnavailable, StoredBatchLost) as error:
            logger.warning("Cannot deliver the next batch of %s: %s", self.topic, error.reason)
            await asyncio.sleep(RETRY_SECONDS)
            raise

        self.connection.send(commands.ReachedEndOfTopic(consumer_id=self.command.consumer_id))

    async def wait_for_permits(self) -> int:
        while self.permits <= 0 or not self.is_active:
            self._has_permits.clear()
            await self._has_permits.wait()
        await self.connection.wait_until_ready()
        return self.permits

    async def deliver(self, batch: CommitOrderBatch) -> bool:
        """Send a batch, and return whether the client is ready for another.

        If the client is not, the reader frees the other batches that it has read, and reads them again later.
        """
        entries = await batch_entries(batch.stored.payload)
        if self.is_active:
            await self.send_batch(batch, entries)

        if not self.connection.has_capacity:
            with suppress(TimeoutError):
                async with asyncio.timeout(SLOW_CLIENT_SECONDS):
                    await self.connection.wait_until_ready()
        return self.is_active and self.connection.has_capacity


# Readers


class Reader(CommitOrderConsumer):
    """A consumer without a subscription: a classic reader, or one segment of a V5 checkpoint consumer."""

    start: Mapping[int, int]
    """The offsets at which the reader began, by segment id."""
    _acknowledged: EntryId | None = None
    """The id in the last cumulative ACK. It is not stored, and only tells where a redelivery starts."""

    async def open(self) -> None:
        """Start reading where a seek has left this reader, or else where the SUBSCRIBE says."""
        if self.command.sub_type != commands.SubType.EXCLUSIVE or self.command.key_shared_meta.hash_ranges:
            remedy = "Use a durable subscription, or a reader of all keys."
            raise FeatureUnsupported(feature="readers that share a topic's messages", remedy=remedy)

        await self.load_and_admit(Credentials(self.subject, Permission.READ, topic_scope(self.topic)))
        incarnation = await open_topic(self, Permission.READ)
        self.reader = CommitOrderReader(
            self.topic, incarnation, segment_id=self.segment_id, subject=self.subject
        )

        sought = await node.call(resubscriptions.find, self._identity)
        if sought:
            self.start = dict(sought["offsets"])
        else:
            self.start = await positions.locate_start(self.reader, self.command, self.connection)

        self.start_window, _ = await self.reader.settle(LogWindow(self.start))
        await self.announce(incarnation)
        if sought:  # Only now, because the client tries again after an error.
            await node.call(resubscriptions.delete, self._identity)
        self.start_reading()

    def follow_move(self) -> None:
        """Stay, unless the client is sure to name its position in its next SUBSCRIBE.

        Any other client would start at an end of the topic again, and miss or repeat messages. The Go client
        does so for a non-durable subscription even after it has acknowledged messages.
        """
        tracks_position = self.connection.is_java or self.connection.is_cpp
        if tracks_position and self._acknowledged is not None:
            super().follow_move()

    async def keep_position(self, offsets: Mapping[int, int]) -> None:
        """Make the client's next SUBSCRIBE for this reader start at these offsets, on whichever node."""
        await node.call(resubscriptions.write, self._identity, {"offsets": list(offsets.items())})

    @property
    def _identity(self) -> resubscriptions.Identity:
        """Identifies the reader across connections. By default, its subscription has a random name."""
        command = self.command
        source = self.reader.incarnation, self.segment_id
        client = self.subject.role, command.subscription, command.consumer_name, command.consumer_id
        return "reader", *source, *client

    async def find_start(self) -> LogWindow:
        """Return a window at the last acknowledged entry, but not before the reader's start.

        That entry is sent again, because the ACK may have covered only some of its messages.
        """
        if self._acknowledged is None:
            return self.start_window

        offsets = await positions.locate_id(self.reader, self._acknowledged)
        offsets = {
            segment_id: max(offset, self.start.get(segment_id, 0)) for segment_id, offset in offsets.items()
        }
        window, _ = await self.reader.settle(LogWindow(offsets))
        return window

    async def send_batch(self, batch: CommitOrderBatch, entries: Sequence[Entry]) -> None:
        """Send the whole entries whose last record is among the batch's unread offsets.

        A reader has no acknowledgements that could leave gaps, so only the outer bounds matter.
        """
        base_offset = batch.stored.base_offset
        first, _ = batch.unread[0]
        _, end = batch.unread[-1]
        unread = [entry for entry in entries if first < base_offset + entry.end <= end]

        timestamp_us = batch.stored.timestamp_us if self.segment_id is None else 0
        self.send_entries(EntryId.of(timestamp_us, batch.segment_id, base_offset), unread)

    def acknowledge(self, command: commands.Ack) -> Continuation:
        if command.HasField("txnid_least_bits"):
            remedy = "Use a durable subscription."
            raise FeatureUnsupported(feature="transactions of non-durable subscriptions", remedy=remedy)

        if command.cumulative and command.message_ids:
            self._acknowledged = positions.parse_id(command.message_ids[0])
        return None


# Exclusive and Failover consumers

_by_member: dict[SoleMember, SoleConsumer] = {}
_use_ack_sets: OrderedDict[int, None] = OrderedDict()
"""The ids of the subscriptions whose clients have acknowledged a part of an entry."""


def _remember_ack_sets(subscription_id: int) -> None:
    _use_ack_sets[subscription_id] = None
    if len(_use_ack_sets) > MAX_REMEMBERED:
        _use_ack_sets.popitem(last=False)


class _Span(NamedTuple):
    """The first and last id of a stretch in which every entry is one record."""

    first: EntryId
    last: EntryId


class EntrySizes:
    """Remembers enough about delivered batches to resolve most acknowledgements without their payloads.

    An ACK must cover no more than its entry, but an id does not say how many records the entry has. Two cases
    are cheap to remember: the entry is a whole batch, or every entry of the batch is a single record.
    """

    def __init__(self) -> None:
        self._last_unknown = self._last_read = EARLIEST
        """After the first of these ids and up to the second, an entry is in a span, or else a whole batch."""
        self._spans: list[_Span] = []

    def add_singles(self, first: EntryId, last: EntryId) -> None:
        """Note a batch in which every record is an entry of its own."""
        # A redelivery adds nothing new.
        if last <= self._last_read:
            return

        # Extend the last span if no other batch has come since. Otherwise make room for a new span.
        if self._spans and self._spans[-1].last == self._last_read:
            first = self._spans.pop().first
        elif len(self._spans) >= MAX_SPANS:
            oldest_span = self._spans.pop(0)
            self._last_unknown = max(self._last_unknown, oldest_span.last)

        self._spans.append(_Span(first, last))
        self._last_read = last

    def add_batch(self, last: EntryId, *, is_divided: bool) -> None:
        """Note any other batch. If it `is_divided` into several entries, their sizes are not remembered."""
        self._last_read = max(self._last_read, last)
        if is_divided:
            self._last_unknown = max(self._last_unknown, last)

    def measure(self, ack: EntryAck) -> EntryAck | None:
        """Return the ACK with the size of its entry, or None if only the batch's payload can tell the size.

        The ACK of a whole batch is returned as it is, because it needs no size.
        """
        # This counts the spans that start at or before the id, so only the last of them can contain it.
        index = bisect_right(self._spans, (ack.id, LATEST))
        if index and ack.id <= self._spans[index - 1].last:
            return EntryAck(ack.id, ack.excluded, records=1)

        is_whole_batch = self._last_unknown < ack.id <= self._last_read
        return ack if is_whole_batch else None


class SoleConsumer(CommitOrderConsumer):
    """Reads all segments of a STREAM subscription. Further Failover consumers stand by."""

    subscription: SubscriptionRecord

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self._is_failover = command.sub_type == commands.SubType.FAILOVER
        self._member: SoleMember | None = None
        self._knows_role = False
        """Whether the client has been told if this Failover consumer is the active one or a standby."""
        self._was_shared = False
        """Whether the subscription has had Key_Shared consumers, which leave partly acknowledged batches."""
        self._sizes = EntrySizes()

        self._acks: list[tuple[EntryAck, bool]] = []
        """The acknowledgements that wait to be stored, each with whether it is cumulative."""
        self._has_acks = asyncio.Event()
        self._writing = asyncio.Lock()

        self._reserving = asyncio.Lock()
        self._outcomes = OutcomeWatcher[UUID](self, self._on_outcomes)
        self._reserved: dict[int, Ranges] = {}
        """By segment, the offsets that transactions had reserved individually when the reading started."""

    @property
    def member_name(self) -> str:
        return self._member.name if self._member else self.name

    @property
    def _identity(self) -> resubscriptions.Identity:
        """Failover consumers share this, because any of them can become the active one after a move."""
        return "subscription", self.subscription.subscription_id

    async def open(self) -> None:
        """Join the subscription as its only reader, or as a standby. Raises ConsumerBusy."""
        scope = topic_scope(self.topic)
        name = self.command.subscription
        await self.load_and_admit(Credentials(self.subject, Permission.CONSUME, scope, subscription=name))
        incarnation = await open_topic(self, Permission.CONSUME)

        await node.leader.lead(self.topic, node_id=node.id)
        await adopt_subscription(self, SubscriptionType.STREAM)
        self.subscription = await node.call(
            sessions.find_or_create,
            name=self.topic,
            subscription=name,
            initial_position=self.initial_position,
            replicated=self.command.replicate_subscription_state,
            incarnation=incarnation,
            subject=self.subject,
        )

        self.reader = CommitOrderReader(
            self.topic, incarnation, subscription=self.subscription, subject=self.subject
        )
        # A loop, because a standby or another new consumer can take the place while the holder closes.
        while rival := find_rival(self.subscription, accepts_standbys=self._is_failover):
            await self.displace(_by_member[rival])

        member = self._member = SoleMember(
            self.topic,
            self.subscription,
            choose_member_name(self),
            self.fail,
            accepts_standbys=self._is_failover,
        )
        _by_member[member] = self

        # A standby's SUBSCRIBE succeeds at once, although it can join only after the active consumer has
        # left.
        if member.is_standby:
            self.spawn(self._take_over(member))
        else:
            await self._take_over(member)

        await self.announce(incarnation, self.subscription.subscription_id)
        self.spawn(self._write_acks())

    async def _take_over(self, member: SoleMember) -> None:
        """Wait until this is the active consumer, register it with the controller, and start reading."""
        await member.join()
        self._was_shared = await node.call(was_shared, self.subscription.subscription_id)
        if not self._understands_ack_sets:
            state = await node.call(resubscriptions.find, self._identity)
            if state.get("uses_ack_sets"):
                _remember_ack_sets(self.subscription.subscription_id)

        self.start_reading()
        if self._knows_role:
            self._report_role()

    def granted(self) -> None:
        super().granted()
        if self._is_failover and not self._knows_role:  # Only now does the client know the consumer.
            self._report_role()

    def _report_role(self) -> None:
        self._knows_role = True
        is_active = self._reading is not None
        self.connection.send(
            commands.ActiveConsumerChange(consumer_id=self.command.consumer_id, is_active=is_active)
        )

    async def closed(self) -> None:
        if self._member is None:
            return

        try:
            await self._member.leave()
        finally:
            del _by_member[self._member]

    async def unsubscribe(self, *, force: bool) -> None:
        if not force and self._member is not None and not self._member.is_alone:
            raise ConsumerBusy(subscription=self.subscription.name)

        await self.close()
        await node.call(
            subscriptions.delete_subscription,
            name=self.topic,
            subscription=self.subscription.name,
            force=force,
            subject=self.subject,
        )

    # Deliveries

    async def find_start(self) -> LogWindow:
        """Return a window at the first unacknowledged message, and load the reserved offsets to leave out.

        This first waits for the open transactions of earlier consumers, which may still move the cursors.
        """
        assert self._member is not None
        await self._member.wait_for_reservations()

        await self._flush()
        await self._read_reservations()
        return await self.reader.find_unacknowledged()

    async def send_batch(self, batch: CommitOrderBatch, entries: Sequence[Entry]) -> None:
        """Send the batch's unread messages, except the reserved ones."""
        if reserved := self._reserved.get(batch.segment_id):
            batch = batch._replace(unread=subtract_ranges(batch.unread, reserved))

        stored = batch.stored
        last_id = EntryId.of(stored.timestamp_us, batch.segment_id, stored.base_offset + stored.count - 1)

        has_entry_per_message = len(entries) == stored.count and entries[0].messages == 1
        if has_entry_per_message:
            self._send_singles(batch, entries, last_id)
        else:
            await self._send_batched(batch, entries, last_id)

    def _send_singles(self, batch: CommitOrderBatch, entries: Sequence[Entry], last_id: EntryId) -> None:
        base_offset = batch.stored.base_offset
        first_id = EntryId.of(batch.stored.timestamp_us, batch.segment_id, base_offset)
        self._sizes.add_singles(first_id, last_id)

        for first, end in batch.unread:
            self.send_entries(first_id, entries[first - base_offset : end - base_offset])

    async def _send_batched(
        self, batch: CommitOrderBatch, entries: Sequence[Entry], last_id: EntryId
    ) -> None:
        """Send a batch whose entries can have several messages, some of which may be acknowledged already.

        A partly acknowledged entry goes out as a remainder, with an ack set, or whole, whichever the client
        can handle. A fully acknowledged entry is left out.
        """
        timestamp_us = batch.stored.timestamp_us
        base_offset = batch.stored.base_offset

        unread = 0  # Bit i is set if the batch's record i is to be delivered.
        for first, end in batch.unread:
            unread |= ((1 << (end - first)) - 1) << (first - base_offset)

        has_remainders = unread.bit_count() < batch.stored.count and self._gets_remainders
        self._sizes.add_batch(last_id, is_divided=len(entries) > 1 or has_remainders)

        for entry in entries:
            start, end, messages, data = entry
            record_count = end - start
            unacknowledged = (unread >> start) & ((1 << record_count) - 1)
            entry_id = EntryId.of(timestamp_us, batch.segment_id, base_offset + start)

            if unacknowledged.bit_count() == record_count:
                self.send_entry(entry_id, data, messages=messages)
            elif unacknowledged and not self._gets_remainders:
                ack_set = unacknowledged if self._understands_ack_sets else None
                self.send_entry(entry_id, data, messages=messages, unacknowledged=ack_set)
            elif unacknowledged:
                remainder = await encode_remainder(batch.stored.payload, entry, unacknowledged)
                if not self.is_active:
                    return
                remainder_id = EntryId.of(timestamp_us, batch.segment_id, base_offset + end - 1)
                self.send_entry(remainder_id, remainder.data, messages=remainder.messages)

    @property
    def _gets_remainders(self) -> bool:
        """Whether a partly acknowledged entry is sent as a remainder.

        Replication and Key_Shared consumers can leave many such entries. Sending them whole would cause many
        duplicates, and only the Java client is sure to understand an ack set.

        The answer must not change when the client sends an ack set. The remainder has the higher id, so after
        a cumulative ACK within it, the client would drop the original entry as a duplicate.
        """
        return (self.subscription.replicated or self._was_shared) and not self.connection.is_java

    @property
    def _understands_ack_sets(self) -> bool:
        """Whether the client can finish an entry of which it receives only a part.

        Unless it uses ack sets itself, the C++ client would wait forever for the skipped messages.
        """
        return self.connection.is_java or self.subscription.subscription_id in _use_ack_sets

    # Acknowledgements

    def acknowledge(self, command: commands.Ack) -> Continuation:
        """Queue an ACK for `_write_acks`, or reserve its messages if it belongs to a transaction."""
        if len(self._acks) >= MAX_WAITING_ACKS:
            raise TooManyRequests(limit=MAX_WAITING_ACKS, retry_after_seconds=RETRY_SECONDS)

        acks = [
            (EntryAck(positions.parse_id(message_id), decode_ack_set(message_id.ack_set)), command.cumulative)
            for message_id in command.message_ids
        ]

        # A client that acknowledges part of an entry evidently understands ack sets.
        if any(ack.excluded for ack, _ in acks):
            _remember_ack_sets(self.subscription.subscription_id)

        if command.HasField("txnid_least_bits"):
            return self._reserve(transaction_id(command), acks)

        self._acks += acks
        self._has_acks.set()
        return self._confirm() if command.HasField("request_id") else None

    async def _confirm(self) -> None:
        await self._flush()
        if self.error is not None:
            raise self.error

    async def finish(self) -> None:
        async with self._reserving:  # The next owner must find all reservations.
            await self._flush()

        # The client will subscribe again. After a move, it does so on a node that has seen no ack set of it.
        if self.error is not None and self.subscription.subscription_id in _use_ack_sets:
            await node.call(resubscriptions.write, self._identity, {"uses_ack_sets": True})

    async def _write_acks(self) -> None:
        while True:
            await self._has_acks.wait()
            await self._flush()

    async def _flush(self) -> None:
        """Store the acknowledgements so far. After a failure, the client gets their messages again."""
        async with self._writing:
            self._has_acks.clear()
            # Later acknowledgements are left to the next call, so that this one ends.
            remaining = len(self._acks)
            while remaining > 0:
                acks = self._acks[:ACKS_PER_WRITE]
                try:
                    await self._write(acks)
                except Exception as error:
                    self._acks.clear()
                    client_error = known_error(error)
                    self.fail(client_error)
                    raise client_error from None

                del self._acks[: len(acks)]  # Only now, because a redelivery can cancel this task.
                remaining -= len(acks)

    async def _build_request(self, acks: Sequence[tuple[EntryAck, bool]]) -> commit_order.AckRequest:
        """Return the request that stores or reserves these ACKs, each with the size of its entry."""
        last_id = max((ack.id for ack, is_cumulative in acks if is_cumulative), default=None)
        individual = [await self._measure(ack) for ack, is_cumulative in acks if not is_cumulative]

        owner = self._member.session if self._member else None
        # With these, the database rejects the request if another consumer or a seek has come in between.
        cursor_incarnations = self.reader.cursor_incarnations

        # The highest cumulative acknowledgement covers the others, but can come with several ack sets.
        cursor_window = await self.reader.prepare_cumulative(last_id) if last_id else LogWindow()
        last_acks = dict.fromkeys(ack for ack, is_cumulative in acks if is_cumulative and ack.id == last_id)
        cumulative = [await self._measure(ack) for ack in last_acks]

        return commit_order.AckRequest(
            subscription=self.subscription,
            owner=owner,
            cursor_incarnations=cursor_incarnations,
            unacknowledged=cursor_window,
            entries=individual,
            cumulative=cumulative,
        )

    async def _write(self, acks: Sequence[tuple[EntryAck, bool]]) -> None:
        """Store acknowledgements in a commit that other consumers share, or else in one of their own."""
        request = await self._build_request(acks)

        outcome = await node.cursors.try_write(
            Lane.COMMIT_ORDER, commit_order.try_acknowledge, request, rows=len(acks)
        )
        if outcome is None:
            await node.call(commit_order.acknowledge, request)
        elif outcome.has_drained:
            await node.call(reconcile_subscription, subscription_id=self.subscription.subscription_id)

    async def _measure(self, ack: EntryAck) -> EntryAck:
        """Return the ACK with the number of records in its entry, so that it covers no more of the batch.

        The number stays unset if the entry is known to be a whole batch, or if the batch is gone. The ACK of
        a remainder is turned into one of the original entry.
        """
        if measured_ack := self._sizes.measure(ack):
            return measured_ack

        stored_entries = await positions.find_entries(self.reader, ack.id)
        entries_up_to_ack = [entry for entry in stored_entries if entry.id <= ack.id]
        if not entries_up_to_ack:
            return ack

        entry_id, offsets, _ = entries_up_to_ack[-1]
        if entry_id == ack.id:
            return ack._replace(records=len(offsets))

        # The id points into the entry. With the entry's last offset, it names the remainder, or the client
        # has subtracted 1 from the id of the next entry. Both acknowledge the whole entry. Any other offset
        # covers nothing. Nor does an ack set, because its bits count the messages of the remainder.
        is_complete = ack.id.offset == offsets[-1] and not ack.excluded
        excluded = 0 if is_complete else (1 << len(offsets)) - 1
        return EntryAck(entry_id, excluded, len(offsets))

    # Transactions
    #
    # As in Pulsar, only the abort of individual acknowledgements starts the delivery again. A cumulative one
    # could not tell the two copies of a message apart, so its application must ask for the redelivery.

    async def _reserve(self, transaction: UUID, acks: Sequence[tuple[EntryAck, bool]]) -> None:
        """Reserve messages for a transaction, after storing the ordinary acknowledgements so far."""
        async with self._reserving:
            await self._flush()

            request = await self._build_request(acks)
            await node.call(commit_order.reserve, request, subject=self.subject, transaction_id=transaction)
            # `request.entries` are the individual acknowledgements, whose abort must start a redelivery.
            if request.entries and transaction not in self._outcomes.reserved:
                self._outcomes.add(transaction, [transaction])

    async def _read_reservations(self) -> None:
        """Load the offsets that open transactions have reserved, which the reading must leave out.

        The ended transactions are forgotten, so that their aborts do not cause another redelivery.
        """
        async with self._reserving:
            reservations = await node.call(commit_order.list_reservations, self.subscription)

            self._outcomes.reserved.clear()
            self._reserved.clear()
            for transaction, segment_id, is_cumulative, offsets in reservations:
                if not is_cumulative:
                    self._reserved[segment_id] = merge_ranges([*self._reserved.get(segment_id, ()), *offsets])
                    self._outcomes.add(transaction, [transaction])

    def _on_outcomes(self, committed: list[UUID], aborted: list[UUID]) -> None:
        if aborted:
            self.redeliver(())
