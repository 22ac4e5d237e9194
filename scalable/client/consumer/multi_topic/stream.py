"""A stream consumer for all matching topics in a namespace."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from itertools import groupby
from sys import maxsize
from typing import NamedTuple, Unpack
from weakref import WeakSet

import msgspec

from scalable.client.consumer.key_callbacks import KeyCallbacks
from scalable.client.consumer.message import Message
from scalable.client.consumer.multi_topic.base import BaseMultiTopicConsumer, TopicMember
from scalable.client.consumer.options import StreamOptions, SubscriptionOptions
from scalable.client.consumer.reservation_sender import report_conflict
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer, Positions, StreamControl
from scalable.client.consumer.stream.receive_queue import RangePosition
from scalable.client.consumer.stream.reservations import StreamReservations
from scalable.client.credentials import Token, mask
from scalable.client.nodes import Urls
from scalable.client.serializers import ReceivedT, Serializer, ValueT_co
from scalable.client.transactions.work import BaseTransaction, aborts, work_of
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import Register

MAX_ENTRIES = 100_000


class Ownership(NamedTuple):
    """Identifies one period during which a per-topic consumer owns a key range."""

    consumer: int
    key: KeyRange
    generation: int


class DeliveryTracker:
    """Records the order of unacknowledged messages across segments, for cumulative acknowledgement.

    Above `max_entries`, it drops the entries up to each range's `find_acknowledged` position. If more than
    half remain, it drops every second one. A cumulative acknowledgement may then miss some earlier messages,
    but it never covers a later one.
    """

    def __init__(self, find_acknowledged: Callable[[Ownership], int], max_entries: int = MAX_ENTRIES) -> None:
        self._find_acknowledged = find_acknowledged
        self._max_entries = max_entries
        self._numbers: dict[Ownership, list[int]] = {}
        """The numbers of each range's messages, in delivery order."""
        self._positions: dict[Ownership, list[int]] = {}
        """The position after each of those messages."""
        self.next_number = 0
        self._entries = 0

    def __len__(self) -> int:
        return self._entries

    def record(self, ownership: Ownership, position: int) -> int:
        """Record the position after a message and return the message's number in delivery order."""
        number = self.next_number
        self.next_number += 1

        self._numbers.setdefault(ownership, []).append(number)
        self._positions.setdefault(ownership, []).append(position)
        self._entries += 1

        if self._entries > self._max_entries:
            self.acknowledge({owner: self._find_acknowledged(owner) for owner in self._numbers})
            if 2 * self._entries > self._max_entries:
                self._downsample()
        return number

    def up_to(self, number: int) -> dict[Ownership, int]:
        """Return the position that each range had reached when message `number` was delivered."""
        positions = {}
        for ownership, numbers in self._numbers.items():
            count = bisect_right(numbers, number)
            if count:
                positions[ownership] = self._positions[ownership][count - 1]
        return positions

    def acknowledge(self, positions: Mapping[Ownership, int]) -> None:
        """Drop the entries covered by the acknowledged positions."""
        for ownership, position in positions.items():
            covered_count = bisect_right(self._positions.get(ownership, ()), position)
            self._drop(ownership, covered_count)

    def discard(self, consumer: int) -> None:
        """Drop the entries of a closed consumer."""
        ownerships = [ownership for ownership in self._numbers if ownership.consumer == consumer]
        for ownership in ownerships:
            self._drop(ownership, len(self._numbers[ownership]))

    def _drop(self, ownership: Ownership, count: int) -> None:
        if not count:
            return

        self._entries -= count
        for column in (self._numbers, self._positions):
            del column[ownership][:count]
            if not column[ownership]:
                del column[ownership]

    def _downsample(self) -> None:
        """Drop every second entry of each range, but keep the last one."""
        for ownership in self._numbers:
            for column in (self._numbers, self._positions):
                newest_first = column[ownership][::-2]
                column[ownership] = newest_first[::-1]
        self._entries = sum(map(len, self._numbers.values()))


class MultiTopicMessage(Message[ValueT_co], frozen=True, kw_only=True):
    """A `Message` received by a multi-topic consumer."""

    consumer: int
    """Identifies the per-topic consumer that acknowledgements are routed to."""
    number: int
    """The message's index in delivery order, across all topics."""


class SegmentPosition(NamedTuple):
    """A position in a segment, with the consumer and the key ranges for which it is valid."""

    consumer: int
    position: int
    ranges: tuple[RangePosition, ...]


PositionVector = Mapping[TopicName, Mapping[int, SegmentPosition]]
"""Positions by topic and segment id. Valid only while the same consumer owns the segments."""


class StreamMember(AsyncStreamConsumer, TopicMember):
    def share_aborts(self, peers: WeakSet[StreamReservations]) -> None:
        self._reservations.join(peers)

    def share_callbacks(self, callbacks: KeyCallbacks | None) -> None:
        self._callbacks = callbacks

    async def _revoke_keys(self) -> None:
        """A member closes in a background task, where no callback may run."""

    def find_range(self, message: Message) -> KeyRange:
        """Return the range of a message that was just taken."""
        owned = self._receive_queue.find(message)
        assert owned is not None
        return owned.key

    def find_acknowledged(self, ownership: Ownership) -> int:
        parts = self._receive_queue.find_parts(ownership.key, ownership.generation)
        return min((part.acknowledged for part in parts), default=maxsize)

    @property
    def is_overdue(self) -> bool:
        return bool(self._overdue)

    def _mark_closed(self) -> None:
        super()._mark_closed()
        self._receive_queue.discard_all()  # A worker goes on with the other topics.

    def _raise_before_waiting(self) -> None:
        self._raise_overdue()  # A failure appears in `topic_errors`, and the other topics go on.

    def _registration(self) -> Register:
        return msgspec.structs.replace(super()._registration(), multi_topic=True)


class AsyncMultiTopicStreamConsumer(BaseMultiTopicConsumer[MultiTopicMessage[ReceivedT], StreamMember]):
    """Consumes a STREAM subscription on every matching topic in a namespace.

    This is the asyncio version of `MultiTopicStreamConsumer`, which documents the arguments. Connect with
    `async with` or `start()`.

    Example:
        ```python
        async with AsyncMultiTopicStreamConsumer(namespace="acme/shop", subscription="audit") as consumer:
            async for message in consumer:
                print(message.topic, message.value)
                consumer.acknowledge(message)
        ```
    """

    _declared_options = StreamOptions

    def __init__(
        self,
        url: Urls | None = None,
        namespace: NamespaceName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        properties: Mapping[str, str] | None = None,
        **options: Unpack[StreamOptions],
    ) -> None:
        token = mask(token)
        self._tracker = DeliveryTracker(self._find_acknowledged)
        self._reservations: WeakSet[StreamReservations] = WeakSet()
        self._last_abort = aborts.last
        super().__init__(url, namespace, subscription, token, serializer, properties, options)

    @property
    def owned_segments(self) -> dict[TopicName, tuple[int, ...]]:
        """The ids of the segments assigned to this consumer, by topic."""
        return {consumer.topic: consumer.owned_segments for consumer in self._consumers.values()}

    def acknowledge(self, message: MultiTopicMessage, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and those received before it from its segment.

        See `MultiTopicStreamConsumer.acknowledge`.
        """
        consumer = self._find_member(message, transaction)
        return consumer is not None and consumer.acknowledge(message, transaction=transaction)

    def acknowledge_individually(
        self, message: MultiTopicMessage, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message. See `StreamConsumer.acknowledge_individually`."""
        consumer = self._find_member(message, transaction)
        return consumer is not None and consumer.acknowledge_individually(message, transaction=transaction)

    def acknowledge_batch(
        self, messages: Iterable[MultiTopicMessage], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge several messages. See `MultiTopicStreamConsumer.acknowledge_batch`."""
        groups: dict[int, list[MultiTopicMessage]] = {}
        for message in messages:
            groups.setdefault(message.consumer, []).append(message)

        accepted = True
        for group in groups.values():
            consumer = self._find_member(group[0], transaction)
            if consumer is None or not consumer.acknowledge_batch(group, transaction=transaction):
                accepted = False
        return accepted

    def _find_member(
        self, message: MultiTopicMessage, transaction: BaseTransaction | None
    ) -> StreamMember | None:
        """Return the consumer of a message's topic. If it has closed, make the transaction's commit fail."""
        consumer = self._consumers.get(message.consumer)
        if consumer is None and transaction is not None:
            report_conflict(work_of(transaction), message.message_id.segment_id, "superseded")
        return consumer

    def acknowledge_cumulative(self, message: MultiTopicMessage) -> bool:
        """Acknowledge a message and all messages received before it, across all topics.

        See `MultiTopicStreamConsumer.acknowledge_cumulative`.
        """
        if self._worker is None and self._is_own(message.consumer):
            self._require_home()
            positions = self._tracker.up_to(message.number)
            self._tracker.acknowledge(positions)
            for (number, key, generation), position in positions.items():
                self._acknowledge_ranges(number, [RangePosition(key, generation, position)])
        return self.acknowledge(message)

    def positions(self) -> PositionVector:
        """Return the position after the last received message, by topic and segment id."""
        positions: dict[TopicName, dict[int, SegmentPosition]] = {}
        for number, consumer in self._consumers.items():
            topic_positions = consumer.positions()
            by_segment = groupby(sorted(topic_positions.ranges), lambda position: position.key.segment_id)
            positions[consumer.topic] = {
                segment_id: SegmentPosition(number, topic_positions[segment_id], tuple(ranges))
                for segment_id, ranges in by_segment
            }
        return positions

    def acknowledge_positions(self, positions: PositionVector) -> None:
        """Acknowledge all messages before the positions, except those that the consumer has lost.

        See `MultiTopicStreamConsumer.acknowledge_positions`.
        """
        for segments in positions.values():
            for position in segments.values():
                self._acknowledge_ranges(position.consumer, position.ranges)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far. In a `Worker`, this does nothing."""
        if self._worker is None:
            self.acknowledge_positions(self.positions())

    def _find_acknowledged(self, ownership: Ownership) -> int:
        return self._consumers[ownership.consumer].find_acknowledged(ownership)

    def _acknowledge_ranges(self, number: int, ranges: Iterable[RangePosition]) -> None:
        if consumer := self._consumers.get(number):
            consumer.acknowledge_positions(Positions(ranges))

    def _make_consumer(self, topic: TopicName, options: SubscriptionOptions) -> StreamMember:
        consumer = StreamMember(self._url, topic, self.subscription, self._token, **options)
        consumer.share_aborts(self._reservations)
        consumer.share_callbacks(self._callbacks)
        return consumer

    def _discard_state(self, number: int) -> None:
        self._tracker.discard(number)

    def _owns(self, message: MultiTopicMessage) -> bool:
        consumer = self._consumers.get(message.consumer)
        return consumer is not None and consumer.control.owns(message)

    def _mark_undecodable(self, message: MultiTopicMessage) -> None:
        if consumer := self._consumers.get(message.consumer):
            consumer.control.mark_undecodable(message)

    def _find_stream(self, message: MultiTopicMessage) -> StreamControl | None:
        consumer = self._consumers.get(message.consumer)
        return None if consumer is None else consumer.control.find_stream(message)

    def _peek(self, limit: int) -> list[MultiTopicMessage]:
        if self._last_abort != aborts.last:  # Topics without buffered messages must notice it too.
            self._last_abort = aborts.last
            for reservations in self._reservations:
                reservations.before_receive()

        return [] if self._has_due_callbacks() else super()._peek(limit)

    def _find_lease_end(self, messages: list[MultiTopicMessage]) -> float:
        numbers = {message.consumer for message in messages}
        return min(self._consumers[number].control.find_lease_end(messages) for number in numbers)

    def _peek_topic(
        self, consumer: StreamMember, number: int, limit: int, *, index: int
    ) -> list[MultiTopicMessage]:
        if consumer.is_overdue:
            self._failing[number] = None

        first_number = self._tracker.next_number + index
        messages = consumer.control.peek(limit)
        return [
            MultiTopicMessage(*msgspec.structs.astuple(message), consumer=number, number=message_number)
            for message_number, message in enumerate(messages, first_number)
        ]

    def _take(self, messages: list[MultiTopicMessage], batch_size: int) -> None:
        for consumer, topic_messages in self._end_turns(messages):
            consumer.control.take(topic_messages, batch_size)
            for message in topic_messages:
                ownership = Ownership(message.consumer, consumer.find_range(message), message.generation)
                self._tracker.record(ownership, message.message_id.offset + 1)
