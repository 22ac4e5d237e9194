"""The blocking producer."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import Future
from datetime import datetime, timedelta
from typing import Any, Literal, Self

from scalable.client.blocking.portal import start_client
from scalable.client.connection import Urls
from scalable.client.credentials import Token
from scalable.client.producer.batches import BatchLimits, MessageId
from scalable.client.producer.producer import (
    DEFAULT_MAX_PENDING_BYTES,
    DEFAULT_MAX_PENDING_MESSAGES,
    AsyncProducer,
)
from scalable.client.serializers import Serializer, serialize, validate_serializer
from scalable.client.watch.topology import Topology
from scalable.domain.names import TopicName


class Producer:
    """Publishes messages to a topic.

    Messages with the same key are stored in order, even across splits, merges and reconnects (PIP-460).
    The server deduplicates retries by producer name and sequence id.

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string. Defaults to
            `SCALABLE_URL`, then to `http://127.0.0.1:8080`.
        topic: The topic, such as `orders` or `tenant/namespace/orders`. Required.
        token: The bearer token, or a function that returns the current one. Defaults to `SCALABLE_TOKEN`,
            then to the file `SCALABLE_TOKEN_FILE`.
        serializer: Encodes each value, such as `JSON`. By default, values are bytes or strings.
        name: The producer name; random by default. If two running producers share a name, one fails with
            `StreamBroken`.
        limits: The batch size and linger time.
        max_pending_bytes: Sending waits while unconfirmed messages use this much memory.
        max_pending_messages: Sending waits while this many messages are unconfirmed.
        compression: The codec applied to each batch.

    Raises:
        InvalidName: A name is malformed.
        ValueError: The URL, the token or an option is invalid.
        TopicNotFound: The topic does not exist.
        Unauthenticated: The token was rejected.
        Forbidden: The token's role lacks the required permission.
        ConnectionLost: No node could be reached within 30 seconds.
    """

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        token: Token | None = None,
        *,
        serializer: Serializer | None = None,
        name: str | None = None,
        limits: BatchLimits | None = None,
        max_pending_bytes: int = DEFAULT_MAX_PENDING_BYTES,
        max_pending_messages: int = DEFAULT_MAX_PENDING_MESSAGES,
        compression: Literal["none", "zstd"] = "none",
    ) -> None:
        # Values are serialized in the caller's thread, where a serializer may use the Django ORM.
        self._serializer = validate_serializer(serializer)
        self._portal, self._producer = start_client(
            AsyncProducer,
            url,
            topic,
            token,
            name=name,
            limits=limits,
            max_pending_bytes=max_pending_bytes,
            max_pending_messages=max_pending_messages,
            compression=compression,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(
        self,
        key: str | None,
        value: Any,
        *,
        properties: Mapping[str, str] | None = None,
        event_time_ms: int = 0,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
    ) -> MessageId:
        """Publish a message and wait until it is stored durably.

        Args:
            key: The routing key, at most 65,535 bytes. Messages without one are spread over all segments.
            value: Bytes, a string (stored as UTF-8) or a value for the serializer. `None` is a null value,
                which differs from an empty one. With the properties, the encoded value
                must fit the server's limit (5 MiB by default).
            properties: Application metadata. Each name and value may have up to 65,535 bytes.
            event_time_ms: When the event occurred, as Unix time in milliseconds.
            sequence: An increasing id, used to deduplicate across restarts. Set it on all of a producer's
                messages or on none.
            deliver_at: Withhold the message from QUEUE subscriptions until this aware `datetime`. Other
                subscriptions receive it immediately.
            deliver_after: The same as a delay from now. Cannot be combined with `deliver_at`.

        Returns:
            The segment and offset of the stored message.

        Raises:
            BatchInvalid: An argument has an invalid type or value.
            SerializationError: The serializer could not encode the value.
            MessageTooLarge: The message exceeds the server's size limit.
            BatchTooLarge: The encoded message exceeds the server's batch size limit.
            ConnectionLost: The producer is closed.
            ScalableError: The producer has failed, for example with `TopicDeleted`.
        """
        return self._portal.run(
            self._producer.send,
            key,
            serialize(value, self._serializer),
            properties=properties,
            event_time_ms=event_time_ms,
            sequence=sequence,
            deliver_at=deliver_at,
            deliver_after=deliver_after,
        )

    def submit(
        self,
        key: str | None,
        value: Any,
        *,
        properties: Mapping[str, str] | None = None,
        event_time_ms: int = 0,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
    ) -> Future[MessageId]:
        """Queue a message without waiting for it to be stored.

        The call waits only while `max_pending_bytes` or `max_pending_messages` is reached. The arguments
        and exceptions are those of `send`.

        Returns:
            A future that resolves to the message id, or fails with the server's error.
        """
        result: Future[MessageId] = Future()
        payload = serialize(value, self._serializer)

        async def enqueue() -> None:
            pending = await self._producer.submit(
                key,
                payload,
                properties=properties,
                event_time_ms=event_time_ms,
                sequence=sequence,
                deliver_at=deliver_at,
                deliver_after=deliver_after,
            )
            pending.add_done_callback(lambda done: _copy_result(done, result))

        self._portal.run(enqueue)
        return result

    def flush(self, timeout_seconds: float | None = None) -> None:
        """Wait until every message submitted so far is stored or rejected.

        Args:
            timeout_seconds: How long to wait. `None` waits indefinitely.

        Raises:
            TimeoutError: Some messages were not confirmed in time. They remain pending.
            ScalableError: The producer has failed, for example with `TopicDeleted`.
        """
        self._portal.run(self._producer.flush, timeout_seconds)

    def close(self, timeout_seconds: float = 60.0) -> None:
        """Flush pending messages and disconnect.

        Closing again has no effect, unless the first call left messages unsent.

        Args:
            timeout_seconds: How long to wait for pending messages.

        Raises:
            TimeoutError: Some messages were not confirmed in time. They may still have been stored.
            ScalableError: The producer has failed, for example with `TopicDeleted`.
        """
        self._portal.close(lambda: self._producer.close(timeout_seconds))

    @property
    def topology(self) -> Topology | None:
        """The layout currently used to route messages."""
        return self._portal.call(lambda: self._producer.topology)

    @property
    def last_sequence(self) -> int:
        """The highest sequence id stored under this name when the producer started, or -1.

        Lower ids may be missing. After a crash, resend all unconfirmed messages in order; the server
        ignores those that it already has.
        """
        return self._portal.call(lambda: self._producer.last_sequence)

    @property
    def pending_messages(self) -> int:
        """The number of messages that the server has not confirmed yet."""
        return self._portal.call(lambda: self._producer.pending_messages)

    @property
    def pending_bytes(self) -> int:
        """The estimated memory used by unconfirmed messages."""
        return self._portal.call(lambda: self._producer.pending_bytes)


def _copy_result(source: asyncio.Future[MessageId], target: Future[MessageId]) -> None:
    if source.cancelled():
        target.cancel()
    elif (error := source.exception()) is not None:
        target.set_exception(error)
    else:
        target.set_result(source.result())
