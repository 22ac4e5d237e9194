"""A queue consumer for all matching topics in a namespace."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from scalable.client.admin.subscriptions import Edge
from scalable.client.connection import Urls
from scalable.client.consumer.multi_topic.base import BaseMultiTopicConsumer
from scalable.client.consumer.queue.consumer import (
    DEFAULT_PREFETCH_MESSAGES,
    AsyncQueueConsumer,
    NegativeAckBackoff,
)
from scalable.client.consumer.queue.receive_queue import QueueMessage
from scalable.domain.names import NamespaceName, TopicName

DEAD_LETTER_SUFFIX = "-DLQ"


@dataclass(frozen=True, slots=True)
class MultiTopicQueueMessage(QueueMessage):
    """A `QueueMessage` received by a multi-topic consumer."""

    consumer: int = field(kw_only=True)
    """Identifies the per-topic consumer that acknowledgements are routed to."""


class AsyncMultiTopicQueueConsumer(BaseMultiTopicConsumer[MultiTopicQueueMessage, AsyncQueueConsumer]):
    """Consumes a QUEUE subscription on every matching topic in a namespace.

    Topics are added and removed as they start or stop matching. The subscription's own dead-letter topics
    are excluded. A failing topic is retried with a backoff of 100 ms to 30 minutes.

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string.
        namespace: The namespace, such as `public/default`.
        subscription: The subscription name. It is created if it does not exist.
        token: The bearer token.
        properties: Include only topics that have all of these properties. The default is every topic.
        name: The consumer name; random by default.
        start: Where new subscriptions start: `"earliest"`, `"latest"` or Unix time in milliseconds. For
            topics that appear later, `"latest"` means `"earliest"`.
        ack_timeout_seconds: The minimum time to process a message before it is redelivered, from 0.1
            seconds to 12 hours. Defaults to the server's setting.
        max_deliveries: Move a message to the dead-letter topic after this many deliveries. Unlimited by
            default.
        dead_letter_topic: Defaults to `<topic>-<subscription>-DLQ`. It is created on first use.
        negative_ack_backoff: The redelivery delay after a negative acknowledgement; see
            `NegativeAckBackoff`.
        prefetch_messages: How many messages to buffer across all topics (at least one per segment).

    Raises:
        InvalidName: A name is malformed.
        ValueError: The URL, the token or an option is invalid.
    """

    def __init__(
        self,
        url: Urls,
        namespace: NamespaceName | str,
        subscription: str,
        token: str,
        *,
        properties: Mapping[str, str] | None = None,
        name: str | None = None,
        start: Edge | int = "earliest",
        ack_timeout_seconds: float | None = None,
        max_deliveries: int | None = None,
        dead_letter_topic: TopicName | str | None = None,
        negative_ack_backoff: tuple[float, float, float] = NegativeAckBackoff(),
        prefetch_messages: int = DEFAULT_PREFETCH_MESSAGES,
    ) -> None:
        super().__init__(
            url,
            namespace,
            subscription,
            token,
            properties=properties,
            name=name,
            prefetch_messages=prefetch_messages,
        )
        self._start_position = start
        self._ack_timeout_seconds, self._max_deliveries = ack_timeout_seconds, max_deliveries
        self._negative_ack_backoff = negative_ack_backoff
        self._dead_letter_topic = (
            TopicName.parse(dead_letter_topic) if isinstance(dead_letter_topic, str) else dead_letter_topic
        )
        # Validate the options now. Otherwise each topic would fail and retry in the background.
        self._make_consumer(
            TopicName(self.namespace.tenant, self.namespace.namespace, "any"), added_later=False
        )

    def acknowledge(self, message: MultiTopicQueueMessage) -> bool:
        """Acknowledge a single message.

        Args:
            message: A message received from this consumer.

        Returns:
            `False` if the consumer has since left the topic or did not receive this message. The message
                may then be redelivered.
        """
        consumer = self._consumers.get(message.consumer)
        if consumer is not None:
            consumer.acknowledge(message)
        return consumer is not None

    def negative_acknowledge(self, message: MultiTopicQueueMessage) -> bool:
        """Request redelivery of a message after the `negative_ack_backoff` delay.

        Args:
            message: A message received from this consumer.

        Returns:
            `False` if the consumer has since left the topic or did not receive this message.
        """
        consumer = self._consumers.get(message.consumer)
        if consumer is not None:
            consumer.negative_acknowledge(message)
        return consumer is not None

    def _make_consumer(self, topic: TopicName, *, added_later: bool) -> AsyncQueueConsumer:
        late = added_later and self._start_position == "latest"
        return AsyncQueueConsumer(
            self._url,
            topic,
            self.subscription,
            self._token,
            name=self.name,
            start="earliest" if late else self._start_position,
            ack_timeout_seconds=self._ack_timeout_seconds,
            max_deliveries=self._max_deliveries,
            dead_letter_topic=self._dead_letter_topic,
            negative_ack_backoff=self._negative_ack_backoff,
            prefetch_messages=self._prefetch,
        )

    def _should_subscribe(self, topic: TopicName) -> bool:
        is_dead_letter_topic = topic.name.endswith(f"-{self.subscription}{DEAD_LETTER_SUFFIX}")
        return not is_dead_letter_topic and topic != self._dead_letter_topic

    def _pop_message(self, consumer: AsyncQueueConsumer, number: int) -> MultiTopicQueueMessage | None:
        message = consumer._next_message()
        if message is None:
            return None
        return MultiTopicQueueMessage(
            topic=message.topic,
            key=message.key,
            value=message.value,
            message_id=message.message_id,
            published_at_ms=message.published_at_ms,
            event_time_ms=message.event_time_ms,
            properties=message.properties,
            deliveries=message.deliveries,
            incarnation=message.incarnation,
            subscription_id=message.subscription_id,
            consumer=number,
        )
