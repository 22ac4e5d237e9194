"""Store the stats of topics and subscriptions, and their history."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0010_topic_tombstones"),
    ]

    operations = [
        migrations.CreateModel(
            name="SubscriptionStats",
            fields=[
                (
                    "subscription",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="stats",
                        serialize=False,
                        to="scalable.subscription",
                    ),
                ),
                ("backlog", models.PositiveBigIntegerField(default=0)),
                ("lag_ms", models.PositiveBigIntegerField(default=0)),
                ("ack_rate", models.FloatField(default=0)),
                ("acknowledged", models.JSONField(default=dict)),
            ],
        ),
        migrations.CreateModel(
            name="TopicStats",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="stats",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("due_at_ms", models.BigIntegerField(db_index=True)),
                ("active_at_ms", models.BigIntegerField()),
                ("measured_at_ms", models.BigIntegerField(null=True)),
                ("msg_rate_in", models.FloatField(db_default=0)),
                ("byte_rate_in", models.FloatField(db_default=0)),
                ("msg_rate_out", models.FloatField(db_default=0)),
                ("byte_rate_out", models.FloatField(db_default=0)),
                ("backlog", models.PositiveBigIntegerField(db_default=0)),
                ("storage_bytes", models.PositiveBigIntegerField(db_default=0)),
                ("active_segments", models.PositiveIntegerField(db_default=0)),
                ("lag_ms", models.PositiveBigIntegerField(db_default=0)),
            ],
        ),
        migrations.CreateModel(
            name="SubscriptionDelta",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "step_ms",
                        "start_ms",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("step_ms", models.IntegerField()),
                ("start_ms", models.BigIntegerField()),
                ("backlog", models.BigIntegerField()),
                ("lag_ms", models.BigIntegerField()),
                (
                    "subscription",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        to="scalable.subscription",
                    ),
                ),
            ],
            options={
                "indexes": [models.Index(fields=["step_ms", "start_ms"], name="subscription_delta_by_age")],
            },
        ),
        migrations.CreateModel(
            name="TopicDelta",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "topic_id",
                        "step_ms",
                        "start_ms",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("step_ms", models.IntegerField()),
                ("start_ms", models.BigIntegerField()),
                ("messages_in", models.PositiveBigIntegerField(db_default=0)),
                ("bytes_in", models.PositiveBigIntegerField(db_default=0)),
                ("messages_out", models.PositiveBigIntegerField(db_default=0)),
                ("bytes_out", models.PositiveBigIntegerField(db_default=0)),
                ("backlog", models.BigIntegerField(db_default=0)),
                ("storage_bytes", models.BigIntegerField(db_default=0)),
                ("active_segments", models.IntegerField(db_default=0)),
                (
                    "topic",
                    models.ForeignKey(
                        db_index=False, on_delete=django.db.models.deletion.CASCADE, to="scalable.topic"
                    ),
                ),
            ],
            options={
                "indexes": [models.Index(fields=["step_ms", "start_ms"], name="topic_delta_by_age")],
            },
        ),
    ]
