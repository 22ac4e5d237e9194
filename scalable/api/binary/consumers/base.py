"""What all of Pulsar's consumers share: permits, sending entries and closing.

Terms (see docs/design/pulsar.md#consumers-of-pulsars-clients):

* The *consumer* is the node's object for one SUBSCRIBE. The *client* is Pulsar's library in the application.
* A *classic* client has one consumer for the whole topic. Apache's *V5* client has one for each segment.
* An *entry* is Pulsar's unit of delivery: one message or a batch. Its id is a ledger id and an entry id.
* The client grants a *permit* for each further message that it can take.
* An *ack set* has a bit for each message of an entry, which is set if the message is unacknowledged.
"""

import asyncio
import logging
import secrets
from collections.abc import Coroutine, Hashable, Iterable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from scalable.api.binary.connection import Connection
from scalable.api.binary.entries import Entry
from scalable.api.binary.names import Target
from scalable.api.sessions.joins import take_turn
from scalable.api.sessions.lifetime import Lifetime, known_error
from scalable.domain.commit_order import LogWindow
from scalable.domain.errors import ConsumerBusy, FeatureUnsupported, FrameInvalid, ScalableError, TopicMoved
from scalable.domain.names import segment_suffix
from scalable.metadata.presence import NO_SUBSCRIPTION
from scalable.node.limits import SegmentConnection
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.frames import Head
from scalable.services.subscriptions.cursors import Edge

logger = logging.getLogger(__name__)

MAX_NAME_LENGTH = 255
MAX_PERMITS = 2**31 - 1
MAX_ACK_SET_WORDS = 1_024
_WORD_BITS = 64
_WORD_MASK = (1 << _WORD_BITS) - 1

Id = tuple[int, int]
"""An entry's ledger id and entry id."""
Continuation = Coroutine[Any, Any, None] | None
"""The rest of a request, if it cannot finish at once."""


class Consumer(Lifetime):
    """One SUBSCRIBE. A subclass overrides `open`, `granted`, `acknowledge`, `redeliver` and `closed`.

    After `fail`, the client gets CLOSE_CONSUMER. It then drops its buffer and subscribes again.
    """

    join_group: Hashable = None
    """See `take_turn`."""

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__()
        self.connection = connection
        self.command = command
        self.subject = connection.subject
        self.topic = target.topic
        self.segment_id = target.segment_id
        """The segment that a V5 client reads, or None for all segments."""

        if target.segment_id is not None:
            # A V5 client opens its segments after it has connected to the topic, so these consumers go ahead
            # of new clients.
            self.is_follow_up = True
            self.segment_connection = SegmentConnection(
                (connection, self.topic, self.subject.role), target.segment_id
            )

        self.name = command.consumer_name or f"consumer-{secrets.token_hex(4)}"
        self.permits = 0
        """How many more messages the client wants. Entries are sent whole, so this can be negative."""
        self._highest_permits = 0
        self._lowest_permits = 0
        self.epoch = command.consumer_epoch if command.HasField("consumer_epoch") else None
        """The client raises this to request a redelivery, and drops the entries that carry a lower one."""
        self.error: ScalableError | None = None
        """Why the consumer has failed, if it has."""
        self.start_window = LogWindow()
        """Where the search for a reader's first message, or the first unacknowledged one, has last ended."""

        self._opening = asyncio.Lock()
        """Makes `_close` wait until `subscribe` has finished opening the consumer."""
        self._turn = AsyncExitStack()
        """Holds the consumer's turn to join while it opens."""
        self._is_open = False
        self._closing: asyncio.Task[None] | None = None

    # For subclasses

    async def open(self) -> None:
        """Authorize the consumer and start its tasks. After an error, `closed` is called."""

    def granted(self) -> None:
        """React to new permits."""

    def acknowledge(self, command: commands.Ack) -> Continuation:
        """Apply an ACK. The client gets its response when the returned work has finished."""
        return None

    def redeliver(self, ids: Sequence[Id]) -> None:
        """Send these unacknowledged entries again, or all of them if `ids` is empty."""

    async def finish(self) -> None:
        """Store the last acknowledgements. The consumer has opened, and its tasks still run."""

    async def unsubscribe(self, *, force: bool) -> None:
        """Close the consumer and delete its subscription, if it has one."""
        await self.close()

    async def displace(self, holder: Consumer) -> None:
        """Close the consumer that has this one's place. Raises ConsumerBusy if its client is still there.

        Call this only from `open`. The holder stores its last acknowledgements before this returns.
        """
        await self._turn.aclose()  # Other clients must not wait for the holder's.

        if not holder.is_closing:
            is_connected = holder.connection is self.connection or await holder.connection.probe()
            if is_connected and holder._closing is None:
                raise ConsumerBusy(subscription=self.command.subscription)

        await holder.close()
        await self._take_turn()

    async def _take_turn(self) -> None:
        """Wait, because the node lets only a few clients join at a time."""
        turn = take_turn(
            is_abandoned=lambda: self.is_closing or self.connection.is_closed,
            is_follow_up=self.is_follow_up,
            group=self.join_group,
        )
        await self._turn.enter_async_context(turn)

    @property
    def is_closing(self) -> bool:
        return self._closing is not None

    @property
    def member_name(self) -> str:
        """The application's name for the consumer. The V5 client adds the segment to it."""
        if self.segment_id is None:
            return self.name
        return self.name.removesuffix(segment_suffix(self.segment_id))

    @property
    def client_id(self) -> str:
        """Tells a queue's consumer from its namesakes, once it has joined. Other consumers have none."""
        return ""

    async def announce(self, incarnation: int, subscription_id: int = NO_SUBSCRIPTION) -> None:
        """List the consumer, or a reader without a subscription, in the statistics until it closes."""
        if subscription_id and not self.is_released:
            node.paused.track_prefetch(self, subscription_id, self.estimate_prefetch_limit)

        await node.presence.add(
            self,
            name=_printable(self.member_name),
            incarnation=incarnation,
            subscription_id=subscription_id,
            client_version=self.connection.client_version,
            address=self.connection.address,
            role=self.subject.role,
            client_id=self.client_id,
            reader_group="" if subscription_id else _printable(self.command.subscription),
            segment_ids=() if self.segment_id is None else [self.segment_id],
            is_key_shared=self.command.sub_type == commands.SubType.KEY_SHARED,
            is_at_entry_limit=lambda: self.is_at_entry_limit,
        )

    def estimate_prefetch_limit(self) -> int:
        """Return the size of the client's receiver queue, plus the most by which a batch has exceeded it."""
        return self._highest_permits - min(self._lowest_permits, self.permits)

    @property
    def is_at_entry_limit(self) -> bool:
        """Whether it has so many unacknowledged entries that it receives nothing new."""
        return False

    @property
    def initial_position(self) -> Edge:
        is_earliest = self.command.initial_position == commands.InitialPosition.EARLIEST
        return "earliest" if is_earliest else "latest"

    def send_entry(
        self,
        entry_id: Id,
        data: bytes,
        *,
        messages: int,
        unacknowledged: int | None = None,
        redeliveries: int = 0,
    ) -> None:
        """Send an entry and charge its permits.

        The mask `unacknowledged` selects the messages that the client passes to the application, by default
        all. Only those cost permits.
        """
        is_whole = unacknowledged is None or unacknowledged == (1 << messages) - 1
        ack_set = () if is_whole else encode_ack_set(unacknowledged or 0)
        head = self._build_head(entry_id, ack_set)
        if redeliveries:
            head.command.redelivery_count = redeliveries

        self.permits -= messages if unacknowledged is None else unacknowledged.bit_count()
        self.connection.send_encoded((head.encode(len(data)), data), is_delivery=True)

    def send_entries(self, batch_id: Id, entries: Iterable[Entry]) -> None:
        """Send whole entries of a batch, and charge their permits.

        `batch_id` is the id of the batch's first record. An entry id ends in an offset, so adding an entry's
        `start` within the batch gives the id of that entry.
        """
        head = self._build_head(batch_id)
        message_id = head.command.message_id
        _, first_entry_id = batch_id

        parts: list[bytes] = []
        for start, _, messages, data in entries:
            message_id.entry_id = first_entry_id + start
            parts += head.encode(len(data)), data
            self.permits -= messages

        self.connection.send_encoded(parts, is_delivery=True)

    def _build_head(self, entry_id: Id, ack_set: Sequence[int] = ()) -> Head[commands.Deliver]:
        ledger_id, entry = entry_id
        message_id = commands.MessageId(ledger_id=ledger_id, entry_id=entry)
        deliver = commands.Deliver(
            consumer_id=self.command.consumer_id, message_id=message_id, ack_set=ack_set
        )
        if self.epoch is not None:
            deliver.consumer_epoch = self.epoch
        return Head(deliver)

    # For the handlers of commands

    async def subscribe(self, previous: Consumer | None) -> None:
        """Open the consumer and confirm that to the client. After an error, close the consumer and raise.

        `previous` is the connection's earlier consumer with the same id, which is closed first.
        """
        try:
            async with self._opening:
                if previous is not None:
                    await previous.close()
                if self.command.read_compacted:
                    raise FeatureUnsupported(feature="compaction", remedy="Do not set readCompacted.")

                async with self._turn:
                    await self._take_turn()
                    await self.open()
                # A task that `open` has started may already have called `fail`.
                if self.error is not None:
                    raise self.error

                self._is_open = True
                self.connection.send(commands.Success(request_id=self.command.request_id))
        except Exception:
            await self.close()
            raise

    def grant(self, permits: int) -> None:
        self._lowest_permits = min(self._lowest_permits, self.permits)
        self.permits = min(self.permits + max(permits, 0), MAX_PERMITS)
        self._highest_permits = max(self._highest_permits, self.permits)

        if self._is_open:
            self.granted()

    @property
    def is_active(self) -> bool:
        return self._is_open and self._closing is None

    def fail(self, error: BaseException) -> None:
        """Start closing because of an error. Only the first error counts."""
        client_error = known_error(error)
        if self._closing is None:
            self.connection.log(f"Closing the consumer {self.name} ({self.topic})", client_error)
            self.error = client_error
            self._closing = asyncio.create_task(self._close())

    def follow_move(self) -> None:
        """Store the last acknowledgements, and make the client subscribe on the topic's new node."""
        if self.is_active:
            self.fail(TopicMoved(topic=str(self.topic)))

    async def close(self) -> None:
        """Close without telling the client. Never call this from one of the consumer's own tasks."""
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        """Store the last acknowledgements, stop the tasks, and remove the consumer from its connection.

        If the consumer has failed after it opened, CLOSE_CONSUMER then makes the client subscribe again.
        """
        async with self._opening:
            steps = [self.finish, self.release] if self._is_open else [self.release]
            for step in steps:
                try:
                    await step()
                except Exception as error:
                    logger.info("Could not close %r cleanly: %s", self.name, known_error(error).reason)

        table = self.connection.table(Consumer)
        consumer_id = self.command.consumer_id
        if table.get(consumer_id) is not self:  # A later SUBSCRIBE has taken the id.
            return

        del table[consumer_id]
        if self.error is not None and self._is_open:
            self.connection.send(
                commands.CloseConsumer(consumer_id=consumer_id, request_id=commands.NO_REQUEST)
            )


def _printable(name: str) -> str:
    return "".join(filter(str.isprintable, name[:MAX_NAME_LENGTH]))


def decode_ack_set(words: Sequence[int]) -> int:
    """Return an ack set as one bit mask. A set bit marks a message that is *not* acknowledged."""
    if len(words) > MAX_ACK_SET_WORDS:
        raise FrameInvalid(problem=f"an ack set has more than {MAX_ACK_SET_WORDS} words")

    mask = 0
    for index, word in enumerate(words):
        mask |= (word & _WORD_MASK) << (_WORD_BITS * index)
    return mask


def encode_ack_set(bits: int) -> list[int]:
    """Return the signed 64-bit words of a bit mask."""
    words = []
    for shift in range(0, bits.bit_length(), _WORD_BITS):
        word = (bits >> shift) & _WORD_MASK
        is_negative = word >= 1 << (_WORD_BITS - 1)
        words.append(word - (1 << _WORD_BITS) if is_negative else word)
    return words
