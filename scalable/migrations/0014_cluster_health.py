"""Add heartbeats, periodic task state and login links."""

import django.db.models.deletion
from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("auth", "0012_alter_user_first_name_max_length"),
        ("scalable", "0013_activity_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="LoginLink",
            fields=[
                (
                    "user",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        serialize=False,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("digest", models.CharField(max_length=64, unique=True)),
                ("expires_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Heartbeat",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "kind", "name", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("name", models.TextField()),
                ("seen_at", models.DateTimeField()),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("kind__in", ["worker", "beat"])), name="heartbeat_kind"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="Schedule",
            fields=[
                ("name", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("description", models.TextField()),
                ("interval_seconds", models.FloatField()),
                ("next_run_at", models.DateTimeField()),
                ("paused", models.BooleanField(default=False)),
                ("run_requested", models.BooleanField(default=False)),
                ("last_run_at", models.DateTimeField(null=True)),
                ("last_duration_ms", models.PositiveBigIntegerField(null=True)),
                ("runs", models.PositiveBigIntegerField(default=0)),
                ("failures", models.PositiveBigIntegerField(default=0)),
                ("consecutive_failures", models.PositiveBigIntegerField(default=0)),
                ("last_failure_at", models.DateTimeField(null=True)),
                ("last_error", models.TextField(blank=True, default="")),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("interval_seconds__gt", 0)), name="schedule_interval"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("consecutive_failures__lte", models.F("failures")),
                            ("failures__lte", models.F("runs")),
                        ),
                        name="schedule_counts",
                    ),
                ],
            },
        ),
    ]
