"""Add the tables for migrations of Pulsar topics."""

import django.contrib.postgres.fields
import django.db.models.deletion
import django.db.models.functions.text
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0024_attached_clusters"),
    ]

    operations = [
        migrations.CreateModel(
            name="TopicMigration",
            fields=[
                ("id", models.BigIntegerField(primary_key=True, serialize=False)),
                ("topic", models.TextField()),
                ("source", models.TextField()),
                ("state", models.CharField(max_length=16)),
                ("details", models.JSONField()),
                ("lease_token", models.BigIntegerField(default=0)),
                ("due_at", models.DateTimeField(null=True)),
                ("created_at", models.DateTimeField()),
                ("ended_at", models.DateTimeField(null=True)),
                (
                    "namespace",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        related_name="+",
                        to="scalable.namespace",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="MigrationPage",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("partition", models.IntegerField()),
                ("ledger_id", models.BigIntegerField()),
                ("first_entry_id", models.BigIntegerField()),
                ("first_offset", models.BigIntegerField()),
                (
                    "message_counts",
                    django.contrib.postgres.fields.ArrayField(base_field=models.IntegerField(), size=None),
                ),
                (
                    "migration",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        to="scalable.topicmigration",
                    ),
                ),
            ],
        ),
        migrations.AddConstraint(
            model_name="topicmigration",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(
                        ("ended_at", None),
                        ("namespace__isnull", False),
                        ("state__in", ["COPYING", "READY", "VERIFYING", "TERMINATING"]),
                    ),
                    models.Q(("ended_at__isnull", False), ("state__in", ["COMPLETED", "CANCELLED"])),
                    _connector="OR",
                ),
                name="migration_state",
            ),
        ),
        migrations.AddConstraint(
            model_name="topicmigration",
            constraint=models.UniqueConstraint(
                django.db.models.functions.text.MD5("topic"),
                condition=models.Q(("ended_at", None)),
                name="migration_one_per_topic",
            ),
        ),
        migrations.AddConstraint(
            model_name="topicmigration",
            constraint=models.UniqueConstraint(
                django.db.models.functions.text.MD5("source"),
                condition=models.Q(("ended_at", None)),
                name="migration_one_per_source",
            ),
        ),
        migrations.AddConstraint(
            model_name="migrationpage",
            constraint=models.UniqueConstraint(
                fields=("migration", "partition", "ledger_id", "first_entry_id"), name="migration_page_unique"
            ),
        ),
    ]
