"""The key-shared consumer, which lets several consumers share a segment."""

from __future__ import annotations

import msgspec

from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.consumer import BaseStreamConsumer
from scalable.client.consumer.stream.receive_queue import OwnedBucket, StreamReceiveQueue
from scalable.client.serializers import ReceivedT
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import Register


class AsyncKeySharedConsumer(BaseStreamConsumer[ReceivedT]):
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
    def owned_buckets(self) -> tuple[KeyRange, ...]:
        """The assigned entry buckets, as (segment id, bucket index) pairs."""
        return tuple(sorted(self._receive_queue.owned))

    def _make_receive_queue(self) -> StreamReceiveQueue:
        return StreamReceiveQueue(self.topic, OwnedBucket)

    def _registration(self) -> Register:
        return msgspec.structs.replace(super()._registration(), key_shared=True)
