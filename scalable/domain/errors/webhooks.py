"""Errors of webhooks."""

from __future__ import annotations

from scalable.domain.errors.base import Conflict, NotFound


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
