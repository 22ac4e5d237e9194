"""Manage the webhooks that report problems. No response contains a webhook's URL."""

import re
from dataclasses import replace
from typing import Annotated

from django.urls import get_script_prefix
from msgspec import Meta, structs
from rest_framework.request import Request

from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import NAMESPACE, TENANT, FilterText, PageQuery
from scalable.api.rest.router import Accepted, Router
from scalable.domain.access import Level, Permission, Scope, Subject
from scalable.domain.diagnosis.problems import ProblemKind
from scalable.domain.errors import (
    NamespaceNotFound,
    SecretKeyRequired,
    TenantNotFound,
    WebhookConflict,
    WebhookNotFound,
    WebhookOriginNotFound,
    WebhookOriginRefused,
)
from scalable.domain.webhooks import MAX_MUTE_SECONDS, Format, split_name
from scalable.metadata.webhooks import DeliveryRecord, WebhookRecord
from scalable.services.access import authorization
from scalable.services.webhooks import lifecycle, origins
from scalable.wire import rest

api = Router("Webhooks", needs_topics=False)

WEBHOOK = "admin/v2/webhooks/<str:webhook>"
ORIGINS = "admin/v2/webhook-origins"
SETTING_ERRORS = (TenantNotFound, NamespaceNotFound, SecretKeyRequired, WebhookOriginRefused)

Url = Annotated[str, Meta(max_length=2_048)]
Kinds = Annotated[list[ProblemKind], Meta(max_length=100)]


@api.get("admin/v2/webhooks", Permission.AUTHENTICATED)
def list_webhooks(subject: Subject) -> rest.WebhookList:
    """List the webhooks that the caller manages."""
    webhooks = lifecycle.list_webhooks(authorization.list_administered(subject=subject))
    return {"webhooks": [serialize_webhook(webhook, pending) for webhook, pending in webhooks]}


def serialize_webhook(webhook: WebhookRecord, pending: int) -> rest.Webhook:
    return {
        "name": webhook.name,
        "owner": webhook.owner,
        "format": webhook.format,
        "scope": webhook.scope,
        "kinds": webhook.kinds,
        "consoleUrl": webhook.console_url,
        "mutedUntilMs": webhook.muted_until_ms,
        "disabled": webhook.is_disabled,
        "blocked": webhook.is_blocked,
        "pending": pending,
        "delivered": webhook.delivered,
        "failed": webhook.failed,
        "lastError": webhook.last_error,
    }


class CreateWebhookBody(Body):
    """`scope` is a tenant, namespace or topic. If empty, it is the webhook's owner, or else the cluster.

    Empty `kinds` select all kinds. Notifications link to the console at `consoleUrl`.
    The default is the address of this request.
    """

    url: Url
    format: Format = "json"
    scope: FilterText = ""
    kinds: Kinds = []
    console_url: Url | None = None


@api.put(
    WEBHOOK,
    Permission.SUPERUSER,
    errors=[WebhookConflict, *SETTING_ERRORS],
    audit="webhook.create",
    replayable=False,
)
def create_webhook(
    webhook: str, body: CreateWebhookBody, request: Request, subject: Subject
) -> rest.WebhookSecret:
    """Create a webhook, and get its signing secret."""
    _require_lasting_admin(webhook, subject)
    console_url = body.console_url or request.build_absolute_uri(get_script_prefix())
    values = structs.asdict(body) | {"console_url": console_url}
    return {"name": webhook, "secret": lifecycle.create_webhook(name=webhook, **values)}


def _require_lasting_admin(webhook: str, subject: Subject) -> None:
    """A webhook keeps reporting to its receiver after the grant of its creator has ended."""
    owner, _ = split_name(webhook)
    if not subject.superuser:
        authorization.require_lasting(
            subject=subject, permission=Permission.ADMIN, scope=Scope(*owner.split("/"))
        )


class UpdateWebhookBody(Body):
    """An omitted or null field is unchanged."""

    url: Url | None = None
    format: Format | None = None
    scope: FilterText | None = None
    kinds: Kinds | None = None
    console_url: Url | None = None


@api.post(WEBHOOK, Permission.SUPERUSER, errors=[WebhookNotFound, *SETTING_ERRORS], audit="webhook.update")
def update_webhook(webhook: str, body: UpdateWebhookBody, subject: Subject) -> None:
    """Change a webhook's URL, format, scope or kinds."""
    _require_lasting_admin(webhook, subject)
    lifecycle.update_webhook(name=webhook, **structs.asdict(body))


@api.delete(WEBHOOK, Permission.SUPERUSER, errors=[WebhookNotFound], audit="webhook.delete")
def delete_webhook(webhook: str) -> None:
    """Delete a webhook and its deliveries."""
    lifecycle.delete_webhook(name=webhook)


@api.post(
    f"{WEBHOOK}/secret",
    Permission.SUPERUSER,
    errors=[WebhookNotFound, SecretKeyRequired],
    audit="webhook.rotate_secret",
    replayable=False,
)
def rotate_webhook_secret(webhook: str, subject: Subject) -> rest.WebhookSecret:
    """Replace a webhook's signing secret."""
    _require_lasting_admin(webhook, subject)
    return {"name": webhook, "secret": lifecycle.rotate_secret(name=webhook)}


class MuteWebhookBody(Body):
    """`seconds` is the length of the mute, from now. 0 ends it."""

    seconds: Annotated[float, Meta(ge=0, le=MAX_MUTE_SECONDS)]


class MuteWebhookQuery(Query):
    """A mute that lasts longer stays, unless `keepLonger` is false."""

    keep_longer: bool = True


@api.put(f"{WEBHOOK}/mute", Permission.SUPERUSER, errors=[WebhookNotFound], audit="webhook.mute")
def mute_webhook(webhook: str, query: MuteWebhookQuery, body: MuteWebhookBody) -> None:
    """Mute or unmute a webhook."""
    lifecycle.mute(name=webhook, seconds=body.seconds, keep_longer=query.keep_longer)


@api.post(f"{WEBHOOK}/test", Permission.SUPERUSER, errors=[WebhookNotFound], audit="webhook.test")
def send_test_notification(webhook: str) -> Accepted[rest.WebhookDelivery]:
    """Queue a test notification."""
    return Accepted(serialize_delivery(lifecycle.send_test(name=webhook)))


@api.get(f"{WEBHOOK}/deliveries", Permission.SUPERUSER, errors=[WebhookNotFound])
def list_webhook_deliveries(webhook: str, query: PageQuery) -> rest.WebhookDeliveryPage:
    """List a webhook's deliveries, newest first."""
    deliveries = lifecycle.list_deliveries(name=webhook, limit=query.fetch_limit, offset=query.offset)
    return {
        "deliveries": query.page(deliveries, serialize_delivery),
        "nextOffset": query.next_offset(deliveries),
    }


def serialize_delivery(delivery: DeliveryRecord) -> rest.WebhookDelivery:
    return {
        "id": delivery.message_id,
        "type": delivery.event,
        "problem": delivery.problem,
        "createdAtMs": delivery.created_at_ms,
        "state": delivery.state,
        "attempts": delivery.attempts,
        "lastAttemptAtMs": delivery.last_attempt_at_ms,
        "nextAttemptAtMs": delivery.next_attempt_at_ms,
        "status": delivery.status,
        "error": delivery.error,
    }


# The webhooks of teams


def _for_owner(endpoint: Endpoint, route: str, level: Level) -> Endpoint:
    """Derive an endpoint for a team's admins, such as `muteTenantWebhook` from `muteWebhook`."""
    return replace(
        endpoint,
        route=endpoint.route.replace("admin/v2", route),
        operation_id=re.sub("(?=[A-Z])", level.title(), endpoint.operation_id, count=1),
        summary=re.sub("a (webhook|test)", rf"a {level}'s \1", endpoint.summary),
        permission=Permission.ADMIN,
        level=level,
        attached=True,
    )


api.endpoints += [
    _for_owner(endpoint, route, level)
    for route, level in ((TENANT, Level.TENANT), (NAMESPACE, Level.NAMESPACE))
    for endpoint in api.endpoints
    if endpoint.route.startswith(WEBHOOK)
]


@api.get(ORIGINS, Permission.AUTHENTICATED)
def list_webhook_origins(subject: Subject) -> rest.WebhookOriginList:
    """List the origins that the webhooks of teams may use (none for a caller who can have no webhook)."""
    owners = authorization.list_administered(subject=subject)
    if owners == []:
        return {"origins": []}

    users: dict[str, list[str]] = {origin: [] for origin in origins.list_origins()}
    for webhook, _ in lifecycle.list_webhooks(owners):
        if webhook.origin in users:
            users[webhook.origin].append(webhook.name)
    return {"origins": [{"origin": origin, "webhooks": names} for origin, names in users.items()]}


class WebhookOriginBody(Body):
    """`origin` is a scheme, a host and an optional port, such as `https://hooks.slack.com`."""

    origin: Url


@api.post(ORIGINS, Permission.SUPERUSER, audit="webhook.allow_origin")
def allow_webhook_origin(body: WebhookOriginBody) -> None:
    """Let the webhooks of teams send to an origin."""
    origins.allow_origin(origin=body.origin)


class WebhookOriginQuery(Query):
    """`origin` is required."""

    origin: Url = ""


@api.delete(ORIGINS, Permission.SUPERUSER, errors=[WebhookOriginNotFound], audit="webhook.remove_origin")
def remove_webhook_origin(query: WebhookOriginQuery) -> None:
    """Remove an origin, which blocks the webhooks of teams that use it."""
    origins.remove_origin(origin=query.origin)
