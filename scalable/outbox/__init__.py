"""A Django app that publishes messages if and only if the application's transaction commits.

See docs/how-to/outbox.md. Django imports this package before it can load models, so the functions import
them when they are called.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django.db import transaction

from scalable.client import tracing
from scalable.client.names import resolve_topic
from scalable.client.producer.validation import MessageLimits, make_entry
from scalable.client.serializers import Serializer, TypedSerializer, validate_serializer
from scalable.domain.errors import BatchInvalid
from scalable.domain.names import TopicName
from scalable.wire.records.header import MAX_BATCH_BYTES

__all__ = ["Backlog", "OutboxBlocked", "drain", "publish", "status"]

_LIMITS = MessageLimits(MAX_BATCH_BYTES, MAX_BATCH_BYTES)
"""What no server accepts. Only the relay learns a server's own limits."""


@dataclass(frozen=True)
class Backlog:
    """The unpublished messages of one topic.

    Attributes:
        topic: The topic, as `tenant/namespace/name`.
        messages: How many messages wait, including the parked ones.
        parked: How many of them the relay does not send until an operator retries them.
        age_seconds: The time since the oldest one was written.
        error: Why the relay's last attempt failed or why it parks a message. Otherwise empty.
    """

    topic: str
    messages: int
    parked: int
    age_seconds: float
    error: str


class OutboxBlocked(Exception):
    """Some messages could not be published. They stay in the outbox, and the text gives the reasons."""

    code = "outbox_blocked"


def publish(
    topic: TopicName | str,
    key: str | None,
    value: Any,
    *,
    serializer: Serializer[Any] | None = None,
    properties: Mapping[str, str] | None = None,
    event_time_ms: int = 0,
    deliver_at: datetime | None = None,
    deliver_after: timedelta | None = None,
    schema_version: int | None = None,
    using: str | None = None,
) -> None:
    """Write a message to the outbox in the current transaction. This does not contact the server.

    The relay publishes the message once, after the transaction has committed. It follows the messages with
    the same topic and key that this transaction wrote earlier, or that had committed before this call.

    Args:
        topic: The topic, such as `orders` or `tenant/namespace/orders`.
        key: The routing key. Messages without one have no order.
        value: Bytes, a string, None or a value for the serializer.
        serializer: Encodes the value now, such as `JSON`. The relay registers its schema, if it has one.
        properties: Application metadata. The current OpenTelemetry trace context is added to it.
        event_time_ms: When the event occurred, as Unix time in milliseconds.
        deliver_at: Withhold the message from QUEUE subscriptions until this aware `datetime`.
        deliver_after: The same as a delay from this call.
        schema_version: As in `Producer.send`.
        using: The alias of the database with the transaction. By default, Django's routers choose it.

    Raises:
        TransactionManagementError: That database has no open transaction.
        InvalidName: The topic name is malformed.
        BatchInvalid: An argument has an invalid type or value.
        SerializationError: The serializer could not encode the value.
        MessageTooLarge: No server could accept the message.
    """
    from scalable.outbox.models import Message, find_database

    using = find_database(using)
    if transaction.get_autocommit(using):
        raise transaction.TransactionManagementError(
            f"The database {using!r} has no open transaction, so the message could be stored without your "
            "other changes. Call publish() inside transaction.atomic()."
        )

    entry = make_entry(
        _LIMITS,
        validate_serializer(serializer),
        key,
        value,
        tracing.inject(properties),
        event_time_ms,
        None,  # The sequence id
        deliver_at,
        deliver_after,
        schema_version,
    )

    stored_properties = dict(entry.properties or {})
    texts = [key or "", *stored_properties, *stored_properties.values()]
    if any("\0" in text for text in texts):  # PostgreSQL cannot store it in text.
        raise BatchInvalid(problem="the key and properties of an outbox message cannot contain NUL")

    schema = serializer.schema if isinstance(serializer, TypedSerializer) else None
    Message.objects.using(using).create(
        topic=resolve_topic(topic).path,
        key=key,
        value=entry.value,
        properties=stored_properties,
        event_time_ms=entry.event_time_ms,
        deliver_at_ms=entry.deliver_at_ms,
        schema_version=entry.schema_version,
        schema_type=schema.type.name if schema else None,
        schema_definition=schema.data.decode() if schema else None,
        size_bytes=entry.size + (len(schema.data) if schema else 0),
    )


def drain(*, using: str | None = None) -> int:
    """Publish the waiting messages in this thread, and return their number. Tests use this as their relay.

    The server's address and the token come from `SCALABLE_URL` and `SCALABLE_TOKEN`.

    Raises:
        OutboxBlocked: A topic failed or a message is parked. All other messages were published.
    """
    from scalable.outbox.relay import Relay

    with Relay(using=using) as relay:
        return relay.drain()


def status(*, using: str | None = None) -> list[Backlog]:
    """Return the backlog of each topic that has one, by name. This does not contact the server."""
    from scalable.outbox.models import read_backlogs

    return read_backlogs(using)
