"""Load the writers' schemas for a consumer with a typed serializer.

A message stays in the buffer until its schema has arrived. The request therefore never blocks the event loop,
and an outage does not count as a failed delivery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn, TypeVar

from scalable.client.admin.client import Admin
from scalable.client.connection import Backoff, ServiceAddress, logger, requested_delay_seconds
from scalable.client.schemas import fetch_schema
from scalable.client.serializers import TypedSerializer
from scalable.domain.errors import ScalableError, SchemaInvalid, SchemaNotFound
from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.wire.schemas import Decode

MessageT = TypeVar("MessageT")
MAX_DECODERS = 10_000


class _Key(NamedTuple):
    """`consumer` tells a topic from an earlier one of the same name.

    `stated_in` is the topic of a dead letter that names `topic` as its origin.
    """

    topic: TopicName
    version: int | None
    consumer: int
    stated_in: TopicName | None = None


def _find_key(message: Any) -> _Key:
    properties, consumer = message.properties, getattr(message, "consumer", 0)
    if dead_letters.ORIGINAL_SCHEMA_VERSION in properties and (
        origin := dead_letters.original_topic(properties)
    ):
        return _Key(origin, dead_letters.original_schema_version(properties), consumer, message.topic)
    return _Key(message.topic, message.schema_version, consumer)


class SchemaLoader:
    """Belongs to the consumer's event loop, but any thread may call `read`."""

    def __init__(
        self,
        serializer: TypedSerializer,
        get_address: Callable[[], ServiceAddress],
        notify: Callable[[], None],
    ) -> None:
        self._serializer, self._get_address, self._notify = serializer, get_address, notify
        self._decoders: dict[_Key, Decode] = {}
        self._outdated: set[_Key] = set()
        self._task: asyncio.Task[None] | None = None
        self._backoff = Backoff()

    def select_ready(self, messages: list[MessageT]) -> list[MessageT]:
        """Return the messages before the first whose schema is missing, and start to load that."""
        for index, key in enumerate(map(_find_key, messages)):
            if key not in self._decoders or key in self._outdated:
                self._task = self._task or asyncio.create_task(self._load(key))
                return messages[:index]
        return messages

    def read(self, message: Any) -> Any:
        key = _find_key(message)
        return (self._decoders.get(key) or self._fetch(key))(message.value)  # It may just have been evicted.

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _load(self, key: _Key) -> None:
        """Make one attempt. There is another if a message still needs the schema."""
        try:
            self._decoders[key] = await asyncio.to_thread(self._fetch, key)
        except Exception as error:
            wait_seconds = requested_delay_seconds(error) + self._backoff.next_seconds()
            logger.warning(
                "Could not read a schema of %s: %s; retrying in %.2f s", key.topic, error, wait_seconds
            )
            await asyncio.sleep(wait_seconds)
        else:
            self._backoff.reset()
            self._outdated.discard(key)
            if len(self._decoders) > MAX_DECODERS:
                del self._decoders[oldest := next(iter(self._decoders))]
                self._outdated.discard(oldest)

        self._task = None
        self._notify()

    def _fetch(self, key: _Key) -> Decode:
        if key.stated_in and not dead_letters.may_follow(key.stated_in, key.topic):
            return partial(_refuse, f"it names a schema of {key.topic}, which is in another namespace")

        address = self._get_address()
        try:
            with Admin(address.urls, address.token) as admin:
                schema = fetch_schema(admin, key.topic, key.version)
        except (SchemaNotFound, SchemaInvalid) as error:
            return (
                self._serializer.decode
                if key.version is None
                else partial(self._refuse_once, key, str(error))
            )
        except ScalableError as error:
            # Any producer can name any origin, which must not stop the consumer.
            if key.stated_in and error.http_status < 500 and error.http_status != 429:
                return partial(self._refuse_once, key, str(error))
            raise

        if schema.problem:
            return partial(_refuse, schema.problem)
        try:
            return self._serializer.resolve(schema)
        except Exception as error:
            return partial(_refuse, str(error))

    def _refuse_once(self, key: _Key, problem: str, value: bytes) -> NoReturn:
        """The version may exist by the time of the next message."""
        self._outdated.add(key)
        _refuse(problem, value)


def _refuse(problem: str, _value: bytes) -> NoReturn:
    raise ValueError(problem.rstrip("."))
