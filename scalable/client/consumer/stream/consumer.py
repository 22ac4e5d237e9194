"""The stream consumer: delivery in key order, with cumulative or individual acknowledgements.

This module has the public methods. The work is divided among its neighbours:

    group_member    The socket to the topic's leader: assignments, leases and `sync` requests.
    fetcher         A socket to each node that serves a range: deliveries, permits and acknowledgements.
    receive_queue   Where those sockets meet. It chooses the next message. Start reading here.
    owned_range     One key range's buffer and positions. Its `ledger` knows what is unacknowledged.
    held            The pending messages that this consumer holds.
    reservations    The messages that open transactions have reserved.
    announcer       The callbacks for keys that arrive and leave.

A *key range* is the part of a segment's keys that one consumer reads. A message is *unfinished* from when the
application receives it until it is acknowledged. A *pending* message is unacknowledged, but its range has
passed it. An acknowledgement in a transaction *reserves* a message until the transaction ends. A *lease* is
the leader's promise that the consumer's ranges are still its own.

See docs/design/ordered-delivery.md for the details, and for an example that runs through these modules.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Unpack

import msgspec

from scalable.client.connection import Connection, logger
from scalable.client.consumer.base import DEFAULT_TIMEOUT_SECONDS, State, registration
from scalable.client.consumer.message import Message
from scalable.client.consumer.options import StreamOptions
from scalable.client.consumer.stream.group_member import GroupMember
from scalable.client.consumer.stream.receive_queue import AnyRange, RangePosition, StreamReceiveQueue
from scalable.client.credentials import Token, mask
from scalable.client.errors import AcknowledgementOverdue
from scalable.client.nodes import ServiceAddress, Urls
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction, TransactionWork, work_of
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import Register


class Positions(Mapping[int, int]):
    """A read-only mapping from segment id to the offset after the last received message.

    It remembers the position and assignment generation of each key range, so acknowledging it after a seek
    or reassignment has no effect. You can copy and pickle it.
    """

    def __init__(self, ranges: Iterable[RangePosition] = ()) -> None:
        self.ranges = tuple(ranges)
        """For each key range, a tuple of the range, its assignment generation and the offset."""
        self._offsets: dict[int, int] = {}
        for key_range, _, position in self.ranges:
            self._offsets[key_range.segment_id] = max(position, self._offsets.get(key_range.segment_id, 0))

    def __getitem__(self, segment_id: int) -> int:
        return self._offsets[segment_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._offsets)

    def __len__(self) -> int:
        return len(self._offsets)

    def __repr__(self) -> str:
        return f"<Positions {dict(self)}>"


@dataclass(frozen=True, slots=True, eq=False)
class StreamControl:
    """What an ordered worker uses of a topic's consumer.

    Attributes:
        flush: Waits until the attempts are stored.
        may_start: Returns False while the consumer has no lease, a callback is due, or during a pause.
        is_revoked: Returns whether the application was told that a message's key has left.
        end_handler: See `StreamReservations.end_handler`.
    """

    queue: StreamReceiveQueue
    flush: Callable[[], Awaitable[bool]]
    may_start: Callable[[], bool]
    is_revoked: Callable[[Message], bool]
    end_handler: Callable[[Message], Awaitable[TransactionWork | None]]


class AsyncStreamConsumer(GroupMember[ReceivedT]):
    """Consumes a STREAM subscription in key order, with at-least-once delivery.

    This is the asyncio version of `StreamConsumer`, which documents the arguments. Connect with `async with`
    or `start()`.

    Example:
        ```python
        async with AsyncStreamConsumer(topic="orders", subscription="billing") as consumer:
            async for message in consumer:
                print(message.key, message.value)
                consumer.acknowledge(message)
        ```
    """

    _declared_options = StreamOptions

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        **options: Unpack[StreamOptions],
    ) -> None:
        token = mask(token)
        super().__init__(ServiceAddress(url, token), topic, subscription, serializer, options)
        self._register = msgspec.structs.replace(
            registration(self._initial_position),
            replicated=options.get("replicated", False),
            exclusive=options.get("exclusive", False),
        )
        self._overdue: list[AnyRange] = []
        """The ranges whose missing acknowledgements the next wait for messages reports."""
        self._acknowledges_individually = False
        """Whether the application has ever acknowledged a single message, and so may skip some on purpose."""

        self._stream_control = StreamControl(
            self._receive_queue,
            self._flush_pending,
            self._may_start,
            self._is_revoked,
            self._reservations.end_handler,
        )

    def acknowledge(self, message: Message, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and those received before it from its segment.

        See `StreamConsumer.acknowledge`. In a `Worker`, the call covers only this message.
        """
        if self._worker is not None:
            return self._worker.call(self._acknowledge_only, (message,), transaction)

        self._record_activity()
        if transaction is not None:
            return self._reservations.acknowledge((message,), work_of(transaction))
        return self._receive_queue.acknowledge(message)

    def acknowledge_individually(
        self, message: Message, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message. See `StreamConsumer.acknowledge_individually`."""
        if self._worker is not None:
            return self._worker.call(self._acknowledge_only, (message,), transaction)
        return self._acknowledge_only((message,), transaction)

    def _acknowledge_only(self, messages: Iterable[Message], transaction: BaseTransaction | None) -> bool:
        """Acknowledge these messages and no earlier ones. Return False if any has been reassigned.

        A worker always takes this path. A cumulative acknowledgement would also cover the messages that are
        queued or running in its other handlers.
        """
        self._record_activity()
        self._acknowledges_individually = True

        if transaction is not None:
            if self._worker is not None:
                return self._reservations.defer(list(messages), work_of(transaction), self._worker)
            return self._reservations.acknowledge(messages, work_of(transaction), cumulative=False)

        accepted = True
        for message in messages:
            accepted &= self._receive_queue.acknowledge_individually(message)
        return accepted

    def acknowledge_batch(
        self, messages: Iterable[Message], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge several messages. See `StreamConsumer.acknowledge_batch`."""
        if self._worker is not None:
            return self._worker.call(self._acknowledge_only, list(messages), transaction)

        self._record_activity()
        if transaction is not None:
            return self._reservations.acknowledge(messages, work_of(transaction))
        return self._receive_queue.acknowledge_messages(messages)

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably. See `StreamConsumer.flush`."""
        self._require_home()
        async with asyncio.timeout(timeout_seconds):
            await self._yielder.yield_if_due()
            await self._finish()
        self._raise_unless_closed()

    def positions(self) -> Positions:
        """Return the position after the last received message of each assigned segment."""
        return Positions(self._receive_queue.positions())

    def acknowledge_positions(self, positions: Positions) -> None:
        """Acknowledge all messages before the positions. See `StreamConsumer.acknowledge_positions`."""
        if not isinstance(positions, Positions):
            raise TypeError(
                f"Pass a result of positions(). After a seek, a {type(positions).__name__} of offsets "
                "could acknowledge messages that are still being processed."
            )

        if self._worker is None:  # A worker has already acknowledged the messages that are finished.
            self._record_activity()
            self._receive_queue.acknowledge_positions(positions.ranges)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far. In a `Worker`, this does nothing."""
        if self._worker is None:
            self.acknowledge_positions(self.positions())

    @property
    def owned_ranges(self) -> tuple[KeyRange, ...]:
        """The assigned key ranges, each a segment id with its first and last bucket hash."""
        return tuple(sorted(self._receive_queue.owned))

    def _peek_ahead(self) -> list[Message]:
        """Return the next message if looking at it changes nothing and no other step must precede it."""
        queue = self._receive_queue
        if self._announcer or self._schemas or self._reservations.affects_receive or queue.is_screening:
            return []
        return queue.peek(1) if self._state is State.RUNNING and self._is_member() else []

    def _mark_undecodable(self, message: Message) -> None:
        self._receive_queue.mark_undecodable(message)

    def _find_stream(self, message: Message) -> StreamControl | None:
        return self._stream_control

    def _may_start(self) -> bool:
        return self._are_keys_current() and not self._receive_queue.is_subscription_paused

    def _are_keys_current(self) -> bool:
        """Return False while the consumer has no lease, or a key callback is due."""
        return self._is_member() and (self._announcer is None or self._announcer.check())

    def _is_revoked(self, message: Message) -> bool:
        """Return whether the application was told that a message's key has left.

        The answer is False while a callback is due or the lease has ended, because the announced keys may
        then be out of date.
        """
        return (
            self._announcer is not None
            and self._are_keys_current()
            and not self._announcer.is_assigned(message)
        )

    def _report_overdue(self, now: float) -> None:
        """Note the ranges whose unfinished messages have delayed others for a whole poll interval.

        `_raise_overdue` reports them when the application next waits for messages. An application that
        acknowledges cumulatively also gets a warning now.
        """
        overdue = self._receive_queue.list_overdue(now, self._poll_timer.interval_seconds)
        if not overdue:
            return

        if not self._acknowledges_individually:
            logger.warning("%s", self._describe_overdue(overdue[0]))
        self._overdue = overdue
        self._notify()

    def _describe_overdue(self, owned: AnyRange) -> str:
        return (
            f"Segment {owned.segment_id} of {self.topic} has ended or moved, and later messages wait until "
            f"consumer {self.name} acknowledges what it has received. Acknowledge also when receive times "
            "out, or use receive_batch. If processing takes this long, raise max_poll_interval_seconds."
        )

    def _raise_before_waiting(self) -> None:
        self._raise_failure()
        self._raise_overdue()

    def _raise_overdue(self) -> None:
        """Raise AcknowledgementOverdue if a range that `_report_overdue` noted still has unfinished messages.

        The application is about to wait for messages that cannot come until it acknowledges. If it
        acknowledges individually, it only gets a warning.
        """
        overdue, self._overdue = self._overdue, []
        for owned in overdue:
            if not self._receive_queue.is_current(owned):
                continue
            oldest_unfinished = next(owned.unfinished_offsets(), None)
            if oldest_unfinished is None:  # The application has acknowledged meanwhile.
                continue

            if not self._acknowledges_individually:
                raise AcknowledgementOverdue(self._describe_overdue(owned))
            logger.warning("%s", self._describe_overdue(owned))  # The key may be unfinished on purpose.
            return

    def _registration(self) -> Register:
        return self._register

    async def _finish(self) -> None:
        """Wait until the reservations, the pending messages and then the ranges' progress are stored."""
        while self._reservation_sender.is_busy:
            await self._changed.wait()
        self._reservations.apply_outcomes()

        await self._require_pending_stored(self._receive_queue.pending.flush())

        self._wake_fetchers()
        await self._wait_for_ranges()

    async def _wait_for_ranges(self) -> None:
        """Wait until the server has confirmed the acknowledgements of all ranges.

        This waits for one range at a time, so that each wakeup does not scan all ranges.
        """
        queue = self._receive_queue
        unconfirmed = queue.unconfirmed
        while unconfirmed:
            owned = unconfirmed.pop()
            while queue.has(owned) and owned.unconfirmed:
                self._raise_failure()
                await self._changed.wait()

            if not queue.has(owned):  # If the range was divided, its parts repeat the acknowledgements.
                possible_parts = queue.segments.get(owned.segment_id, ())
                unconfirmed += (part for part in possible_parts if part.unconfirmed)

    async def _release_segments(self, connection: Connection) -> None:
        queue = self._receive_queue
        # Release all ranges before the first send, during which their state can change.
        frames = [queue.release(owned) for owned in queue.take_releasable()]
        for frame in frames:
            await connection.send(frame)
