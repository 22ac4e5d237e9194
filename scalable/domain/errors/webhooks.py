"""Errors of webhooks."""

from scalable.domain.errors.base import Conflict, InvalidRequest, NotFound


class WebhookNotFound(NotFound):
    code = "webhook_not_found"
    message_template = "Webhook {webhook} does not exist."
    hint_template = "List the webhooks to check the name."
    webhook: str


class WebhookConflict(Conflict):
    code = "webhook_conflict"
    message_template = "Cannot create webhook {webhook}: {problem}."
    hint_template = "List the webhooks, and update or delete an existing one."
    webhook: str
    problem: str


class WebhookOriginRefused(InvalidRequest):
    code = "webhook_origin_refused"
    message_template = "A team's webhook cannot send to this URL's origin. Allowed origins: {allowed}."
    hint_template = "Ask a superuser to allow the URL's scheme, host and port."
    allowed: str


class WebhookOriginNotFound(NotFound):
    code = "webhook_origin_not_found"
    message_template = "{origin} is not an allowed origin."
    hint_template = "List the origins to check the scheme, host and port."
    origin: str
