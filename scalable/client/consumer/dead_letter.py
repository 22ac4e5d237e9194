"""Publish messages that exceeded `max_deliveries` to a dead-letter topic.

The *source* is the topic on which a message has failed. The *default* dead-letter topic is
`<topic>-<subscription>-DLQ`. See docs/design/queues.md#dead-letters.
"""

import asyncio
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress

from scalable.client.admin.client import Admin
from scalable.client.connection import Backoff, logger, requested_delay_seconds
from scalable.client.consumer.message import BaseMessage
from scalable.client.credentials import Token
from scalable.client.logs import RefusalFilter
from scalable.client.names import resolve_topic
from scalable.client.nodes import ServiceAddress, Urls
from scalable.client.producer.producer import AsyncProducer
from scalable.client.schemas import fetch_schema, register_schema
from scalable.domain.errors import (
    BatchInvalid,
    BatchTooLarge,
    DeadLetterFailed,
    Forbidden,
    MessageTooLarge,
    SchemaInvalid,
    SchemaLimitExceeded,
    SchemaNotFound,
    SchemaVersionRequired,
    TopicExists,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.schemas import UNKNOWN_VERSION
from scalable.domain.subscriptions.dead_letters import (
    DELIVERIES,
    FAILURE_REASON,
    ORIGINAL_MESSAGE_ID,
    ORIGINAL_PRODUCER,
    ORIGINAL_SCHEMA_VERSION,
    ORIGINAL_SUBSCRIPTION,
    ORIGINAL_TOPIC,
    PRODUCER_PREFIX,
    TOPIC_PROPERTY,
    default_topic,
    is_default_topic,
)

MAX_RETRY_SECONDS = 30.0
CLOSE_TIMEOUT_SECONDS = 1.0


def validate_max_deliveries(max_deliveries: int | None) -> None:
    if max_deliveries is not None and max_deliveries < 1:
        raise ValueError("max_deliveries must be at least 1.")


class _DeadLetterProducer(AsyncProducer):
    def _flush_at_exit(self, loop: asyncio.AbstractEventLoop) -> None:
        """An exit loses nothing: the original stays unacknowledged until its dead letter is stored."""


class DeadLetterPublisher:
    """Publishes to a dead-letter topic, creating it on first use unless it was deleted.

    A message keeps its key, value, schema, event time and properties. Properties that describe its origin
    are added unless they would make it too large. `on_result` gets the error of each failed attempt, and
    None after a success.
    """

    def __init__(
        self,
        url: Urls | None,
        token: Token | None,
        topic: TopicName | str | None,
        *,
        source: TopicName,
        subscription: str,
        on_result: Callable[[DeadLetterFailed | None], None] = lambda _: None,
    ) -> None:
        self._on_result = on_result
        self.topic = default_topic(source, subscription) if topic is None else resolve_topic(topic)
        if self.topic == source:
            raise ValueError("dead_letter_topic must differ from the topic being consumed.")

        self._url = url
        self._token = token
        self._source = source
        self._subscription = subscription
        self._is_default = is_default_topic(self.topic, source, subscription)
        self._stopping = asyncio.Event()
        self._refusal_filter = RefusalFilter()

        self._producer: AsyncProducer | None = None
        self._connecting = asyncio.Lock()
        self._connect_attempts = 0
        self._connect_error: Exception | None = None

        self._versions: dict[tuple[int, int], int] = {}
        """The dead-letter topic's version of each schema that was copied to it. See `_find_version`."""
        self._registering = asyncio.Lock()

    async def publish(self, message: BaseMessage, deliveries: int, reason: str | None = None) -> bool:
        """Retry until the message is stored. Return False if `stop_retrying` is called first."""
        backoff = Backoff(limit_seconds=MAX_RETRY_SECONDS)
        while not self._stopping.is_set():
            try:
                producer = await self._get_producer()
                await self._send(producer, message, deliveries, reason)
            except Exception as error:
                wait_seconds = requested_delay_seconds(error) + backoff.next_seconds()
                if self._refusal_filter.admit(type(error)):
                    logger.warning("Could not publish a dead letter to %s: %s; retrying", self.topic, error)
                self._on_result(self._describe(error))

                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        await self._stopping.wait()
            else:
                self._refusal_filter.successes += 1
                self._on_result(None)
                return True
        return False

    async def publish_once(self, message: BaseMessage, deliveries: int, reason: str) -> None:
        """Store the message or raise DeadLetterFailed."""
        try:
            producer = await self._get_producer()
            await self._send(producer, message, deliveries, reason)
        except DeadLetterFailed:
            raise
        except Exception as error:
            raise self._describe(error) from error

    def _describe(self, error: Exception) -> DeadLetterFailed:
        """Return the error as a DeadLetterFailed, whose cause is the original error."""
        if isinstance(error, DeadLetterFailed):
            return error

        failure = DeadLetterFailed(topic=str(self.topic), problem=str(error) or "The request timed out.")
        failure.__cause__ = error
        return failure

    def stop_retrying(self) -> None:
        self._stopping.set()

    async def close(self) -> None:
        """Disconnect. Messages that are not stored yet are redelivered from the source topic."""
        producer, self._producer = self._producer, None
        if producer is not None:
            with suppress(Exception):
                await producer.close(timeout_seconds=CLOSE_TIMEOUT_SECONDS)

    async def _send(
        self, producer: AsyncProducer, message: BaseMessage, deliveries: int, reason: str | None
    ) -> None:
        """Store one dead letter with the properties that describe its origin, or else without them."""
        try:
            version = await self._find_version(message)
            try:
                properties = self._properties(message, version, deliveries, reason)
                await self._send_with(producer, message, version, properties)
            except (BatchInvalid, BatchTooLarge, MessageTooLarge) as error:
                logger.warning(
                    "Publishing a dead letter to %s without its origin properties: %s", self.topic, error
                )
                await self._send_with(producer, message, version, message.properties)
        except BatchInvalid, BatchTooLarge, MessageTooLarge:
            # The server also refuses a batch whose schema version it has pruned. Forget the versions, so that
            # the next attempt copies the schema again.
            self._versions = {}
            raise
        except Exception:
            # The producer has failed permanently, so the next attempt needs a new one.
            if producer is self._producer:
                await self.close()
            raise

    async def _send_with(
        self,
        producer: AsyncProducer,
        message: BaseMessage,
        version: int | None,
        properties: Mapping[str, str],
    ) -> None:
        try:
            await producer.send(
                message.key,
                message.value,
                properties=properties,
                event_time_ms=message.event_time_ms,
                schema_version=version,
            )
        except SchemaVersionRequired:
            await self._send_with(producer, message, UNKNOWN_VERSION, properties)

    async def _find_version(self, message: BaseMessage) -> int | None:
        """Return the version of the message's schema in the dead-letter topic. Copy the schema if necessary.

        Return None if the message has no schema, or if the schema cannot be copied.
        """
        if (version := message.schema_version) is None:
            return None

        # Only a message of a multi-topic consumer has `consumer`, the number of its per-topic consumer. That
        # number tells a recreated source topic from its predecessor, whose versions mean other schemas.
        source_version = getattr(message, "consumer", 0), version
        # `_versions` is replaced when it becomes invalid. If that happens during the copy, the outdated
        # result must go into the old dict.
        versions = self._versions

        async with self._registering:
            if source_version not in versions:
                try:
                    versions[source_version] = await asyncio.to_thread(self._copy_schema, version)
                except (SchemaNotFound, SchemaInvalid, SchemaLimitExceeded) as error:
                    logger.warning("Publishing a dead letter to %s without its schema: %s", self.topic, error)
        return versions.get(source_version)

    def _copy_schema(self, version: int) -> int:
        """Register a version of the source's schema in the dead-letter topic, and return its number there."""
        with Admin(self._url, self._token) as admin:
            schema = fetch_schema(admin, self._source, version)
        # A version that is added as deleted only serves these messages. It needs no compatibility check, and
        # does not become the topic's latest schema.
        return register_schema(ServiceAddress(self._url, self._token), self.topic, schema, deleted=True)

    def _properties(
        self, message: BaseMessage, version: int | None, deliveries: int, reason: str | None
    ) -> dict[str, str]:
        """Return the message's properties, plus those that describe its origin and its failure.

        `version` is the schema's version in the dead-letter topic, or None if it has none there.
        """
        properties = dict(message.properties)
        # A message that was a dead letter before may carry a version of another topic.
        properties.pop(ORIGINAL_SCHEMA_VERSION, None)

        optional = {
            ORIGINAL_PRODUCER: message.producer_name,
            # If the schema could not be copied, a reader can still find it in the source topic.
            ORIGINAL_SCHEMA_VERSION: message.schema_version if version is None else None,
            FAILURE_REASON: reason,
        }
        properties |= {name: str(value) for name, value in optional.items() if value is not None}

        message_id = message.message_id
        return properties | {
            ORIGINAL_TOPIC: str(self._source),
            ORIGINAL_SUBSCRIPTION: self._subscription,
            ORIGINAL_MESSAGE_ID: f"{message_id.segment_id}:{message_id.offset}",
            DELIVERIES: str(deliveries),
        }

    async def _get_producer(self) -> AsyncProducer:
        """Return the producer, and connect it first if necessary.

        If an attempt begins and fails while a caller waits for the lock, the caller raises that attempt's
        error. A hundred waiting dead letters thus do not make a hundred attempts in a row.
        """
        earlier_attempts = self._connect_attempts
        async with self._connecting:
            if self._producer is None:
                has_new_attempt = self._connect_attempts > earlier_attempts
                if has_new_attempt and self._connect_error is not None:
                    raise self._connect_error
                self._producer = await self._attempt_to_connect()
            return self._producer

    async def _attempt_to_connect(self) -> AsyncProducer:
        self._connect_attempts += 1
        self._connect_error = None
        try:
            producer = await self._open()
        except Exception as error:
            self._connect_error = error
            raise
        return producer

    async def _open(self) -> AsyncProducer:
        """Start a producer for the dead-letter topic, and create the topic if it is missing."""
        if self._is_default:
            # Ask even if the topic exists, because its name may belong to another topic's subscription.
            # A role that may not ask can still have its own grant on the dead-letter topic.
            with suppress(Forbidden):
                await asyncio.to_thread(self._create_topic)
                return await self._start_producer()

        # The topic has a custom name, or the attempt above was forbidden.
        with suppress(TopicNotFound):
            return await self._start_producer()
        await asyncio.to_thread(self._create_topic)
        return await self._start_producer()

    async def _start_producer(self) -> AsyncProducer:
        name = f"{PRODUCER_PREFIX}{uuid.uuid4().hex[:12]}"
        producer = _DeadLetterProducer(
            self._url, self.topic, self._token, name=name, deduplication_expiry="close"
        )
        await producer.start()
        self._versions = {}  # This may be a new topic of the same name.
        return producer

    def _create_topic(self) -> None:
        """Create the dead-letter topic unless it exists. Only the default one needs no admin permission."""
        with Admin(self._url, self._token) as admin, suppress(TopicExists):
            if self._is_default:
                admin.create_dead_letter_topic(self._source, self._subscription)
            else:
                # `recreate=False` refuses to bring back a topic that somebody has deleted.
                admin.create_topic(self.topic, properties={TOPIC_PROPERTY: "true"}, recreate=False)
