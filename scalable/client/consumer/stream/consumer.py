"""The stream consumer: ordered delivery from exclusive segments, with cumulative acknowledgements."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Self

import msgspec

from scalable.client.connection import Connection, Urls
from scalable.client.consumer.base import (
    DEFAULT_MAX_POLL_INTERVAL_SECONDS,
    DEFAULT_RECEIVE_BUFFER_BYTES,
    DEFAULT_TIMEOUT_SECONDS,
    InitialPosition,
    Prefetch,
    registration,
)
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.group_member import DEFAULT_PREFETCH_MESSAGES, GroupMember
from scalable.client.credentials import Token
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.names import TopicName
from scalable.wire.frames import Register, Released


class Positions(dict[int, int]):
    """A mapping from segment id to the offset after the last received message.

    Each position remembers its assignment generation, so acknowledging it after a seek or reassignment has
    no effect. Positions that you set yourself, or convert to a plain dict or JSON, lose this protection.
    """

    def __init__(self, owned: Iterable[tuple[int, int, int]] = ()) -> None:
        """Build the mapping from (segment id, generation, position) tuples."""
        super().__init__()
        self.generations: dict[int, int] = {}
        for segment_id, generation, position in owned:
            self[segment_id], self.generations[segment_id] = position, generation

    def __setitem__(self, segment_id: int, position: int) -> None:
        super().__setitem__(segment_id, position)
        self.generations.pop(segment_id, None)

    def update(self, *others: Any, **kwargs: Any) -> None:
        """Like `dict.update`, but also copy the generations of another `Positions`."""
        copied = [dict(getattr(other, "generations", {})) for other in others]
        for segment_id, position in dict(*others, **kwargs).items():
            self[segment_id] = position
        for generations in copied:
            self.generations.update(generations)

    def __reduce__(self) -> tuple[Any, ...]:
        """Preserve the generations in copies and pickles without sharing them."""
        return _restore_positions, (dict(self), dict(self.generations))

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]
        self.update(other)
        return self


def _restore_positions(positions: dict[int, int], generations: dict[int, int]) -> Positions:
    restored = Positions()
    restored.update(positions)
    restored.generations.update(generations)
    return restored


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

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        name: str | None = None,
        initial_position: InitialPosition = "earliest",
        replicated: bool = False,
        prefetch_messages: int | Prefetch = DEFAULT_PREFETCH_MESSAGES,
        receive_buffer_bytes: int = DEFAULT_RECEIVE_BUFFER_BYTES,
        max_poll_interval_seconds: float = DEFAULT_MAX_POLL_INTERVAL_SECONDS,
    ) -> None:
        super().__init__(
            url,
            topic,
            subscription,
            token,
            serializer=serializer,
            name=name,
            prefetch_messages=prefetch_messages,
            receive_buffer_bytes=receive_buffer_bytes,
            max_poll_interval_seconds=max_poll_interval_seconds,
        )
        self._register = msgspec.structs.replace(registration(initial_position), replicated=replicated)

    def acknowledge(self, message: Message, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and all earlier messages in its segment.

        See `StreamConsumer.acknowledge`.
        """
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge((message,), work_of(transaction))
        message_id = message.message_id
        return self._receive_queue.acknowledge(
            message_id.segment_id, message_id.offset + 1, generation=message.generation
        )

    def acknowledge_batch(
        self, messages: Iterable[Message], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge several messages. See `StreamConsumer.acknowledge_batch`."""
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge(messages, work_of(transaction))
        return self._receive_queue.acknowledge_messages(messages)

    def positions(self) -> Positions:
        """Return the position after the last received message of each assigned segment."""
        return Positions(self._owned_positions())

    def acknowledge_positions(self, positions: Mapping[int, int]) -> None:
        """Acknowledge all messages before the positions, skipping segments that were reassigned.

        See `StreamConsumer.acknowledge_positions`.
        """
        self._record_activity()
        generations = positions.generations if isinstance(positions, Positions) else {}
        for segment_id, position in positions.items():
            self._receive_queue.acknowledge(segment_id, position, generation=generations.get(segment_id))

    def _owned_positions(self) -> list[tuple[int, int, int]]:
        """Return (segment id, generation, position) for each assigned segment."""
        return [
            (segment.segment_id, segment.generation, segment.consumed)
            for segment in self._receive_queue.owned.values()
        ]

    def _acknowledge_owned(self, segment_id: int, position: int, *, generation: int) -> bool:
        """Acknowledge up to `position`. Return False if the segment's generation has changed."""
        self._record_activity()
        return self._receive_queue.acknowledge(segment_id, position, generation=generation)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far."""
        self.acknowledge_positions(self.positions())

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably. See `StreamConsumer.flush`."""
        await self._flush(timeout_seconds)

    def _registration(self) -> Register:
        return self._register

    async def _finish(self) -> None:
        await self._wait_until_durable()

    async def _release_segments(self, connection: Connection) -> None:
        for segment in self._receive_queue.take_released():
            await connection.send(Released(segment_id=segment.segment_id, generation=segment.generation))
