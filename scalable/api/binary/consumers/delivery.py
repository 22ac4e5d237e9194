"""The base of the consumers that read through a session and remember each entry until it is acknowledged.

A *session* is the code that also serves the SDK over WebSockets. Here, the consumer is the session's *sink*:
it takes the session's output, and makes the requests that the SDK would make. Messages travel like this:

    session -> inbox (batches) -> outbox (entries) -> Pulsar's client

Terms (see docs/design/pulsar.md#consumers-of-pulsars-clients):

* An *entry* is Pulsar's unit of delivery: one message or a batch. Its masks have a bit for each message.
* A *record* is what is stored at one offset: one message, or a whole encrypted batch.
* The client grants a *permit* for each further message that it can take.
* A message is *reserved* while an open transaction has acknowledged it.
* A *fence* is a number that comes with a delivery and goes back with its acknowledgement. A seek changes the
  number, so that the acknowledgements of earlier deliveries are rejected.
* A *pending* message of a stream is unacknowledged, but stored in a row of its own, so that its key range can
  move on. The consumer *holds* a pending message that it has sent or is about to send.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar
from uuid import UUID

from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Consumer, Continuation, Id, decode_ack_set
from scalable.api.binary.consumers.prefetch_limit import Sending
from scalable.api.binary.names import Target, transaction_id
from scalable.api.sessions.queue.session import QueueSession
from scalable.api.sessions.stream.session import StreamSession
from scalable.api.sessions.transactions import ReservationSession
from scalable.domain.entries import MAX_UNACKNOWLEDGED_ENTRIES, EntryId, bit_ranges
from scalable.domain.errors import FeatureUnsupported, ReaderTooSlow, ScalableError, SubscriptionInUse
from scalable.domain.ranges import Range, Ranges, has_offset, merge_ranges
from scalable.domain.subscriptions.claimants import to_claimant
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.transactions import conflict_error, partial_entry_error
from scalable.node import memory
from scalable.node.fairness import TIME_SLICE_SECONDS
from scalable.node.notifier import notifier, pause_key
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Delivery,
    Frame,
    Hello,
    Hold,
    QueueDelivery,
    ReservedMessages,
)
from scalable.wire.records.header import peek_is_unbatched

S = TypeVar("S", QueueSession, StreamSession)

MAX_WAITING_REQUESTS = 10_000
"""A consumer that reaches this limit receives nothing new."""
MAX_KEPT_BYTES = 16 * 1024 * 1024
"""While a consumer buffers more than this, its sent entries do not keep their data."""
NO_RANGE = 0
"""The fence of a stream's pending message. No range has this generation."""
IDLE_SECONDS = 5.0
"""How long an idle consumer may keep memory that the other consumers of its role or tenant need."""


@dataclass(slots=True, eq=False)
class DeliveredEntry:
    """An entry that is sent or about to be sent.

    Attributes:
        key: The key range in which the entry was read. For a queue, that is the whole segment.
        fence: The generation of a stream's delivery, or the cursor incarnation of a queue's.
        offsets: The offset of each message. An encrypted batch has one offset for all its `messages`.
        unacknowledged: Bit i is set until message i is acknowledged.
        reserved: Bit i is set while an open transaction has acknowledged message i.
        is_sent: Whether the client has the entry. A request for redelivery resets this.
        is_skipped: Whether an operator has acknowledged the entry after it was sent.
        key_id: Identifies the key of the message. See `identify_key`.
        deliver_at_ms: The Unix time before which the message must not be delivered, or 0.
        hash16: The hash that places the entry in a key range, if all its messages are known to share it.
        hash32: The full hash of the message's key. None for a batch, or a message without a key.
        sending: Set once a stream's entry has been sent. Unlike `is_sent`, it outlasts a negative ACK.
    """

    id: Id
    key: KeyRange
    fence: int
    offsets: Sequence[int]
    messages: int
    data: bytes
    unacknowledged: int
    redeliveries: int = 0
    reserved: int = 0
    is_sent: bool = False
    is_skipped: bool = False
    key_id: int = 0
    deliver_at_ms: int = 0
    hash16: int | None = None
    hash32: int | None = None
    sending: Sending | None = None

    @property
    def location(self) -> tuple[int, int]:
        return self.key.segment_id, self.offsets[0]

    @property
    def is_held(self) -> bool:
        """Whether a stream's entry has left its range, and is a pending message that the consumer holds."""
        return self.fence == NO_RANGE

    @property
    def first_unacknowledged_offset(self) -> int:
        """The offset for the lowest bit that is set. An encrypted batch has one offset for all its bits."""
        lowest_bit = self.unacknowledged & -self.unacknowledged
        index = min(lowest_bit.bit_length(), len(self.offsets)) - 1
        return self.offsets[index]

    @property
    def outstanding(self) -> int:
        """The bits of a sent entry's messages that the application has yet to acknowledge."""
        return self.unacknowledged & ~self.reserved

    def find_bits(self, offsets: Ranges) -> int:
        """Return the bits of the unacknowledged messages at these offsets.

        All messages of an encrypted batch are at its one offset.
        """
        bits = sum(1 << index for index, offset in enumerate(self.offsets) if has_offset(offsets, offset))
        is_encrypted_batch = len(self.offsets) != self.messages
        if bits and is_encrypted_batch:
            return self.unacknowledged
        return bits & self.unacknowledged

    def ranges(self, bits: int) -> list[Range]:
        """Return the half-open ranges of offsets of the messages whose bits are set.

        An encrypted batch has one offset for all its messages, so that offset is returned only if `bits` has
        all the unacknowledged ones.
        """
        offsets = self.offsets
        if len(offsets) != self.messages:
            covers_batch = bits != 0 and bits == self.unacknowledged
            return [(offsets[0], offsets[0] + 1)] if covers_batch else []

        ranges: list[Range] = []
        for first, end in bit_ranges(bits, self.messages):
            is_consecutive = offsets[end - 1] - offsets[first] == end - 1 - first
            if is_consecutive:
                ranges.append((offsets[first], offsets[end - 1] + 1))
            else:
                ranges += [(offset, offset + 1) for offset in offsets[first:end]]
        return ranges


Selection = list[tuple[DeliveredEntry, int]]
"""Entries, each with the bits of some of its unacknowledged messages."""


class SessionConsumer(Consumer, Generic[S]):
    """The sink of a queue or stream session. It serves one segment, or all if `segment_id` is None.

    The session's output waits in an inbox, and is converted only as fast as the client takes it.
    """

    session: S
    keeps_data = False
    """Whether a sent entry keeps its data, while there is memory, so that it can be sent again."""
    restarts_after_abort = True
    """Whether an abort restarts a stream's delivery. If not, the consumer itself sends the messages again."""

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self.entries: dict[Id, DeliveredEntry] = {}
        """All unacknowledged entries, whether they are sent or not."""
        self.outbox: deque[DeliveredEntry] = deque()
        """The entries that wait to be sent."""
        self._inbox: deque[tuple[Callable[[], Awaitable[None]], int]] = deque()
        """The steps that convert the session's output, each with the size of its data in bytes."""
        self._changed = asyncio.Event()
        """Wakes `_send_entries`."""
        self._ready = asyncio.Event()
        """Wakes the session when the consumer has capacity again."""

        self._buffered_bytes = 0
        """The size of the inbox's batches and of the data that `entries` still have."""
        self._memory = memory.outgoing.reservation()

        self._requests: deque[Frame] = deque()
        """The frames that wait to be passed to the session."""
        self._has_requests = asyncio.Event()
        self._requesting = asyncio.Lock()

        self._reservations: ReservationSession | None = None
        self._reserving = asyncio.Lock()

    # For subclasses

    def refill(self) -> None:
        """Pass the permits on to the session. Everything that it has delivered has been sent."""
        raise NotImplementedError

    def settle(self, chosen: Selection) -> None:
        """Apply an ordinary acknowledgement: have the session store it, and `clear` its messages."""
        raise NotImplementedError

    def acknowledge_in_transaction(self, transaction: UUID, command: commands.Ack) -> Continuation:
        """Acknowledge in a transaction, with `store_reservation`."""
        raise NotImplementedError

    def may_send(self) -> bool:
        """Return whether the client can take another entry. Call `granted` when that changes."""
        return self.permits > 0

    @property
    def is_paused(self) -> bool:
        return self.session.subscription.subscription_id in node.paused

    async def wait_until_resumed(self) -> None:
        await node.paused.wait_until_resumed(self.session.subscription.subscription_id)

    def prepare(self, entry: DeliveredEntry) -> bool:
        """Return whether to send an entry now. If not, the subclass must put it back in the outbox later."""
        return True

    def make_id(self, delivery: Delivery | QueueDelivery, fence: int, offset: int) -> Id:
        """Return the id of the entry whose first record has this offset.

        The ledger id is the batch's commit timestamp, or 0 for a consumer of one segment. Only a subclass
        uses the `fence`.

        An entry that starts in the middle of a stored batch gets an id just below that of the batch. A client
        that later starts reading at this id then does not discard the batch for having a lower one.
        """
        if self.segment_id is not None:
            return EntryId.of(0, delivery.segment_id, offset)

        entry_id = EntryId.of(delivery.timestamp_us, delivery.segment_id, offset)
        is_cut = isinstance(delivery, Delivery) and delivery.is_cut
        is_later_part = offset > delivery.base_offset or is_cut
        if is_later_part and not peek_is_unbatched(delivery.batch):
            return entry_id.as_part()
        return entry_id

    async def start_session(self, subscription_id: int, incarnation: int, *, session_id: str = "") -> None:
        """Open the session, list the consumer in the statistics, and start the tasks that serve both."""
        self._hello = Hello(
            protocol=PROTOCOL_VERSION,
            session_id=session_id,
            consumer=self.member_name,
            incarnation=incarnation,
            subscription_id=subscription_id,
        )
        await self.session.open(self._hello)
        await self.announce(incarnation, subscription_id)

        self.spawn(self._send_entries())
        self.spawn(self._follow_resumes())
        self.spawn(self._pass_requests())

    def enqueue(self, step: Callable[[], Awaitable[None]], *, size_bytes: int = 0) -> None:
        """Run a step after the session's earlier output has been sent."""
        self._inbox.append((step, size_bytes))
        self._buffered_bytes += size_bytes
        self._count_memory()
        self._changed.set()

    def add(self, entry: DeliveredEntry) -> None:
        self.entries[entry.id] = entry
        self._buffered_bytes += len(entry.data)
        self.outbox.append(entry)

    def clear(self, entry: DeliveredEntry, bits: int) -> None:
        """Clear `unacknowledged` bits, and forget the entry after its last one."""
        entry.unacknowledged &= ~bits
        if not entry.unacknowledged and self.entries.get(entry.id) is entry:
            del self.entries[entry.id]
            self._drop_data(entry)
            self._changed.set()

    def request(self, frame: Frame) -> None:
        """Pass a frame to the session, in order and without waiting."""
        self._requests.append(frame)
        self._has_requests.set()

    async def flush(self) -> None:
        """Wait until the acknowledgements so far are committed or rejected."""
        await self._drain_requests()
        await self.session.flush()

    def select(self, ids: Iterable[commands.MessageId]) -> Selection:
        """Return the messages that an individual ACK covers, except the acknowledged and reserved ones.

        The ids of unknown entries are ignored. If such an entry is unacknowledged, it is delivered again.
        """
        masks: dict[DeliveredEntry, int] = {}
        for message_id in ids:
            if entry := self.entries.get((message_id.ledger_id, message_id.entry_id)):
                # An ack set marks the messages that stay unacknowledged. An empty one thus covers them all.
                masks[entry] = masks.get(entry, 0) | ~decode_ack_set(message_id.ack_set)

        chosen: Selection = []
        for entry, mask in masks.items():
            if bits := mask & entry.unacknowledged & ~entry.reserved:
                chosen.append((entry, bits))
        return chosen

    def select_all(self, transaction: UUID, ids: Sequence[commands.MessageId]) -> Selection:
        """Return the messages that an ACK in a transaction covers, like `select`.

        Raises TransactionConflict if an id is repeated, or adds no message that is neither acknowledged nor
        reserved. An application that has received a message twice can thus not commit both copies.
        """
        if not all(self.select([message_id]) for message_id in ids):
            raise conflict_error(transaction, self.segment_id or 0, "superseded")

        distinct_ids = {
            (message_id.ledger_id, message_id.entry_id, tuple(message_id.ack_set)) for message_id in ids
        }
        if len(distinct_ids) < len(ids):
            raise conflict_error(transaction, self.segment_id or 0, "repeated")

        return self.select(ids)

    async def store_reservation(self, transaction: UUID, cursors: list[ReservedMessages]) -> None:
        """Reserve messages for a transaction, and wait until that is stored. Raises the reason for a refusal.

        `cursors` has the messages by key range. Reservations have their own session, which opens on first
        use.
        """
        done: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        async with self._reserving:
            if self._reservations is None:
                self._reservations = ReservationSession(
                    self, self.subject, self.topic, self.command.subscription
                )
                self._reservations.restarts = self.restarts_after_abort
                try:
                    await self._reservations.open(self._hello)
                except BaseException:
                    self._reservations = None
                    raise

            request = Hold(transaction_id=str(transaction), cursors=cursors)
            await self._reservations.submit(request, done.set_result)

        # The session sets the result even if this task is cancelled, so the future must stay usable.
        if error := await asyncio.shield(done):
            raise error

    # Commands

    def granted(self) -> None:
        self._changed.set()

    def acknowledge(self, command: commands.Ack) -> Continuation:
        if command.HasField("txnid_least_bits"):
            return self.acknowledge_in_transaction(transaction_id(command), command)
        if command.cumulative:
            remedy = "Acknowledge each message of a shared subscription."
            raise FeatureUnsupported(feature="cumulative acknowledgements here", remedy=remedy)

        self.settle(self.select(command.message_ids))
        return self.confirm() if command.HasField("request_id") else None

    async def confirm(self) -> None:
        """Wait for the commit of an ACK, or raise the reason why it may have failed."""
        await self.flush()
        if self.error is not None:
            raise self.error

    async def finish(self) -> None:
        await self.flush()

    async def closed(self) -> None:
        self._ready.set()
        self._memory.release()

        async with self._reserving:
            if self._reservations is not None:
                await self._reservations.release()
        await self.session.release()

    async def unsubscribe(self, *, force: bool) -> None:
        """Close the consumer and delete its subscription.

        Without `force`, raises SubscriptionInUse if another consumer is connected.
        """
        subscription = self.session.subscription
        if not force:
            other_clients = await node.call(self._describe_others)
            if other_clients:
                raise SubscriptionInUse(subscription=subscription.name, clients=other_clients)

        await self.close()
        # The check above ignores the V5 client's consumers of the other segments. The service's own check
        # would count those, so it is turned off.
        await node.call(
            subscriptions.delete_subscription,
            name=self.topic,
            subscription=subscription.name,
            force=True,
            subject=self.subject,
        )

    def _describe_others(self) -> str:
        subscription = self.session.subscription
        return subscriptions.describe_clients(
            subscription.incarnation,
            subscription_id=subscription.subscription_id,
            ignored={to_claimant(self.member_name, self.client_id)},
        )

    # Sink

    @property
    def is_ended(self) -> bool:
        return self.is_closing

    @property
    def is_at_entry_limit(self) -> bool:
        return len(self.entries) >= MAX_UNACKNOWLEDGED_ENTRIES

    @property
    def has_capacity(self) -> bool:
        """Whether the session may deliver more: all its output is sent, and no limit is reached."""
        return (
            not self._inbox
            and not self.is_at_entry_limit
            and not self.outbox
            and len(self._requests) < MAX_WAITING_REQUESTS
        )

    @property
    def has_unsent(self) -> bool:
        return bool(self._inbox or self.outbox)

    async def wait_until_ready(self) -> None:
        while not self.has_capacity and not self.is_ended:
            self._ready.clear()
            await self._ready.wait()

    def push(self, frame: Frame) -> None:
        raise NotImplementedError

    def end(self, error: ScalableError | None = None) -> None:
        if error is not None:
            self.fail(error)

    # Tasks

    async def _send_entries(self) -> None:
        """Send the outbox, then convert the inbox's next item, and ask for more when both are empty.

        A busy loop never has to wait, so it yields to the node's other tasks after each time slice.
        """
        slice_ends_at = time.monotonic()
        while not self.is_closing:
            # While an operator has paused the subscription, even the entries in the outbox are not sent.
            if self.outbox and not self.is_paused and self.may_send():
                if self.connection.has_capacity:
                    self._send(self.outbox.popleft())
                else:
                    self._count_memory()
                    await self.connection.wait_until_ready()
                    slice_ends_at = time.monotonic()
            elif self._inbox and not self.outbox:
                await self._run_next_step()
            else:
                await self._wait_for_work()
                slice_ends_at = time.monotonic() + TIME_SLICE_SECONDS

            if time.monotonic() >= slice_ends_at:
                await asyncio.sleep(0)
                slice_ends_at = time.monotonic() + TIME_SLICE_SECONDS

    async def _run_next_step(self) -> None:
        # The step stays in the inbox while it runs, so that `has_capacity` remains False.
        step, size_bytes = self._inbox[0]
        await step()

        self._inbox.popleft()
        self._buffered_bytes -= size_bytes

    async def _wait_for_work(self) -> None:
        """Ask the session for more if everything has been sent. Then wait for any change."""
        self._changed.clear()
        if self.has_capacity:
            self._ready.set()
            self.refill()

        self._count_memory()
        if self._buffered_bytes:
            self.call_later("idle", IDLE_SECONDS, self._free_memory)

        await self._changed.wait()

    async def _follow_resumes(self) -> None:
        """Wake `_send_entries` whenever an operator resumes the paused subscription."""
        with notifier.watch(pause_key(self.session.subscription.subscription_id)) as watch:
            while True:
                self._changed.set()
                await watch.wait()

    def _send(self, entry: DeliveredEntry) -> None:
        """Send an entry, unless it was acknowledged while in the outbox or the subclass keeps it back."""
        if not entry.unacknowledged or not self.prepare(entry):
            return

        entry.is_sent = True
        self.send_entry(
            entry.id,
            entry.data,
            messages=entry.messages,
            unacknowledged=entry.unacknowledged,
            redeliveries=entry.redeliveries,
        )

        if not self.keeps_data or self._buffered_bytes > MAX_KEPT_BYTES:
            self._drop_data(entry)

    def _drop_data(self, entry: DeliveredEntry) -> None:
        self._buffered_bytes -= len(entry.data)
        entry.data = b""

    def _count_memory(self) -> None:
        if not self.is_released:
            self._memory.resize(self._buffered_bytes)

    def _free_memory(self) -> None:
        """If memory is short, drop the data that sent entries have kept. Called after `IDLE_SECONDS`.

        The data of unsent entries cannot be dropped. If the client has granted no permits for those, the
        consumer closes.
        """
        if not memory.outgoing.has_room(self._memory.caller):
            for entry in self.entries.values():
                if entry.is_sent:
                    self._drop_data(entry)
            if self._buffered_bytes and self.permits <= 0:
                self.fail(ReaderTooSlow(limit=len(self.outbox)))

        self._changed.set()

    async def _pass_requests(self) -> None:
        while True:
            await self._has_requests.wait()
            await self._drain_requests()

    async def _drain_requests(self) -> None:
        """Pass the waiting frames to the session, in order."""
        async with self._requesting:
            self._has_requests.clear()
            while self._requests:
                await self.session.receive(self._requests.popleft())
            # `has_capacity` may have become True.
            self._changed.set()


def group_ranges(chosen: Selection) -> dict[tuple[KeyRange, int], list[Range]]:
    """Return the offsets of the chosen messages by key range and fence."""
    grouped: dict[tuple[KeyRange, int], list[Range]] = {}
    for entry, bits in chosen:
        grouped.setdefault((entry.key, entry.fence), []).extend(entry.ranges(bits))
    return {group: list(merge_ranges(ranges)) for group, ranges in grouped.items() if ranges}


def require_whole_records(chosen: Selection) -> None:
    """Raise FeatureUnsupported for a part of an encrypted batch, which has no offset of its own."""
    if not all(entry.ranges(bits) for entry, bits in chosen):
        raise partial_entry_error()


def build_reservations(chosen: Selection, *, cumulative: bool = False) -> list[ReservedMessages]:
    """Return the chosen messages by key range, as a transaction reserves them.

    If `cumulative`, the commit also acknowledges everything before each range's last chosen message. Raises
    the error of `require_whole_records`.
    """
    require_whole_records(chosen)

    return [
        ReservedMessages(
            segment_id=key_range.segment_id,
            hashes=key_range.hashes,
            fence=fence,
            ranges=ranges,
            position=ranges[-1][1] if cumulative else 0,
        )
        for (key_range, fence), ranges in group_ranges(chosen).items()
    ]
