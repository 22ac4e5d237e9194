"""Webhooks and their deliveries."""

from typing import TypedDict

from scalable.domain.diagnosis.problems import ProblemKind
from scalable.domain.webhooks import DeliveryState, EventType, Format
from scalable.wire.rest.common import Page
from scalable.wire.rest.diagnosis import Problem


class Webhook(TypedDict):
    """A webhook, without its URL and secret. An empty `scope` or `kinds` selects everything.

    The `name` of a team's webhook begins with its `owner`, a tenant or namespace. It is `blocked` while its
    URL's origin is not allowed. A superuser's webhook has an empty `owner`.
    `mutedUntilMs` is null unless it is muted. `pending`, `delivered` and `failed` count its deliveries.
    `lastError` is null if the last attempt succeeded. A response with status 410 makes a webhook
    `disabled`, until its URL changes or a test succeeds.
    """

    name: str
    owner: str
    format: Format
    scope: str
    kinds: list[ProblemKind]
    consoleUrl: str
    mutedUntilMs: int | None
    disabled: bool
    blocked: bool
    pending: int
    delivered: int
    failed: int
    lastError: str | None


class WebhookList(TypedDict):
    """The webhooks, sorted by owner and name."""

    webhooks: list[Webhook]


class WebhookOrigin(TypedDict):
    """A scheme, host and port to which teams may send, and the caller's `webhooks` that do."""

    origin: str
    webhooks: list[str]


class WebhookOriginList(TypedDict):
    """The allowed origins, sorted."""

    origins: list[WebhookOrigin]


class WebhookSecret(TypedDict):
    """A webhook's signing secret. The server returns it only once."""

    name: str
    secret: str


class WebhookDelivery(TypedDict):
    """One notification. `id` is its `webhook-id` header, and `problem` is null for a test.

    `status` is the HTTP status of the last attempt, or null without a response.
    """

    id: str
    type: EventType
    problem: Problem | None
    createdAtMs: int
    state: DeliveryState
    attempts: int
    lastAttemptAtMs: int | None
    nextAttemptAtMs: int | None
    status: int | None
    error: str | None


class WebhookDeliveryPage(Page):
    """A page of a webhook's deliveries, newest first."""

    deliveries: list[WebhookDelivery]
