"""Store the messages that an ordered worker gives up on."""

from time import monotonic
from typing import Any

from scalable.client.cancellation import run_all
from scalable.client.consumer.base import BaseConsumer, ConsumerControl, SingleTopicConsumer
from scalable.client.consumer.dead_letter import DeadLetterPublisher, validate_max_deliveries
from scalable.client.consumer.message import Message
from scalable.client.logs import RefusalFilter
from scalable.client.names import resolve_topic
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import shorten_reason

IDLE_SECONDS = 60.0


class DeadLetters:
    """Keeps a publisher for each of the consumer's topics that has had a dead letter recently."""

    def __init__(
        self, consumer: BaseConsumer[Any], max_deliveries: int, topic: TopicName | str | None
    ) -> None:
        validate_max_deliveries(max_deliveries)
        self.max_deliveries = max_deliveries
        self._control = ConsumerControl(consumer)
        self._subscription = consumer.subscription
        self._topic = None if topic is None else resolve_topic(topic)

        self._publishers: dict[TopicName, DeadLetterPublisher] = {}
        self._used_at: dict[TopicName, float] = {}
        """When each publisher was last used. Like the publishers, this is by source topic."""
        self._in_flight = 0
        """How many dead letters are being published, by all publishers together."""
        self.refusal_filter = RefusalFilter()

        if isinstance(consumer, SingleTopicConsumer):
            self._make_publisher(consumer.topic)  # Reject an unusable name before any message fails.
        elif self._topic is not None:
            # A multi-topic consumer must not read its own dead letters, or they would go round in a loop.
            self._control.exclude_topic(self._topic)

    def _make_publisher(self, source: TopicName) -> DeadLetterPublisher:
        address = self._control.address
        return DeadLetterPublisher(
            address.urls, address.token, self._topic, source=source, subscription=self._subscription
        )

    async def publish(self, message: Message, reason: str) -> None:
        """Make one attempt to store the message as a dead letter. Raises DeadLetterFailed."""
        source = message.topic
        if source not in self._publishers:
            self._publishers[source] = self._make_publisher(source)
        self._used_at[source] = monotonic()

        self._in_flight += 1
        try:
            await self._publishers[source].publish_once(message, self.max_deliveries, shorten_reason(reason))
            self.refusal_filter.successes += 1
        finally:
            self._in_flight -= 1

    async def close_idle(self) -> None:
        """Close the publishers that were not used for `IDLE_SECONDS`, unless a publication is under way."""
        for source in list(self._publishers):
            if not self._in_flight and monotonic() > self._used_at[source] + IDLE_SECONDS:
                del self._used_at[source]
                await self._publishers.pop(source).close()

    async def close(self) -> None:
        await run_all(publisher.close() for publisher in self._publishers.values())
