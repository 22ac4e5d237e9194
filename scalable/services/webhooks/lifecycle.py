"""Create, change, mute and test webhooks. A function that takes a full name can raise WebhookNotFound."""

import base64
import secrets
from collections.abc import Collection, Sequence
from typing import Any

from django.db import transaction

from scalable import events
from scalable.domain.diagnosis.problems import CLUSTER_ONLY_KINDS, ProblemKind
from scalable.domain.errors import InvalidParameter, WebhookConflict
from scalable.domain.names import TOPIC_SCHEME, validate_part
from scalable.domain.webhooks import SECRET_PREFIX, format_audit_target, is_within, split_name
from scalable.metadata import access, namespaces, webhooks
from scalable.metadata.clock import database_now, milliseconds, seconds_from_now
from scalable.metadata.webhooks import DeliveryRecord, WebhookRecord
from scalable.services import audit, preconditions
from scalable.services.webhooks import origins

MAX_WEBHOOKS = 50
"""For the superusers, and for each tenant with its namespaces."""
MAX_PER_NAMESPACE = 10
"""One team must not use up its tenant's limit."""


def list_webhooks(owners: Collection[str] | None = None) -> list[tuple[WebhookRecord, int]]:
    """Return the webhooks of the teams within `owners`, or all for None, each with its pending deliveries."""
    pending = webhooks.count_pending()
    records = webhooks.list_webhooks() if owners is None else webhooks.list_owned_within(owners)
    records.sort(key=lambda webhook: split_name(webhook.name))
    return [(webhook, pending.get(webhook.webhook_id, 0)) for webhook in records]


def list_deliveries(*, name: str, limit: int, offset: int) -> list[DeliveryRecord]:
    """Return the pending and logged deliveries, newest first."""
    return webhooks.list_deliveries(webhooks.read(name).webhook_id, limit=limit, offset=offset)


@transaction.atomic
def create_webhook(*, name: str, **values: Any) -> str:
    """Create a webhook from a `url`, `format`, `scope`, `kinds` and `console_url`. Return its signing secret.

    Raises InvalidName, InvalidParameter, TenantNotFound, NamespaceNotFound, WebhookConflict,
    WebhookOriginRefused or SecretKeyRequired.
    """
    owner, _ = split_name(name)
    columns = _parse_settings(owner, **values)
    _check_kinds(columns["scope"], columns["kinds"])

    webhooks.lock_creation()
    _check_room(name)

    secret = _create_secret()
    webhooks.insert(name, secret=secret, **columns)
    audit.record("webhook.create", format_audit_target(name), after=_describe(webhooks.read(name)))
    return secret


def _check_room(name: str) -> None:
    if webhooks.exists(name):
        raise WebhookConflict(webhook=name, problem="the name is in use")

    owner, _ = split_name(name)
    tenant, _, namespace = owner.partition("/")
    owners = webhooks.list_owners(tenant)
    if namespace and owners.count(owner) >= MAX_PER_NAMESPACE:
        raise WebhookConflict(
            webhook=name, problem=f"the limit is {MAX_PER_NAMESPACE} webhooks per namespace"
        )
    if len(owners) >= MAX_WEBHOOKS:
        unit = "webhooks per tenant" if tenant else "webhooks"
        raise WebhookConflict(webhook=name, problem=f"the limit is {MAX_WEBHOOKS} {unit}")


@transaction.atomic
def update_webhook(*, name: str, **changes: Any) -> None:
    """Change the values of `create_webhook` that are not None, and retry a waiting delivery at once."""
    columns = _parse_settings(webhooks.read(name).owner, **changes)
    before = _lock(name)
    _check_kinds(columns.get("scope", before.scope), columns.get("kinds", before.kinds))

    if "url" in columns:
        columns["is_disabled"] = False
    webhooks.update(before.webhook_id, **columns)
    after = _describe(webhooks.read(name)) | {"urlChanged": "url" in columns}
    audit.record("webhook.update", format_audit_target(name), before=_describe(before), after=after)

    webhooks.end_backoff(before.webhook_id)
    events.publish(events.WebhookDue(name))


@transaction.atomic
def delete_webhook(*, name: str) -> None:
    """Delete a webhook with its pending deliveries and its log."""
    _delete(_lock(name))


@transaction.atomic
def delete_webhooks_of_tenants(*, prefix: str, actor: str) -> None:
    """Delete the webhooks whose scope is in a tenant whose name begins with `prefix`."""
    for webhook in webhooks.list_webhooks(lock=True):
        if webhook.scope.startswith(prefix):
            _delete(webhook, actor)


def delete_within(*, scope: str, actor: str) -> None:
    """Delete the webhooks of a deleted tenant or namespace, or they would report on the next of its name."""
    for webhook in webhooks.lock_reporting_on(scope):
        _delete(webhook, actor)


def _delete(webhook: WebhookRecord, actor: str = "") -> None:
    webhooks.delete(webhook.webhook_id)
    audit.record("webhook.delete", format_audit_target(webhook.name), actor=actor, before=_describe(webhook))


@transaction.atomic
def rotate_secret(*, name: str) -> str:
    """Replace the signing secret, and return the new one."""
    secret = _create_secret()
    webhooks.update(_lock(name).webhook_id, secret=secret)
    audit.record("webhook.rotate_secret", format_audit_target(name))
    return secret


@transaction.atomic
def mute(*, name: str, seconds: float, keep_longer: bool = True) -> None:
    """Send nothing but tests for this long. 0 ends a mute. With `keep_longer`, a later end stays."""
    webhook = _lock(name)
    until_ms = milliseconds(database_now()) + seconds * 1000
    if seconds and keep_longer and until_ms <= (webhook.muted_until_ms or 0):
        preconditions.check("webhook.mute", format_audit_target(name))
        return

    webhooks.update(webhook.webhook_id, muted_until=seconds_from_now(seconds) if seconds else None)
    audit.record("webhook.mute", format_audit_target(name), after={"seconds": seconds})
    events.publish(events.WebhookDue(name))


@transaction.atomic
def send_test(*, name: str) -> DeliveryRecord:
    """Queue a test notification, unless one is pending, and return its delivery."""
    webhook_id = _lock(name).webhook_id
    delivery = webhooks.find_pending_test(webhook_id)
    if delivery is None:
        delivery = webhooks.enqueue(webhook_id, "webhook.test", [None])[0]

    audit.record("webhook.test", format_audit_target(name))
    events.publish(events.WebhookDue(name))
    return delivery


def _lock(name: str) -> WebhookRecord:
    return webhooks.read(name, lock=True)


def _create_secret() -> str:
    return SECRET_PREFIX + base64.b64encode(secrets.token_bytes(32)).decode()


def _parse_settings(owner: str, **values: Any) -> dict[str, Any]:
    """This locks the scope, which must precede the lock of a webhook."""
    parsers: dict[str, Any] = {
        "url": lambda text: str(origins.parse_url(text, "url")),
        "console_url": lambda text: str(origins.parse_url(text, "consoleUrl")).rstrip("/"),
        "format": str,
        "scope": lambda text: _lock_scope(_parse_scope(text, owner)),
        "kinds": lambda kinds: sorted(set(kinds)),
    }
    columns = {name: parsers[name](value) for name, value in values.items() if value is not None}

    if owner and "url" in columns:
        columns["origin"] = origins.require_allowed(columns["url"])
    return columns


def _parse_scope(text: str, owner: str) -> str:
    if text in {"", "/"}:
        return owner
    parts = text.removeprefix(TOPIC_SCHEME).split("/", 2)
    for field, part in zip(("tenant", "namespace", "topic"), parts, strict=False):
        validate_part(part, field)

    scope = "/".join(parts)
    if owner and not is_within(scope, owner):
        raise InvalidParameter(parameter="scope", value=scope, problem=f"it must lie in {owner}")
    return scope


def _lock_scope(scope: str) -> str:
    """A mistyped tenant or namespace would silently match nothing. A topic may be created later.

    The lock makes a concurrent deletion of the scope wait, so that it finds the webhook.
    """
    tenant, namespace, *_ = f"{scope}/".split("/")
    if namespace:
        access.read_tenant(tenant)
        namespaces.lock(tenant, namespace)
    elif tenant:
        access.prevent_tenant_deletion(tenant)
    return scope


def _check_kinds(scope: str, kinds: Sequence[ProblemKind]) -> None:
    for kind in kinds:
        if scope and kind in CLUSTER_ONLY_KINDS:
            problem = f"{kind}s belong to no tenant, so remove this kind or the scope"
            raise InvalidParameter(parameter="kinds", value=kind, problem=problem)


def _describe(webhook: WebhookRecord) -> dict[str, Any]:
    origin = {"origin": webhook.origin} if webhook.owner else {}
    return {"format": webhook.format, "scope": webhook.scope, "kinds": webhook.kinds, **origin}
