"""The stream consumer: ordered delivery from exclusive segments, with cumulative acknowledgements."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Unpack

import msgspec

from scalable.client._utils import time_limit
from scalable.client.connection import Connection, ServiceAddress, Urls
from scalable.client.consumer.base import DEFAULT_TIMEOUT_SECONDS, registration
from scalable.client.consumer.message import Message
from scalable.client.consumer.options import SubscriptionOptions
from scalable.client.consumer.stream.group_member import GroupMember
from scalable.client.credentials import Token
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.names import TopicName
from scalable.wire.frames import Register, Released


class Positions(Mapping[int, int]):
    """A read-only mapping from segment id to the offset after the last received message.

    Each position remembers its assignment generation, so acknowledging it after a seek or reassignment has
    no effect. You can copy and pickle it.
    """

    def __init__(self, owned: Iterable[tuple[int, int, int]] = ()) -> None:
        """Build the mapping from (segment id, generation, position) tuples."""
        self._owned = {segment_id: (generation, position) for segment_id, generation, position in owned}

    @property
    def generations(self) -> Mapping[int, int]:
        """The assignment generations by segment id."""
        return {segment_id: generation for segment_id, (generation, _) in self._owned.items()}

    def __getitem__(self, segment_id: int) -> int:
        return self._owned[segment_id][1]

    def __iter__(self) -> Iterator[int]:
        return iter(self._owned)

    def __len__(self) -> int:
        return len(self._owned)

    def __repr__(self) -> str:
        return f"<Positions {dict(self)}>"


class BaseStreamConsumer(GroupMember[ReceivedT]):
    """Base class of the stream and key-shared consumers."""

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> None:
        super().__init__(ServiceAddress(url, token), topic, subscription, serializer, options)
        self._register = msgspec.structs.replace(
            registration(self._initial_position), replicated=options.get("replicated", False)
        )

    def acknowledge(self, message: Message, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and all earlier messages in its segment, or in its bucket if key-shared.

        See `StreamConsumer.acknowledge`.
        """
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge((message,), work_of(transaction))
        message_id = message.message_id
        return self._receive_queue.acknowledge(
            message_id.segment_id, message_id.offset + 1, generation=message.generation, bucket=message.bucket
        )

    def acknowledge_batch(
        self, messages: Iterable[Message], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge several messages. See `StreamConsumer.acknowledge_batch`."""
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge(messages, work_of(transaction))
        return self._receive_queue.acknowledge_messages(messages)

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably. See `StreamConsumer.flush`."""
        async with time_limit(timeout_seconds):
            await self._yielder.yield_if_due()
            await self._finish()
        self._raise_unless_closed()

    def _registration(self) -> Register:
        return self._register

    async def _finish(self) -> None:
        """Wait for one segment at a time, so that each wakeup does not scan all segments."""
        while self._hold_sender.is_busy:
            await self._changed.wait()
        self._holds.apply_outcomes()
        self._wake_fetchers()
        while pending := self._receive_queue.unconfirmed:
            for segment in pending:
                while segment.unconfirmed and self._receive_queue.owned.get(segment.key) is segment:
                    self._raise_failure()
                    await self._changed.wait()

    async def _release_segments(self, connection: Connection) -> None:
        for segment in self._receive_queue.take_released():
            segment_id, bucket = segment.key
            released = Released(segment_id=segment_id, generation=segment.generation, bucket=bucket)
            await connection.send(released)


class AsyncStreamConsumer(BaseStreamConsumer[ReceivedT]):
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

    def positions(self) -> Positions:
        """Return the position after the last received message of each assigned segment."""
        owned = self._receive_queue.owned.values()
        return Positions((segment.segment_id, segment.generation, segment.consumed) for segment in owned)

    def acknowledge_positions(self, positions: Positions) -> None:
        """Acknowledge all messages before the positions. See `StreamConsumer.acknowledge_positions`."""
        if not isinstance(positions, Positions):
            raise TypeError(
                f"Pass a result of positions(). After a seek, a {type(positions).__name__} of offsets "
                "could acknowledge messages that are still being processed."
            )
        self._record_activity()
        for segment_id, generation in positions.generations.items():
            self._receive_queue.acknowledge(segment_id, positions[segment_id], generation=generation)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far."""
        self.acknowledge_positions(self.positions())
