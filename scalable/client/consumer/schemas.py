"""Load the writers' schemas for a consumer with a typed serializer.

A message stays in the buffer until its schema has arrived. The request therefore never blocks the event loop,
and an outage does not count as a failed delivery.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn, TypeVar

from scalable.client.admin.client import Admin
from scalable.client.cancellation import spawn
from scalable.client.connection import Backoff, logger, requested_delay_seconds
from scalable.client.interrupts import raise_if_interrupted
from scalable.client.nodes import ServiceAddress
from scalable.client.schemas import fetch_schema
from scalable.client.serializers import TypedSerializer
from scalable.domain.errors import ScalableError, SchemaInvalid, SchemaNotFound
from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.wire.schemas.values import Decode

MessageT = TypeVar("MessageT")
MAX_DECODERS = 10_000


class SchemaKey(NamedTuple):
    """Identifies the schema of a message.

    Attributes:
        consumer: In a multi-topic consumer, the number of the per-topic consumer that received the message,
            and otherwise 0. It tells a topic from an earlier topic of the same name.
        stated_in: For a dead letter that names `topic` as its origin, the dead-letter topic.
    """

    topic: TopicName
    version: int | None
    consumer: int
    stated_in: TopicName | None = None


def find_schema_key(message: Any) -> SchemaKey:
    """Return which schema describes a message.

    That is normally a version in the message's own topic. A dead letter whose schema could not be copied
    names a version in its original topic instead.
    """
    properties = message.properties
    consumer = getattr(message, "consumer", 0)

    if dead_letters.ORIGINAL_SCHEMA_VERSION in properties:
        origin = dead_letters.original_topic(properties)
        if origin:
            return SchemaKey(
                origin, dead_letters.original_schema_version(properties), consumer, message.topic
            )
    return SchemaKey(message.topic, message.schema_version, consumer)


class SchemaLoader:
    """Belongs to the consumer's event loop, but any thread may call `read`."""

    def __init__(
        self,
        serializer: TypedSerializer,
        get_address: Callable[[], ServiceAddress],
        notify: Callable[[], None],
    ) -> None:
        self._serializer = serializer
        self._get_address = get_address
        self._notify = notify
        self._decoders: dict[SchemaKey, Decode] = {}
        self._outdated: set[SchemaKey] = set()
        """The keys whose decoder has refused a message. They are loaded again for the next message."""
        self._task: asyncio.Task[None] | None = None
        self._backoff = Backoff()

    def select_ready(self, messages: list[MessageT]) -> list[MessageT]:
        """Return the leading messages whose schemas are loaded, and start to load the first missing one."""
        for index, schema_key in enumerate(map(find_schema_key, messages)):
            if schema_key not in self._decoders or schema_key in self._outdated:
                if self._task is None:
                    self._task = spawn(self._load(schema_key))
                return messages[:index]
        return messages

    def read(self, message: Any) -> Any:
        """Return a message's decoded value."""
        schema_key = find_schema_key(message)
        decode = self._decoders.get(schema_key)
        if decode is None:  # The event loop may just have evicted it.
            decode = self._fetch(schema_key)
        return decode(message.value)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _load(self, schema_key: SchemaKey) -> None:
        """Try once to load a decoder, and then wake the consumer.

        After a failure, `select_ready` starts the next attempt if a message still needs the schema.
        """
        try:
            self._decoders[schema_key] = await asyncio.to_thread(self._fetch, schema_key)
        except Exception as error:
            wait_seconds = requested_delay_seconds(error) + self._backoff.next_seconds()
            logger.warning(
                "Could not read a schema of %s: %s; retrying in %.2f s", schema_key.topic, error, wait_seconds
            )
            await asyncio.sleep(wait_seconds)
        else:
            self._backoff.reset()
            self._outdated.discard(schema_key)
            if len(self._decoders) > MAX_DECODERS:
                oldest_key = next(iter(self._decoders))
                del self._decoders[oldest_key]
                self._outdated.discard(oldest_key)

        self._task = None
        self._notify()

    def _fetch(self, schema_key: SchemaKey) -> Decode:
        """Return the decoder for a schema. If the schema is unusable, the decoder raises the reason."""
        if schema_key.stated_in and not dead_letters.may_follow(schema_key.stated_in, schema_key.topic):
            return partial(_refuse, f"it names a schema of {schema_key.topic}, which is in another namespace")

        address = self._get_address()
        try:
            with Admin(address.urls, address.token) as admin:
                schema = fetch_schema(admin, schema_key.topic, schema_key.version)
        except (SchemaNotFound, SchemaInvalid) as error:
            # The message has no version, and the topic has no usable schema to assume for it.
            if schema_key.version is None:
                return self._serializer.decode
            return partial(self._refuse_once, schema_key, str(error))
        except ScalableError as error:
            # Raising makes the consumer wait and retry. But any producer can name any origin, such as a topic
            # that this consumer may not read. A lasting error about an origin fails only the message.
            is_temporary = error.http_status >= 500 or error.http_status == 429
            if schema_key.stated_in and not is_temporary:
                return partial(self._refuse_once, schema_key, str(error))
            raise

        if schema.problem:
            return partial(_refuse, schema.problem)
        try:
            return self._serializer.resolve(schema)
        except Exception as error:
            raise_if_interrupted(error)
            return partial(_refuse, str(error))

    def _refuse_once(self, schema_key: SchemaKey, problem: str, value: bytes) -> NoReturn:
        """Refuse a message, and ask again for the next one, because the version may exist by then."""
        self._outdated.add(schema_key)
        _refuse(problem, value)


def _refuse(problem: str, _value: bytes) -> NoReturn:
    raise ValueError(problem.rstrip("."))
