"""Add attached Pulsar clusters and their mirrored topics."""

import django.contrib.postgres.fields
import django.db.models.deletion
from django.db import migrations, models

import scalable.models.credentials


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0023_replicated_subscriptions"),
    ]

    operations = [
        migrations.AddField(
            model_name="subscription",
            name="remote_consumers",
            field=models.PositiveIntegerField(db_default=0, default=0),
        ),
        migrations.CreateModel(
            name="AttachedCluster",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=40, unique=True)),
                ("admin_url", models.CharField(max_length=500, unique=True)),
                ("token", scalable.models.credentials.CredentialField(null=True)),  # type: ignore[misc]
                ("ca_certificate", models.TextField(default="")),
                (
                    "namespaces",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.TextField(), default=list, size=None
                    ),
                ),
                ("mode", models.CharField(max_length=7)),
                ("detaching", models.BooleanField(default=False)),
                ("forced", models.BooleanField(default=False)),
                ("next_poll_at", models.DateTimeField(null=True)),
                ("polled_at", models.DateTimeField(null=True)),
                ("reachable", models.BooleanField(default=True)),
                ("error", models.TextField(null=True)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("next_sample_sequence", models.BigIntegerField(default=0)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("mode__in", ("observe", "advise", "manage"))),
                        name="attached_cluster_mode",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("name__regex", "^[a-z0-9][a-z0-9_-]{0,39}$")),
                        name="attached_cluster_name",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="AttachedTopic",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT,
                        primary_key=True,
                        related_name="attachment",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("remote_name", models.TextField()),
                ("epoch_offset", models.PositiveSmallIntegerField()),
                ("mode", models.CharField(max_length=7, null=True)),
                ("override_saved", models.BooleanField(default=False)),
                ("saved_override", models.JSONField(null=True)),
                ("autoscaler_off", models.BooleanField(default=False)),
                ("observation", models.JSONField(default=dict)),
                ("polled_at", models.DateTimeField(null=True)),
                ("error", models.TextField(null=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.PROTECT,
                        related_name="topics",
                        to="scalable.attachedcluster",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("mode__in", ("observe", "advise", "manage"))),
                        name="attached_topic_mode",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("override_saved", True),
                            models.Q(("autoscaler_off", False), ("saved_override__isnull", True)),
                            _connector="OR",
                        ),
                        name="attached_topic_override_saved",
                    ),
                ],
            },
        ),
    ]
