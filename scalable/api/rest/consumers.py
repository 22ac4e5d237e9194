"""Disconnect a subscription's consumers."""

from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Query
from scalable.api.rest.common import SUBSCRIPTION, TimeMs
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    ConsumerNotFound,
    SubscriptionForbidden,
    SubscriptionNotFound,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.services.controller import disconnections
from scalable.wire import rest

api = Router("Subscriptions")


class DisconnectQuery(Query):
    """`consumer` and `registeredAtMs` name a session as the subscription's `consumers` list it.

    `clientId` is needed only if two consumers of a queue have both in common.
    """

    consumer: Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
    registered_at_ms: TimeMs
    client_id: Annotated[str, Meta(max_length=255)] | None = None
    preview: bool = False


@api.post(
    f"{SUBSCRIPTION}/disconnect",
    Permission.CONSUME,
    errors=[TopicNotFound, SubscriptionNotFound, SubscriptionForbidden, ConsumerNotFound],
    audit="subscription.disconnect",
    needs=Capability.DISCONNECT,
)
def disconnect_consumer(
    topic: TopicName, subscription: str, query: DisconnectQuery, subject: Subject
) -> rest.DisconnectPreview | None:
    """End a consumer's session, and give its keys and unacknowledged messages to the others."""
    service = disconnections.preview_disconnect if query.preview else disconnections.disconnect
    preview = service(
        name=topic,
        subscription=subscription,
        consumer=query.consumer,
        registered_at_ms=query.registered_at_ms,
        client_id=query.client_id,
        subject=subject,
    )
    if preview is None:
        return None

    return {
        "unackedMessages": preview.unacknowledged_messages,
        "otherConsumers": preview.other_consumers,
        "warnings": preview.warnings,
    }
