"""A stream consumer for all matching topics in a namespace."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import NamedTuple, Unpack
from weakref import WeakSet

import msgspec

from scalable.client.connection import Urls
from scalable.client.consumer.hold_sender import report_conflict
from scalable.client.consumer.message import Message
from scalable.client.consumer.multi_topic.base import BaseMultiTopicConsumer, TopicMember
from scalable.client.consumer.options import SubscriptionOptions
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer
from scalable.client.consumer.stream.holds import StreamHolds
from scalable.client.credentials import Token
from scalable.client.serializers import ReceivedT, Serializer, ValueT_co
from scalable.client.transactions.work import BaseTransaction, aborts, work_of
from scalable.domain.names import NamespaceName, TopicName
from scalable.wire.frames import Register

MAX_ENTRIES = 50_000


class Ownership(NamedTuple):
    """Identifies one period during which a per-topic consumer owns a segment."""

    consumer: int
    segment_id: int
    generation: int


class DeliveryTracker:
    """Records the order of unacknowledged messages across segments, for cumulative acknowledgement.

    Above `max_entries`, every second entry is dropped. A cumulative acknowledgement may then miss some
    earlier messages, but it never covers a later one.
    """

    def __init__(self, max_entries: int = MAX_ENTRIES) -> None:
        self._max_entries = max_entries
        self._numbers: dict[Ownership, list[int]] = {}
        self._positions: dict[Ownership, list[int]] = {}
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
            self._downsample()
        return number

    def up_to(self, number: int) -> dict[Ownership, int]:
        """Return the position that each segment had reached when message `number` was delivered."""
        positions = {}
        for ownership, numbers in self._numbers.items():
            count = bisect_right(numbers, number)
            if count:
                positions[ownership] = self._positions[ownership][count - 1]
        return positions

    def acknowledge(self, positions: Mapping[Ownership, int]) -> None:
        """Drop the entries covered by the acknowledged positions."""
        for ownership, position in positions.items():
            self._drop(ownership, bisect_right(self._positions.get(ownership, ()), position))

    def discard(self, consumer: int) -> None:
        """Drop the entries of a closed consumer."""
        for ownership in [ownership for ownership in self._numbers if ownership.consumer == consumer]:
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
        for ownership in self._numbers:
            for column in (self._numbers, self._positions):
                column[ownership] = column[ownership][-1::-2][::-1]
        self._entries = sum(map(len, self._numbers.values()))


class MultiTopicMessage(Message[ValueT_co], frozen=True, kw_only=True):
    """A `Message` received by a multi-topic consumer."""

    consumer: int
    """Identifies the per-topic consumer that acknowledgements are routed to."""
    number: int
    """The message's index in delivery order, across all topics."""


class SegmentPosition(NamedTuple):
    """A position in a segment, with the consumer and generation for which it is valid."""

    consumer: int
    generation: int
    position: int


PositionVector = Mapping[TopicName, Mapping[int, SegmentPosition]]
"""Positions by topic and segment id. Valid only while the same consumer owns the segments."""


class StreamMember(AsyncStreamConsumer, TopicMember):
    def share_aborts(self, peers: WeakSet[StreamHolds]) -> None:
        self._holds.join(peers)

    def acknowledge_up_to(self, ownership: Ownership, position: int) -> bool:
        """Return False if the ownership has ended."""
        self._record_activity()
        return self._receive_queue.acknowledge(
            ownership.segment_id, position, generation=ownership.generation
        )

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

    def __init__(
        self,
        url: Urls | None = None,
        namespace: NamespaceName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        properties: Mapping[str, str] | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> None:
        self._tracker = DeliveryTracker()
        self._holds: WeakSet[StreamHolds] = WeakSet()
        self._last_abort = aborts.last
        super().__init__(url, namespace, subscription, token, serializer, properties, options)

    @property
    def owned_segments(self) -> dict[TopicName, tuple[int, ...]]:
        """The ids of the segments assigned to this consumer, by topic."""
        return {consumer.topic: consumer.owned_segments for consumer in self._consumers.values()}

    def acknowledge(self, message: MultiTopicMessage, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and all earlier messages in its segment.

        See `MultiTopicStreamConsumer.acknowledge`.
        """
        if transaction is not None:
            return self._hold((message,), transaction)
        ownership = Ownership(message.consumer, message.message_id.segment_id, message.generation)
        self._tracker.acknowledge({ownership: message.message_id.offset + 1})
        consumer = self._consumers.get(message.consumer)
        return consumer is not None and consumer.acknowledge(message)

    def acknowledge_batch(
        self, messages: Iterable[MultiTopicMessage], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge several messages. See `MultiTopicStreamConsumer.acknowledge_batch`."""
        if transaction is not None:
            return self._hold(messages, transaction)
        positions: dict[Ownership, int] = {}
        for message in messages:
            ownership = Ownership(message.consumer, message.message_id.segment_id, message.generation)
            positions[ownership] = max(message.message_id.offset + 1, positions.get(ownership, 0))
        return self._acknowledge_segments(positions)

    def _hold(self, messages: Iterable[MultiTopicMessage], transaction: BaseTransaction) -> bool:
        groups: dict[Ownership, list[MultiTopicMessage]] = {}
        for message in messages:
            ownership = Ownership(message.consumer, message.message_id.segment_id, message.generation)
            groups.setdefault(ownership, []).append(message)
        accepted = True
        for ownership, group in groups.items():
            consumer = self._consumers.get(ownership.consumer)
            if consumer is None:
                report_conflict(work_of(transaction), ownership.segment_id, "superseded")
            accepted &= consumer is not None and consumer.acknowledge_batch(group, transaction=transaction)
            self._tracker.acknowledge({ownership: max(each.message_id.offset for each in group) + 1})
        return accepted

    def acknowledge_cumulative(self, message: MultiTopicMessage) -> bool:
        """Acknowledge a message and all messages received before it, across all topics.

        See `MultiTopicStreamConsumer.acknowledge_cumulative`.
        """
        if self._is_own(message.consumer):
            self._acknowledge_segments(self._tracker.up_to(message.number))
        return self.acknowledge(message)

    def positions(self) -> PositionVector:
        """Return the position after the last received message, by topic and segment id."""
        positions: dict[TopicName, dict[int, SegmentPosition]] = {}
        for number, consumer in self._consumers.items():
            owned = consumer.positions()
            positions[consumer.topic] = {
                segment_id: SegmentPosition(number, generation, owned[segment_id])
                for segment_id, generation in owned.generations.items()
            }
        return positions

    def acknowledge_positions(self, positions: PositionVector) -> None:
        """Acknowledge all messages before the positions, skipping segments that were reassigned.

        See `MultiTopicStreamConsumer.acknowledge_positions`.
        """
        self._acknowledge_segments(
            {
                Ownership(entry.consumer, segment_id, entry.generation): entry.position
                for segments in positions.values()
                for segment_id, entry in segments.items()
            }
        )

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far."""
        self.acknowledge_positions(self.positions())

    def _acknowledge_segments(self, positions: Mapping[Ownership, int]) -> bool:
        self._tracker.acknowledge(positions)
        accepted = True
        for ownership, position in positions.items():
            consumer = self._consumers.get(ownership.consumer)
            accepted &= consumer is not None and consumer.acknowledge_up_to(ownership, position)
        return accepted

    def _make_consumer(self, topic: TopicName, options: SubscriptionOptions) -> StreamMember:
        consumer = StreamMember(self._url, topic, self.subscription, self._token, **options)
        consumer.share_aborts(self._holds)
        return consumer

    def _discard_state(self, number: int) -> None:
        self._tracker.discard(number)

    def _owns(self, message: MultiTopicMessage) -> bool:
        consumer = self._consumers.get(message.consumer)
        return consumer is not None and consumer.control.owns(message)

    def _set_paused(self, message: MultiTopicMessage, paused: bool) -> None:
        if consumer := self._consumers.get(message.consumer):
            consumer.control.set_paused(message, paused)

    def _peek(self, limit: int) -> list[MultiTopicMessage]:
        if self._last_abort != aborts.last:  # Topics without buffered messages must notice it too.
            self._last_abort = aborts.last
            for holds in self._holds:
                holds.before_receive()
        return super()._peek(limit)

    def _peek_topic(
        self, consumer: StreamMember, number: int, limit: int, *, index: int
    ) -> list[MultiTopicMessage]:
        return [
            MultiTopicMessage(*msgspec.structs.astuple(message), consumer=number, number=order)
            for order, message in enumerate(consumer.control.peek(limit), self._tracker.next_number + index)
        ]

    def _take(self, messages: list[MultiTopicMessage], batch_size: int) -> None:
        for consumer, taken in self._end_turns(messages):
            consumer.control.take(taken, batch_size)
        for message in messages:
            ownership = Ownership(message.consumer, message.message_id.segment_id, message.generation)
            self._tracker.record(ownership, message.message_id.offset + 1)
