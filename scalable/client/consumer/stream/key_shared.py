"""The key-shared consumer, which lets several consumers share a segment."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from scalable.client.connection import Connection, Urls
from scalable.client.consumer.base import (
    DEFAULT_MAX_POLL_INTERVAL_SECONDS,
    DEFAULT_RECEIVE_BUFFER_BYTES,
    DEFAULT_TIMEOUT_SECONDS,
    InitialPosition,
    registration,
)
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.group_member import DEFAULT_PREFETCH_MESSAGES, GroupMember
from scalable.client.consumer.stream.receive_queue import OwnedBucket, StreamReceiveQueue
from scalable.client.credentials import Token
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.wire.frames import Register, Released


class AsyncKeySharedConsumer(GroupMember[ReceivedT]):
    """Consumes a STREAM subscription in key order, sharing each segment with other consumers.

    This is the asyncio version of `KeySharedConsumer`, which documents the arguments. Connect with `async
    with` or `start()`.

    Example:
        ```python
        async with AsyncKeySharedConsumer(topic="orders", subscription="shipping") as consumer:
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
        prefetch_messages: int = DEFAULT_PREFETCH_MESSAGES,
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
        self._register = msgspec.structs.replace(
            registration(initial_position), key_shared=True, replicated=replicated
        )

    def acknowledge(self, message: Message, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and all earlier messages in its entry bucket.

        See `KeySharedConsumer.acknowledge`.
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
        """Acknowledge several messages. See `KeySharedConsumer.acknowledge_batch`."""
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge(messages, work_of(transaction))
        return self._receive_queue.acknowledge_messages(messages)

    def acknowledge_individually(
        self, message: Message, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message. See `KeySharedConsumer.acknowledge_individually`."""
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge((message,), work_of(transaction), cumulative=False)
        message_id = message.message_id
        segment = self._receive_queue.find(message_id.segment_id, message.bucket, message.generation)
        if not isinstance(segment, OwnedBucket):
            return False
        segment.acknowledge_single(message_id.offset)
        return True

    @property
    def owned_buckets(self) -> tuple[BucketKey, ...]:
        """The assigned entry buckets, as (segment id, bucket index) pairs."""
        return tuple(sorted(self._receive_queue.owned))

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably. See `KeySharedConsumer.flush`."""
        await self._flush(timeout_seconds)

    def _make_receive_queue(self) -> StreamReceiveQueue:
        return StreamReceiveQueue(self.topic, OwnedBucket)

    def _registration(self) -> Register:
        return self._register

    async def _finish(self) -> None:
        await self._wait_until_durable()

    async def _release_segments(self, connection: Connection) -> None:
        for segment in self._receive_queue.take_released():
            segment_id, bucket = segment.key
            released = Released(segment_id=segment_id, generation=segment.generation, bucket=bucket)
            await connection.send(released)
