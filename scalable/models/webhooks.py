"""Webhooks, the problems that they have announced, and their deliveries."""

from typing import get_args
from uuid import uuid4

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import Q

from scalable.domain.webhook_names import NAME_PATTERN
from scalable.domain.webhooks import DeliveryState, EventType, Format
from scalable.models.credentials import CredentialField


class Webhook(models.Model):
    """A receiver of notifications. An empty `scope` is the whole cluster, and empty `kinds` are all kinds.

    `owner` is the tenant or namespace whose admins manage it, or empty for the superusers. A team's webhook
    has the `origin` of its URL, and sends only while that is a `WebhookOrigin`.
    A worker holds the lease while it sends one delivery. Lock this row before you change its deliveries.
    A webhook `is_disabled` from a response with status 410 until its URL changes or a test succeeds.
    """

    owner = models.TextField(blank=True, db_default="", default="")
    name = models.CharField(max_length=40)
    url = CredentialField("URL")
    origin = models.TextField(blank=True, db_default="", default="")
    secret = CredentialField()
    format = models.CharField(max_length=8)
    scope = models.TextField()
    kinds = ArrayField(models.TextField())
    console_url = models.TextField()
    muted_until = models.DateTimeField(null=True)
    is_disabled = models.BooleanField(db_default=False, default=False)
    lease_token = models.BigIntegerField(default=0)
    lease_expires_at = models.DateTimeField(null=True)
    last_error = models.TextField(null=True)
    delivered = models.BigIntegerField(default=0)
    failed = models.BigIntegerField(default=0)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["owner", "name"], name="webhook_unique"),
            models.CheckConstraint(condition=Q(name__regex=f"^{NAME_PATTERN}$"), name="webhook_name"),
            models.CheckConstraint(condition=Q(format__in=get_args(Format)), name="webhook_format"),
        ]

    def __str__(self) -> str:
        return self.name


class WebhookOrigin(models.Model):
    """A scheme, host and port to which the webhooks of teams may send."""

    origin = models.TextField(unique=True)

    def __str__(self) -> str:
        return self.origin


class AnnouncedProblem(models.Model):
    """A copy of a problem whose start has been queued for a webhook, and whose end has not.

    If it `was_silenced` since then, the webhook is reminded of the problem when the silence ends.
    That also applies to a start that was refused with status 410.
    """

    webhook = models.ForeignKey(Webhook, on_delete=models.CASCADE, db_index=False, related_name="announced")
    problem_id = models.BigIntegerField()
    problem = models.JSONField()
    was_silenced = models.BooleanField(db_default=False, default=False)

    class Meta:
        constraints = [models.UniqueConstraint(fields=["webhook", "problem_id"], name="announced_once")]

    def __str__(self) -> str:
        return f"problem {self.problem_id} for webhook {self.webhook_id}"


class WebhookDelivery(models.Model):
    """One notification for one webhook. The pending ones are its queue, and the others are its log."""

    webhook = models.ForeignKey(Webhook, on_delete=models.CASCADE, related_name="deliveries")
    message_id = models.UUIDField(default=uuid4)
    event = models.CharField(max_length=20)
    problem = models.JSONField(null=True)
    created_at = models.DateTimeField()
    state = models.CharField(max_length=10, default="pending")
    attempts = models.PositiveIntegerField(default=0)
    last_attempt_at = models.DateTimeField(null=True)
    next_attempt_at = models.DateTimeField(null=True)
    status = models.PositiveSmallIntegerField(null=True)
    error = models.TextField(null=True)

    class Meta:
        constraints = [
            models.CheckConstraint(condition=Q(event__in=get_args(EventType)), name="delivery_event"),
            models.CheckConstraint(condition=Q(state__in=get_args(DeliveryState)), name="delivery_state"),
            models.CheckConstraint(
                condition=Q(state="pending", next_attempt_at__isnull=False)
                | (~Q(state="pending") & Q(next_attempt_at=None)),
                name="delivery_pending_has_next_attempt",
            ),
        ]

    def __str__(self) -> str:
        return str(self.message_id)
