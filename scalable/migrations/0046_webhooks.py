"""Add webhooks and their deliveries."""

import uuid

import django.contrib.postgres.fields
import django.db.models.deletion
from django.db import migrations, models

import scalable.models.credentials


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0045_releases"),
    ]

    operations = [
        migrations.CreateModel(
            name="Webhook",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=40, unique=True)),
                ("url", scalable.models.credentials.CredentialField(verbose_name="URL")),
                ("secret", scalable.models.credentials.CredentialField()),
                ("format", models.CharField(max_length=8)),
                ("scope", models.TextField()),
                (
                    "kinds",
                    django.contrib.postgres.fields.ArrayField(base_field=models.TextField(), size=None),
                ),
                ("console_url", models.TextField()),
                ("muted_until", models.DateTimeField(null=True)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("last_error", models.TextField(null=True)),
                ("delivered", models.BigIntegerField(default=0)),
                ("failed", models.BigIntegerField(default=0)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("name__regex", "^[a-z0-9][a-z0-9_-]{0,39}$")), name="webhook_name"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("format__in", ("json", "slack"))), name="webhook_format"
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="AnnouncedProblem",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("problem_id", models.BigIntegerField()),
                ("problem", models.JSONField()),
                (
                    "webhook",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="announced",
                        to="scalable.webhook",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("webhook", "problem_id"), name="announced_once")
                ],
            },
        ),
        migrations.CreateModel(
            name="WebhookDelivery",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("message_id", models.UUIDField(default=uuid.uuid4)),
                ("event", models.CharField(max_length=20)),
                ("problem", models.JSONField(null=True)),
                ("created_at", models.DateTimeField()),
                ("state", models.CharField(default="pending", max_length=10)),
                ("attempts", models.PositiveIntegerField(default=0)),
                ("last_attempt_at", models.DateTimeField(null=True)),
                ("next_attempt_at", models.DateTimeField(null=True)),
                ("status", models.PositiveSmallIntegerField(null=True)),
                ("error", models.TextField(null=True)),
                (
                    "webhook",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="deliveries",
                        to="scalable.webhook",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            (
                                "event__in",
                                ("problem.started", "problem.escalated", "problem.ended", "webhook.test"),
                            )
                        ),
                        name="delivery_event",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("state__in", ("pending", "delivered", "failed"))),
                        name="delivery_state",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("next_attempt_at__isnull", False), ("state", "pending")),
                            models.Q(
                                models.Q(("state", "pending"), _negated=True), ("next_attempt_at", None)
                            ),
                            _connector="OR",
                        ),
                        name="delivery_pending_has_next_attempt",
                    ),
                ],
            },
        ),
    ]
