"""A queue consumer for all matching topics in a namespace."""

from collections.abc import Iterable, Mapping, Sequence
from time import monotonic
from typing import Unpack

from msgspec.structs import astuple

from scalable.client.consumer.base import ConsumerControl
from scalable.client.consumer.demand import Demand
from scalable.client.consumer.multi_topic.base import BaseMultiTopicConsumer, TopicMember
from scalable.client.consumer.options import QueueOptions, SubscriptionOptions
from scalable.client.consumer.queue.consumer import DEFAULT_QUEUE_PREFETCH_MESSAGES, AsyncQueueConsumer
from scalable.client.consumer.queue.isolation import SuspectIsolation, mark_batches
from scalable.client.consumer.queue.segment import Claimed, QueueMessage
from scalable.client.consumer.reservation_sender import report_conflict
from scalable.client.credentials import Token, mask
from scalable.client.names import resolve_topic
from scalable.client.nodes import Urls
from scalable.client.serializers import ReceivedT, Serializer, ValueT_co
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.names import NamespaceName, TopicName


class MultiTopicQueueMessage(QueueMessage[ValueT_co], frozen=True, kw_only=True):
    """A `QueueMessage` received by a multi-topic consumer."""

    consumer: int
    """Identifies the per-topic consumer that acknowledgements are routed to."""


class QueueMember(AsyncQueueConsumer, TopicMember):
    _recreates_topic = False  # The namespace watch may not have reported the deletion yet.

    def share_isolation(self, isolation: SuspectIsolation) -> None:
        self._receive_queue.isolation = isolation

    @property
    def has_prefetched(self) -> bool:
        return any(self._receive_queue.prefetched())

    @property
    def has_dead_letter_error(self) -> bool:
        return self._dead_letter_error is not None

    def take_claims(self, messages: Sequence[QueueMessage]) -> list[Claimed]:
        return self._receive_queue.take(messages, monotonic())

    def _peek(self, limit: int) -> list[QueueMessage]:
        """Extend the batch that the multi-topic consumer has started."""
        messages = self._receive_queue.peek(monotonic(), limit)
        if self._lost_batch is not None and self._failure is None and not self.has_prefetched:
            self._fail(self._lost_batch)
        return messages

    def _raise_before_waiting(self) -> None:
        self._raise_dead_letter_error()  # A failure appears in `topic_errors`, and the other topics go on.


class AsyncMultiTopicQueueConsumer(BaseMultiTopicConsumer[MultiTopicQueueMessage[ReceivedT], QueueMember]):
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

    _declared_options = QueueOptions
    _default_prefetch_messages = DEFAULT_QUEUE_PREFETCH_MESSAGES

    def __init__(
        self,
        url: Urls | None = None,
        namespace: NamespaceName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        properties: Mapping[str, str] | None = None,
        **options: Unpack[QueueOptions],
    ) -> None:
        token = mask(token)
        self._isolation = SuspectIsolation()
        self._demand: Demand | None = None
        self._behind_isolated: dict[int, None] = {}
        """The numbers of the consumers whose messages wait for an isolated message of any topic."""
        super().__init__(url, namespace, subscription, token, serializer, properties, options)
        if (dead_letter_topic := options.get("dead_letter_topic")) is not None:
            self._exclude_topic(resolve_topic(dead_letter_topic))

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

    def _make_consumer(self, topic: TopicName, options: SubscriptionOptions) -> QueueMember:
        consumer = QueueMember(self._url, topic, self.subscription, self._token, **options)
        consumer.share_isolation(self._isolation)  # A crash affects the messages of every topic.
        if self._demand is not None:
            ConsumerControl(consumer).follow_demand(self._demand)
        return consumer

    def _follow_demand(self, demand: Demand) -> None:
        self._demand = demand

    def _return_unhandled(self, message: MultiTopicQueueMessage, delay_seconds: float) -> None:
        if (consumer := self._consumers.get(message.consumer)) is not None:
            consumer.control.return_unhandled(message, delay_seconds)

    def _owns(self, message: MultiTopicQueueMessage) -> bool:
        return message.consumer in self._consumers

    def _discard_state(self, number: int) -> None:
        self._behind_isolated.pop(number, None)

    def _peek(self, limit: int) -> list[MultiTopicQueueMessage]:
        for number in self._behind_isolated:
            self._ready[self._consumers[number]] = None
        self._behind_isolated.clear()

        self._isolation.start_batch()
        return super()._peek(limit)

    def _peek_topic(
        self, consumer: QueueMember, number: int, limit: int, *, index: int
    ) -> list[MultiTopicQueueMessage]:
        messages = consumer.control.peek(limit)

        if not messages and consumer.has_prefetched:
            self._behind_isolated[number] = None
        if consumer.has_dead_letter_error:
            self._failing[number] = None
        return [MultiTopicQueueMessage(*astuple(message), consumer=number) for message in messages]

    def _take(self, messages: list[MultiTopicQueueMessage], batch_size: int) -> None:
        claims = []
        for consumer, topic_messages in self._end_turns(messages):
            claims += consumer.take_claims(topic_messages)
        mark_batches(claims, batch_size)
