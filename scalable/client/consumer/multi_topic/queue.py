"""A queue consumer for all matching topics in a namespace."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import astuple

from scalable.client.admin.subscriptions import Edge
from scalable.client.connection import Urls
from scalable.client.consumer.base import DEFAULT_RECEIVE_BUFFER_BYTES
from scalable.client.consumer.hold_sender import report_conflict
from scalable.client.consumer.multi_topic.base import BaseMultiTopicConsumer
from scalable.client.consumer.queue.consumer import (
    DEFAULT_QUEUE_PREFETCH_MESSAGES,
    AsyncQueueConsumer,
    NegativeAckBackoff,
)
from scalable.client.consumer.queue.isolation import SuspectIsolation, mark_batches
from scalable.client.consumer.queue.segment import QueueMessage
from scalable.client.credentials import Token
from scalable.client.names import resolve_topic
from scalable.client.serializers import ReceivedT, Serializer, ValueT_co
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.names import NamespaceName, TopicName

DEAD_LETTER_SUFFIX = "-DLQ"


class MultiTopicQueueMessage(QueueMessage[ValueT_co], frozen=True, kw_only=True):
    """A `QueueMessage` received by a multi-topic consumer."""

    consumer: int
    """Identifies the per-topic consumer that acknowledgements are routed to."""


class AsyncMultiTopicQueueConsumer(
    BaseMultiTopicConsumer[MultiTopicQueueMessage[ReceivedT], AsyncQueueConsumer]
):
    """Consumes a QUEUE subscription on every matching topic in a namespace.

    This is the asyncio version of `MultiTopicQueueConsumer`, which documents the arguments. Connect with
    `async with` or `start()`.

    Example:
        ```python
        async with AsyncMultiTopicQueueConsumer(namespace="acme/shop", subscription="workers") as consumer:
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
        name: str | None = None,
        initial_position: Edge | int = "earliest",
        replicated: bool = False,
        ack_timeout_seconds: float | None = None,
        max_deliveries: int | None = None,
        dead_letter_topic: TopicName | str | None = None,
        negative_ack_backoff: tuple[float, float, float] = NegativeAckBackoff(),
        prefetch_messages: int = DEFAULT_QUEUE_PREFETCH_MESSAGES,
        receive_buffer_bytes: int = DEFAULT_RECEIVE_BUFFER_BYTES,
        max_poll_interval_seconds: float | None = None,
    ) -> None:
        super().__init__(
            url,
            namespace,
            subscription,
            token,
            serializer=serializer,
            properties=properties,
            name=name,
            prefetch_messages=prefetch_messages,
            receive_buffer_bytes=receive_buffer_bytes,
        )
        self._initial_position = initial_position
        self._replicated = replicated
        self._max_poll_interval_seconds = max_poll_interval_seconds
        self._isolation = SuspectIsolation()
        self._held_back: dict[int, None] = {}
        """The numbers of the consumers whose messages wait for an isolated one, possibly of another topic."""
        self._failing: dict[int, None] = {}
        """The numbers of the consumers that could not store a dead letter."""
        self._ack_timeout_seconds, self._max_deliveries = ack_timeout_seconds, max_deliveries
        self._negative_ack_backoff = negative_ack_backoff
        self._dead_letter_topic = (
            resolve_topic(dead_letter_topic) if isinstance(dead_letter_topic, str) else dead_letter_topic
        )
        # Validate the options now. Otherwise each topic would fail and retry in the background.
        self._make_consumer(
            TopicName(self.namespace.tenant, self.namespace.namespace, "any"), added_later=False
        )

    def acknowledge(
        self, message: MultiTopicQueueMessage, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message. See `MultiTopicQueueConsumer.acknowledge`."""
        consumer = self._consumers.get(message.consumer)
        if consumer is not None:
            consumer.acknowledge(message, transaction=transaction)
        elif transaction is not None:
            report_conflict(work_of(transaction), message.message_id.segment_id, "superseded")
        return consumer is not None

    def acknowledge_batch(
        self, messages: Iterable[MultiTopicQueueMessage], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge each of the messages. See `MultiTopicQueueConsumer.acknowledge_batch`."""
        accepted = [self.acknowledge(message, transaction=transaction) for message in messages]
        return all(accepted)

    def negative_acknowledge(
        self,
        message: MultiTopicQueueMessage,
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
    ) -> bool:
        """Request redelivery of a message. See `MultiTopicQueueConsumer.negative_acknowledge`."""
        consumer = self._consumers.get(message.consumer)
        if consumer is not None:
            consumer.negative_acknowledge(message, delay_seconds=delay_seconds, reason=reason)
        return consumer is not None

    def extend_deadline(self, message: MultiTopicQueueMessage, seconds: float) -> bool:
        """Ask for more time to process a message. See `QueueConsumer.extend_deadline`."""
        consumer = self._consumers.get(message.consumer)
        return consumer is not None and consumer.extend_deadline(message, seconds)

    def _make_consumer(self, topic: TopicName, *, added_later: bool) -> AsyncQueueConsumer:
        late = added_later and self._initial_position == "latest"
        consumer = AsyncQueueConsumer(
            self._url,
            topic,
            self.subscription,
            self._token,
            name=self.name,
            initial_position="earliest" if late else self._initial_position,
            replicated=self._replicated,
            ack_timeout_seconds=self._ack_timeout_seconds,
            max_deliveries=self._max_deliveries,
            dead_letter_topic=self._dead_letter_topic,
            negative_ack_backoff=self._negative_ack_backoff,
            prefetch_messages=self._prefetch,
            max_poll_interval_seconds=self._max_poll_interval_seconds,
        )
        consumer._receive_queue.isolation = self._isolation  # A crash affects the messages of every topic.
        return consumer

    def _should_subscribe(self, topic: TopicName) -> bool:
        is_dead_letter_topic = topic.name.endswith(f"-{self.subscription}{DEAD_LETTER_SUFFIX}")
        return not is_dead_letter_topic and topic != self._dead_letter_topic

    def _owns(self, message: MultiTopicQueueMessage) -> bool:
        return message.consumer in self._consumers

    def _discard_state(self, number: int) -> None:
        self._held_back.pop(number, None)
        self._failing.pop(number, None)

    def _raise_before_waiting(self) -> None:
        self._raise_failure()
        while self._failing:
            self._consumers[self._failing.popitem()[0]]._raise_dead_letter_error()

    def _peek(self, limit: int) -> list[MultiTopicQueueMessage]:
        for number in self._held_back:
            self._ready[self._consumers[number]] = None
        self._held_back.clear()
        self._isolation.start_batch()
        return super()._peek(limit)

    def _peek_topic(
        self, consumer: AsyncQueueConsumer, number: int, limit: int, *, index: int
    ) -> list[MultiTopicQueueMessage]:
        messages = consumer._extend_batch(limit)
        if not messages and any(consumer._receive_queue.prefetched()):
            self._held_back[number] = None
        elif not messages and consumer._lost_batch is not None and consumer._failure is None:
            consumer._fail(consumer._lost_batch)  # It appears in `topic_errors`, and the other topics go on.
        if consumer._dead_letter_error is not None:
            self._failing[number] = None
        return [MultiTopicQueueMessage(*astuple(message), consumer=number) for message in messages]

    def _take(self, messages: list[MultiTopicQueueMessage], batch_size: int) -> None:
        turns = self._end_turns(messages)
        mark_batches([each for consumer, taken in turns for each in consumer._take_claims(taken)], batch_size)
